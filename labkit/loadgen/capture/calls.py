"""Joins each logged statement with the parameters and the duration that its session logs in later entries."""

from __future__ import annotations

import re
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from labkit.loadgen.capture.entries import LogEntry
from labkit.loadgen.capture.fragments import FIELDS

STATEMENTS: Final = "statements"
DURATIONS: Final = "durations of these statements"
UNMATCHED: Final = "durations of parse, bind or an unknown statement"
AUDIT: Final = "pgAudit entries"
OTHER: Final = "other server messages"
_STEPS: Final = "parse, bind and fetch steps"
_MESSAGE: Final = re.compile(
    r"(?:duration: (?P<ms>\d+(?:\.\d+)?) ms\s*)?"
    r"(?:(?P<kind>statement(?=:)|execute fetch from|execute|parse|bind)(?: [^\n]*?)??:\s|\Z)"
)
_CONNECTED: Final = re.compile(r"connection authorized: user=\S+ database=(\S+)")
_FIELDS: Final = FIELDS.split("|")
_MOST_SESSIONS: Final = 10_000


@dataclass
class LoggedCall:
    """A statement as a client sent it once. `is_timed`: the duration was logged in the same entry."""

    sql: str
    detail: str
    database: str
    time_ms: float
    is_timed: bool
    is_complete: bool


@dataclass
class _Session:
    call: LoggedCall | None = None
    database: str = ""
    awaits_detail: bool = False
    awaits_duration: bool = False


def join_calls(entries: Iterable[LogEntry], tally: Counter[str]) -> Iterator[LoggedCall]:
    """Yield each call once its session has moved on, and count the entries by kind in `tally`."""
    sessions: OrderedDict[str, _Session] = OrderedDict()
    running = 0  # statements without a session id whose duration is still to come
    for entry in entries:
        session = sessions.setdefault(entry.session, _Session())
        sessions.move_to_end(entry.session)
        if len(sessions) > _MOST_SESSIONS and (oldest := sessions.popitem(last=False)[1].call):
            yield oldest
        call, awaits_detail, session.awaits_detail = session.call, session.awaits_detail, False
        if entry.severity in _FIELDS:
            if call and awaits_detail and entry.severity == "DETAIL":
                call.detail, call.is_complete = entry.message, call.is_complete and entry.is_complete
            continue
        found = _MESSAGE.match(entry.message) if entry.severity == "LOG" and entry.message else None
        if not found:
            tally[AUDIT if entry.message.startswith("AUDIT: ") else OTHER] += 1
            if entry.severity in ("ERROR", "FATAL"):  # a statement that fails logs no duration
                session.awaits_duration, running = False, max(0, running - (not entry.session))
            elif entry.session and (connected := _CONNECTED.match(entry.message)):
                session.database = connected[1]
            continue
        kind, sql, time_ms = found["kind"], entry.message[found.end() :], float(found["ms"] or 0)
        if kind in ("statement", "execute"):
            tally[STATEMENTS] += 1
            if call:
                yield call
            database, is_timed = entry.database or session.database, bool(found["ms"])
            session.call = LoggedCall(sql, entry.detail, database, time_ms, is_timed, entry.is_complete)
            session.awaits_detail = True
            session.awaits_duration = not is_timed and bool(entry.session or not running)
            running += not is_timed and not entry.session
        elif kind:
            continues = kind == "execute fetch from" and call and call.sql == sql
            tally[DURATIONS if continues and found["ms"] else _STEPS] += 1
            if call and continues:
                call.time_ms += time_ms
                session.awaits_duration = bool(entry.session) and not found["ms"]
        else:
            # Only the first duration after a statement is its own: log_duration also times the next parse and bind.
            tally[DURATIONS if call and session.awaits_duration else UNMATCHED] += 1
            if call and session.awaits_duration:
                call.time_ms += time_ms
            session.awaits_duration, running = False, max(0, running - (not entry.session))
    yield from (session.call for session in sessions.values() if session.call)
