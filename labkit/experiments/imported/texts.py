"""Logs as people keep them: packed, in any encoding, and as CSV that has been through a spreadsheet."""

from __future__ import annotations

import codecs
import contextlib
import csv
import gzip
import io
import itertools
import operator
import re
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit.errors import BadInput
from labkit.experiments.imported.recording import SECOND_NS, as_name, check_size
from labkit.experiments.imported.table import to_ns, unix_unit_ns

LONGEST_LINE = 1 << 20
CUT_OFF = "ends in the middle of a line, which is left out."
_HEAD_LINES = 20
_PACKED = {
    b"PK\x03\x04": "a zip archive or a workbook",
    b"\x28\xb5\x2f\xfd": "packed with zstd",
    b"\xfd7zX": "packed with xz",
}
_DAY_MS = 86_400_000

codecs.register_error("labkit-cp1252", lambda e: (_windows(e), e.end))  # type: ignore[attr-defined]


def _windows(error: Any) -> str:
    return str(error.object[error.start : error.end].decode("cp1252", "replace"))


class NotALog(BadInput):
    """A file of another kind altogether, such as the script beside the logs."""


@contextlib.contextmanager
def opened(file: Path) -> Iterator[TextIO]:
    """The text of a file or pipe, gzip or not: UTF-8, UTF-16, or what Windows writes. Raises BadInput."""
    try:
        with file.open("rb") as raw:
            stream: Any = gzip.GzipFile(fileobj=raw) if raw.peek(2).startswith(b"\x1f\x8b") else raw
            head = stream.peek(4)[:4]
            if kind := _PACKED.get(head):
                raise BadInput(f"{file} is {kind}; give the log itself, plain or packed with gzip")
            encoding = "utf-8-sig"
            if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
                encoding = "utf-16"
            elif head.count(0) == 2:
                encoding = "utf-16-le" if head[0] else "utf-16-be"
            yield io.TextIOWrapper(stream, encoding, errors="labkit-cp1252")
    except (OSError, EOFError, zlib.error) as error:
        raise BadInput(f"{file} cannot be read: {getattr(error, 'strerror', None) or error}") from error


def lines(file: Path, text: TextIO) -> Iterator[str]:
    """Raises NotALog at a line that has no end."""
    while line := text.readline(LONGEST_LINE):
        if len(line) == LONGEST_LINE:
            raise NotALog(f"{file} has a line of more than {LONGEST_LINE:,} characters, as no log has")
        yield line


@dataclass(frozen=True)
class LogColumns:
    """Columns of a log as text, by their names in lower case; the index is the line. One that it lacks is empty."""

    file: Path
    rows: pd.DataFrame
    there: frozenset[str]
    remarks: tuple[str, ...] = ()

    def refuse(self, column: str, wrong: Any, what: str) -> None:
        """Raises BadInput if any row is wrong."""
        if len(found := self.rows[column][np.asarray(wrong)]):
            more = f" (and in {len(found) - 1:,} more)" * (len(found) > 1)
            raise BadInput(f"{self.file}, line {found.index[0]}{more}: {column} is {found.iloc[0]!r:.40}, {what}")

    def _numbers(self, column: str) -> npt.NDArray[np.float64]:
        return np.asarray(pd.to_numeric(self.rows[column].str.replace(",", "."), errors="coerce"), np.float64)

    def latencies_ns(self, column: str, *, whole: bool = False) -> npt.NDArray[np.int64]:
        """Of milliseconds. `whole`: the tool writes no fractions, so 1,234 cannot be taken for one."""
        ms = self._numbers(column)
        self.refuse(column, ~((ms >= 0) & (ms < 20 * _DAY_MS)), "which is no number of milliseconds")
        if whole:
            self.refuse(
                column, self.rows[column].str.fullmatch(r"[1-9]\d*[.,]\d{3}"), "but must be a plain whole number"
            )
        return (ms * 1e6).round().astype(np.int64)

    def times_ns(self, column: str) -> npt.NDArray[np.int64]:
        """Of Unix times in any unit, or dates that begin with the year."""
        texts, numbers = self.rows[column], self._numbers(column)
        if np.isnan(numbers[0]):
            dates = pd.to_datetime(texts.str.replace("/", "-"), errors="coerce", utc=True, format="ISO8601")
            self.refuse(
                column, ~dates.dt.year.between(1971, 2200), "which is no Unix time, nor a date with the year first"
            )
            return np.asarray(dates.dt.as_unit("ns").astype("int64"), np.int64)
        self.refuse(
            column, texts.str.contains(r"\d[eE]"), "as a spreadsheet rounds it; import the file that the tool wrote"
        )
        each_ns = unix_unit_ns(float(np.nanmedian(numbers)))
        self.refuse(column, ~(np.abs(numbers * each_ns / SECOND_NS - 2.3e9) < 2e9), "which is no Unix time")
        return to_ns(numbers, each_ns)

    def truths(self, column: str) -> npt.NDArray[np.bool_]:
        words = self.rows[column].str.lower()
        self.refuse(column, ~words.isin(["true", "false"]), "which is neither true nor false")
        return (words == "true").to_numpy()

    def names(self, column: str) -> pd.Series[str]:
        """Of a column that the user has named. A URL loses what may be a password or a token."""
        if column not in self.there:
            raise BadInput(f"--by: {self.file} has no column {column!r}; it has: {', '.join(sorted(self.there))}")
        return without_secrets(self.rows[column]).replace("", "(none)")


