"""Parsing of a server's log, and the settings that keep its messages from reaching labkit."""

import contextlib
import datetime as dt
import functools
import re
import zoneinfo
from collections.abc import Callable, Iterator, Mapping

from labkit.clusters import sql

STARTUP_MESSAGE = "starting PostgreSQL"
# The prefix ends at the first severity. With log_error_verbosity = verbose, the SQLSTATE precedes the message.
_ENTRY = re.compile(r"(?!\t)(.*?)([A-Z]+[1-5]?):  (?:[0-9A-Z]{5}: )?(.*)")
_TIME = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+) UTC")
_LOCAL_TIME = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+) ([+-]\d+|[A-Za-z]*)")
_POSIX_ZONE = re.compile(r"(<.*?>|[A-Z]*)([+-]?)(\d+)(?::(\d+))?")
_ZONE_STEP_S = 900
# setting -> a value that labkit can read the log with, and the test for any such value
_READABLE: Mapping[str, tuple[str, Callable[[str], object]]] = {
    "logging_collector": ("off", lambda value: value == "off"),
    "log_destination": ("stderr", lambda value: "stderr" in value.lower()),
    # In the server log, LOG ranks between ERROR and FATAL.
    "log_min_messages": ("warning", lambda value: "fatal" not in value and "panic" not in value),
    "lc_messages": ("C", re.compile(r"(c|posix|en)([._].*)?", re.IGNORECASE).fullmatch),
    "log_timezone": ("UTC", lambda _value: True),  # Only a change matters, because `convert_to_utc` takes one zone.
    # The postmaster's prefix ends at %q.
    "log_line_prefix": ("%m [%p] ", lambda value: re.search(r"%-?\d*m", value.replace("%%", "").partition("%q")[0])),
}
LOGGING_SETTINGS = tuple(name for name in _READABLE if name != "log_line_prefix")
"""The settings that decide whether a LOG message reaches the node's log, in English and with a known time."""
_LOGGING_CHANGED = re.compile(rf'parameter "({"|".join(_READABLE)})" (?:changed to|removed from)', re.IGNORECASE)
# pg_describe_object() translates its result as the server translates its log.
_IS_ENGLISH = "SELECT pg_describe_object('pg_proc'::regclass, 'pg_catalog.now()'::regprocedure, 0) = 'function now()'"
_ROLE_SETTINGS = """
SELECT lower(split_part(setting, '=', 1)), lower(split_part(setting, '=', 2)),
       coalesce(rolreplication OR rolsuper, true),
       concat_ws(' IN DATABASE ', coalesce(quote_ident(rolname), 'ALL'), quote_ident(datname))
FROM pg_db_role_setting LEFT JOIN pg_authid r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase,
     unnest(setconfig) AS setting
"""


def find_logging_corrections(settings: Mapping[str, str], *, is_english: bool = False) -> dict[str, str]:
    """Return a new value for each of `settings` under which labkit would miss or misread a LOG message.

    An empty lc_messages, PostgreSQL's default, takes the language from the environment, so `is_english` decides.
    """
    return {
        name: _READABLE[name][0]
        for name, value in settings.items()
        if not _READABLE[name][1](value) and not (is_english and (name, value) == ("lc_messages", ""))
    }


def query_logging_corrections(session: sql.Connection) -> dict[str, str]:
    """Apply `find_logging_corrections` to the settings of a running server."""
    (is_english,) = sql.fetch_row(session, _IS_ENGLISH)
    return find_logging_corrections(sql.read_settings_fast(session, _READABLE), is_english=is_english)


def describe_unreadable_logging(settings: Mapping[str, str], *, is_english: bool = False) -> str:
    """Name the `settings` under which labkit would miss or misread a LOG message, and the remedy; "" if none."""
    if not (corrections := find_logging_corrections(settings, is_english=is_english)):
        return ""
    found, wanted = (", ".join(f"{name} = '{each[name]}'" for name in corrections) for each in (settings, corrections))
    return f"{found} (before the next failover, set {wanted} on every node, and restart them)"


def find_changed_logging_setting(log: str) -> str:
    """Return a logging setting that a reload has changed since the server's last start; "" if the log shows none."""
    entries = list_entries_since_start(log)
    # Search the raw text, because a changed log_line_prefix can make the lines unparsable.
    changed = _LOGGING_CHANGED.search(log, log.find(entries[0][0]) if entries else 0)
    return changed[1].lower() if changed else ""


def find_role_overrides(session: sql.Connection) -> Iterator[tuple[str, str]]:
    """Describe each setting in pg_db_role_setting that the log does not account for, with the SQL that resets it.

    A lower synchronous_commit lets commits skip the wait for a replica. A logging setting of a role that may replicate
    can hide the message that its standby has become synchronous.
    """
    for name, value, may_replicate, role in session.execute(_ROLE_SETTINGS).fetchall():
        skips_wait = name == "synchronous_commit" and value in ("local", "off", "false", "no", "0")
        if skips_wait or (name in LOGGING_SETTINGS and may_replicate):
            yield f"a role or database has its own {name} = '{value}'", f"ALTER ROLE {role} RESET {name}"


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
