"""Reads and writes notebooks as plain JSON, because importing nbformat takes longer than rendering a report."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from labkit._internal import files
from labkit._internal.untrusted_json import parse_json
from labkit.results.store import RUN_MIME, Run, read_run

Document = Mapping[str, Any]


@dataclass(frozen=True)
class ExecutedNotebook:
    """An executed notebook: its JSON document, its path, and the run that it displayed, if any."""

    notebook: Document
    path: Path
    run: Run | None


def read_notebook(path: Path) -> dict[str, Any]:
    document: dict[str, Any] = parse_json(path.read_text(encoding="utf-8"))
    return document


def join_lines(value: str | list[str]) -> str:
    """Return a cell's source or output as one string. The notebook format also allows a list of lines."""
    return value if isinstance(value, str) else "".join(value)


def get_cell_tags(cell: Document) -> list[str]:
    return list(cell["metadata"].get("tags", []))


def iter_cell_outputs(document: Document) -> Iterator[Document]:
    for cell in document["cells"]:
        yield from cell.get("outputs", [])


def find_displayed_run(document: Document) -> Run | None:
    """Return the run that a notebook displayed, found by the MIME type RUN_MIME in its outputs, or None."""
    for output in iter_cell_outputs(document):
        if RUN_MIME in output.get("data", {}):
            return read_run(Path(output["data"][RUN_MIME]["path"]))
    return None


def write_notebook(document: Document, path: Path) -> None:
    """Write a notebook that only this user can read."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    files.write_atomically(path, json.dumps(document, indent=1) + "\n", mode=0o600, durable=False)
