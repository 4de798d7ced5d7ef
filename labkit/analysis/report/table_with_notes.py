"""The DataFrame that `tables.side_by_side` returns, and its forms as text, HTML, Markdown and LaTeX."""

from collections.abc import Iterator, Sequence
from typing import Any

import pandas as pd
from markupsafe import Markup

from labkit._internal.full_text_frame import FullTextFrame
from labkit.analysis.html_charts.markup import tag
from labkit.analysis.report.markdown_text import escape_markdown
from labkit.analysis.summaries.html import render_inline_code

_LEFT, _RIGHT = "text-align: left", "text-align: right"
_LATEX_ESCAPES = {char: rf"\{char}" for char in "&%$#_{}"} | {
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    "`": r"\textasciigrave{}",
    "-": "-{}",  # two hyphens would become a dash
    "[": "{[}",  # after the end of a row, LaTeX reads [ and * as options
    "*": "{*}",
    "−": "$-$",
    "≈": r"$\approx$",
}
# The characters that fit on a line of nbconvert's page in each font size, and between two columns.
_LATEX_LINE_CHARS = {"small": 90, "footnotesize": 100, "scriptsize": 110, "tiny": 130}
_LATEX_GAP_CHARS = 3


class TableWithNotes(FullTextFrame):
    """A table that is displayed in one part per workload, followed by `attrs["notes"]`.

    `attrs["warning_keys"]` maps each note that is a run's warning or limit to its key, and `attrs["warning_runs"]` to
    the ids of its runs; see `SharedWarning`. `attrs["method_topics"]` maps each note on the method to its topic.
    `attrs["headings"]` maps a workload to the name that heads its part in HTML.
    """

    @property
    def _constructor(self) -> type[pd.DataFrame]:
        return FullTextFrame  # A derived frame may have any index.

    def __repr__(self) -> str:
        return "\n".join([self.to_string(), "", *self.attrs["notes"]]).rstrip()

    def _repr_html_(self) -> str:
        if not self._has_original_index():
            return super()._repr_html_()
        headings = self.attrs.get("headings", {})
        parts = [_render_html(headings.get(name, name), rows) for name, rows in self._split_by_workload()]
        keys, run_ids = self.attrs.get("warning_keys", {}), self.attrs.get("warning_runs", {})
        warnings = [
            tag("p", render_inline_code(note), data_warning=keys[note], data_runs=run_ids.get(note))
            for note in self.attrs["notes"]
            if note in keys
        ]
        topics = self.attrs.get("method_topics", {})
        others = [
            tag("span", render_inline_code(note), data_method=topics.get(note))
            for note in self.attrs["notes"]
            if note not in keys
        ]
        notes = tag("p", tag("small", Markup(" ").join(others)))
        # Without the last two classes, a notebook typesets the text between two dollar signs as a formula.
        return str(tag("div.side-by-side.tex2jax_ignore.mathjax_ignore", parts, warnings, notes))

    def _repr_latex_(self) -> str | None:
        """Render the table for nbconvert's PDF export, which would wrap the plain text in the middle of its rows."""
        if not self._has_original_index():
            return None
        parts = [_render_latex(name, rows) for name, rows in self._split_by_workload()]
        notes = [rf"{{\small {_escape_latex(note)}\par}}" for note in self.attrs["notes"]]
        return "\n\n".join([*parts, *notes]) + "\n"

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


def _render_latex(workload: str, table: pd.DataFrame) -> str:
    """Render the rows of `_render_html` with the packages longtable, booktabs and array, which nbconvert loads."""
    size, columns = _fit_latex_columns(workload, table)
    lines = [rf"{{\{size}\begin{{longtable}}{{{columns}}}", r"\toprule"]
    lines += [_format_latex_row([workload, *table.columns]), r"\midrule\endhead"]
    for subject, figures in table.groupby(level=1, sort=False):
        lines.append(rf"\textbf{{{_escape_latex(subject)}}} \\*")
        lines += [_format_latex_row([label, *cells]) for (_, _, label), *cells in figures.itertuples()]
    return "\n".join([*lines, r"\bottomrule", r"\end{longtable}}"])


def _fit_latex_columns(workload: str, table: pd.DataFrame) -> tuple[str, str]:
    """Return the largest font size that fits the page, and columns that share its width. Headers may wrap."""
    columns = [[*workload.split(), *table.index.get_level_values(1), *table.index.get_level_values(2)]]
    columns += [[*str(name).split(), *cells] for name, cells in table.items()]
    widths = [max(len(str(cell)) for cell in cells) + _LATEX_GAP_CHARS for cells in columns]
    size = next((size for size, chars in _LATEX_LINE_CHARS.items() if sum(widths) <= chars), "tiny")
    labels, *figures = (rf"p{{\dimexpr {width / sum(widths):.4f}\linewidth-2\tabcolsep}}" for width in widths)
    right_aligned = "".join(rf">{{\raggedleft\arraybackslash}}{column}" for column in figures)
    return size, rf">{{\raggedright\arraybackslash}}{labels}{right_aligned}"


def _format_latex_row(cells: Sequence[object]) -> str:
    return " & ".join(map(_escape_latex, cells)) + r" \\"


def _escape_latex(value: object) -> str:
    return "".join(_LATEX_ESCAPES.get(char, char) for char in " ".join(str(value).split()))
