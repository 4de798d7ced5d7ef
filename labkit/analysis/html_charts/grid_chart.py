"""A chart in the form of a table with coloured cells."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from markupsafe import Markup

from labkit.analysis.html_charts.markup import Chart, Tone, render_legend, render_titled_figure, tag


@dataclass(frozen=True)
class GridCell:
    """One cell of a GridChart. `small` is extra text in a smaller font. `tone` is the cell's colour, if any."""

    text: str
    small: str = ""
    tone: Tone | None = None


@dataclass(frozen=True)
class GridChart(Chart):
    """A table with coloured cells. `rows` maps each row's name to its cells, in the order of `columns`."""

    title: str
    columns: Sequence[str]
    rows: Mapping[str, Sequence[GridCell]]
    hint: str = ""

    def html(self) -> Markup:
        head = tag("tr", tag("td"), [tag("th", name, scope="col") for name in self.columns])
        body = [tag("tr", tag("th", name, scope="row"), map(_render_cell, cells)) for name, cells in self.rows.items()]
        table = tag("table", tag("thead", head), tag("tbody", body))
        return render_titled_figure("grid", self.title, table, hint=self.hint)


@dataclass(frozen=True)
class Legend(Chart):
    """A colour legend for the grid charts above it."""

    meanings: Mapping[str, Tone]

    def html(self) -> Markup:
        return tag("div.of-grids", render_legend(self.meanings.items()))


def _render_cell(cell: GridCell) -> Markup:
    return tag(f"td.{cell.tone or ''}", cell.text, " ", tag("small", cell.small) if cell.small else "")
