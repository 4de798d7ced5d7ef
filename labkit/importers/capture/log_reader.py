"""Reads server log files, and counts their statements and all other entries by kind."""

import contextlib
import itertools
import math
import re
import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TextIO

from labkit._internal import text_decoding
from labkit._internal.number_formatting import format_quantity
from labkit._internal.statement_log.calls import (
    AUDIT,
    DURATIONS,
    OTHER,
    STATEMENTS,
    UNMATCHED_DURATIONS,
    LoggedCall,
    assemble_logged_calls,
    parse_parameters,
)
from labkit._internal.statement_log.entries import parse_entries
from labkit._internal.statement_log.wrappers import MAX_LINE_CHARS, strip_terminal_formatting
from labkit.errors import BadInput
from labkit.importers.capture.normalization import INVALID_UTF8, StatementAggregator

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
            with text_decoding.open_text(file, self.encoding, verbatim=True) as text:
                encoding = self.encoding or text.guessed_encoding or "utf-8"
                entries = parse_entries(_read_lines(file, text.stream), self.entry_counts)
                for call in assemble_logged_calls(entries, self.entry_counts):
                    self._count_call(call, encoding)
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

    def _count_call(self, call: LoggedCall, encoding: str) -> None:
        database = call.database
        self.untimed_calls += not (call.is_timed or call.time_ms)
        # Track the shortest logged duration to estimate log_min_duration_statement: faster statements are not logged.
        # This setting logs a statement and its duration in one entry, so ignore durations that were logged separately.
        if call.is_timed:
            self.fastest_ms = min(self.fastest_ms, call.time_ms)
        with contextlib.suppress(UnicodeError, LookupError):
            database = _decode_entry_text(database, encoding)
        if not call.is_complete:  # do not replay a truncated statement: a DELETE may have lost its WHERE clause
            return self.statements.add_unusable_calls(_TRUNCATED, 1, call.time_ms, database)
        try:
            sql, detail = _decode_entry_text(call.sql, encoding), _decode_entry_text(call.detail, encoding)
        except UnicodeError, LookupError:
            reason = f"not in {encoding}; specify the encoding of the log, as in --encoding latin1"
            return self.statements.add_unusable_calls(reason, 1, call.time_ms, database)
        return self.statements.add_logged_query(sql, parse_parameters(detail), call.time_ms, database)


def _decode_entry_text(text: str, encoding: str) -> str:
    """Decode an entry in `encoding` unless it is UTF-8. Databases with different encodings write to the same log."""
    if text.isascii() or not INVALID_UTF8.search(text):
        return text
    return text.encode(errors="surrogateescape").decode(encoding)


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
