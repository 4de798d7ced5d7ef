"""Numbers as text: measured values, counts, sizes, changes and confidence intervals, for messages and reports.

Confidence intervals are rounded outwards, so that the text never overstates the precision.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from numbers import Integral

MIB = 2**20
GIB = 2**30
UNKNOWN = "–"
Rounding = Callable[[float], int]
_MIN_NUMBER = 1e-6  # smaller numbers are printed as "0"
_MIN_PERCENT = 0.001  # smaller percentages are printed as "below 0.001 %"


def format_count(value: float | None) -> str:
    """Format a count, or a median of counts, with all its digits: `1`, `1,719`, `6.5`. None and NaN give "–"."""
    if value is None or math.isnan(value):
        return UNKNOWN
    return f"{value:,.1f}".removesuffix(".0")


def format_quantity(value: float, one: str, many: str = "") -> str:
    """Format a count with its noun: `1 row`, `1,719 rows`, `6.5 rows`. `many` is an irregular plural."""
    number = format_count(value)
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


def finite_or_none(value: float | None) -> float | None:
    """Return the value as a plain float, or None if it is missing, NaN or infinite."""
    return None if value is None or not math.isfinite(value) else float(value)


def format_number(value: float | None, digits: int = 3, rounding: Rounding = round) -> str:
    """Format a number: `13,300`, `2.17`, `0.52`. An int is a count and keeps all its digits: `7,448`."""
    if isinstance(value, Integral):
        return f"{value:,}".replace("-", "−")
    if value is None or not math.isfinite(value):
        return UNKNOWN
    if abs(value) < _MIN_NUMBER:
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
    if share is None or math.isnan(share):
        return UNKNOWN
    return "0 %" if abs(share) < 0.0005 else f"{_format_sign(share)}{format_abs_percent(share)} %"


def format_change_interval(low: float, high: float) -> str:
    """Format the confidence interval of a relative change, in percent: `−6 … +11`."""
    return f"{_format_limit(low, outwards=low < 0)} … {_format_limit(high, outwards=high > 0)}"


def format_percent_interval(low: float, high: float) -> str:
    """Format the confidence interval of a relative change with its unit: `−6 … +11 %`; a dash if there is none."""
    return UNKNOWN if math.isnan(low) else f"{format_change_interval(low, high)} %"


def _format_limit(share: float, *, outwards: bool) -> str:
    if abs(share) < 0.001:
        return f"{_format_sign(share)}0.1" if outwards else "0"
    return f"{_format_sign(share)}{format_abs_percent(share, math.ceil if outwards else math.floor)}"


def _format_sign(share: float) -> str:
    return "−" if share < 0 else "+"


def format_value_interval(low: float, high: float) -> str:
    """Format the confidence interval of a value: `1.3 … 2.8`, or `below 0.5` if the lower limit is almost zero."""
    if math.isnan(low):
        return UNKNOWN
    digits = 2 if high < 100 and high - low > high / 10 else 3
    upper = format_number(float(high), digits, math.ceil)
    return f"below {upper}" if 0 <= low < high / 100 else f"{format_number(float(low), digits, math.floor)} … {upper}"


def format_ratio_interval(low: float, high: float) -> str:
    """Format the confidence interval of a ratio, with enough decimals to show whether it includes 1: `1.05 … 1.36`."""
    if not math.isfinite(low + high):
        return UNKNOWN
    decimals = 3 if min(abs(low - 1), abs(high - 1)) < 0.01 else 2
    scale = 10**decimals
    lower, upper = math.floor(round(low * scale, 6)) / scale, math.ceil(round(high * scale, 6)) / scale
    return f"{lower:,.{decimals}f} … {upper:,.{decimals}f}"
