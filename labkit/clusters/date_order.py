"""The order of day and month in the dates that `Node.insert` gets as text.

The texts are rewritten, because one DateStyle would apply to all columns of a COPY statement, and to its triggers.
`server_order` is the MDY, DMY or YMD of DateStyle.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable

import pyarrow as pa
import pyarrow.compute as pc

from labkit.errors import BadInput

_MONTH = r"0?[1-9]|1[0-2]"
_DAY_AFTER_12 = r"1[3-9]|2\d|3[01]"
_DAY = f"{_MONTH}|{_DAY_AFTER_12}"
_LONG_YEAR, _SHORT_YEAR, _ANY_YEAR = r"\d{3,}", r"\d\d?", r"\d+"
_YEAR_THAT_IS_NO_DAY = rf"{_LONG_YEAR}|3[2-9]|[4-9]\d|00"
_DOT, _ANY_SEPARATOR = r"\.", "[-/ .]+"
_MONTH_NAMES = (
    "jan|january|feb|february|mar|march|apr|april|may|jun|june|jul|july|aug|august|"
    "sep|sept|september|oct|october|nov|november|dec|december"
)
# Matches in "5-Mar-65" and after COPY's escape of a tab, but not in the zones America/Marigot and Atlantic/Jan_Mayen.
_MONTH_NAME = rf"(?i)(?:^|[^a-z]|\\[tnr])(?:{_MONTH_NAMES})(?:[^a-z_]|$)"
# Matches "05.03.65" and "5/3/65 10:30".
_SHORT_DATE = r"^\D*(?P<first>\d\d?)[-/ .]+(?P<second>\d\d?)[-/ .]+(?P<third>\d\d?)(?:[^\d:]|$)"
# Matches all of "5-Mar-65", "Nov 17, 65 -03" and "Tue Nov 17 10:30:00 65". Its groups are the day and the year.
_SHORT_NAMED_DATE = r"^\D*(\d\d?)[^\d:]+(?:\d+:[\d:.]+ +)?(\d\d?)(?:[^\d:].*)?$"
# Matches "05.03.1990-03". After an ISO date, PostgreSQL needs a space before a negative offset. "05.03.1990-09:15" and
# "05.03.1990-0915" do not match, because a time that became an offset would be lost.
_WITH_OFFSET_IN_HOURS = r"^(\D*\d\d?\.\d\d?\.\d+\.?)(-\d\d?(?: \D*)?)$"
_FIRST_YEAR_OF_1900S = 70  # PostgreSQL reads a two-digit year as 1970 to 2069.
_ORDER_NAMES = {"MDY": "month first", "DMY": "day first", "YMD": "year first"}
_STATE_THE_ORDER = "to choose the order, convert them with pd.to_datetime(..., format=...) before inserting"


def read_dates(
    texts: pa.ChunkedArray, server_order: str, locate: Callable[[int], str]
) -> tuple[pa.ChunkedArray, list[str]]:
    """Return a column of dates or timestamps as the server must get it, and the warnings about it.

    `locate` names a position in `texts`. Raises BadInput if dotted dates require both orders.
    """
    if _find_first(texts, r"^\D*\d\d?\D") is None:  # as in a column of ISO dates
        return texts, []
    # A date with a month's name is sent as written: the numbers of "Mar 15 05 -03" are a day, a year and an offset.
    has_month_name = pc.match_substring_regex(texts, _MONTH_NAME)
    numeric, warnings = _order_numeric_dates(pc.if_else(has_month_name, "", texts), server_order, locate)
    rewritten = pc.if_else(has_month_name, texts, numeric)
    if pc.any(has_month_name).as_py():
        numeric = pc.if_else(has_month_name, _reduce_to_short_year(texts, server_order), numeric)
    warnings.append(_describe_future_date(texts, numeric, server_order))
    return rewritten, [warning for warning in warnings if warning]


def _order_numeric_dates(
    texts: pa.ChunkedArray, server_order: str, locate: Callable[[int], str]
) -> tuple[pa.ChunkedArray, list[str | None]]:
    """Rewrite dates that have no month's name, and return them with the warnings about their order."""
    rewritten = _rewrite_dotted_dates(texts, server_order, locate)
    if _is_readable_only_day_first(texts, rewritten, server_order):
        rewritten = _rewrite(texts, "DMY", server_order, _ANY_SEPARATOR, _ANY_YEAR)
        warnings = [_describe_guessed_order(texts, _ANY_SEPARATOR, _ANY_YEAR) or _describe_year_first_reading(texts)]
    else:
        warnings = [
            _describe_guessed_order(texts, _DOT, _choose_dotted_year(server_order)),
            describe_ambiguous_dates(rewritten, server_order, dotted_are_rewritten=True),
        ]
    return rewritten, warnings


