"""The order of day, month and year in the dates that `Node.insert` gets as text.

The server reads each column in every order that may fit, and COPY gets the chosen reading in ISO format. Setting
DateStyle for COPY would not do, because it would apply to all columns, and to the table's triggers.
"""

import bisect
import datetime as dt
import re
from collections.abc import Callable
from dataclasses import dataclass

import psycopg
import pyarrow as pa
import pyarrow.compute as pc

from labkit.clusters.sql import Connection, fetch_row
from labkit.errors import BadInput, ClusterError

_QUERY_ROWS = 10_000
_LAST_TWO_DIGIT_YEAR = 2069  # PostgreSQL reads a two-digit year as 1970 to 2069.
# Matches "2065-11-17 10:30", "infinity" and COPY's NULL, which DateStyle does not affect.
_ISO_OR_WITHOUT_DIGITS = r"^(?:\d{4}-|\D*$)"
# Matches "5. 3. 1990" and "5.3.1990.", whose spaces and final dot PostgreSQL refuses, and "5.3.1990T" before a time.
_LOOSELY_DOTTED = r"^(\s*\d\d?)\. ?(\d\d?)\. ?(\d+)(?:\.?(?:\s|$)|T)"
# Matches "17.03.1990-09:15", whose time PostgreSQL would take for the offset of a time zone.
_TIME_AFTER_HYPHEN = r"^\s*\d+[./]\d+[./]\d+-\d\d?:?\d\d"
# Matches "24-03-05" and "24/Mar/5 10:30", but no date with dots or a four-digit year.
_MAY_BEGIN_WITH_SHORT_YEAR = r"(?:^|[^\d:])\d\d[-/ ]+(?:\d\d?|[A-Za-z]+)[-/ ]+\d\d?(?:[^\d:]|$)"
_ORDER_NAMES = {"DMY": "day first", "MDY": "month first", "YMD": "year first"}
_DOTTED = re.compile(r"\d\.\d\d?\.\d")
# Matches "5/3/1990 10:30" and "17-Nov-65". The groups are the three fields, their separators and the rest.
_THREE_FIELDS = re.compile(r"\d\d?([-/. ]+)(\d\d?|[A-Za-z]{3})([-/. ]+)(\d+)(.*)")
_TIME_DIRECTIVES = {
    r"\d+:\d+(?=.*[AP]M)": "%I:%M",
    r"[+-]\d\d:?\d\d": "%z",
    r"\d+:\d+": "%H:%M",
    r":\d+": ":%S",
    r"\.\d+": ".%f",
    r"[AP]M": "%p",
}
"""The directives of strptime for the parts of a time such as "9:07:00 PM", in the order in which they are replaced."""
_ISO_DATE = re.compile(r"\d{4}-\d\d-\d\d(?![\d :.+-]*BC)")
_READ = """SELECT string_agg(value::{}::text, chr(10) ORDER BY number)
FROM unnest(string_to_array(%s, chr(10))) WITH ORDINALITY AS texts (value, number)"""
# initdb writes MDY to postgresql.conf, which Patroni renames to postgresql.base.conf. That is no choice of the user.
_USER_ORDER = """SELECT right(setting, 3) FROM pg_settings WHERE name = 'DateStyle' AND (
    right(setting, 3) <> 'MDY'
    OR source NOT IN ('default', 'configuration file')
    OR sourcefile !~ 'postgresql([.]base)?[.]conf$')"""


