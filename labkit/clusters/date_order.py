"""The order of day and month in the dates that `Node.insert` gets as text.

The texts are rewritten, because one DateStyle would apply to all columns of a COPY statement, and to its triggers.
"""

from __future__ import annotations

from collections.abc import Callable

import pyarrow as pa
import pyarrow.compute as pc

from labkit.errors import BadInput

_MONTH = r"0?[1-9]|1[0-2]"
_DAY_AFTER_12 = r"1[3-9]|2\d|3[01]"
_DAY = f"{_MONTH}|{_DAY_AFTER_12}"
_LONG_YEAR, _SHORT_YEAR, _ANY_YEAR = r"\d{3,}", r"\d\d?", r"\d+"
_ORDER_NAMES = {"MDY": "month first", "DMY": "day first", "YMD": "year first"}


def _build_dotted_pattern(first: str, second: str, year: str) -> str:
    """Build a pattern for "05.03.1990 10:30". Its groups are any prefix, the three numbers and the next character."""
    return rf"^(\D*)({first})\.({second})\.({year})(\D|$)"


def _find_first(texts: pa.ChunkedArray, pattern: str) -> int | None:
    position = int(pc.index(pc.match_substring_regex(texts, pattern), True).as_py())
    return position if position >= 0 else None


def rewrite_dotted_dates(texts: pa.ChunkedArray, server_order: str, locate: Callable[[int], str]) -> pa.ChunkedArray:
    """Rewrite dotted dates so that the server reads them day first, or month first if one of them requires that.

    `server_order` is the MDY, DMY or YMD of DateStyle, and `locate` names a position in `texts`.
    Raises BadInput if the dates require both orders.
    """
    year = _LONG_YEAR if server_order == "YMD" else _ANY_YEAR  # under YMD, 25.03.05 is in 2025
    if _find_first(texts, _build_dotted_pattern(_DAY, _DAY, year)) is None:
        return texts
    month_first = _find_first(texts, _build_dotted_pattern(_MONTH, _DAY_AFTER_12, year))
    if month_first is None:
        order, fields, iso_date = "DMY", (_DAY, _MONTH), r"\1\4-\3-\2\5"
    elif (day_first := _find_first(texts, _build_dotted_pattern(_DAY_AFTER_12, _MONTH, year))) is None:
        order, fields, iso_date = "MDY", (_MONTH, _DAY), r"\1\4-\2-\3\5"
    else:
        raise BadInput(
            f"nothing was inserted: {texts[day_first].as_py()!r:.60} ({locate(day_first)}) can only be day first, "
            f"but {texts[month_first].as_py()!r:.60} ({locate(month_first)}) can only be month first"
        )
    if order == server_order:
        return texts
    texts = pc.replace_substring_regex(texts, _build_dotted_pattern(*fields, _LONG_YEAR), iso_date)
    if server_order == "YMD":
        return texts
    # ISO needs the century, so swap day and month instead.
    return pc.replace_substring_regex(texts, _build_dotted_pattern(*fields, _SHORT_YEAR), r"\1\3.\2.\4\5")


def describe_ambiguous_dates(texts: pa.ChunkedArray, server_order: str, *, dotted_are_rewritten: bool) -> str | None:
    """Return a warning if only DateStyle decides the order in dates such as 05/03/1990, once the server accepts all."""
    separator = "[-/ ]+" if dotted_are_rewritten and server_order != "YMD" else "[-/ .]+"
    # Matches "05/03/1990 10:30" and "{5-3-90}", but not "Mar 5 90 10:30".
    pattern = rf"^\D*(?P<first>\d\d?){separator}(?P<second>\d\d?){separator}\d+(?:[^\d:]|$)"
    dates = texts.filter(pc.match_substring_regex(texts, pattern))
    if server_order != "YMD":
        first, second = (field.cast(pa.int8()) for field in pc.extract_regex(dates, pattern).flatten())
        if pc.any(pc.greater(pc.max_element_wise(first, second), 12)).as_py():
            return None  # the server accepts such a date in only one order
        dates = dates.filter(pc.not_equal(first, second))
    if not len(dates):
        return None
    return (
        f"dates such as {dates[0].as_py()!r:.60} were read {_ORDER_NAMES[server_order]}, because DateStyle is "
        f"{server_order}; to choose the order, convert them with pd.to_datetime(..., format=...) before inserting"
    )