def _build_pattern(first: str, second: str, year: str, separator: str = _DOT) -> str:
    """Build a pattern for "05.03.1990 10:30". Its groups are any prefix, the three numbers and the next character.

    The final dot of "05.03.1990." is in no group, because PostgreSQL refuses it after an ISO date.
    """
    end = r"\D" if separator == _DOT else r"[^\d:]"  # A number before a colon is an hour.
    return rf"^(\D*)({first}){separator}({second}){separator}({year})\.?({end}|$)"


def _find_first(texts: pa.ChunkedArray, pattern: str) -> int | None:
    position = int(pc.index(pc.match_substring_regex(texts, pattern), True).as_py())
    return position if position >= 0 else None


def _choose_dotted_year(server_order: str) -> str:
    return _LONG_YEAR if server_order == "YMD" else _ANY_YEAR  # under YMD, 25.03.05 is in 2025


def _rewrite_dotted_dates(texts: pa.ChunkedArray, server_order: str, locate: Callable[[int], str]) -> pa.ChunkedArray:
    """Rewrite dotted dates so that the server reads them day first, or month first if one of them requires that.

    Raises BadInput if the dates require both orders.
    """
    year = _choose_dotted_year(server_order)
    if _find_first(texts, _build_pattern(_DAY, _DAY, year)) is None:
        return texts
    texts = pc.replace_substring_regex(texts, _WITH_OFFSET_IN_HOURS, r"\1 \2")
    if (month_first := _find_first(texts, _build_pattern(_MONTH, _DAY_AFTER_12, year))) is None:
        return _rewrite(texts, "DMY", server_order, _DOT, year)
    if (day_first := _find_first(texts, _build_pattern(_DAY_AFTER_12, _MONTH, year))) is None:
        return _rewrite(texts, "MDY", server_order, _DOT, year)
    raise BadInput(
        f"nothing was inserted: {texts[day_first].as_py()!r:.60} ({locate(day_first)}) can only be day first, "
        f"but {texts[month_first].as_py()!r:.60} ({locate(month_first)}) can only be month first"
    )


def _rewrite(texts: pa.ChunkedArray, order: str, server_order: str, separator: str, year: str) -> pa.ChunkedArray:
    """Rewrite the dates that are in `order`, which is DMY or MDY. A two-digit year rules out the ISO form."""
    if order == server_order and separator == _DOT:
        return texts
    fields, year_first = ((_DAY, _MONTH), r"\1\4-\3-\2\5") if order == "DMY" else ((_MONTH, _DAY), r"\1\4-\2-\3\5")
    if server_order == "YMD":
        return pc.replace_substring_regex(texts, _build_pattern(*fields, year, separator), year_first)
    texts = pc.replace_substring_regex(texts, _build_pattern(*fields, _LONG_YEAR, separator), year_first)
    in_server_order = r"\1\2.\3.\4\5" if order == server_order else r"\1\3.\2.\4\5"
    return pc.replace_substring_regex(texts, _build_pattern(*fields, _SHORT_YEAR, separator), in_server_order)


def _is_readable_only_day_first(texts: pa.ChunkedArray, rewritten: pa.ChunkedArray, server_order: str) -> bool:
    """Return whether the server would refuse a day-first date in `rewritten`, and none of `texts` is month first."""
    refused = [_build_pattern(_DAY, _MONTH, _ANY_YEAR, r"\. ")]  # No DateStyle accepts "5. 3. 1990".
    if server_order == "MDY":
        refused.append(_build_pattern(_DAY_AFTER_12, _MONTH, _ANY_YEAR, _ANY_SEPARATOR))
    elif server_order == "YMD":
        refused.append(_build_pattern(_DAY, _MONTH, _YEAR_THAT_IS_NO_DAY, _ANY_SEPARATOR))
    if _find_first(rewritten, "|".join(refused)) is None:
        return False
    return _find_first(texts, _build_pattern(_MONTH, _DAY_AFTER_12, _ANY_YEAR, _ANY_SEPARATOR)) is None


