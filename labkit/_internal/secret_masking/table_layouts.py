"""Splits printed text into the cells of tables. Every layout is tried, so a line can be part of several tables."""

import itertools
import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

from labkit._internal.secret_masking.vocabulary import is_secret_name

Span = tuple[int, int]
"""The start and end of a cell in the text."""
Table = list[list[Span]]
"""A table's rows, beginning with its header."""

_EMPTY_CELL = (0, 0)
_HORIZONTAL_RULE = re.compile(r"[-+=|:. ─-╿]{3,}")  # ----+----
_RULE_ON_NEXT_LINE = re.compile(r"[ |]*\n[ |:]*--")
_SERIES_FOOTER = re.compile(r"\nName: (\w+),")  # Name: password, dtype: object
_CELL_BETWEEN_BARS = re.compile(r"(?:\\\||[^|│┆┃\t])+|(?<=\|)(?=\|)")  # or tabs; may be empty, or contain \|
_CELL_BETWEEN_COMMAS = re.compile(r"(?:, |[^,;])+|(?<![^,\n])(?=,)")  # or semicolons; may be empty, or contain ", "
_CELL_BETWEEN_SPACES = re.compile(r"\S+(?: \S+)*")  # may contain single spaces
_INDENTED_CELL = re.compile(rf"(?<= ){_CELL_BETWEEN_SPACES.pattern}")


class Layout(NamedTuple):
    """One way to print a table. A test checks that the example's part between « and » is masked."""

    name: str
    example: str
    find_tables: Callable[[str], Iterator[Table]]


def _find_single_columns(text: str) -> Iterator[Table]:
    """Find psql's tables of one column: an indented name, a rule and indented values."""
    for column in re.finditer(r"(?m)^ +\w+ *\n-+(?:\n .*)+", text):
        yield [[cell.span()] for cell in _INDENTED_CELL.finditer(text, *column.span())]


def _find_csv_tables(text: str) -> Iterator[Table]:
    for rows in _group_rows_by_width(text, _CELL_BETWEEN_COMMAS):
        if _is_underlined(text, rows[0]) or _may_be_header(text, rows[0]):
            yield rows


def _find_delimited_tables(text: str, cell_pattern: re.Pattern[str]) -> Iterator[Table]:
    """Find the tables whose cells match `cell_pattern`. Only a table of two columns may lack a header."""
    for rows in _group_rows_by_width(text, cell_pattern):
        if _is_underlined(text, rows[0]):
            yield rows
        elif len(rows[0]) == 2:
            yield from _interpret_two_columns(text, rows)
        elif _may_be_header(text, rows[0]):
            yield rows


def _interpret_two_columns(text: str, rows: Table) -> Iterator[Table]:
    """Yield the rows as names and values below an added header, as in a Series or psql's expanded display.

    If the first row may be a header that names a secret, also yield the rows as they are.
    """
    _, table_end = rows[-1][-1]
    footer = _SERIES_FOOTER.match(text, table_end)
    yield [[_EMPTY_CELL, footer.span(1) if footer else _EMPTY_CELL], *rows]
    start, end = rows[0][1]
    if _may_be_header(text, rows[0]) and is_secret_name(text[start:end]):
        yield rows


def _find_dataframes(text: str) -> Iterator[Table]:
    """Find printed DataFrames. pandas pads all lines to one length, and aligns values with their column name's end."""
    for _, lines in itertools.groupby(_list_lines(text), lambda line: len(line[0])):
        header, *body = lines
        if not body or not _may_be_dataframe_header(header[0]):
            continue
        word_ends = [word.end() for word in re.finditer(r"\S+", header[0])]
        # A name may have several words. A column ends only where no value continues.
        column_ends = [end for end in word_ends if not any(line[0][end : end + 1].strip() for line in body)]
        if column_ends:
            yield [_split_aligned_line(text, line, column_ends) for line in (header, *body)]


def _may_be_dataframe_header(line: str) -> bool:
    """Return whether a line is padded or names a password, and is no data row, assignment or table with bars."""
    return bool(re.search(r"^ |  |password", line)) and not re.search(r"^\d|[:=|]", line)


def _split_aligned_line(text: str, line: re.Match[str], column_ends: list[int]) -> list[Span]:
    """Split a DataFrame's line into its index and its columns. The first column's value is taken to be one word."""
    index_end = line[0].rfind(" ", 0, column_ends[0]) + 1
    borders = [line.start() + offset for offset in (0, index_end, *column_ends)]
    return [_trim_cell(text, start, end) for start, end in itertools.pairwise(borders)]


def _list_lines(text: str) -> list[re.Match[str]]:
    """List the lines of a text, without horizontal rules."""
    return [line for line in re.finditer(r"(?m)^.*", text) if not _HORIZONTAL_RULE.fullmatch(line[0])]


def _group_rows_by_width(text: str, cell_pattern: re.Pattern[str]) -> Iterator[Table]:
    """Yield each run of consecutive lines that have the same number of cells, and more than one."""
    rows = (
        [_trim_cell(text, *cell.span()) for cell in cell_pattern.finditer(text, *line.span())]
        for line in _list_lines(text)
    )
    for width, group in itertools.groupby(rows, len):
        if width > 1:
            yield list(group)


def _trim_cell(text: str, start: int, end: int) -> Span:
    """Return a cell's span without padding, quotes, Markdown's emphasis and a final colon."""
    content = text[start:end].lstrip(' *`"')
    content_start = end - len(content)
    return content_start, content_start + len(content.rstrip(' *`":\r'))


def _is_underlined(text: str, row: list[Span]) -> bool:
    _, row_end = row[-1]
    return bool(_RULE_ON_NEXT_LINE.match(text, row_end))


def _may_be_header(text: str, row: list[Span]) -> bool:
    """Return whether no cell of a row begins with a digit or contains `=`."""
    return all(re.fullmatch(r"(?!\d)[^=]*", text[start:end]) for start, end in row)


LAYOUTS = (
    Layout("psql, one column", " password\n----------\n «hunter2»\n(1 row)", _find_single_columns),
    Layout(
        "psql or Markdown",
        " id | password\n----+---------\n  1 | «hunter2»",
        lambda text: _find_delimited_tables(text, _CELL_BETWEEN_BARS),
    ),
    Layout("CSV", "id,password,city\n1,«hunter2»,Omsk", _find_csv_tables),
    Layout(
        "columns between spaces",
        "0    «hunter2»\nName: password, dtype: object",
        lambda text: _find_delimited_tables(text, _CELL_BETWEEN_SPACES),
    ),
    Layout("DataFrame", "  name password\n0  ann  «hunter2»", _find_dataframes),
)
