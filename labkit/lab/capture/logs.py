"""The statements in a server's log: csvlog, jsonlog or stderr, told by what the file holds. It is read line by line."""

from __future__ import annotations

import bz2
import codecs
import contextlib
import csv
import gzip
import io
import itertools
import json
import lzma
import math
import re
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final, NamedTuple, cast

from labkit.errors import BadInput
from labkit.lab.capture.shapes import NO_TEXT, StatementCounts
from labkit.units import count

_LONGEST_LINE: Final = 2**24
_LOOKED_AT: Final = 50
_CSV: Final = re.compile(r'"?\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+ [^ ,]+,(?:[^,]*,){2}"?\d*"?,')
_DATABASE, _SEVERITY, _MESSAGE, _DETAIL = 2, 11, 13, 14  # columns of csvlog
_LINE: Final = re.compile(
    r"(?<![A-Z])(LOG|DETAIL|ERROR|FATAL|PANIC|WARNING|NOTICE|INFO|DEBUG|HINT|QUERY|CONTEXT|LOCATION|STATEMENT):  "
    r"(?:[0-9A-Z]{5}: )?"  # the SQLSTATE, with log_error_verbosity = verbose
)
_OF_PREFIX: Final = re.compile(r"\b(?:db|database)=([^\s,\]]+)|\S@([^\s:,@/\[\]]+)(?::\[\d+\]:| +)$")
"""The database in the usual values of log_line_prefix: pgBadger's, Debian's, and that of Amazon RDS."""
_RUN: Final = re.compile(r"(?:duration: (\d+\.\d+) ms  )?(?:statement|execute (?!fetch from )[^\n]*?): ")
"""Not `parse` and `bind`, nor a further fetch from the same portal: they belong to a call that is counted."""
_PARAMETER: Final = re.compile(r"(\$\d+) = (NULL|'(?:[^']++|'')*+')")
_OF_SYSLOG: Final = re.compile(r"\[\d+\]: \[\d+-(?!1\])\d+\] ")
"""A further piece of a message."""
_CUT: Final = (
    "may be cut short: the log ends there, or the next line is not as PostgreSQL wrote it; take the server's own file, "
    "without what syslog or Docker put before each line"
)
_HOW: Final = "it needs log_min_duration_statement = 0, and messages in English (lc_messages = 'C')"


class _LoggedMessage(NamedTuple):
    """A message of the severity LOG; `database` is empty if the log names none."""

    message: str
    detail: str
    database: str
    is_whole: bool = True


@dataclass
class LogReader:
    """Counts the statements of logs. `encoding` is that of entries which are not in UTF-8."""

    counts: StatementCounts
    encoding: str = ""
    quickest_ms: float = math.inf
    damaged: int = 0

    def read(self, file: Path) -> int:
        """Gives the number of calls in it. Raises BadInput."""
        calls = 0
        try:
            with _opened(file) as lines:
                for message, detail, database, is_whole in self._entries(lines):
                    if not (run := _RUN.match(message)):
                        continue
                    calls += 1
                    if is_whole:
                        self._count(message[run.end() :], detail, run[1], database)
                    else:  # a DELETE may have lost its WHERE
                        self.counts.refuse(_CUT, 1, float(run[1] or 0), database)
        except (OSError, EOFError, UnicodeError, lzma.LZMAError, zlib.error) as error:
            raise BadInput(f"{file} cannot be read: {getattr(error, 'strerror', None) or error}") from error
        return calls

    @property
    def notes(self) -> list[str]:
        said = [f"{count(self.damaged, 'entry', 'entries')} of the log could not be read."] if self.damaged else []
        if 0.5 <= self.quickest_ms < math.inf:
            said.append(
                f"The quickest call in the log took {self.quickest_ms:g} ms. If log_min_duration_statement was above "
                "0, quicker calls are missing, and the weights are those of slow calls."
            )
        return said

    def _count(self, sql: str, detail: str, duration_ms: str | None, database: str) -> None:
        time_ms = float(duration_ms or 0)
        if duration_ms:  # what log_statement adds, such as DDL, has none
            self.quickest_ms = min(self.quickest_ms, time_ms)
        try:
            sql, detail = self._decoded(sql), self._decoded(detail)
        except (UnicodeError, LookupError):
            why = f"not in {self.encoding or 'UTF-8'}; name the encoding of the log, as in --encoding latin1"
            return self.counts.refuse(why, 1, time_ms, database)
        with contextlib.suppress(UnicodeError, LookupError):
            database = self._decoded(database)
        parameters = dict(_PARAMETER.findall(detail)) if detail[:11].lower() == "parameters:" else {}
        return self.counts.add_logged(sql, parameters, time_ms, database)

    def _decoded(self, text: str) -> str:
        """Each database writes in its own encoding, so one log may have several."""
        if text.isascii() or not NO_TEXT.search(text):
            return text
        return text.encode(errors="surrogateescape").decode(self.encoding or "utf-8")

    def _entries(self, lines: Iterator[str]) -> Iterator[_LoggedMessage]:
        """A file may begin within an entry, and with lines that the server wrote before its logger ran."""
        head = list(itertools.islice(lines, _LOOKED_AT))
        for at, line in enumerate(head):
            if line.startswith('{"') and '"error_severity"' in line:
                return self._of_json(itertools.chain(head[at:], lines))
            if _CSV.match(line):
                return self._of_csv(itertools.chain(head[at:], lines))
        return _of_stderr(itertools.chain(head, lines))

    def _of_json(self, lines: Iterable[str]) -> Iterator[_LoggedMessage]:
        for line in filter(str.strip, lines):
            try:
                entry = json.loads(line)
                if entry["error_severity"] == "LOG":
                    yield _LoggedMessage(
                        str(entry["message"]), str(entry.get("detail", "")), str(entry.get("dbname", ""))
                    )
            except (ValueError, KeyError, TypeError, RecursionError):
                self.damaged += 1

    def _of_csv(self, lines: Iterable[str]) -> Iterator[_LoggedMessage]:
        rows, limit = csv.reader(lines), csv.field_size_limit(_LONGEST_LINE)
        try:
            while True:
                try:
                    row = next(rows, None)
                except csv.Error:
                    row = [""]
                if row is None:
                    return
                if len(row) <= _DETAIL:
                    self.damaged += bool(row)
                elif row[_SEVERITY] == "LOG":
                    yield _LoggedMessage(row[_MESSAGE], row[_DETAIL], row[_DATABASE])
        finally:
            csv.field_size_limit(limit)


