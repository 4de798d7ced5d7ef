"""Export of a notebook, without overwriting the student's own files."""

from __future__ import annotations

import base64
import contextlib
import html
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import nbformat
from bs4 import BeautifulSoup
from markdown_it import MarkdownIt

from labkit._internal.files import write_atomically
from labkit.course.hand_in.masking import SecretMasker
from labkit.course.hand_in.pictures import MIME_TYPES, compute_checksum
from labkit.course.hand_in.preprocessor import HAND_IN_CALL, OMITTED_TAGS, HandInPreprocessor
from labkit.errors import BadInput

_STYLE = """
body { font: 16px/1.5 system-ui, sans-serif; max-width: 60em; margin: 2em auto; padding: 0 1em }
img { max-width: 100% }
table { border-collapse: collapse; display: block; overflow-x: auto; margin: 1em 0; font-size: 90% }
th, td { border: 1px solid #d0d7de; padding: .3em .7em; text-align: left; vertical-align: top }
pre { background: #f6f8fa; padding: 1em; white-space: pre-wrap; overflow-wrap: anywhere }
"""
_CHECKSUM_PREFIX = "\n<!-- labkit hand-in "


def write_hand_in(
    notebook_file: Path,
    output: Path,
    *,
    with_code: bool = False,
    mask: bool = True,
    warn: Callable[[str], None] = print,
) -> list[Path]:
    """Write an executed notebook as Markdown or HTML, and return the pictures written beside it. Raises BadInput."""
    if output.suffix.lower() not in (".md", ".html"):
        raise BadInput(f"{output}: the output's name must end in .md or .html, as in report/README.md")
    notebook = _read_executed_notebook(notebook_file)
    masker = SecretMasker(notebook, enabled=mask)
    preprocessor = HandInPreprocessor(masker, notebook_file.parent, output, with_code=with_code)
    text, pictures = re.sub(r"\r+\n", "\n", preprocessor.convert(notebook.cells)), preprocessor.pictures.files
    text = text.encode(errors="backslashreplace").decode()  # a lone surrogate, as in a file name that is not UTF-8
    if output.suffix.lower() == ".html":
        text, pictures = _render_page(text, pictures, notebook_file.stem), {}
    files = {output.parent / path: content for path, content in pictures.items()}
    outdated = _check_overwrite(output, files)
    for file, content in (files | {output: _append_checksum(text).encode()}).items():
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
        except (FileExistsError, NotADirectoryError):
            raise BadInput(f"{file.parent} is not a folder; choose another output with -o") from None
        write_atomically(file, content, durable=False)
    _delete_unused_pictures({*outdated} - {*files}, [output.parent, notebook_file.parent])
    masked = {(cell, f"masked {', '.join(sorted({*names}))}") for cell, names in masker.masked.items() if names}
    for cell, warning in sorted(preprocessor.warnings | masked):
        warn(f"cell {cell}: {''.join(char if char.isprintable() else repr(char)[1:-1] for char in warning)}")
    return list(files)


def _delete_unused_pictures(pictures: set[Path], ends: list[Path]) -> None:
    """Delete the pictures that no document names in the folders `ends`, or in a folder on the path between them."""
    ends = [path for end in ends for path in (end.absolute(), end.resolve())]
    folders = {path for end in ends for path in (end, *end.parents) if path.is_relative_to(os.path.commonpath(ends))}
    with contextlib.suppress(OSError):  # an unreadable document may show any of the pictures
        for file in (file for folder in folders for file in folder.iterdir()):
            if pictures and file.suffix.lower() in (".md", ".markdown", ".mdx", ".html", ".ipynb") and file.is_file():
                content = file.read_bytes().replace(b"\0", b"")  # also finds a name in UTF-16
                pictures = {picture for picture in pictures if picture.stem.encode() not in content}
        for picture in pictures:
            picture.unlink()


def _read_executed_notebook(file: Path) -> Any:
    try:
        notebook = nbformat.reads(file.read_text(encoding="utf-8-sig"), as_version=4)  # type: ignore[no-untyped-call]
        cells = {number: cell for number, cell in enumerate(notebook.cells, 1) if cell.cell_type == "code"}
        errors = [(number, out.ename) for number, cell in cells.items() for out in cell.outputs if "ename" in out]
    except (ValueError, AttributeError, TypeError, nbformat.ValidationError):
        raise BadInput(f"{file} is not a Jupyter notebook") from None
    advice = "run all cells and save the notebook, or pass papermill's output notebook"
    if errors:
        raise BadInput(f"{file}: cell {errors[0][0]} failed with {errors[0][1]}; fix the error, then {advice}")
    for number, cell in cells.items():
        is_optional = {*OMITTED_TAGS, "skip-execution"} & {*cell.metadata.get("tags", [])}
        has_run = cell.get("execution_count") is not None or HAND_IN_CALL.search(cell.source)
        if cell.source.strip() and not has_run and not is_optional:
            raise BadInput(f"{file}: cell {number} has not been run; {advice}")
    return notebook


def _append_checksum(text: str) -> str:
    return f"{text}{_CHECKSUM_PREFIX}{compute_checksum(text.encode())} -->\n"


def _check_overwrite(output: Path, pictures: Mapping[Path, bytes]) -> list[Path]:
    """Raise BadInput if the student wrote or edited the output or a picture. Return the pictures of the old output."""
    # Git may have changed the line endings.
    old_text = output.read_bytes().decode(errors="replace").replace("\r\n", "\n") if output.exists() else ""
    stored = (output.parent / f"{output.stem}_files").glob("[0-9a-f]" * 12 + ".*")
    old_pictures = [file for file in stored if file in pictures or file.name in old_text]
    edited = [file for file in old_pictures if compute_checksum(file.read_bytes()) != file.stem]
    if old_text and old_text != _append_checksum(old_text.rpartition(_CHECKSUM_PREFIX)[0]):
        edited.insert(0, output)
    if edited:
        raise BadInput(
            f"you wrote or edited {edited[0]}, so nothing was overwritten; rename it, or choose another output with "
            "-o. To have your text in every hand-in, put it into a new Markdown cell of the notebook"
        )
    return old_pictures


def _render_page(markdown: str, pictures: Mapping[str, bytes], default_title: str) -> str:
    """Render one HTML file that needs no network. nbconvert's HTML templates load their scripts from a CDN."""
    body = BeautifulSoup(MarkdownIt("gfm-like", {"linkify": False}).render(markdown), "html.parser")
    for image in body.find_all("img", src=True):
        if (path := unquote(image["src"])) in pictures:
            image["src"] = f"data:{MIME_TYPES.guess_type(path)[0]};base64,{base64.b64encode(pictures[path]).decode()}"
    for heading in body.find_all(re.compile(r"^h\d")):
        heading["id"] = heading.get_text().replace(" ", "-")  # as in JupyterLab
    title = html.escape(body.h1.get_text() if body.h1 else default_title)
    return f'<!DOCTYPE html>\n<meta charset="utf-8">\n<title>{title}</title>\n<style>{_STYLE}</style>\n{body}'
