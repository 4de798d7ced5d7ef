"""Joins each logged statement with its parameters and duration, which PostgreSQL logs in later entries."""

import re
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from labkit._internal.statement_log.entries import LogEntry
from labkit._internal.statement_log.wrappers import MESSAGE_FIELD_LABELS

# The kinds of log entries. These strings are JSON keys in the output of `labkit capture --json`.
STATEMENTS: Final = "statements"
DURATIONS: Final = "durations of these statements"
UNMATCHED_DURATIONS: Final = "durations of parse, bind or an unknown statement"
AUDIT: Final = "pgAudit entries"
OTHER: Final = "other server messages"
_PROTOCOL_STEPS: Final = "parse, bind and fetch steps"

_MESSAGE: Final = re.compile(
    r"(?:duration: (?P<ms>\d+(?:\.\d+)?) ms\s*)?"
    r"(?:(?P<kind>statement(?=:)|execute fetch from|execute|parse|bind)(?P<name>(?: [^\n]*?)??):\s|\Z)"
)
_CONNECTED: Final = re.compile(r"connection authorized: user=\S+ database=(\S+)")
_FIELDS: Final = MESSAGE_FIELD_LABELS.split("|")
_MAX_SESSIONS: Final = 10_000
_PARAMETER: Final = re.compile(r"(\$\d+) = (NULL|'(?:[^']++|'')*+')")


@dataclass
class LoggedCall:
    """One logged execution of a statement.

    `is_timed` is true if its duration was logged in the same entry, and `is_named` if it is a named prepared statement.
    """

    sql: str
    detail: str
    database: str
    time_ms: float
    is_timed: bool
    is_complete: bool
    is_named: bool


@dataclass
class _SessionParseState:
    call: LoggedCall | None = None
    database: str = ""
    awaits_detail: bool = False
    awaits_duration: bool = False


def assemble_logged_calls(entries: Iterable[LogEntry], tally: Counter[str]) -> Iterator[LoggedCall]:
    """Join each statement with the parameters and duration that its session logs in later entries.

    Yield a call when its session logs the next statement or the log ends. Count the entries by kind in `tally`.
    """
    sessions: OrderedDict[str, _SessionParseState] = OrderedDict()
    awaiting_duration = 0  # the number of statements without a session ID whose duration has not been logged yet
    for entry in entries:
        session = sessions.setdefault(entry.session, _SessionParseState())
        sessions.move_to_end(entry.session)
        if len(sessions) > _MAX_SESSIONS and (oldest := sessions.popitem(last=False)[1].call):
            yield oldest
        call, awaits_detail, session.awaits_detail = session.call, session.awaits_detail, False
        if entry.severity in _FIELDS:
            if call and awaits_detail and entry.severity == "DETAIL":
                call.detail, call.is_complete = entry.message, call.is_complete and entry.is_complete
            continue
        match = _MESSAGE.match(entry.message) if entry.severity == "LOG" and entry.message else None
        if not match:
            tally[AUDIT if entry.message.startswith("AUDIT: ") else OTHER] += 1
            if entry.severity in ("ERROR", "FATAL"):  # a statement that fails logs no duration
                session.awaits_duration, awaiting_duration = False, max(0, awaiting_duration - (not entry.session))
            elif entry.session and (connected := _CONNECTED.match(entry.message)):
                session.database = connected[1]
            continue
        kind, sql, time_ms = match["kind"], entry.message[match.end() :], float(match["ms"] or 0)
        if kind in ("statement", "execute"):
            tally[STATEMENTS] += 1
            if call:
                yield call
            database, is_timed = entry.database or session.database, bool(match["ms"])
            is_named = kind == "execute" and not match["name"].startswith(" <unnamed>")
            session.call = LoggedCall(sql, entry.detail, database, time_ms, is_timed, entry.is_complete, is_named)
            session.awaits_detail = True
            session.awaits_duration = not is_timed and bool(entry.session or not awaiting_duration)
            awaiting_duration += not is_timed and not entry.session
        elif kind:
            continues = kind == "execute fetch from" and call and call.sql == sql
            tally[DURATIONS if continues and match["ms"] else _PROTOCOL_STEPS] += 1
            if call and continues:
                call.time_ms += time_ms
                session.awaits_duration = bool(entry.session) and not match["ms"]
        else:
            # Only the first duration after a statement belongs to it. log_duration also logs durations for the next
            # statement's parse and bind steps.
            tally[DURATIONS if call and session.awaits_duration else UNMATCHED_DURATIONS] += 1
            if call and session.awaits_duration:
                call.time_ms += time_ms
            session.awaits_duration, awaiting_duration = False, max(0, awaiting_duration - (not entry.session))
    yield from (session.call for session in sessions.values() if session.call)


def parse_parameters(detail: str) -> dict[str, str]:
    """Return the SQL literal of each parameter, such as {"$1": "'Ann%'"}, from the DETAIL of a logged call."""
    return dict(_PARAMETER.findall(detail)) if detail[:11].lower() == "parameters:" else {}
