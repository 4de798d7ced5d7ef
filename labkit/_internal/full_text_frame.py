"""The DataFrame for query plans, log entries and tables of results, which displays its text without truncating it."""

import re

import pandas as pd

from labkit._internal.error_text import escape_control_characters

PLAN_COLUMN = "QUERY PLAN"
_MESSAGE_COLUMN = "message"
# pandas strips indentation and escapes newlines, so these Unicode noncharacters replace them while it renders.
_INDENT, _NEWLINE = "\ufdd0", "\ufdd1"


class FullTextFrame(pd.DataFrame):
    """A DataFrame that shows every row and cell in full, with indentation; pandas truncates after 50 characters."""

    _shows_all_rows = True

    @property
    def _constructor(self) -> type[pd.DataFrame]:
        return type(self)

    def _select_shown_rows(self) -> tuple[pd.DataFrame, int | None, str]:
        """Return the rows to render, the `max_rows` to render them with, and the size of a truncated frame."""
        limit = pd.get_option("display.max_rows")
        if self._shows_all_rows or not limit or len(self) <= limit:
            return pd.DataFrame(self), None, ""
        limit = min(limit, pd.get_option("display.min_rows") or limit)
        ends = pd.DataFrame(self).iloc[[*range(limit), *range(-limit, 0)]]
        return ends, limit, f"[{len(self)} rows x {len(self.columns)} columns]"

    def _repr_html_(self) -> str:
        rows, max_rows, size = self._select_shown_rows()
        rows = rows.copy()
        for position, (_, column) in enumerate(list(rows.items())):
            if any(isinstance(value, str) for value in column):
                rows.isetitem(position, pd.array([_mark_whitespace(value) for value in column], dtype=object))
        # Without these classes, a notebook typesets the text between two dollar signs as a formula.
        html = rows.to_html(classes="tex2jax_ignore mathjax_ignore", max_rows=max_rows)
        if self._find_text_column() is not None or _NEWLINE in html:
            html = html.replace("<td>", '<td style="text-align: left; font-family: monospace">')
            html = html.replace("<th>", '<th style="text-align: left">')
        return html.replace(_INDENT, "&nbsp;").replace(_NEWLINE, "<br>") + (f"<p>{size}</p>" if size else "")

    def _find_text_column(self) -> str | None:
        """Return the name of the column that holds a plan or log messages."""
        return next((name for name in (PLAN_COLUMN, _MESSAGE_COLUMN) if list(self.columns).count(name) == 1), None)

    def __repr__(self) -> str:
        rows, max_rows, size = self._select_shown_rows()
        if (name := self._find_text_column()) is None or self.empty:
            text = rows.to_string(line_width=pd.get_option("display.width"), max_rows=max_rows)
        else:
            text = _format_with_text_column(rows, name, max_rows)
        return f"{text}\n\n{size}" if size else text


class LogFrame(FullTextFrame):
    """Log entries, of which pandas' option `display.max_rows` limits the rows that are shown."""

    _shows_all_rows = False


def _mark_whitespace(value: object) -> object:
    if not isinstance(value, str):
        return value
    return re.sub(r"(?m)^[ \t]+", lambda indent: _INDENT * len(indent[0].expandtabs()), value).replace("\n", _NEWLINE)


def _format_with_text_column(rows: pd.DataFrame, name: str, max_rows: int | None) -> str:
    """Format a table with the column `name` last and left-aligned. pandas can only right-align, on a single line."""
    placeholders = [f"{_INDENT}{number:0{len(name) - 1}}" for number in range(len(rows))]
    table = rows.drop(columns=name).assign(**{name: placeholders}).to_string(max_rows=max_rows)

    def fill(row: re.Match[str]) -> str:
        lines = str(rows[name].iloc[int(row[2])]).expandtabs().split("\n")
        return row[1] + f"\n{' ' * len(row[1])}".join(map(escape_control_characters, lines))

    return re.sub(rf"(?m)^(.*){_INDENT}(\d+)$", fill, table)
