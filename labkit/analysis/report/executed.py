"""Executed notebooks as plain JSON: nbformat takes longer to import than a page to write."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from labkit._internal import files
from labkit.results.store import RUN_MIME, Run, read_run

Document = Mapping[str, Any]


@dataclass(frozen=True)
class Executed:
    """An executed notebook: its document, where it lies, and the run it displayed, if any."""

    notebook: Document
    path: Path
    run: Run | None


def read(path: Path) -> dict[str, Any]:
    document: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
    return document


def text(written: str | list[str]) -> str:
    """A notebook's file holds a text whole, or as a list of its lines."""
    return written if isinstance(written, str) else "".join(written)


def tags(cell: Document) -> list[str]:
    return list(cell["metadata"].get("tags", []))


def outputs(document: Document) -> Iterator[Document]:
    for cell in document["cells"]:
        yield from cell.get("outputs", [])


def displayed(document: Document) -> Run | None:
    """The run that a notebook displayed, known by its own entry among the output's types."""
    for output in outputs(document):
        if RUN_MIME in output.get("data", {}):
            return read_run(Path(output["data"][RUN_MIME]["path"]))
    return None


def write(document: Document, path: Path) -> None:
    """Write a notebook that only this user can read."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    files.replace(path, json.dumps(document, indent=1) + "\n", mode=0o600, durable=False)
