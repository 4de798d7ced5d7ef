"""The comment that marks a file as an unedited hand-in, and records the notebooks that it was made of."""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote, unquote

from labkit.labs.hand_in.pictures import compute_checksum

# labkit hand-in 5d41402abc4b 7c211433f020:lab1.ipynb 9e107d9d372b:lab2.ipynb
_FIELDS = rb"labkit hand-in (?P<checksum>\w{12})(?P<notebooks>(?: \w{12}:[\w%.~/-]*)*)"
_TEXT_STAMP = re.compile(rb"\n<!-- " + _FIELDS + rb" -->\n\Z")
_PDF_STAMP = re.compile(rb"% " + _FIELDS + rb"\n")


@dataclass(frozen=True)
class ExistingOutput:
    """The file that an export would replace. `text` is empty for a PDF.

    `notebooks` maps each `identify_notebook` to a file name. It is empty for the hand-ins of labkit 0.9.0 and earlier.
    """

    is_replaceable: bool
    text: str = ""
    notebooks: dict[str, str] = field(default_factory=dict)


def is_pdf(output: Path) -> bool:
    return output.suffix.lower() == ".pdf"


def identify_notebook(file: Path, output: Path) -> str:
    """Return an id that survives moving the project, and does not publish the names of the student's folders."""
    return compute_checksum(os.fsencode(os.path.relpath(file.resolve(), output.parent.resolve())))


def add_stamp(content: bytes, output: Path, notebooks: Mapping[str, str]) -> bytes:
    entries = " ".join(f"{key}:{quote(name, errors='backslashreplace')}" for key, name in notebooks.items())
    fields = f"labkit hand-in {compute_checksum(content)} {entries}".encode()
    if not is_pdf(output):
        return content + b"\n<!-- " + fields + b" -->\n"
    # Here the comment moves no object, and `startxref` stays at the end, where a PDF reader looks for it.
    objects, keyword, end = content.rpartition(b"startxref")
    return objects + b"% " + fields + b"\n" + keyword + end


def read_existing_output(output: Path) -> ExistingOutput:
    content = output.read_bytes() if output.exists() else b""
    if not content:
        return ExistingOutput(is_replaceable=True)
    if is_pdf(output):
        stamp, text = _PDF_STAMP.search(content), ""
    else:
        content = content.replace(b"\r\n", b"\n")  # Git may have changed the line endings.
        stamp, text = _TEXT_STAMP.search(content), content.decode(errors="replace")
    if not stamp or stamp["checksum"].decode() != compute_checksum(content[: stamp.start()] + content[stamp.end() :]):
        return ExistingOutput(is_replaceable=False)
    entries = (entry.split(":") for entry in stamp["notebooks"].decode().split())
    return ExistingOutput(is_replaceable=True, text=text, notebooks={key: unquote(name) for key, name in entries})
