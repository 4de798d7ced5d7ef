"""Parses the entries of PostgreSQL's three log formats: csvlog, jsonlog and stderr."""

import csv
import itertools
import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from labkit._internal.statement_log.wrappers import (
    CSVLOG_LINE_START,
    DAMAGED,
    MAX_LINE_CHARS,
    MESSAGE_FIELD_LABELS,
    NOT_POSTGRESQL_FORMAT,
    SEVERITIES,
    JsonLogRecord,
    LogItem,
    MessageOrigin,
    peek_text_lines,
    strip_log_wrappers,
)

_DATABASE, _PID, _SESSION, _SEVERITY, _MESSAGE, _DETAIL = 2, 3, 5, 11, 13, 14  # columns of csvlog
_SQLSTATE: Final = r"(?:(?![A-Z]{5})[0-9A-Z]{5}: )?"  # log_error_verbosity = verbose adds the SQLSTATE.
_CALL_KEYWORD: Final = r"(?:duration:|statement:|execute|[Pp]arameters:)\s"
_LABEL: Final = re.compile(
    rf"(?<![A-Z])({SEVERITIES}|{MESSAGE_FIELD_LABELS}):(  | (?={_SQLSTATE}{_CALL_KEYWORD})){_SQLSTATE}"
)
_COLLAPSED_LABEL: Final = re.compile(rf"(?<![A-Z])({SEVERITIES}|{MESSAGE_FIELD_LABELS}):( ){_SQLSTATE}")
"""Matches a severity followed by one space, because web consoles collapse PostgreSQL's two spaces."""
_DATABASE_PATTERNS: Final = [
    (sign, re.compile(pattern))
    for sign, pattern in (
        ('"', r'\b(?:db|database|dbname|datname) ?= ?"([^"]*)"'),  # the log_line_prefix of Heroku
        ("=", r"\bdb=([^,=]*),user="),  # the prefix of Cloud SQL and pgBadger
        ("=", r"\b(?:db|database|dbname|datname)=[\[']?([^\s,;\]']*)"),
        # `database = shop`, as in Heroku's older prefix. In `database =  user = app`, the name is empty.
        ("=", r"\b(?:db|database|dbname|datname) += [\[']?([^\s,;\]']*+)(?! =)"),
        ("@", r"\S@(?![\d.]+\s)([^\s:,@/\[\]()]+)(?::\[\d+\]:| +)$"),  # the prefix of Debian and Amazon RDS
        ("@", r"[\w\]]@\[?(?![\d.]+(?![\w-])|local\])([\w$.-]++)(?!@)"),  # user@database, but not user@host
    )
]
"""(character, pattern) pairs that find the database name (%d) in a log line's prefix.

For speed, a pattern is tried only if the prefix contains its character.
"""
_PLAIN_PID: Final = re.compile(r"\[(\d+)\]")
_SESSION_ID: Final = re.compile(
    r'\[(\d+)-\d+\]|\b(?:pid|proc|process|p) ?[=:] ?"?(\d+)|\b([0-9a-f]{8}\.[0-9a-f]+)\b|\s\((\d+)\)'
    r"|:\d\d(?:\.\d+)? [A-Z]{2,5} (\d+) "
)
"""Matches common forms of %p or %c in log_line_prefix, other than the plain `[%p]`."""
_SYSLOG_CONTINUATION: Final = re.compile(r"\[\d+\]: \[\d+-(?!1\])\d+\] ")
"""Matches the second or later chunk of a syslog message (`[pid]: [5-2]`) whose syslog header was not removed."""


class LogEntry(NamedTuple):
    """One log message. In stderr format, DETAIL and similar fields are separate entries. Unknown values are empty."""

    severity: str
    message: str
    detail: str
    database: str
    session: str
    is_complete: bool = True


def parse_entries(lines: Iterator[str], skipped: Counter[str]) -> Iterator[LogEntry]:
    """Yield a log's entries, in any format and without log collectors' prefixes. Count unusable lines in `skipped`."""
    head, items = peek_text_lines(strip_log_wrappers(lines, skipped))
    if any(map(CSVLOG_LINE_START.match, head)):
        return _parse_csvlog((item for item in items if isinstance(item, str)), skipped)
    return _parse_stderr(items, skipped)


