"""The pages of the manual, and their code blocks, links and anchors as a Markdown renderer sees them."""

from __future__ import annotations

import functools
import json
import re
from collections import Counter
from pathlib import Path
from urllib.parse import unquote

from markdown_it import MarkdownIt
from markdown_it.token import Token

from labkit._internal import paths

ROOT = paths.project_folder()
DOCS = sorted((ROOT / "docs").glob("*.md"))
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *DOCS]


@functools.cache
def _parse(file: Path) -> list[Token]:
    """Parse a Markdown file, or the Markdown cells of a notebook."""
    text = file.read_text(encoding="utf-8")
    if file.suffix == ".ipynb":
        cells = json.loads(text)["cells"]
        text = "\n\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "markdown")
    return MarkdownIt("commonmark").enable("table").parse(text)


def _list_tokens(file: Path) -> list[Token]:
    return [token for block in _parse(file) for token in (block, *(block.children or ()))]


def _find_html_attributes(file: Path, names: str) -> list[str]:
    html = "\n".join(token.content for token in _list_tokens(file) if token.type.startswith("html_"))
    return re.findall(rf'\s(?:{names})="([^"]+)"', html)


def read_code_blocks(file: Path) -> list[tuple[str, str]]:
    """Return the language and the code of each block. An indented block has the language ""."""
    blocks = (token for token in _parse(file) if token.type in {"fence", "code_block"})
    return [(block.info.strip().partition(" ")[0], block.content) for block in blocks]


def read_links(file: Path) -> list[str]:
    """Return the targets of all links and images."""
    targets = (token.attrGet("href") or token.attrGet("src") for token in _list_tokens(file))
    return [unquote(str(target)) for target in (*targets, *_find_html_attributes(file, "href|src")) if target]


def read_anchors(file: Path) -> set[str]:
    """Return the explicit anchors, and those that GitHub derives from the headings."""
    anchors, seen = set(_find_html_attributes(file, "id|name")), Counter[str]()
    tokens = _parse(file)
    for heading in (tokens[index + 1] for index, token in enumerate(tokens) if token.type == "heading_open"):
        title = "".join(part.content for part in heading.children or () if part.type in {"text", "code_inline"})
        anchor = re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")
        anchors.add(f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor)
        seen[anchor] += 1
    return anchors
