"""Read the columns of a log, also from CSV that has been through a spreadsheet."""

from __future__ import annotations

import csv
import itertools
import operator
import re
from array import array
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TextIO

import numpy as np
import numpy.typing as npt
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from labkit.errors import BadInput
from labkit.experiments.imported import other_files
from labkit.experiments.imported.other_files import NotALog
from labkit.experiments.imported.recording import SECOND_NS, as_name, check_size
from labkit.experiments.imported.table import to_ns, unix_unit_ns

LONGEST_LINE = 1 << 20
CUT_OFF = "the file ends in the middle of its last row"
_HEAD_LINES = 20
_DAY_MS = 86_400_000
_BATCH_ROWS = 50_000
_MOSTLY_DISTINCT = ("timestamp", "metric_value")
"""These columns are kept as Arrow strings; all others as categories."""

Headless = Callable[[str, str], list[str] | None]
"""Given a line and a separator, returns the columns if the line is a row of a file without a header."""


def lines(file: Path, text: TextIO) -> Iterator[str]:
    """Yield the lines. Raises BadInput at one that is too long, or NotALog if it is the first."""
    for number, line in enumerate(iter(lambda: text.readline(LONGEST_LINE), ""), 1):
        if len(line) == LONGEST_LINE:
            error = NotALog if number == 1 else BadInput
            raise error(f"{file}, line {number}: it has more than {LONGEST_LINE:,} characters, the limit for a line")
        yield line


@dataclass(frozen=True)
class LogColumns:
    """Columns of a log as text, by their names in lower case; the index is the line. One that it lacks is empty.

    `left_out` counts the rows that are not here, by reason. `restarts` are the lines at which a second header stands.
    """

    file: Path
    rows: pd.DataFrame
    there: frozenset[str]
    left_out: Counter[str] = field(default_factory=Counter)
    restarts: Sequence[int] = ()
    remarks: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return as_name(self.file.name)

    def without(self, rows: npt.NDArray[np.bool_], reason: str) -> LogColumns:
        """Leave out these rows, and count them under `reason`."""
        if not rows.any():
            return self
        return replace(self, rows=self.rows[~rows], left_out=self.left_out + Counter({reason: int(rows.sum())}))

    def check_not_empty(self, what: str) -> None:
        """Raise BadInput if no row is left; `what` is the kind of row that was looked for."""
        if self.rows.empty:
            raise BadInput(f"{self.file} holds no request: no row is {what}")

    def _converted(self, column: str, convert: Callable[[pd.Series[str]], Any]) -> Any:
        """Convert each distinct text once, or else in batches: millions of Python strings would take gigabytes."""
        texts = self.rows[column]
        if isinstance(texts.dtype, pd.CategoricalDtype):
            return np.asarray(convert(pd.Series(texts.cat.categories, dtype=object)))[texts.cat.codes]
        starts = range(0, max(1, len(texts)), _BATCH_ROWS)
        return np.concatenate([convert(texts.iloc[at : at + _BATCH_ROWS].astype(object)) for at in starts])

    def matches(self, column: str, pattern: str) -> npt.NDArray[np.bool_]:
        """Return which rows begin with a regular expression."""
        return np.asarray(self._converted(column, lambda texts: texts.str.match(pattern)), bool)

    def refuse(self, column: str, wrong: Any, what: str) -> None:
        """Raises BadInput if any row is wrong."""
        if len(found := self.rows[column][np.asarray(wrong)]):
            more = f" (and in {len(found) - 1:,} more)" * (len(found) > 1)
            raise BadInput(f"{self.file}, line {found.index[0]}{more}: {column} is {found.iloc[0]!r:.40}, {what}")

    def numbers(self, column: str) -> npt.NDArray[np.float64]:
        """Return a column as numbers; NaN where a row has none."""
        found = self._converted(column, lambda texts: pd.to_numeric(texts.str.replace(",", "."), errors="coerce"))
        return np.asarray(found, np.float64)

    def latencies_ns(self, column: str, *, whole: bool = False) -> npt.NDArray[np.int64]:
        """Of milliseconds. `whole`: the tool writes no fractions, so 1,234 cannot be taken for one."""
        ms = self.numbers(column)
        self.refuse(column, ~((ms >= 0) & (ms < 20 * _DAY_MS)), "which is no number of milliseconds")
        if whole:
            self.refuse(column, self.matches(column, r"[1-9]\d*[.,]\d{3}$"), "but must be a plain whole number")
        return (ms * 1e6).round().astype(np.int64)

    def times_ns(self, column: str) -> npt.NDArray[np.int64]:
        """Of Unix times in any unit, or dates that begin with the year."""
        if not re.match(r"[\d.,]+([eE].*)?$", self.rows[column].iloc[0]):
            found = np.asarray(self._converted(column, _dates_ns))
            self.refuse(column, found < 0, "which is no Unix time, nor a date with the year first")
            return found
        rounded = self.rows[column].str.contains(r"\d[eE]")
        self.refuse(column, rounded, "as a spreadsheet rounds it; import the file that the tool wrote")
        numbers = self.numbers(column)
        self.refuse(column, np.isnan(numbers), "which is no Unix time")
        each_ns = unix_unit_ns(float(np.median(numbers)))
        self.refuse(column, ~(np.abs(numbers * each_ns / SECOND_NS - 2.3e9) < 2e9), "which is no Unix time")
        return to_ns(numbers, each_ns)

    def truths(self, column: str) -> npt.NDArray[np.bool_]:
        self.refuse(column, ~self.matches(column, "(?i)(true|false)$"), "which is neither true nor false")
        return self.matches(column, "(?i)true")

    def names(self, column: str) -> pd.Categorical[str]:
        """Of a column that the user has named. A URL loses what may be a password or a token."""
        if column not in self.there:
            raise BadInput(f"--by: {self.file} has no column {column!r}; it has: {', '.join(sorted(self.there))}")
        codes, words = pd.factorize(self.rows[column])
        return pd.Categorical([without_secrets(word) or "(none)" for word in words]).take(codes)