def without_secrets(texts: pd.Series[str]) -> pd.Series[str]:
    """URLs in them without user, password and query."""
    return texts.str.replace(r"://[^/\s]*@", "://", regex=True).str.replace(r"(/[^\s?]*)\?[^\s\"]+", r"\1", regex=True)


def cells(
    file: Path,
    text: Iterator[str],
    needed: Sequence[str],
    optional: Sequence[str],
    *,
    what: str,
    wanted: Callable[[str], bool] = lambda _: True,
    headless: tuple[str, Sequence[str]] | None = None,
) -> LogColumns:
    """The rows of a CSV file that are `wanted`, by their first needed column. Raises BadInput.

    `what` the file should be, for messages. `headless`: how a first line looks that is no header, and its columns.
    """
    head = list(itertools.islice(text, _HEAD_LINES))
    skipped, separator, header = _header(file, head, needed, what, headless)
    names = [name for name in dict.fromkeys([*needed, *optional]) if name in header]
    if twice := [name for name in names if header.count(name) > 1]:
        raise BadInput(f"{file} has two columns called {twice[0]}")
    places = [header.index(name) for name in names]
    pick, width = operator.itemgetter(*places), max(places) + 1
    reader = csv.reader(itertools.chain(head[skipped:], text), delimiter=separator, skipinitialspace=True)
    rows, numbers, short = [], [], 0
    try:
        for row in reader:
            if not any(row) or (len(row) < width and not "".join(row).strip()):
                continue
            if short:
                raise BadInput(f"{file}, line {short}: it has fewer columns than the header")
            if len(row) < width:
                short = skipped + reader.line_num
            elif (first := row[places[0]].strip().lower()) != needed[0] and wanted(first):
                rows.append(pick(row))
                numbers.append(skipped + reader.line_num)
                check_size(len(rows), file)
    except csv.Error as error:
        raise BadInput(f"{file}, line {skipped + reader.line_num}: {error}") from error
    found = pd.DataFrame(rows, index=numbers, columns=names, dtype=str).apply(lambda column: column.str.strip())
    found = found.assign(**{name: "" for name in optional if name not in names})
    return LogColumns(file, found, frozenset(filter(None, header)), (f"{as_name(file.name)} {CUT_OFF}",) * bool(short))


def _header(
    file: Path, head: Sequence[str], needed: Sequence[str], what: str, headless: tuple[str, Sequence[str]] | None
) -> tuple[int, str, list[str]]:
    """How many lines come before the rows, the separator, and the columns."""
    best: list[str] = []
    for (number, line), separator in itertools.product(enumerate(head), ",;\t|"):
        names = [name.strip().strip("\"'").strip().lower() for name in line.split(separator)]
        if set(needed) <= set(names):
            return number + 1, separator, names
        if headless and re.match(headless[0].replace(",", re.escape(separator)), line):
            return number, separator, list(headless[1])
        best = max(best, [name for name in needed if name in names], key=len)
    if best:
        raise BadInput(f"{file} lacks the column {', '.join(name for name in needed if name not in best)}")
    raise NotALog(f"{file} is not {what}: it has no header with {', '.join(needed)}")