@dataclass(frozen=True)
class _TextColumn:
    """The distinct texts of a column, its SQL type, and a function that names the first row with the n-th text."""

    connection: Connection
    type_name: str
    texts: list[str]
    locate: Callable[[int], str]

    def describe(self, number: int) -> str:
        """Return the row, column and value of a text, for a message."""
        return f"{self.locate(number)}: {self.texts[number].strip()!r:.60}"

    def read(self, order: str, start: int, stop: int) -> list[str] | psycopg.DataError:
        """Return a slice of the texts in ISO format as the server reads them under `order`, or the server's error."""
        try:
            with self.connection.transaction():
                self.connection.execute(f"SET LOCAL DateStyle = 'ISO, {order}'")
                lines = "\n".join(self.texts[start:stop])
                dates: str = fetch_row(self.connection, _READ.format(self.type_name), [lines])[0]
        except psycopg.DataError as error:
            return error
        return dates.split("\n")

    def read_until_error(self, order: str) -> list[str]:
        """Read the texts in batches, and stop before the first batch that the server refuses."""
        dates: list[str] = []
        for start in range(0, len(self.texts), _QUERY_ROWS):
            batch = self.read(order, start, start + _QUERY_ROWS)
            if isinstance(batch, psycopg.DataError):
                break
            dates += batch
        return dates

    def find_unreadable(self, order: str, start: int) -> int:
        """Return the number of the first text that the server refuses, in the batch that begins at `start`."""

        def is_refused_up_to(number: int) -> bool:
            return isinstance(self.read(order, start, number + 1), psycopg.DataError)

        return bisect.bisect_left(range(start + _QUERY_ROWS), True, lo=start, key=is_refused_up_to)


def convert_dates_to_iso(
    connection: Connection, texts: pa.ChunkedArray, type_name: str, locate: Callable[[int], str]
) -> pa.ChunkedArray:
    """Return a column in COPY's text format with its dates in ISO format. `locate` names a position in `texts`.

    Raises BadInput if the order or the century is unclear, and ClusterError if the server reads a text in no order.
    """
    is_iso = pc.match_substring_regex(texts, _ISO_OR_WITHOUT_DIGITS)
    distinct = texts.filter(pc.invert(is_iso)).unique()
    if not len(distinct):
        return texts
    unescaped = pc.replace_substring_regex(distinct, r"\\[tnr]", " ")
    cleaned = pc.replace_substring_regex(unescaped, _LOOSELY_DOTTED, r"\1.\2.\3 ").to_pylist()
    column = _TextColumn(connection, type_name, cleaned, lambda n: locate(pc.index(texts, distinct[n]).as_py()))
    readings = _choose_readings(column)
    if problems := _list_problems(column, readings, distinct):
        raise BadInput(problems)
    (dates,) = readings.values()
    return pc.if_else(is_iso, texts, pa.array(dates, pa.string()).take(pc.index_in(texts, distinct)))


def _choose_readings(column: _TextColumn) -> dict[str, list[str]]:
    """Return the column's dates by DateStyle order: one reading, or several if nothing decides between them."""
    user_order = next((order for (order,) in column.connection.execute(_USER_ORDER)), None)
    if user_order == "YMD" and len(dates := column.read_until_error("YMD")) == len(column.texts):
        return {"YMD": dates}
    attempts = {order: column.read_until_error(order) for order in ("DMY", "MDY")}
    if pc.any(pc.match_substring_regex(pa.array(column.texts), _MAY_BEGIN_WITH_SHORT_YEAR)).as_py():
        attempts["YMD"] = column.read_until_error("YMD")
    readings = {order: dates for order, dates in attempts.items() if len(dates) == len(column.texts)}
    if not readings:
        raise _explain_unreadable(column, attempts)
    if len(readings) == 1 or _find_undotted_ambiguity(column, readings) is None:
        order = next(iter(readings))
        return {order: readings[order]}
    if user_order in readings:
        return {user_order: readings[user_order]}
    if readings.get("MDY") == readings.get("DMY"):  # as for "24-Mar-05"
        del readings["MDY"]
    return readings


def _find_undotted_ambiguity(column: _TextColumn, readings: dict[str, list[str]]) -> int | None:
    """Return the number of the first text whose readings differ, and which is not a dotted date."""
    for number, dates in enumerate(zip(*readings.values(), strict=True)):
        if dates.count(dates[0]) < len(dates) and not _DOTTED.search(column.texts[number]):
            return number
    return None


