"""Reads server log files: joins each statement with its parameters and duration, and counts all entries by kind."""

from __future__ import annotations

import contextlib
import itertools
import math
import re
import sqlite3
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TextIO

from labkit._internal import text_decoding
from labkit._internal.number_formatting import format_quantity
from labkit.errors import BadInput
from labkit.loadgen.capture.log_entries import LogEntry, parse_entries
from labkit.loadgen.capture.log_wrappers import MAX_LINE_CHARS, MESSAGE_FIELD_LABELS, strip_terminal_formatting
from labkit.loadgen.capture.normalization import INVALID_UTF8, StatementAggregator

# The kinds of log entries. These strings are JSON keys in the output of `labkit capture --json`.
STATEMENTS: Final = "statements"
DURATIONS: Final = "durations of these statements"
UNMATCHED_DURATIONS: Final = "durations of parse, bind or an unknown statement"
AUDIT: Final = "pgAudit entries"
OTHER: Final = "other server messages"
_PROTOCOL_STEPS: Final = "parse, bind and fetch steps"

_MESSAGE: Final = re.compile(
    r"(?:duration: (?P<ms>\d+(?:\.\d+)?) ms\s*)?"
    r"(?:(?P<kind>statement(?=:)|execute fetch from|execute|parse|bind)(?: [^\n]*?)??:\s|\Z)"
)
_CONNECTED: Final = re.compile(r"connection authorized: user=\S+ database=(\S+)")
_FIELDS: Final = MESSAGE_FIELD_LABELS.split("|")
_MAX_SESSIONS: Final = 10_000
_PARAMETER: Final = re.compile(r"(\$\d+) = (NULL|'(?:[^']++|'')*+')")
_TRUNCATED: Final = (
    "may be truncated: the log ends there, a syslog chunk is missing, or the next line is not as PostgreSQL wrote it; "
    "use the server's own log file"
)
_ENABLE_LOGGING: Final = "set log_min_duration_statement = 0"
_NO_STATEMENT_CAUSES: Final = {
    AUDIT: f"labkit does not read pgAudit's entries; {_ENABLE_LOGGING}",
    UNMATCHED_DURATIONS: f"log_duration logs durations without their statements; {_ENABLE_LOGGING}",
    OTHER: f"{_ENABLE_LOGGING}, with messages in English (lc_messages = 'C')",
}
_UNKNOWN_FORMAT: Final = (
    "labkit reads stderr, csvlog and jsonlog, also from syslog, Docker, Heroku, Cloud SQL and CloudNativePG; "
    f"{_NO_STATEMENT_CAUSES[OTHER]}"
)


