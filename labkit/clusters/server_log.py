"""Parsing of a server's log, and the settings that keep its messages from reaching labkit."""

from __future__ import annotations

import contextlib
import datetime as dt
import functools
import re
import zoneinfo
from collections.abc import Callable, Iterator, Mapping

STARTUP_MESSAGE = "starting PostgreSQL"
# The prefix ends at the first severity. With log_error_verbosity = verbose, the SQLSTATE precedes the message.
_ENTRY = re.compile(r"(?!\t)(.*?)([A-Z]+[1-5]?):  (?:[0-9A-Z]{5}: )?(.*)")
_TIME = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+) UTC")
_LOCAL_TIME = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+) ([+-]\d+|[A-Za-z]*)")
_POSIX_ZONE = re.compile(r"(<.*?>|[A-Z]*)([+-]?)(\d+)(?::(\d+))?")
_ZONE_STEP_S = 900
_IS_READABLE: Mapping[str, Callable[[str], object]] = {
    "logging_collector": lambda value: value == "off",
    "log_destination": lambda value: "stderr" in value,
    # In the server log, LOG ranks between ERROR and FATAL.
    "log_min_messages": lambda value: "fatal" not in value and "panic" not in value,
    "lc_messages": re.compile(r"(c|posix|en)([._].*)?").fullmatch,
    "log_timezone": lambda _value: True,  # Only a change matters, because `convert_to_utc` takes one zone.
}
LOGGING_SETTINGS = tuple(_IS_READABLE)
"""The settings that decide whether a LOG message reaches the node's log, in English and with a known time."""


def describe_unreadable_logging(settings: Mapping[str, str]) -> str:
    """Name the values of LOGGING_SETTINGS under which labkit would miss or misread a LOG message; "" if none."""
    return ", ".join(f"{name} = '{value}'" for name, value in settings.items() if not _IS_READABLE[name](value.lower()))


def parse_log_entries(log: str) -> Iterator[tuple[str, str]]:
    """Yield the prefix and message of each LOG line, skipping the indented continuation lines of statements."""
    for entry in filter(None, map(_ENTRY.match, log.splitlines())):
        if entry[2].endswith("LOG"):  # log_line_prefix may end in a capital letter
            yield entry[1] + entry[2].removesuffix("LOG"), entry[3]


def list_entries_since_start(log: str) -> list[tuple[str, str]]:
    """Return the LOG entries from the server's last startup message on, or all if the log has no such message."""
    entries: list[tuple[str, str]] = []
    for prefix, message in parse_log_entries(log):
        if message.startswith(STARTUP_MESSAGE):
            entries.clear()
        entries.append((prefix, message))
    return entries


def parse_timestamp(text: str) -> float | None:
    """Return the first UTC timestamp in a line of the server log or of pg_waldump, in epoch seconds, or None."""
    match = _TIME.search(text)
    return dt.datetime.fromisoformat(match[1]).replace(tzinfo=dt.UTC).timestamp() if match else None


def round_to_zone_offset(seconds: float) -> int:
    """Round to a multiple of 15 minutes, as the UTC offset of every time zone is."""
    return round(seconds / _ZONE_STEP_S) * _ZONE_STEP_S


def convert_to_utc(line: str, log_timezone: str = "", received_at: float | None = None) -> str:
    """Rewrite the first timestamp of a log line in UTC. Leave the line unchanged if its UTC offset is unknown.

    The offset follows from `received_at`, the Unix time at which Docker received the line, or else from
    `log_timezone`. The logged abbreviation is not enough: IST names three zones, and UTC+3 is logged as "UTC".
    """
    if match := _LOCAL_TIME.search(line):
        with contextlib.suppress(ValueError, OverflowError):
            local = dt.datetime.fromisoformat(match[1]).replace(tzinfo=dt.UTC)
            if received_at is None:
                utc = _attach_zone(local, match[2], log_timezone).astimezone(dt.UTC)
            else:
                utc = local + dt.timedelta(seconds=round_to_zone_offset(received_at - local.timestamp()))
            return line.replace(match[0], f"{utc.replace(tzinfo=None).isoformat(' ', 'milliseconds')} UTC", 1)
    return line


def _attach_zone(local: dt.datetime, abbreviation: str, log_timezone: str) -> dt.datetime:
    """Return a logged time with its true time zone. Raises ValueError if that is unknown."""
    for fold in (0, 1):  # An hour occurs twice when daylight saving time ends.
        if (zoned := local.replace(tzinfo=_load_zone(log_timezone), fold=fold)).tzname() == abbreviation:
            return zoned
    offset = "+0000" if abbreviation in ("UTC", "GMT") else abbreviation.ljust(5, "0")
    return local.replace(tzinfo=dt.datetime.strptime(offset, "%z").tzinfo)


@functools.cache
def _load_zone(log_timezone: str) -> dt.tzinfo | None:
    """Return the zone for an IANA name in any letter case, or for the standard time of a POSIX specification."""
    with contextlib.suppress(zoneinfo.ZoneInfoNotFoundError, ValueError, OSError):
        return zoneinfo.ZoneInfo(log_timezone or "UTC")
    if posix := _POSIX_ZONE.match(log_timezone.upper()):  # POSIX counts hours west of Greenwich.
        offset = dt.timedelta(hours=int(posix[3]), minutes=int(posix[4] or 0))
        return dt.timezone(offset if posix[2] == "-" else -offset, posix[1].strip("<>"))
    names = (name for name in zoneinfo.available_timezones() if name.lower() == log_timezone.lower())
    return next(map(zoneinfo.ZoneInfo, names), None)
