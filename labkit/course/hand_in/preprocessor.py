"""The nbconvert preprocessor that reduces a notebook to its headings, the student's text and the results."""

from __future__ import annotations

import base64
import hashlib
import mimetypes
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

from nbconvert.preprocessors import CoalesceStreamsPreprocessor
from nbformat.v4 import new_markdown_cell

from labkit._internal import paths
from labkit.course.hand_in import outputs
from labkit.course.hand_in.masking import SecretMasker

_OMITTED_TAGS = {"instructions", "papermill-error-cell-tag"}
_PICTURE_SUFFIXES = {"image/png": ".png", "image/jpeg": ".jpg", "image/gif": ".gif", "image/svg+xml": ".svg"}
_CODE = r"(?<!\\)(?P<fence>`+|~{3,})(?P<code>(?s:.+?))(?P=fence)"
_CODE_OR_LINK = re.compile(
    rf"""{_CODE}|(?P<opening>(?<!\\)!?\[(?P<text>[^\[\]]*)\]\(|<img\s[^>]*?src=["'])"""
    r"""(?P<target>(?:[^()"'\n]|\([^()\n]*\))+?)(?P<closing>(?: "[^"]*")?\)|["'])"""
)
_HEADING = re.compile(r"^(#{1,6}) .*", re.MULTILINE)
_INPUT_PROMPT = re.compile(r"""\b(?:input|getpass)\(\s*f?(["'])((?:(?!\1)[^{\\]){3,})""")
_MATPLOTLIB_REPR = re.compile(r"\[?<(?:Axes|Figure|matplotlib\.).*>\]?|Text\(.*\)")


def compute_checksum(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:12]


def is_omitted(cell: Any) -> bool:
    """Return whether a cell holds instructions, a banner of papermill, or the command that writes the hand-in."""
    return bool(_OMITTED_TAGS & {*cell.metadata.get("tags", [])}) or cell.source.startswith("!labkit hand-in")


class HandInPreprocessor:
    """Replaces all cells with Markdown cells, and collects `pictures` by their paths relative to `output`."""

    def __init__(self, notebook: Any, notebook_folder: Path, output: Path, *, with_code: bool) -> None:
        sources = [cell.source for cell in notebook.cells if cell.cell_type == "code"]
        self._masker = SecretMasker(sources)
        self._prompts = [match[2] for source in sources for match in _INPUT_PROMPT.finditer(source)]
        self._notebook_folder, self._output, self._with_code = notebook_folder, output, with_code
        self.pictures: dict[str, bytes] = {}

    def __call__(self, notebook: Any, resources: Any) -> tuple[Any, Any]:
        notebook, resources = CoalesceStreamsPreprocessor().preprocess(notebook, resources)  # type: ignore[no-untyped-call]
        blocks: list[str] = []
        for cell in reversed(notebook.cells):
            if not is_omitted(cell):
                blocks[:0] = filter(str.strip, self._convert_cell(cell))
            elif cell.cell_type == "markdown":  # keep the headings of sections that have content
                for heading in reversed([*_HEADING.finditer(re.sub(r"(?s)```.*?```", "", cell.source))]):
                    if blocks and not re.match(rf"#{{1,{len(heading[1])}}} ", blocks[0]):
                        blocks.insert(0, self._convert_markdown(heading[0], {}))
        notebook.cells, notebook.nbformat_minor = [new_markdown_cell(block) for block in blocks], 5  # type: ignore[no-untyped-call]
        return notebook, resources

    def _convert_cell(self, cell: Any) -> Iterator[str]:
        if cell.cell_type != "code":
            yield self._convert_markdown(cell.source, cell.get("attachments", {}))
            return
        if self._with_code and cell.source.strip():
            yield outputs.format_code_block(self._masker.mask_code(cell.source.rstrip()), "python")
        yield from map(self._convert_output, cell.outputs)

    def _convert_output(self, output: Any) -> str:
        data = output.get("data", {})
        text = output.get("text") or data.get("text/plain", "")
        if "application/vnd.jupyter.widget-view+json" in data:
            return ""
        if link := self._extract_picture(data):
            description = "Chart" if text.startswith("<") else " ".join(self._masker.mask_text(text).split())
            return f"![{outputs.escape_markdown(description)}]({link})"
        if "text/markdown" in data:
            return self._convert_markdown(data["text/markdown"], {})
        if "text/html" in data:
            return self._rewrite_links(outputs.convert_html(data["text/html"], self._masker.mask_text), {})
        text = outputs.drop_routine_lines(text, self._prompts, is_stderr=output.get("name") == "stderr")
        return "" if _MATPLOTLIB_REPR.fullmatch(text) else outputs.convert_text(self._masker.mask_text(text))

    def _convert_markdown(self, source: str, attachments: Mapping[str, Any]) -> str:
        # Split the text, so that a mask consumes no closing backtick and changes no picture's path.
        parts = re.split(r"(`+|[\w%.-]+_files/\w+\.\w+)", self._rewrite_links(source, attachments))
        return "".join(part if i % 2 else self._masker.mask_text(part) for i, part in enumerate(parts))

    def _rewrite_links(self, source: str, attachments: Mapping[str, Any]) -> str:
        """Collect pictures, unlink labkit's manual and notebooks, and make other links relative to the output."""

        def rewrite(link: re.Match[str]) -> str:
            target = (link["target"] or "").strip("<>")
            path, separator, fragment = unquote(target).partition("#")
            file = self._notebook_folder / path
            if target.startswith("attachment:"):
                target = self._extract_picture(attachments.get(path.removeprefix("attachment:"), {}))
            elif inline := re.fullmatch(r"data:(image/[\w+]+);base64,(.*)", target):
                target = self._add_picture(base64.b64decode(inline[2]), mimetypes.guess_extension(inline[1]) or "")
            elif not path or re.match(r"\w+:", path):
                return link[0]
            elif link["text"] and _is_labkit_page(path):
                return link["text"]
            elif not os.path.exists(file):  # noqa: PTH110 - Path.exists raises for a name that is too long
                return link[0]
            elif (mimetypes.guess_type(path)[0] or "").startswith("image/"):
                target = self._add_picture(file.read_bytes(), file.suffix)
            else:
                target = quote(Path(os.path.relpath(file, self._output.parent)).as_posix()) + separator + fragment
            return f"{link['opening']}{target}{link['closing']}"

        return _CODE_OR_LINK.sub(rewrite, source)

    def _extract_picture(self, data: Mapping[str, str]) -> str:
        """Collect the picture of a MIME bundle, and return its link; "" if the bundle has none."""
        for mime_type, suffix in _PICTURE_SUFFIXES.items():
            if text := data.get(mime_type):
                return self._add_picture(text.encode() if "<svg" in text else base64.b64decode(text), suffix)
        return ""

    def _add_picture(self, content: bytes, suffix: str) -> str:
        # A name from the content never replaces a picture that another document shows.
        path = f"{self._output.stem}_files/{compute_checksum(content)}{suffix}"
        self.pictures[path] = content
        return quote(path)


def _is_labkit_page(path: str) -> bool:
    if page := re.search(r"\.\./docs/(\w+\.md)$", path):
        return (paths.docs_folder() / page[1]).exists()
    return bool(re.fullmatch(r"(?:\.\./|labs/)?\d+_[a-z_]+\.ipynb", path))
