"""A table whose cells are coloured."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from markupsafe import Markup

from labkit.analysis.charts.markup import Chart, Tone, legend, tag, titled


@dataclass(frozen=True)
class GridCell:
    """`small` stands after the text; without a tone it has no colour."""

    text: str
    small: str = ""
    tone: Tone | None = None


@dataclass(frozen=True)
class Grid(Chart):
    """`rows`: the name of each, and its cells in the order of `columns`."""

    title: str
    columns: Sequence[str]
    rows: Mapping[str, Sequence[GridCell]]
    hint: str = ""

    def html(self) -> Markup:
        head = tag("tr", tag("td"), [tag("th", name, scope="col") for name in self.columns])
        body = [tag("tr", tag("th", name, scope="row"), map(_cell, cells)) for name, cells in self.rows.items()]
        return titled("grid", self.title, tag("table", tag("thead", head), tag("tbody", body)), hint=self.hint)


@dataclass(frozen=True)
class Legend(Chart):
    """What the colours of the grids above it mean."""

    meanings: Mapping[str, Tone]

    def html(self) -> Markup:
        return tag("div.of-grids", legend(self.meanings.items()))


def _cell(cell: GridCell) -> Markup:
    return tag(f"td.{cell.tone or ''}", cell.text, " ", tag("small", cell.small) if cell.small else "")
