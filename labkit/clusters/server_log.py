"""Parsing of a server's log, and the settings that keep its messages from reaching labkit."""

from __future__ import annotations

import datetime as dt
import re
from collections.abc import Callable, Iterator, Mapping

STARTUP_MESSAGE = "starting PostgreSQL"
# The prefix ends at the first severity. With log_error_verbosity = verbose, the SQLSTATE precedes the message.
_ENTRY = re.compile(r"(?!\t)(.*?)([A-Z]+[1-5]?):  (?:[0-9A-Z]{5}: )?(.*)")
_TIME = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+) UTC")
_IS_READABLE: Mapping[str, Callable[[str], object]] = {
    "logging_collector": lambda value: value == "off",
    "log_destination": lambda value: "stderr" in value,
    # In the server log, LOG ranks between ERROR and FATAL.
    "log_min_messages": lambda value: "fatal" not in value and "panic" not in value,
    "lc_messages": re.compile(r"(c|posix|en)([._].*)?").fullmatch,
    # A zone such as UTC+3 is logged as "UTC" too, so the timestamps themselves do not show the offset.
    "log_timezone": re.compile(r"(etc/)?(utc|uct|universal|zulu)").fullmatch,
}
LOGGING_SETTINGS = tuple(_IS_READABLE)
"""The settings that decide whether a LOG message reaches the node's log, in English and with its time in UTC."""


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