def _find_ambiguous_date(texts: pa.ChunkedArray, separator: str, year: str) -> str | None:
    """Return a date that depends on the order of day and month, unless some date fits only one order."""
    pattern = rf"^\D*(?P<first>\d\d?){separator}(?P<second>\d\d?){separator}(?:{year})(?:[^\d:]|$)"
    dates = texts.filter(pc.match_substring_regex(texts, pattern))
    if not len(dates):
        return None
    first, second = (field.cast(pa.int8()) for field in pc.extract_regex(dates, pattern).flatten())
    if pc.any(pc.greater(pc.max_element_wise(first, second), 12)).as_py():
        return None
    dates = dates.filter(pc.not_equal(first, second))
    return str(dates[0].as_py()) if len(dates) else None


def _describe_guessed_order(texts: pa.ChunkedArray, separator: str, year: str) -> str | None:
    if date := _find_ambiguous_date(texts, separator, year):
        return (
            f"dates such as {date!r:.60} were read day first, but all of them also fit month first; {_STATE_THE_ORDER}"
        )
    return None


def _describe_year_first_reading(texts: pa.ChunkedArray) -> str | None:
    """Return a warning if each day-first date could also begin with its year, as 24/01/15 can."""
    position = _find_first(texts, _build_pattern(_DAY, _MONTH, _DAY, _ANY_SEPARATOR))
    ruled_out = _find_first(texts, _build_pattern(_DAY, _MONTH, _YEAR_THAT_IS_NO_DAY, _ANY_SEPARATOR))
    if position is None or ruled_out is not None:
        return None
    date = texts[position].as_py()
    return f"dates such as {date!r:.60} were read day first, but all of them also fit year first; {_STATE_THE_ORDER}"


def describe_ambiguous_dates(texts: pa.ChunkedArray, server_order: str, *, dotted_are_rewritten: bool) -> str | None:
    """Return a warning if only DateStyle decides the order in dates such as 05/03/1990, once the server accepts all."""
    if server_order == "YMD":
        position = _find_first(texts, _build_pattern(_SHORT_YEAR, _SHORT_YEAR, _ANY_YEAR, _ANY_SEPARATOR))
        date = None if position is None else texts[position].as_py()
    else:
        date = _find_ambiguous_date(texts, "[-/ ]+" if dotted_are_rewritten else _ANY_SEPARATOR, _ANY_YEAR)
    if date is None:
        return None
    order = _ORDER_NAMES[server_order]
    return f"dates such as {date!r:.60} were read {order}, because DateStyle is {server_order}; {_STATE_THE_ORDER}"


def _reduce_to_short_year(texts: pa.ChunkedArray, server_order: str) -> pa.ChunkedArray:
    """Turn "Nov 17, 65" into "0.0.65", a numeric date that has only the year. Under YMD, the year comes first."""
    return pc.replace_substring_regex(texts, _SHORT_NAMED_DATE, r"\1.0.0" if server_order == "YMD" else r"0.0.\2")


def _describe_future_date(texts: pa.ChunkedArray, numeric: pa.ChunkedArray, server_order: str) -> str | None:
    """Return a warning if a date with a two-digit year is after today. `numeric` has `texts` in the server's order."""
    is_bc = pc.match_substring_regex(texts, "(?i)bc")  # "5.3.65 BC" is in the year 65.
    is_short = pc.and_not(pc.match_substring_regex(numeric, _SHORT_DATE), is_bc)
    if not pc.any(is_short).as_py():
        return None
    fields = pc.extract_regex(numeric.filter(is_short), _SHORT_DATE).flatten()
    by_letter = dict(zip(server_order, (field.cast(pa.int32()) for field in fields), strict=True))
    year, month, day = (by_letter[letter].to_numpy() for letter in "YMD")
    yymmdd = 10_000 * year + 100 * month + day
    is_future = (year < _FIRST_YEAR_OF_1900S) & (yymmdd > int(f"{dt.date.today():%y%m%d}"))
    if not is_future.any():
        return None
    position = int(is_future.argmax())
    return (
        f"{texts.filter(is_short)[position].as_py()!r:.60} was read as a date in {2000 + year[position]}, because a "
        "two-digit year means 1970 to 2069; for earlier dates, write the years with four digits"
    )