def without_statements(files: Iterable[Path]) -> BadInput:
    return BadInput(f"no statement was found in {', '.join(map(str, files))}; {_HOW}")


def _of_stderr(lines: Iterable[str]) -> Iterator[_LoggedMessage]:
    """The server writes a message with its detail at once, and a tab before each further line of either."""
    message, detail, database = list[str](), list[str](), ""
    continued: list[str] | None = None
    fewest_tabs = math.inf
    for line in itertools.chain(lines, [""]):
        if line.startswith(("\t", "\n")):
            if continued is not None:
                continued.append(line.removeprefix("\t"))
            continue
        if found := _LINE.search(line):
            # Behind another program's prefix, a further line of a value may look like an entry.
            prefix = line[: found.start()]
            tabs = prefix.count("\t") + prefix.count("#011")
            fewest_tabs = min(fewest_tabs, tabs)
            found = None if tabs > fewest_tabs or _OF_SYSLOG.search(prefix) else found
        if found and found[1] == "DETAIL" and message and not detail:
            continued = detail = [line[found.end() :]]
            continue
        if message:
            is_whole = bool(found) if line else (detail or message)[-1].endswith("\n")
            yield _LoggedMessage("".join(message), "".join(detail), database, is_whole)
        message, detail, continued = [], [], None
        if found and found[1] == "LOG":
            continued = message = [line[found.end() :]]
            named = _OF_PREFIX.search(line[: min(found.start(), 500)])
            database = named[1] or named[2] if named else ""


@contextlib.contextmanager
def _opened(file: Path) -> Iterator[Iterator[str]]:
    """The lines of a file, which may be compressed, or saved with a byte-order mark."""
    with file.open("rb") as plain:
        raw, begins = cast(IO[bytes], plain), plain.peek(6)
        if begins.startswith(b"\x1f\x8b"):
            raw = cast(IO[bytes], gzip.GzipFile(fileobj=plain))
        elif begins.startswith(b"BZh"):
            raw = cast(IO[bytes], bz2.BZ2File(plain))
        elif begins.startswith(b"\xfd7zXZ"):
            raw = cast(IO[bytes], lzma.LZMAFile(plain))  # noqa: SIM115  (closed with the text)
        elif begins.startswith((b"\x28\xb5\x2f\xfd", b"PK\x03\x04")):
            raise OSError("it is packed with zstd or zip; unpack it first")
        is_wide = cast(io.BufferedReader, raw).peek(2).startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        with io.TextIOWrapper(raw, "utf-16" if is_wide else "utf-8-sig", "surrogateescape", newline="\n") as text:
            first = text.readline(_LONGEST_LINE)
            lines = itertools.chain([first], iter(lambda: text.readline(_LONGEST_LINE), ""))
            # Only where all lines end so is the carriage return no part of a value.
            yield (line.replace("\r\n", "\n") for line in lines) if first.endswith("\r\n") else lines
