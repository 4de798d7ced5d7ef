"""Notebook cell outputs that stay readable in exports that strip styles and scripts."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from markupsafe import Markup


@dataclass(frozen=True)
class CellOutput:
    """The data and metadata of one output, by MIME type."""

    data: Mapping[str, Any]
    metadata: Mapping[str, Any] = field(default_factory=dict)


def build_html_output(*blocks: str) -> CellOutput:
    """Build a cell output from blocks of text or markup. Each block starts on a new line.

    Use only a, b, code, div, em, li, ol, span, strong, table, td, tr and ul: nbconvert's sanitizer shows other tags as
    source.
    """
    kept = [Markup("<div>{}</div>").format(block) for block in blocks if block]
    return CellOutput({"text/html": "".join(kept), "text/plain": "\n".join(block.striptags() for block in kept)})


def display_outputs(outputs: Iterable[CellOutput]) -> None:
    """Add the outputs to the cell that is being executed."""
    from IPython.display import display

    for output in outputs:
        display(dict(output.data), metadata=dict(output.metadata), raw=True)
