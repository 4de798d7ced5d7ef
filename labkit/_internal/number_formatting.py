"""Formatting of measured values, counts, byte sizes and lists for messages and reports."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

MIB = 2**20
GIB = 2**30
UNKNOWN = "–"


def format_measurement(value: float | None) -> str:
    """Format a value with three significant digits, thousands separators and a Unicode minus. None and NaN give "–"."""
    if value is None or math.isnan(value):
        return UNKNOWN
    size = abs(value)
    rounded = float(f"{size:.3g}")  # round first: 0.9997 is shown as 1.00
    digits = 0 if rounded >= 100 or size == int(size) else 1 if rounded >= 10 else 2 if rounded >= 1 else 3
    return f"{value:,.{digits}f}".replace("-", "−")


def format_count_or_median(value: float) -> str:
    """Format a count, or a median of counts: `1`, `1,719`, `6.5`."""
    return f"{value:,.1f}".removesuffix(".0")


def format_quantity(value: float, one: str, many: str = "") -> str:
    """Format a count with its noun: `1 row`, `1,719 rows`, `6.5 rows`. `many` is an irregular plural."""
    number = format_count_or_median(value)
    return f"{number} {one if number == '1' else many or f'{one}s'}"


def join_with_and(words: Iterable[str]) -> str:
    """Join words as an English list: `a`, `a and b`, `a, b and c`."""
    *others, last = words
    return f"{', '.join(others)} and {last}" if others else last


def format_names_or_count(items: Sequence[str], noun: str) -> str:
    """List one or two items by name, and more by their number: `a and b`, `3 routes`."""
    return " and ".join(items) if len(items) < 3 else format_quantity(len(items), noun)


def format_gib(size: float) -> str:
    """Format a number of bytes in GiB: `7.8 GiB`."""
    return f"{size / GIB:.1f} GiB"