def _dates_ns(texts: pd.Series[str]) -> npt.NDArray[np.int64]:
    """Return -1 for a text that is no date."""
    dates = pd.to_datetime(texts.str.replace("/", "-"), errors="coerce", utc=True, format="ISO8601")
    is_date = dates.dt.year.between(1971, 2200)
    return np.where(is_date, dates.where(is_date).dt.as_unit("ns").to_numpy("datetime64[ns]").view(np.int64), -1)


def without_secrets(text: str) -> str:
    """Remove user, password and query from the URLs in a text."""
    return re.sub(r"(/[^\s?/]*)\?[^\s\"]+", r"\1", re.sub(r"://[^/\s]*@", "://", text))


class ColumnBuilder:
    """Collects rows of text, and stores them in batches as Arrow columns, which take a tenth of the memory."""

    def __init__(self, file: Path, names: Sequence[str]) -> None:
        self._file, self._names = file, names
        self._batch: list[Sequence[str]] = []
        self._lines = array("q")
        self._chunks: list[list[pa.Array]] = [[] for _ in names]
        self.left_out: Counter[str] = Counter()
        self.restarts: list[int] = []

    def add(self, row: Sequence[str], line: int) -> None:
        """Raises BadInput beyond the limit of an import."""
        self._batch.append(row)
        self._lines.append(line)
        if len(self._batch) == _BATCH_ROWS:
            self._store_batch()

    def finish(self, there: Iterable[str], missing: Iterable[str] = ()) -> LogColumns:
        """Return the columns. `there` are all that the file has; those that are `missing` are added empty."""
        self._store_batch()
        columns: dict[str, Any] = dict.fromkeys(missing, pd.Categorical([""]).take(np.zeros(len(self._lines), np.int8)))
        for name, chunks in zip(self._names, self._chunks, strict=True):
            column = pa.chunked_array(chunks)
            columns[name] = pd.arrays.ArrowStringArray(column) if name in _MOSTLY_DISTINCT else column.to_pandas().array
            chunks.clear()
        rows = pd.DataFrame(columns, index=np.frombuffer(self._lines, np.int64), copy=False)
        return LogColumns(self._file, rows, frozenset(filter(None, there)), +self.left_out, self.restarts)

    def _store_batch(self) -> None:
        check_size(len(self._lines), self._file)
        for place, (name, chunks) in enumerate(zip(self._names, self._chunks, strict=True)):
            try:
                texts = pc.utf8_trim_whitespace(pa.array([row[place] for row in self._batch], pa.large_string()))
            except UnicodeError as error:  # half of a surrogate pair, escaped in JSON
                raise BadInput(f"{self._file}: {name} holds a character that is not valid Unicode") from error
            chunks.append(texts if name in _MOSTLY_DISTINCT else texts.dictionary_encode())
        self._batch.clear()


