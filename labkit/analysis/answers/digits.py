"""Numbers as an answer says them: two or three digits. A limit is rounded outwards, so it never claims more."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from decimal import Decimal

from labkit._internal.units import UNKNOWN
from labkit.results.schema.answer import Row

Rounding = Callable[[float], int]
_FINEST = 0.001  # percent: what is rarer is said to be below it


def known(value: float | None) -> float | None:
    """For a Row: a plain float, or None for NaN."""
    return None if value is None or not math.isfinite(value) else float(value)


def figure(value: float | None, digits: int = 3, rounding: Rounding = round) -> str:
    """`13,300`, `2.17`, `0.52`. An int is a count and keeps all digits: `7,448`."""
    if isinstance(value, int):
        return f"{value:,}".replace("-", "−")
    if value is None or not math.isfinite(value):
        return UNKNOWN
    if not value:
        return "0"
    last = math.floor(math.log10(abs(value))) - (min(digits, 2) if abs(value) < 1 else digits) + 1
    shown = Decimal(rounding(round(value / 10.0**last, 9))).scaleb(last).normalize()
    return f"{shown:,f}".replace("-", "−")


def duration(ms: float | None, rounding: Rounding = round) -> str:
    """`0.42 ms`, `87 ms`, `174 ms`, `2.4 s`, `20 s`."""
    if ms is None or not math.isfinite(ms):
        return UNKNOWN
    size, unit = (float(ms), "ms") if ms < 999.5 else (ms / 1000, "s")
    return f"{figure(size, 3 if size >= 100 else 2, rounding)} {unit}"


def percent(share: float, rounding: Rounding = round) -> str:
    """How often, or how much of something: `67 %`, `3.3 %`, `0.12 %`. Only all of it is `100 %`."""
    if math.isnan(size := 100 * float(share)):
        return UNKNOWN
    if 0 < size < _FINEST and rounding is not math.ceil:
        return f"below {_FINEST} %"
    if 99.5 <= size < 100 and rounding is round:
        return "over 99 %"
    return f"{figure(max(size, _FINEST) if size > 0 else size, 3 if size >= 100 else 2, rounding)} %"


def points(share: float, rounding: Rounding = round) -> str:
    """The size of a change in whole percent, without sign and unit: `2`, `46`, below one `0.5`."""
    size = abs(100 * float(share))
    return figure(size, 1 if size < 10 else 2 if size < 100 else 3, rounding)


def span(values: Iterable[float], words: Callable[[float], str] = figure) -> str:
    """The least and the most, `0.79 to 1.1`; one figure where both read the same."""
    ordered = sorted(values)
    return " to ".join(dict.fromkeys(words(end) for end in (ordered[0], ordered[-1])))


def rough(value: float) -> str:
    """A figure with two digits."""
    return figure(float(value), 2)


def change(share: float | None) -> str:
    """`+2 %`, `−0.5 %`; `0 %` for less than a twentieth of a percent."""
    if share is None:
        return UNKNOWN
    return "0 %" if abs(share) < 0.0005 else f"{_sign(share)}{points(share)} %"


def change_range(low: float, high: float) -> str:
    """`−6 … +11`, in percent."""
    return f"{_limit(low, outwards=low < 0)} … {_limit(high, outwards=high > 0)}"


def _limit(share: float, *, outwards: bool) -> str:
    if abs(share) < 0.001:
        return f"{_sign(share)}0.1" if outwards else "0"
    return f"{_sign(share)}{points(share, math.ceil if outwards else math.floor)}"


def _sign(share: float) -> str:
    return "−" if share < 0 else "+"


def value_range(low: float, high: float) -> str:
    """`1.3 … 2.8`; `below 0.5` where the lower limit is next to nothing."""
    digits = 2 if high < 100 and high - low > high / 10 else 3
    upper = figure(float(high), digits, math.ceil)
    return f"below {upper}" if 0 <= low < high / 100 else f"{figure(float(low), digits, math.floor)} … {upper}"


def range_of(row: Row) -> str:
    """The 95 % range of a row; empty if it has none."""
    if row.low is None or row.high is None:
        return ""
    return value_range(row.low, row.high) if row.before is None else change_range(row.low, row.high)
