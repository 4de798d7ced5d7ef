"""Counts the statements in a server's log files, and accounts for every other entry."""

from __future__ import annotations

import contextlib
import io
import itertools
import math
import re
import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TextIO, cast

from labkit._internal import text_files
from labkit._internal.units import count
from labkit.errors import BadInput
from labkit.loadgen.capture.calls import AUDIT, DURATIONS, OTHER, STATEMENTS, UNMATCHED, LoggedCall, join_calls
from labkit.loadgen.capture.entries import parse_entries
from labkit.loadgen.capture.json_records import LONGEST_LINE
from labkit.loadgen.capture.shapes import NO_TEXT, StatementCounts
from labkit.loadgen.capture.wrappers import without_markup

_PARAMETER: Final = re.compile(r"(\$\d+) = (NULL|'(?:[^']++|'')*+')")
_CUT: Final = (
    "may be cut short: the log ends there, a syslog chunk is missing, or the next line is not as PostgreSQL wrote it; "
    "use the server's own log file"
)
_ENABLE: Final = "set log_min_duration_statement = 0"
_CAUSES: Final = {
    AUDIT: f"labkit does not read pgAudit's entries; {_ENABLE}",
    UNMATCHED: f"log_duration logs durations without their statements; {_ENABLE}",
    OTHER: f"{_ENABLE}, with messages in English (lc_messages = 'C')",
}
_UNKNOWN_FORMAT: Final = (
    "labkit reads stderr, csvlog and jsonlog, also from syslog, Docker, Heroku, Cloud SQL and CloudNativePG; "
    f"{_CAUSES[OTHER]}"
)


@dataclass
class LogReader:
    """Counts the statements of logs. `encoding` is that of entries which are not in UTF-8; by default it is guessed."""

    counts: StatementCounts
    encoding: str = ""
    quickest_ms: float = math.inf
    untimed: int = 0
    guessed: dict[str, str] = field(default_factory=dict)
    """The encodings that were guessed, by file name."""
    tally: Counter[str] = field(default_factory=Counter)
    """The number of entries of each kind."""

    def read(self, file: Path) -> int:
        """Count the calls in a file, and return their number. Raises BadInput."""
        before = self.tally[STATEMENTS]
        try:
            with text_files.opened(file, "utf-8" if self.encoding else "") as text:
                for call in join_calls(parse_entries(_lines(file, text.stream), self.tally), self.tally):
                    self._count(call)
        except sqlite3.Error as error:
            raise BadInput(f"{file} cannot be sorted in a temporary file: {error}; set TMPDIR") from error
        if text.guessed_encoding:
            self.guessed[file.name] = text.guessed_encoding
        return self.tally[STATEMENTS] - before

    @property
    def notes(self) -> list[str]:
        notes = [
            f"Warning: {name} is not in UTF-8, and {encoding} was guessed. If values look wrong, use --encoding."
            for name, encoding in self.guessed.items()
        ]
        if 0 < self.untimed < self.tally[STATEMENTS] or (self.untimed and self.tally[UNMATCHED]):
            notes.append(
                f"{count(self.untimed, 'statement has', 'statements have')} no duration, so the shares of time are "
                "incomplete. Set log_min_duration_statement = 0, and put [%p] in log_line_prefix."
            )
        if 0.5 <= self.quickest_ms < math.inf:
            notes.append(
                f"The quickest call in the log took {self.quickest_ms:g} ms. If log_min_duration_statement was above "
                "0, quicker calls are missing, and the weights are those of slow calls."
            )
        return notes

    def without_statements(self, files: Iterable[Path]) -> BadInput:
        """Return the error for logs that hold no statement, with the cause that their entries suggest."""
        cause = next((cause for kind, cause in _CAUSES.items() if self.tally[kind]), _UNKNOWN_FORMAT)
        return BadInput(f"no statement was found in {', '.join(map(str, files))}: {cause}\n{describe(+self.tally)}")

    def _count(self, call: LoggedCall) -> None:
        database = call.database
        self.untimed += not (call.is_timed or call.time_ms)
        if call.is_timed:  # log_statement logs a call however quick it is
            self.quickest_ms = min(self.quickest_ms, call.time_ms)
        with contextlib.suppress(UnicodeError, LookupError):
            database = self._decoded(database)
        if not call.is_complete:  # a DELETE may have lost its WHERE
            return self.counts.refuse(_CUT, 1, call.time_ms, database)
        try:
            sql, detail = self._decoded(call.sql), self._decoded(call.detail)
        except (UnicodeError, LookupError):
            why = f"not in {self.encoding or 'UTF-8'}; name the encoding of the log, as in --encoding latin1"
            return self.counts.refuse(why, 1, call.time_ms, database)
        parameters = dict(_PARAMETER.findall(detail)) if detail[:11].lower() == "parameters:" else {}
        return self.counts.add_logged(sql, parameters, call.time_ms, database)

    def _decoded(self, text: str) -> str:
        """Each database writes in its own encoding, so one log may have several."""
        if text.isascii() or not NO_TEXT.search(text):
            return text
        return text.encode(errors="surrogateescape").decode(self.encoding or "utf-8")


def describe(tally: Mapping[str, int]) -> str:
    """Return a line that says how many entries were read, counted and left out, by kind."""
    parts = [f"{sum(tally.values()):,} read"]
    for fate, is_counted in (("counted", True), ("left out", False)):
        kinds = {kind: number for kind, number in tally.items() if (kind in (STATEMENTS, DURATIONS)) == is_counted}
        listed = "; ".join(f"{kind}: {number:,}" for kind, number in kinds.items())
        parts.append(f"{sum(kinds.values()):,} {fate}" + f" ({listed})" * bool(kinds))
    return f"Log entries: {', '.join(parts)}."


def _lines(file: Path, stream: TextIO) -> Iterator[str]:
    """Return the lines of a log. Bytes that are not UTF-8 and carriage returns within values are preserved."""
    cast(io.TextIOWrapper, stream).reconfigure(errors="surrogateescape", newline="\n")
    first = stream.readline(LONGEST_LINE)
    if re.search(r'(?:^|,)"?textPayload"?(?:,|\r?$)', first):
        raise BadInput(f"{file} is a CSV export of Cloud Logging; download the entries as JSON")
    lines = itertools.chain([first], iter(lambda: stream.readline(LONGEST_LINE), ""))
    if first.endswith("\r"):
        raise BadInput(f"{file} has carriage returns as line ends; convert it with tr '\\r' '\\n'")
    if first.endswith("\r\n"):  # only where all lines end so is the carriage return no part of a value
        return (without_markup(line.replace("\r\n", "\n")) for line in lines)
    return map(without_markup, lines)