def _parse_json_record(record: JsonLogRecord) -> LogEntry:
    """Convert a record of jsonlog, or of CloudNativePG, which uses csvlog's column names."""

    def first_nonempty_field(*keys: str) -> str:
        return next((str(record[key]) for key in keys if record.get(key)), "")

    message = "AUDIT: " if "audit" in record else first_nonempty_field("message")
    session = first_nonempty_field("session_id", "pid", "process_id")
    database = first_nonempty_field("dbname", "database_name")
    return LogEntry(first_nonempty_field("error_severity"), message, first_nonempty_field("detail"), database, session)


def _parse_csvlog(lines: Iterator[str], skipped: Counter[str]) -> Iterator[LogEntry]:
    for first in lines:  # skip to the first row: the file may begin in the middle of a multi-line value
        if CSVLOG_LINE_START.match(first):
            lines = itertools.chain([first], lines)
            break
        skipped[NOT_POSTGRESQL_FORMAT] += bool(first.strip())
    rows, limit = csv.reader(lines), csv.field_size_limit(MAX_LINE_CHARS)
    try:
        while True:
            try:
                row = next(rows, None)
            except csv.Error:
                row = [""]
            if row is None:
                return
            if len(row) <= _DETAIL:
                skipped[DAMAGED] += bool(row)
            else:
                yield LogEntry(row[_SEVERITY], row[_MESSAGE], row[_DETAIL], row[_DATABASE], row[_SESSION] or row[_PID])
    finally:
        csv.field_size_limit(limit)


def _parse_stderr(items: Iterable[LogItem], skipped: Counter[str]) -> Iterator[LogEntry]:
    """Join each entry with its continuation lines, which begin with a tab. JSON records may be among the lines."""
    origin, severity, database, session, lines = MessageOrigin(""), "", "", "", list[str]()
    min_tabs, has_two_spaces = math.inf, False
    for item in itertools.chain(items, [origin]):
        label = None
        if isinstance(item, str):
            if item.startswith("\t") or not item.strip():
                if lines:
                    lines.append(item.removeprefix("\t"))
                else:
                    skipped[NOT_POSTGRESQL_FORMAT] += bool(item.strip())
                continue
            if label := _LABEL.search(item) or (None if has_two_spaces else _COLLAPSED_LABEL.search(item)):
                # A continuation line may itself contain a severity such as "LOG:", and a log collector's prefix may
                # precede its leading tab. Recognise such a line by its extra tab: it has more tabs before the severity
                # than the first line of an entry has.
                before = item[: label.start()]
                tabs = before.count("\t") + before.count("#011")
                min_tabs = min(min_tabs, tabs)
                label = None if tabs > min_tabs or _SYSLOG_CONTINUATION.search(before) else label
        if lines:
            is_complete = bool(label) if isinstance(item, str) else lines[-1].endswith("\n")
            yield LogEntry(severity, "".join(lines), "", database, session, is_complete)
            lines = []
        if isinstance(item, MessageOrigin):
            origin = item
        elif isinstance(item, dict):
            yield _parse_json_record(item)
        elif label:
            severity, prefix, lines = label[1], item[: min(label.start(), 1000)], [item[label.end() :]]
            database = _extract_database(prefix)
            # A field such as DETAIL belongs to the preceding message's session, unless its prefix has a PID. Do not
            # infer the session from `origin` (the writing host and process): a log collector may have stored the field
            # as a separate record.
            if severity not in MESSAGE_FIELD_LABELS or _PLAIN_PID.search(prefix):
                session = _extract_session(prefix, origin)
            has_two_spaces |= label[2] == "  "
        else:
            skipped[NOT_POSTGRESQL_FORMAT] += 1


def _extract_database(prefix: str) -> str:
    patterns = (pattern for marker, pattern in _DATABASE_PATTERNS if marker in prefix)
    name = next((match[1] for pattern in patterns if (match := pattern.search(prefix))), "")
    return "" if name in ("unknown", "[unknown]") else name


def _extract_session(prefix: str, origin: MessageOrigin) -> str:
    match = _PLAIN_PID.search(prefix) or (None if origin.pid else _SESSION_ID.search(prefix))
    pid = match[match.lastindex or 0] if match else origin.pid
    return pid and f"{origin.source} {pid}"