def split(line: str, separator: str) -> list[str]:
    """Return the cells of one line of CSV."""
    try:
        return next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    except csv.Error:
        return line.split(separator)


def cells(
    file: Path,
    text: Iterator[str],
    needed: Sequence[str],
    optional: Sequence[str],
    *,
    what: str,
    wanted: tuple[Collection[str], str] | None = None,
    headless: Headless | None = None,
) -> LogColumns:
    """Read the rows of a CSV file. Raises BadInput.

    `what` the file should be, for messages. `wanted`: the values of the first needed column whose rows are kept, and
    the reason for leaving out the others.
    """
    head = list(itertools.islice(text, _HEAD_LINES))
    skipped, separator, header = _header(file, head, needed, what, headless)
    names = [name for name in dict.fromkeys([*needed, *optional]) if name in header]
    if twice := [name for name in names if header.count(name) > 1]:
        raise BadInput(f"{file} has two columns called {twice[0]}")
    places = [header.index(name) for name in names]
    pick, padding = operator.itemgetter(*places), [""] * len(header)
    # Editors drop empty cells at the end of a row. JMeter's are complete up to `success`; k6 has its tags after them.
    width = max(places if wanted else places[: len(needed)]) + 1
    reader = csv.reader(itertools.chain(head[skipped:], text), delimiter=separator, skipinitialspace=True)
    columns, short = ColumnBuilder(file, names), 0
    try:
        for row in reader:
            if not any(row) or (len(row) < width and not "".join(row).strip()):
                continue
            if short:
                raise BadInput(f"{file}, line {short}: it has fewer columns than the header")
            if len(row) < width:
                short = skipped + reader.line_num
            elif (first := row[places[0]].strip().lower().lstrip("\ufeff")) == needed[0]:
                if any((row + padding)[place].strip().lower().lstrip("\ufeff") != header[place] for place in places):
                    line = skipped + reader.line_num
                    raise BadInput(f"{file}, line {line}: a test with other columns begins; split the file there")
                columns.restarts.append(skipped + reader.line_num)
            elif wanted is None or first in wanted[0]:
                columns.add(pick(row + padding), skipped + reader.line_num)
            else:
                columns.left_out[wanted[1]] += 1
    except csv.Error as error:
        raise BadInput(f"{file}, line {skipped + reader.line_num}: {error}") from error
    columns.left_out[CUT_OFF] += bool(short)
    return columns.finish(header, missing=[name for name in optional if name not in names])


def _header(
    file: Path, head: Sequence[str], needed: Sequence[str], what: str, headless: Headless | None
) -> tuple[int, str, list[str]]:
    """How many lines come before the rows, the separator, and the columns."""
    best: list[str] = []
    for (number, line), separator in itertools.product(enumerate(head), ",;\t|"):
        names = [name.strip().strip("\"'").strip().lower() for name in line.split(separator)]
        if set(needed) <= set(names):
            return number + 1, separator, names
        if headless and (known := headless(line, separator)):
            return number, separator, known
        best = max(best, [name for name in needed if name in names], key=len)
    if best:
        lacking = BadInput(f"{file} lacks the column {', '.join(name for name in needed if name not in best)}")
        other = other_files.recognise(file, "".join(head)) if len(best) < 2 else None
        raise other or lacking
    raise other_files.refusal(file, "".join(head), f"is not {what}: it has no header with {', '.join(needed)}")