def _explain_unreadable(column: _TextColumn, attempts: dict[str, list[str]]) -> BadInput | ClusterError:
    """Return the error for a column that the server reads in no order."""
    unreadable = {order: column.find_unreadable(order, len(dates)) for order, dates in attempts.items()}
    number = max(unreadable.values())
    results = [column.read(order, number, number + 1) for order in attempts]
    errors = [result for result in results if isinstance(result, psycopg.DataError)]
    if len(errors) == len(attempts):
        return ClusterError(f"{column.locate(number)}: {errors[0].diag.message_primary}")
    conflicts = [f"{column.describe(first)} cannot be {_ORDER_NAMES[order]}" for order, first in unreadable.items()]
    return BadInput(", and ".join(reversed(conflicts)))


def _list_problems(column: _TextColumn, readings: dict[str, list[str]], originals: pa.Array) -> list[str]:
    """Describe an undecided time, order and century, each with a way to decide it."""
    problems = []
    if (position := pc.index(pc.match_substring_regex(originals, _TIME_AFTER_HYPHEN), True).as_py()) >= 0:
        problems.append(f"{column.describe(position)} can end with a time or an offset; write a space before a time")
    if len(readings) > 1 and (number := _find_undotted_ambiguity(column, readings)) is not None:
        orders = " or ".join(_ORDER_NAMES[order] for order in readings)
        calls = " or ".join(f"`{_suggest_conversion(originals[number].as_py(), order)}`" for order in readings)
        problems.append(
            f"{column.describe(number)} can be {orders}, as can the whole column; convert the column with {calls}"
        )
    order, dates = next(iter(readings.items()))
    if future := _find_future_two_digit_year(column.texts, dates):
        number, year = future
        conversion = _suggest_conversion(originals[number].as_py(), order) if len(readings) == 1 else "pd.to_datetime"
        condition = "" if len(readings) == 1 else f" if it is {_ORDER_NAMES[order]}"
        problems.append(
            f"{column.describe(number)} can be in {year - 100} or {year}{condition}; "
            f"convert the column with `{conversion}`, and if all dates are in the past, then with "
            "`column.mask(column > pd.Timestamp.now(), column - pd.DateOffset(years=100))`"
        )
    return problems


def _find_future_two_digit_year(texts: list[str], dates: list[str]) -> tuple[int, int] | None:
    """Return the number and the year of the first text that was read as after today, and has a two-digit year."""
    today = dt.date.today()
    coming_years = "|".join(f"{year}-" for year in range(today.year, _LAST_TWO_DIGIT_YEAR + 1))
    is_candidate = pc.match_substring_regex(pa.array(dates, pa.string()), coming_years)
    for number in pc.indices_nonzero(is_candidate).to_pylist():
        for date in _ISO_DATE.findall(dates[number]):  # An array or a range has several.
            year = int(date[:4])
            if date > today.isoformat() and _has_two_digit_year(texts[number], year):
                return number, year
    return None


def _has_two_digit_year(text: str, year: int) -> bool:
    """Return whether `text` has the last two digits of `year`, but no number that begins with all four."""
    date = re.sub(r"\d+:[\d:.]+", " ", text)  # without a time such as "10:30:00.2045"
    return f"{year % 100:02}" in date and not re.search(rf"(?<!\d)0*{year}", date)


def _suggest_conversion(text: str, order: str) -> str:
    """Return the call of `pd.to_datetime` for dates like `text`. The format of an unusual text is left open.

    The call has a format, because with `dayfirst=True` pandas reads the two-digit year 72 as 2072.
    """
    fields = _THREE_FIELDS.fullmatch(text)
    time = fields[5] if fields else ""
    for pattern, directive in _TIME_DIRECTIVES.items():
        time = re.sub(pattern, directive, time, count=1, flags=re.IGNORECASE)
    if fields is None or re.search(r"\d", time):
        return "pd.to_datetime(column, format=...)"
    directives = {"D": "%d", "M": "%m", "Y": "%y" if len(fields[4]) <= 2 else "%Y"}
    if fields[2].isalpha():
        directives["M"] = "%b"
        order = "DMY" if order == "MDY" else order  # The month's name is the second field.
    first, second, third = (directives[letter] for letter in order)
    return f'pd.to_datetime(column, format="{first}{fields[1]}{second}{fields[3]}{third}{time}")'
