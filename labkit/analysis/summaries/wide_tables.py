"""DataFrames as text for a terminal. A table that is too wide is split into sub-tables that repeat the index."""

import itertools
import textwrap
from collections.abc import Sequence
from typing import NamedTuple

import pandas as pd

from labkit.analysis.summaries.line_wrapping import TERMINAL_WIDTH

_GAP = "  "
_MIN_WRAP_WIDTH = 24  # cells are never wrapped narrower than this, however wide the index is
_DEPENDENT_PREFIXES = ("95 %", "of ", "paired ", "unpaired ")
"""A column whose header starts like this, such as "95 % interval", is kept next to the column before it."""


class _TextColumn(NamedTuple):
    head: str
    cells: list[str]
    width: int
    align: str = ">"


def fit_to_width(table: pd.DataFrame, width: int = TERMINAL_WIDTH) -> str:
    """Format the whole table within `width`. Headers and long cells are wrapped; nothing is truncated."""
    if max(map(len, (text := table.to_string()).splitlines())) <= width:
        return text
    index_columns = _make_index_columns(table)
    available_width = max(width - _sum_column_widths(index_columns), _MIN_WRAP_WIDTH + len(_GAP))
    columns = [
        _make_column(str(head), [*map(str, cells)], available_width - len(_GAP)) for head, cells in table.items()
    ]
    return "\n\n".join(
        _format_block(index_columns, block, str(table.columns.name or "") if not index else "")
        for index, block in enumerate(_split_into_blocks(columns, available_width))
    )


def _make_index_columns(table: pd.DataFrame) -> list[_TextColumn]:
    levels = [[*map(str, table.index.get_level_values(level))] for level in range(table.index.nlevels)]
    return [
        _make_column(str(head or ""), cells, TERMINAL_WIDTH // 2)._replace(align="<")
        for head, cells in zip(table.index.names, levels, strict=True)
    ]


def _make_column(head: str, cells: list[str], max_width: int) -> _TextColumn:
    widest = max(map(len, [*cells, *head.split(), " "]))
    is_prose = widest > _MIN_WRAP_WIDTH
    return _TextColumn(head, cells, min(widest, max_width), "<" if is_prose else ">")


def _sum_column_widths(columns: Sequence[_TextColumn]) -> int:
    return sum(column.width + len(_GAP) for column in columns)


def _split_into_blocks(columns: Sequence[_TextColumn], available_width: int) -> list[list[_TextColumn]]:
    """Split the columns into sub-tables that fit `available_width`, keeping related columns together if possible."""
    groups: list[list[_TextColumn]] = []
    for column in columns:
        is_related = groups and _are_headers_related(column.head, groups[-1][-1].head)
        if is_related and _sum_column_widths([*groups[-1], column]) <= available_width:
            groups[-1].append(column)
        else:
            groups.append([column])
    blocks: list[list[_TextColumn]] = []
    for group in groups:
        if blocks and _sum_column_widths([*blocks[-1], *group]) <= available_width:
            blocks[-1] += group
        else:
            blocks.append(group)
    return blocks


def _are_headers_related(head: str, before: str) -> bool:
    return head.startswith(_DEPENDENT_PREFIXES) or (":" in head and head.partition(":")[0] == before.partition(":")[0])


def _format_block(index_columns: Sequence[_TextColumn], block: Sequence[_TextColumn], title: str) -> str:
    """Format one sub-table without its empty rows. Repeated index labels are omitted, as pandas does."""
    columns = [*index_columns, *block]
    lines = ([title] if title else []) + _format_row(columns, [column.head for column in columns], head=True)
    previous_labels: list[str] = []
    for cells in zip(*(column.cells for column in columns), strict=True):
        labels, values = list(cells[: len(index_columns)]), cells[len(index_columns) :]
        if any(values):
            matches = (a == b for a, b in zip(labels[:-1], previous_labels, strict=False))
            repeated_count = sum(itertools.takewhile(bool, matches))
            lines += _format_row(columns, [""] * repeated_count + [*labels[repeated_count:], *values])
            previous_labels = labels
    return "\n".join(lines)


def _format_row(columns: Sequence[_TextColumn], cells: Sequence[str], *, head: bool = False) -> list[str]:
    wrapped = [
        textwrap.wrap(cell, column.width, break_on_hyphens=False) for column, cell in zip(columns, cells, strict=True)
    ]
    if head:  # align wrapped headers to their last line, directly above the values
        wrapped = [[""] * (max(map(len, wrapped)) - len(parts)) + parts for parts in wrapped]
    return [
        _GAP.join(f"{part:{column.align}{column.width}}" for column, part in zip(columns, parts, strict=True)).rstrip()
        for parts in itertools.zip_longest(*wrapped, fillvalue="")
    ]
