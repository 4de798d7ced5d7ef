"""Conversion of each notebook to a chapter, and the title and findings that begin a document of several chapters."""

import html
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from labkit._internal.number_formatting import join_with_and
from labkit.analysis.report.markdown_text import escape_markdown
from labkit.labs.hand_in.html_page import CHAPTER_ANCHOR_PREFIX, find_title, parse_markdown
from labkit.labs.hand_in.masking import SecretMasker
from labkit.labs.hand_in.outdated import read_records
from labkit.labs.hand_in.outputs import convert_html
from labkit.labs.hand_in.preprocessor import HandInPreprocessor


@dataclass(frozen=True)
class Chapter:
    """One notebook's part of a hand-in. `name` is the masked file name, and `defects` are such as "out of date".

    `labs` has the numbers of the labs that ran in the notebook.
    """

    file: Path
    name: str
    markdown: str
    finding: str
    pictures: dict[str, bytes]
    defects: list[str]
    messages: list[str]
    labs: frozenset[int] = frozenset()


def create_masker(notebooks: Mapping[Path, Any], *, enabled: bool = True) -> SecretMasker:
    """Return a masker that knows the secrets of all notebooks."""
    all_cells = [cell for notebook in notebooks.values() for cell in notebook.cells]
    return SecretMasker(SimpleNamespace(cells=all_cells), enabled=enabled)


def convert_notebooks(
    notebooks: Mapping[Path, Any], masker: SecretMasker, output: Path, *, with_code: bool
) -> list[Chapter]:
    chapters = []
    for file, notebook in notebooks.items():
        name = masker.mask_text(_name_notebook(file, list(notebooks)))
        preprocessor = HandInPreprocessor(masker, file.parent, output, with_code=with_code)
        labs = frozenset(record.lab for record in read_records(notebook.cells).values())
        markdown = preprocessor.convert(notebook.cells)
        prefix = f"{name}: " if len(notebooks) > 1 else ""
        messages = [prefix + message for message in preprocessor.list_messages()]
        pictures, defects = preprocessor.pictures.files, [*preprocessor.defects]
        chapters.append(Chapter(file, name, markdown, preprocessor.finding, pictures, defects, messages, labs))
    return chapters


def _name_notebook(file: Path, files: Sequence[Path]) -> str:
    """Return the file's name, with its folders if another of `files` has the same name."""
    folders = [other.parent.resolve() for other in files if other.name == file.name]
    return (file.parent.resolve() / file.name).relative_to(os.path.commonpath(folders)).as_posix()


def join_chapters(chapters: Sequence[Chapter]) -> str:
    """Return the document's Markdown. Several chapters follow a title, and a list of their links and findings."""
    if len(chapters) == 1:
        return chapters[0].markdown
    titles = [find_title(chapter.markdown) for chapter in chapters]
    links, parts = [], []
    for number, (chapter, title) in enumerate(zip(chapters, titles, strict=True), 1):
        # Not the title's own anchor, which GitHub and JupyterLab derive by different rules.
        anchor = f"{CHAPTER_ANCHOR_PREFIX}{number}"
        label = f"{title} ({chapter.name})" if titles.count(title) > 1 else title
        parts.append(f'<a id="{anchor}" name="{anchor}"></a>\n')  # JupyterLab removes `name`.
        if not title:
            label = chapter.name
            parts.append(f"# {escape_markdown(label)}\n")
        parts.append(chapter.markdown)
        defects = f" (**{' and '.join(chapter.defects)}**)" if chapter.defects else ""
        lines = [f"[{escape_markdown(label)}](#{anchor}){defects}", _extract_answer(chapter.finding)]
        links.append(f"- {'<br>'.join(filter(None, lines))}\n")
    return "\n".join([*_build_title(chapters), "".join(links), *parts])


def _build_title(chapters: Sequence[Chapter]) -> list[str]:
    """Return the title of a document of several chapters, and for labs 1 and 2 the step that they leave out."""
    labs = sorted({lab for chapter in chapters for lab in chapter.labs})
    title = "Report"
    if all(chapter.labs for chapter in chapters):
        title = f"PostgreSQL replication: {'lab' if len(labs) == 1 else 'labs'} {join_with_and(map(str, labs))}"
    if {1, 2} <= {*labs}:
        return [f"# {title}\n", "Labs 1 and 2 do not cover the homework's optional step 6, an HA manager.\n"]
    return [f"# {title}\n"]


def _extract_answer(finding: str) -> str:
    """Return a finding's first paragraph if all of it is bold, and otherwise its first sentence, on one line.

    Return "" if the finding's Markdown has no paragraph or list.
    """
    paragraph = next((block for block in parse_markdown(finding)(["p", "li"]) if block.get_text().strip()), None)
    if paragraph is None:
        return ""
    for line_break in paragraph("br"):
        line_break.replace_with(" ")
    is_bold = paragraph.strong is not None and paragraph.strong.get_text().strip() == paragraph.get_text().strip()
    sentence = ""
    for text in paragraph.strings:
        if text.parent.name in ("code", "b"):  # <b> holds a label, such as lab 4's "Reads."
            sentence += f"<{text.parent.name}>{html.escape(text)}</{text.parent.name}>"
            continue
        end = None if is_bold else _find_sentence_end(text)
        sentence += html.escape(text[:end])
        if end:
            break
    return convert_html(sentence, str)


def _find_sentence_end(text: str) -> int | None:
    """Return the position after the first sentence. A full stop before a lower-case letter ends an abbreviation."""
    for stop in re.finditer(r"[.!?](?=\s|$)", text):
        if not text[stop.end() :].lstrip()[:1].islower():
            return stop.end()
    return None
