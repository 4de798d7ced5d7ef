"""The DataFrame that `tables.side_by_side` returns, and its forms as text, HTML and Markdown."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import pandas as pd
from markupsafe import Markup

from labkit._internal.markdown_text import escape_markdown
from labkit.analysis.charts.markup import tag
from labkit.analysis.formatting import UntruncatedTable
from labkit.analysis.summaries.html import render_inline_code

_LEFT, _RIGHT = "text-align: left", "text-align: right"


class TableWithNotes(UntruncatedTable):
    """A table that is displayed in one part per workload, followed by `attrs["notes"]`.

    `attrs["warning_keys"]` maps each note that is a run's warning to its `SharedWarning.key`.
    """

    @property
    def _constructor(self) -> type[pd.DataFrame]:
        return UntruncatedTable  # A derived frame may have any index.

    def __repr__(self) -> str:
        return "\n".join([self.to_string(), "", *self.attrs["notes"]]).rstrip()

    def _repr_html_(self) -> str:
        if not self._has_original_index():
            return super()._repr_html_()
        parts = [_render_html(name, rows) for name, rows in self._split_by_workload()]
        keys = self.attrs.get("warning_keys", {})
        warnings = [
            tag("p", render_inline_code(note), data_warning=keys[note]) for note in self.attrs["notes"] if note in keys
        ]
        others = [note for note in self.attrs["notes"] if note not in keys]
        notes = tag("p", tag("small", render_inline_code(" ".join(others))))
        # Without the last two classes, a notebook typesets the text between two dollar signs as a formula.
        return str(tag("div.side-by-side.tex2jax_ignore.mathjax_ignore", parts, warnings, notes))

    def to_markdown(self, *args: Any, **kwargs: Any) -> Any:
        """Return a Markdown table for each workload, and the notes. With arguments, call pandas' method."""
        if args or kwargs or not self._has_original_index():
            return super().to_markdown(*args, **kwargs)
        parts = [_render_markdown(name, rows) for name, rows in self._split_by_workload()]
        notes = "\n".join(f"- {escape_markdown(note)}" for note in self.attrs["notes"])
        return "\n\n".join(filter(None, [*parts, notes])) + "\n"

    def _has_original_index(self) -> bool:
        """Return False if the index was changed in place."""
        return self.index.nlevels == 3

    def _split_by_workload(self) -> Iterator[tuple[str, pd.DataFrame]]:
        """Yield each workload's rows, without the columns that only other workloads have."""
        for name, rows in self.groupby(level=0, sort=False):
            yield str(name), rows.loc[:, (rows != "").any()]


def _render_html(workload: str, table: pd.DataFrame) -> Markup:
    """Render each node's name as a row above its figures. As a column, it would make the table too wide for a phone."""
    rows = []
    for subject, figures in table.groupby(level=1, sort=False):
        rows.append(tag("tr", tag("th", tag("b", str(subject)), style=_LEFT), [tag("td") for _ in table.columns]))
        for (_, _, label), *cells in figures.itertuples():
            rows.append(
                tag("tr", tag("td", label, style=_LEFT), [tag("td", str(cell), style=_RIGHT) for cell in cells])
            )
    header = tag("tr", tag("th", workload, style=_LEFT), [tag("th", str(name), style=_RIGHT) for name in table.columns])
    return tag("table", tag("thead", header), tag("tbody", rows))


def _render_markdown(workload: str, table: pd.DataFrame) -> str:
    """Render the rows of `_render_html` in GitHub's table syntax."""
    lines = [_escape_cells([workload, *table.columns]), ["---", *("--:" for _ in table.columns)]]
    for subject, figures in table.groupby(level=1, sort=False):
        lines.append([f"**{escape_markdown(str(subject))}**", *("" for _ in table.columns)])
        lines += [_escape_cells([label, *cells]) for (_, _, label), *cells in figures.itertuples()]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _escape_cells(cells: Sequence[object]) -> list[str]:
    return [escape_markdown(str(cell)) for cell in cells]
