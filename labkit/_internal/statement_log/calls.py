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
    assembler = _CallAssembler(tally)
    for entry in entries:
        session = sessions.get(entry.session)
        if session is None:
            session = sessions[entry.session] = _SessionParseState()
        sessions.move_to_end(entry.session)
        if len(sessions) > _MAX_SESSIONS:
            _, longest_idle = sessions.popitem(last=False)
            if longest_idle.call:
                yield longest_idle.call
        previous_call = session.call
        assembler.add_entry(session, entry)
        if previous_call and session.call is not previous_call:
            yield previous_call
    yield from (session.call for session in sessions.values() if session.call)


@dataclass
class _CallAssembler:
    """Applies each log entry to the latest call of its session, and counts the entries by kind in `tally`."""

    tally: Counter[str]
    sessionless_pending: int = 0
    """The number of statements without a session ID whose duration has not been logged yet."""

    def add_entry(self, session: _SessionParseState, entry: LogEntry) -> None:
        follows_statement, session.awaits_detail = session.awaits_detail, False
        if entry.severity in _FIELDS:
            if follows_statement and entry.severity == "DETAIL":
                self._add_parameters(session, entry)
            return
        match = _MESSAGE.match(entry.message) if entry.severity == "LOG" and entry.message else None
        if not match:
            self._add_other_message(session, entry)
        elif match["kind"] in ("statement", "execute"):
            self._start_call(session, entry, match)
        elif match["kind"]:
            self._add_protocol_step(session, entry, match)
        else:
            self._add_duration(session, entry, match)

    def _add_parameters(self, session: _SessionParseState, entry: LogEntry) -> None:
        if session.call:
            session.call.detail = entry.message
            session.call.is_complete = session.call.is_complete and entry.is_complete

    def _add_other_message(self, session: _SessionParseState, entry: LogEntry) -> None:
        self.tally[AUDIT if entry.message.startswith("AUDIT: ") else OTHER] += 1
        if entry.severity in ("ERROR", "FATAL"):  # a statement that fails logs no duration
            self._stop_awaiting_duration(session, entry)
        elif entry.session and (connected := _CONNECTED.match(entry.message)):
            session.database = connected[1]

    def _start_call(self, session: _SessionParseState, entry: LogEntry, match: re.Match[str]) -> None:
        self.tally[STATEMENTS] += 1
        sql, database = entry.message[match.end() :], entry.database or session.database
        time_ms, is_timed = float(match["ms"] or 0), bool(match["ms"])
        is_named = match["kind"] == "execute" and not match["name"].startswith(" <unnamed>")
        session.call = LoggedCall(sql, entry.detail, database, time_ms, is_timed, entry.is_complete, is_named)
        session.awaits_detail = True
        if is_timed:
            session.awaits_duration = False
        elif entry.session:
            session.awaits_duration = True
        else:
            # Without session IDs, the next duration belongs to this statement only if no other one is running.
            session.awaits_duration = self.sessionless_pending == 0
            self.sessionless_pending += 1

    def _add_protocol_step(self, session: _SessionParseState, entry: LogEntry, match: re.Match[str]) -> None:
        """Count a parse, bind or fetch step. A fetch of more rows of the session's call adds to that call's time."""
        call = session.call
        is_fetch = match["kind"] == "execute fetch from"
        if not (is_fetch and call and call.sql == entry.message[match.end() :]):
            self.tally[_PROTOCOL_STEPS] += 1
        elif match["ms"]:
            self.tally[DURATIONS] += 1
            call.time_ms += float(match["ms"])
            session.awaits_duration = False
        else:
            self.tally[_PROTOCOL_STEPS] += 1
            session.awaits_duration = bool(entry.session)

    def _add_duration(self, session: _SessionParseState, entry: LogEntry, match: re.Match[str]) -> None:
        # Only the first duration after a statement belongs to it. log_duration also logs durations for the next
        # statement's parse and bind steps.
        if session.call and session.awaits_duration:
            self.tally[DURATIONS] += 1
            session.call.time_ms += float(match["ms"] or 0)
        else:
            self.tally[UNMATCHED_DURATIONS] += 1
        self._stop_awaiting_duration(session, entry)

    def _stop_awaiting_duration(self, session: _SessionParseState, entry: LogEntry) -> None:
        session.awaits_duration = False
        if not entry.session and self.sessionless_pending:
            self.sessionless_pending -= 1


def parse_parameters(detail: str) -> dict[str, str]:
    """Return the SQL literal of each parameter, such as {"$1": "'Ann%'"}, from the DETAIL of a logged call."""
    return dict(_PARAMETER.findall(detail)) if detail[:11].lower() == "parameters:" else {}
