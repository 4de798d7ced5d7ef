"""Conversion of each notebook to a chapter, and the list of links that begins a document of several chapters."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from labkit._internal.markdown_text import escape_markdown
from labkit.course.hand_in.html_page import CHAPTER_ANCHOR_PREFIX, find_title
from labkit.course.hand_in.masking import SecretMasker
from labkit.course.hand_in.preprocessor import HandInPreprocessor


@dataclass(frozen=True)
class Chapter:
    """One notebook's part of a hand-in. `name` is the masked file name, and `defects` are such as "out of date"."""

    file: Path
    name: str
    markdown: str
    pictures: dict[str, bytes]
    defects: list[str]
    messages: list[str]


def convert_notebooks(
    notebooks: Mapping[Path, Any], masker: SecretMasker, output: Path, *, with_code: bool
) -> list[Chapter]:
    chapters = []
    for file, notebook in notebooks.items():
        name = masker.mask_text(_name_notebook(file, list(notebooks)))
        preprocessor = HandInPreprocessor(masker, file.parent, output, with_code=with_code)
        markdown = preprocessor.convert(notebook.cells)
        prefix = f"{name}: " if len(notebooks) > 1 else ""
        messages = [prefix + message for message in preprocessor.list_messages()]
        chapters.append(Chapter(file, name, markdown, preprocessor.pictures.files, [*preprocessor.defects], messages))
    return chapters


def _name_notebook(file: Path, files: Sequence[Path]) -> str:
    """Return the file's name, with its folders if another of `files` has the same name."""
    folders = [other.parent.resolve() for other in files if other.name == file.name]
    return (file.parent.resolve() / file.name).relative_to(os.path.commonpath(folders)).as_posix()


def join_chapters(chapters: Sequence[Chapter]) -> str:
    """Return the document's Markdown. Several chapters follow a list of links to them."""
    if len(chapters) == 1:
        return chapters[0].markdown
    titles = [find_title(chapter.markdown) for chapter in chapters]
    links, parts = [], []
    for number, (chapter, title) in enumerate(zip(chapters, titles, strict=True), 1):
        # Not the title's own anchor, which GitHub and JupyterLab derive by different rules.
        anchor = f"{CHAPTER_ANCHOR_PREFIX}{number}"
        label = f"{title} ({chapter.name})" if titles.count(title) > 1 else title
        parts.append(f'<a name="{anchor}"></a>\n')
        if not title:
            label = chapter.name
            parts.append(f"# {escape_markdown(label)}\n")
        parts.append(chapter.markdown)
        defects = f" (**{' and '.join(chapter.defects)}**)" if chapter.defects else ""
        links.append(f"- [{escape_markdown(label)}](#{anchor}){defects}\n")
    return "\n".join(["".join(links), *parts])
