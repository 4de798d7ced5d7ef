"""Numbers and changes as text for summaries, with two or three significant digits.

The limits of a confidence interval are rounded outwards, so that the text never overstates the precision.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal

from labkit._internal.number_formatting import UNKNOWN
from labkit.results.schema.answer import KeyFigure

Rounding = Callable[[float], int]
_MIN_PERCENT = 0.001  # smaller percentages are printed as "below 0.001 %"
SEPARATE_TURNS_NOTE = (
    "Throughput was compared in separate turns. Latencies and charts are from continuous load, whose rates can differ."
)


def finite_or_none(value: float | None) -> float | None:
    """Return the value as a plain float, or None if it is missing, NaN or infinite."""
    return None if value is None or not math.isfinite(value) else float(value)


def format_number(value: float | None, digits: int = 3, rounding: Rounding = round) -> str:
    """Format a number: `13,300`, `2.17`, `0.52`. An int is a count and keeps all its digits: `7,448`."""
    if isinstance(value, int):
        return f"{value:,}".replace("-", "−")
    if value is None or not math.isfinite(value):
        return UNKNOWN
    if not value:
        return "0"
    exponent = math.floor(math.log10(abs(value))) - (min(digits, 2) if abs(value) < 1 else digits) + 1
    rounded = Decimal(rounding(round(value / 10.0**exponent, 9))).scaleb(exponent).normalize()
    return f"{rounded:,f}".replace("-", "−")


def format_duration(ms: float | None, rounding: Rounding = round) -> str:
    """Format milliseconds with a suitable unit: `0.42 ms`, `87 ms`, `174 ms`, `2.4 s`, `20 s`."""
    if ms is None or not math.isfinite(ms):
        return UNKNOWN
    size, unit = (float(ms), "ms") if ms < 999.5 else (ms / 1000, "s")
    return f"{format_number(size, 3 if size >= 100 else 2, rounding)} {unit}"


def format_percent(share: float, rounding: Rounding = round) -> str:
    """Format a fraction as a percentage: `67 %`, `3.3 %`, `0.12 %`. Just under 1 is `over 99 %`, not `100 %`."""
    if math.isnan(size := 100 * float(share)):
        return UNKNOWN
    if 0 < size < _MIN_PERCENT and rounding is not math.ceil:
        return f"below {_MIN_PERCENT} %"
    if 99.5 <= size < 100 and rounding is round:
        return "over 99 %"
    return f"{format_number(max(size, _MIN_PERCENT) if size > 0 else size, 3 if size >= 100 else 2, rounding)} %"


def format_abs_percent(share: float, rounding: Rounding = round) -> str:
    """Format the size of a relative change in percent, without sign or unit: `2`, `46`, `0.5`."""
    size = abs(100 * float(share))
    return format_number(size, 1 if size < 10 else 2 if size < 100 else 3, rounding)


def format_min_to_max(values: Iterable[float], format_value: Callable[[float], str] = format_number) -> str:
    """Format the minimum and maximum, `0.79 to 1.1`, or one number if both round to the same text."""
    ordered = sorted(values)
    return " to ".join(dict.fromkeys(format_value(end) for end in (ordered[0], ordered[-1])))


def format_two_significant_digits(value: float) -> str:
    return format_number(float(value), 2)


def format_relative_change(share: float | None) -> str:
    """Format a relative change: `+2 %`, `−0.5 %`. A change smaller than 0.05 % is `0 %`."""
    if share is None:
        return UNKNOWN
    return "0 %" if abs(share) < 0.0005 else f"{_format_sign(share)}{format_abs_percent(share)} %"


def format_change_interval(low: float, high: float) -> str:
    """Format the confidence interval of a relative change, in percent: `−6 … +11`."""
    return f"{_format_limit(low, outwards=low < 0)} … {_format_limit(high, outwards=high > 0)}"


def _format_limit(share: float, *, outwards: bool) -> str:
    if abs(share) < 0.001:
        return f"{_format_sign(share)}0.1" if outwards else "0"
    return f"{_format_sign(share)}{format_abs_percent(share, math.ceil if outwards else math.floor)}"


def _format_sign(share: float) -> str:
    return "−" if share < 0 else "+"


def format_value_interval(low: float, high: float) -> str:
    """Format the confidence interval of a value: `1.3 … 2.8`, or `below 0.5` if the lower limit is almost zero."""
    digits = 2 if high < 100 and high - low > high / 10 else 3
    upper = format_number(float(high), digits, math.ceil)
    return f"below {upper}" if 0 <= low < high / 100 else f"{format_number(float(low), digits, math.floor)} … {upper}"


def format_row_interval(row: KeyFigure) -> str:
    """Format a summary row's 95 % confidence interval; empty if it has none."""
    if row.low is None or row.high is None:
        return ""
    return format_value_interval(row.low, row.high) if row.before is None else format_change_interval(row.low, row.high)


def explain_separate_turns(rows: Sequence[KeyFigure]) -> list[str]:
    """Return a note if a summary row's throughput comes from turns that the run's other results do not come from."""
    return [SEPARATE_TURNS_NOTE] if any(row.separate for row in rows) else []