@dataclass
class LogReader:
    """Counts the statements in log files. `encoding` applies to non-UTF-8 entries; by default it is guessed."""

    statements: StatementAggregator
    encoding: str = ""
    fastest_ms: float = math.inf
    untimed_calls: int = 0
    guessed_encodings: dict[str, str] = field(default_factory=dict)
    """The encodings that were guessed, by file name."""
    entry_counts: Counter[str] = field(default_factory=Counter)
    """The number of entries of each kind."""

    def count_statements_in_file(self, file: Path) -> int:
        """Add the statement calls in a log file to `statements`, and return their number. Raises BadInput."""
        before = self.entry_counts[STATEMENTS]
        try:
            with text_decoding.open_text(file, "utf-8" if self.encoding else "", verbatim=True) as text:
                entries = parse_entries(_read_lines(file, text.stream), self.entry_counts)
                for call in assemble_logged_calls(entries, self.entry_counts):
                    self._count_call(call)
        except sqlite3.Error as error:
            raise BadInput(f"{file} cannot be sorted in a temporary file: {error}; set TMPDIR") from error
        if text.guessed_encoding:
            self.guessed_encodings[file.name] = text.guessed_encoding
        return self.entry_counts[STATEMENTS] - before

    @property
    def accuracy_warnings(self) -> list[str]:
        notes = [
            f"Warning: {name} is not in UTF-8, and {encoding} was guessed. If values look wrong, use --encoding."
            for name, encoding in self.guessed_encodings.items()
        ]
        if 0 < self.untimed_calls < self.entry_counts[STATEMENTS] or (
            self.untimed_calls and self.entry_counts[UNMATCHED_DURATIONS]
        ):
            notes.append(
                f"{format_quantity(self.untimed_calls, 'statement has', 'statements have')} "
                "no duration, so the shares of time are "
                "incomplete. Set log_min_duration_statement = 0, and put [%p] in log_line_prefix."
            )
        if 0.5 <= self.fastest_ms < math.inf:
            notes.append(
                f"The fastest call in the log took {self.fastest_ms:g} ms. If log_min_duration_statement was above "
                "0, faster calls are missing, and the weights are those of slow calls."
            )
        return notes

    def make_no_statements_error(self, files: Iterable[Path]) -> BadInput:
        """Return the error for logs without any statement. Infer the likely cause from the kinds of entries found."""
        cause = next(
            (cause for kind, cause in _NO_STATEMENT_CAUSES.items() if self.entry_counts[kind]), _UNKNOWN_FORMAT
        )
        return BadInput(
            f"no statement was found in {', '.join(map(str, files))}: {cause}\n"
            f"{summarize_entry_counts(+self.entry_counts)}"
        )

    def _count_call(self, call: LoggedCall) -> None:
        database = call.database
        self.untimed_calls += not (call.is_timed or call.time_ms)
        # Track the shortest logged duration to estimate log_min_duration_statement: faster statements are not logged.
        # This setting logs a statement and its duration in one entry, so ignore durations that were logged separately.
        if call.is_timed:
            self.fastest_ms = min(self.fastest_ms, call.time_ms)
        with contextlib.suppress(UnicodeError, LookupError):
            database = self._decode_entry_text(database)
        if not call.is_complete:  # do not replay a truncated statement: a DELETE may have lost its WHERE clause
            return self.statements.add_unusable_calls(_TRUNCATED, 1, call.time_ms, database)
        try:
            sql, detail = self._decode_entry_text(call.sql), self._decode_entry_text(call.detail)
        except UnicodeError, LookupError:
            reason = f"not in {self.encoding or 'UTF-8'}; specify the encoding of the log, as in --encoding latin1"
            return self.statements.add_unusable_calls(reason, 1, call.time_ms, database)
        parameters = dict(_PARAMETER.findall(detail)) if detail[:11].lower() == "parameters:" else {}
        return self.statements.add_logged_query(sql, parameters, call.time_ms, database)

    def _decode_entry_text(self, text: str) -> str:
        """Decode one entry's non-UTF-8 bytes. Each database logs in its own encoding, so a log may mix several."""
        if text.isascii() or not INVALID_UTF8.search(text):
            return text
        return text.encode(errors="surrogateescape").decode(self.encoding or "utf-8")


@dataclass
class LoggedCall:
    """One logged execution of a statement. `is_timed` is true if its duration was logged in the same entry."""

    sql: str
    detail: str
    database: str
    time_ms: float
    is_timed: bool
    is_complete: bool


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
            session.call = LoggedCall(sql, entry.detail, database, time_ms, is_timed, entry.is_complete)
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


def summarize_entry_counts(tally: Mapping[str, int]) -> str:
    """Return a line that says how many entries were read, counted and left out, by kind."""
    parts = [f"{sum(tally.values()):,} read"]
    for label, is_counted in (("counted", True), ("left out", False)):
        kinds = {kind: number for kind, number in tally.items() if (kind in (STATEMENTS, DURATIONS)) == is_counted}
        listed = "; ".join(f"{kind}: {number:,}" for kind, number in kinds.items())
        parts.append(f"{sum(kinds.values()):,} {label}" + (f" ({listed})" if kinds else ""))
    return f"Log entries: {', '.join(parts)}."


def _read_lines(file: Path, stream: TextIO) -> Iterator[str]:
    """Return the lines of a log. Bytes that are not UTF-8 and carriage returns within values are preserved."""
    first = stream.readline(MAX_LINE_CHARS)
    if re.search(r'(?:^|,)"?textPayload"?(?:,|\r?$)', first):
        raise BadInput(f"{file} is a CSV export of Cloud Logging; download the entries as JSON")
    lines = itertools.chain([first], iter(lambda: stream.readline(MAX_LINE_CHARS), ""))
    if first.endswith("\r"):
        raise BadInput(f"{file} has carriage returns as line ends; convert it with tr '\\r' '\\n'")
    if first.endswith("\r\n"):  # a CRLF file; in any other file a carriage return is part of a value
        return (strip_terminal_formatting(line.replace("\r\n", "\n")) for line in lines)
    return map(strip_terminal_formatting, lines)
