"""Parsing of log files into columns, including CSV saved by a spreadsheet, and detection of files that are not logs."""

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

from labkit._internal.secret_masking import mask_tokens
from labkit.errors import BadInput
from labkit.experiments.imported.dataframe_import import convert_to_ns, guess_unix_time_unit_ns
from labkit.experiments.imported.parsed_log import SECOND_NS, check_request_limit, sanitize_name

MAX_LINE_LENGTH = 1 << 20
TRUNCATED_ROW = "the file ends in the middle of its last row"
_HEAD_LINES = 20
_DAY_MS = 86_400_000
_BATCH_ROWS = 50_000
_MOSTLY_DISTINCT = ("timestamp", "metric_value")
"""Columns that are stored as Arrow strings, because their values rarely repeat. All others become categories."""
_JMETER_ADVICE = "`jmeter -l FILE` writes the required per-request log"
_KNOWN_NON_LOGS = {
    r"# ?Samples.*(Median|% Line)|aggregate_report_median": f"a JMeter Aggregate Report; {_JMETER_ADVICE}",
    r"# ?Samples|aggregate_report_count|^\W?TOTAL\W.*\d%": f"a JMeter Summary Report; {_JMETER_ADVICE}",
    r'"sampleCount"\s*:|Apache JMeter Dashboard': f"a part of JMeter's dashboard report; {_JMETER_ADVICE}",
    r"^summary [+=] +\d| o\.a\.j\.|^Creating summariser": f"JMeter's console output or jmeter.log; {_JMETER_ADVICE}",
    r"<jmeterTestPlan": f"a JMeter test plan; {_JMETER_ADVICE}",
    r"^(transaction type:|tps = |pgbench \(\d|progress: \d)": "pgbench's console output; `pgbench -l` writes the log",
    r'"root_group"|"metrics"\s*:\s*\{|\.\.\.:\S* avg=|\bexecution: \S*local| (THRESHOLDS|TOTAL RESULTS)\b': (
        "a k6 summary, which has no per-request data; record that with `k6 run --out json=FILE`, "
        "or view the summary with `labkit import k6 FILE`"
    ),
    r'\A\s*(\[|\{\s*\n)[^\0]*"type"\s*:\s*"(Metric|Point)"': "reformatted k6 JSON; labkit needs one point per line",
    r'"type"\s*:\s*"(Metric|Point)"|metric_name.timestamp.metric_value': "a k6 log; use `labkit import k6`",
    r"<testResults|timeStamp.elapsed.label": "a JMeter log; use `labkit import jmeter`",
    r"\A\d+ \d+ \d+ \d+ [1-3]\d{9} \d+": "a pgbench log; use `labkit import pgbench`",
}
"""Files that users often import by mistake, as {regex that detects the file: what it is and what to do instead}."""

HeaderlessColumnDetector = Callable[[str, str], list[str] | None]
"""A function `detect(line, separator)` that infers the column names of a file without a header from one data row.

It returns None if the line is not a data row.
"""


class NotARequestLog(BadInput):
    """Raised for a file that is not a request log, such as a test script in the same folder as the logs."""


def build_not_a_log_error(file: Path, head: str, fallback_message: str) -> NotARequestLog:
    """Build the error for a file that is not a log. Name the file's type if its beginning, `head`, reveals it."""
    return identify_non_log_file(file, head) or NotARequestLog(f"{file} {fallback_message}")


def identify_non_log_file(file: Path, head: str) -> NotARequestLog | None:
    """Match the file's beginning, `head`, against `_KNOWN_NON_LOGS`. Return an error that names its type, or None."""
    kinds = (kind for pattern, kind in _KNOWN_NON_LOGS.items() if re.search(pattern, head[:4096], re.MULTILINE))
    return next((NotARequestLog(f"{file} is {kind}") for kind in kinds), None)


def read_lines(file: Path, text: TextIO) -> Iterator[str]:
    """Yield a file's lines. Raises BadInput if a line is too long, or NotARequestLog if that is the first line."""
    for number, line in enumerate(iter(lambda: text.readline(MAX_LINE_LENGTH), ""), 1):
        if len(line) == MAX_LINE_LENGTH:
            error = NotARequestLog if number == 1 else BadInput
            raise error(f"{file}, line {number}: more than {MAX_LINE_LENGTH:,} characters, the limit for a line")
        yield line


@dataclass(frozen=True)
class LogColumns:
    """The columns of one log file, still as text.

    Attributes:
        rows: the data, indexed by line number. Column names are in lower case. A missing optional column is empty.
        present: the names of the columns that the file has.
        left_out: the number of skipped rows, by reason.
        test_start_lines: the line numbers of repeated headers, each of which begins a new test.
    """

    file: Path
    rows: pd.DataFrame
    present: frozenset[str]
    left_out: Counter[str] = field(default_factory=Counter)
    test_start_lines: Sequence[int] = ()
    remarks: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return sanitize_name(self.file.name)

    def drop_rows(self, rows: npt.NDArray[np.bool_], reason: str) -> LogColumns:
        """Return a copy without the masked rows, which are counted under `reason`."""
        if not rows.any():
            return self
        return replace(self, rows=self.rows[~rows], left_out=self.left_out + Counter({reason: int(rows.sum())}))

    def check_not_empty(self, row_kind: str) -> None:
        """Raise BadInput if no row is left; `row_kind` is the kind of row that was looked for."""
        if self.rows.empty:
            raise BadInput(f"{self.file} contains no request: no row is {row_kind}")

    def _convert_column(self, column: str, convert: Callable[[pd.Series[str]], Any]) -> Any:
        """Apply `convert` to a column's categories, or to its rows in batches.

        Converting all rows at once would create millions of Python strings, which take gigabytes.
        """
        texts = self.rows[column]
        if isinstance(texts.dtype, pd.CategoricalDtype):
            return np.asarray(convert(pd.Series(texts.cat.categories, dtype=object)))[texts.cat.codes]
        starts = range(0, max(1, len(texts)), _BATCH_ROWS)
        return np.concatenate([convert(texts.iloc[at : at + _BATCH_ROWS].astype(object)) for at in starts])

    def match_rows(self, column: str, pattern: str) -> npt.NDArray[np.bool_]:
        """Return a mask of the rows whose value in `column` begins with a match of the regular expression."""
        return np.asarray(self._convert_column(column, lambda texts: texts.str.match(pattern)), bool)

    def _reject_rows(self, column: str, is_invalid: Any, explanation: str) -> None:
        """Raise BadInput, quoting the first such row, if any row is marked in the mask `is_invalid`."""
        if len(invalid := self.rows[column][np.asarray(is_invalid)]):
            more = f" (and in {len(invalid) - 1:,} more)" if len(invalid) > 1 else ""
            raise BadInput(
                f"{self.file}, line {invalid.index[0]}{more}: {column} is {invalid.iloc[0]!r:.40}, {explanation}"
            )

    def parse_numbers(self, column: str) -> npt.NDArray[np.float64]:
        """Return a column as numbers; NaN where a row has none."""
        values = self._convert_column(column, lambda texts: pd.to_numeric(texts.str.replace(",", "."), errors="coerce"))
        return np.asarray(values, np.float64)

    def parse_latencies_ns(
        self, column: str, *, integers_only: bool = False, allow_negative: bool = False
    ) -> npt.NDArray[np.int64]:
        """Convert a column of milliseconds to nanoseconds. Raises BadInput.

        With `integers_only`, a value such as 1,234 is rejected instead of being read as a fraction.
        """
        ms = self.parse_numbers(column)
        lowest_ms = -20 * _DAY_MS if allow_negative else 0
        self._reject_rows(column, ~((ms >= lowest_ms) & (ms < 20 * _DAY_MS)), "which is not a number of milliseconds")
        if integers_only:
            self._reject_rows(
                column, self.match_rows(column, r"[1-9]\d*[.,]\d{3}$"), "but must be a plain whole number"
            )
        return (ms * 1e6).round().astype(np.int64)

    def parse_times_ns(self, column: str) -> npt.NDArray[np.int64]:
        """Convert a column of Unix times in any unit, or of year-first dates, to nanoseconds. Raises BadInput."""
        if not re.match(r"[\d.,]+([eE].*)?$", self.rows[column].iloc[0]):
            dates_ns = np.asarray(self._convert_column(column, _parse_dates_to_ns))
            self._reject_rows(column, dates_ns < 0, "which is neither a Unix time nor a date with the year first")
            return dates_ns
        rounded = self.rows[column].str.contains(r"\d[eE]")
        self._reject_rows(column, rounded, "probably rounded by a spreadsheet; import the file that the tool wrote")
        numbers = self.parse_numbers(column)
        self._reject_rows(column, np.isnan(numbers), "which is not a Unix time")
        unit_ns = guess_unix_time_unit_ns(float(np.median(numbers)))
        self._reject_rows(column, ~(np.abs(numbers * unit_ns / SECOND_NS - 2.3e9) < 2e9), "which is not a Unix time")
        return convert_to_ns(numbers, unit_ns)

    def parse_booleans(self, column: str) -> npt.NDArray[np.bool_]:
        self._reject_rows(column, ~self.match_rows(column, "(?i)(true|false)$"), "which is neither true nor false")
        return self.match_rows(column, "(?i)true")

    def parse_workload_names(self, column: str) -> pd.Categorical[str]:
        """Return the values of the `--by` column as workload names, without credentials or query strings in URLs."""
        if column not in self.present:
            raise BadInput(f"--by: {self.file} has no column {column!r}; it has: {', '.join(sorted(self.present))}")
        codes, values = pd.factorize(self.rows[column])
        return pd.Categorical([strip_url_secrets(value, is_label=True) or "(none)" for value in values]).take(codes)


def _parse_dates_to_ns(texts: pd.Series[str]) -> npt.NDArray[np.int64]:
    """Parse dates into Unix nanoseconds, with -1 for text that is not a date."""
    dates = pd.to_datetime(texts.str.replace("/", "-"), errors="coerce", utc=True, format="ISO8601")
    is_date = dates.dt.year.between(1971, 2200)
    unix_ns = dates.where(is_date).dt.as_unit("ns").to_numpy("datetime64[ns]").view(np.int64)
    return np.asarray(np.where(is_date, unix_ns, -1), np.int64)


def strip_url_secrets(text: str, *, is_label: bool = False) -> str:
    """Remove user, password and query from the URLs in a text, and mask recognizable tokens."""
    return mask_tokens(re.sub(r"(/[^\s?/]*)\?[^\s\"]+", r"\1", re.sub(r"://[^/\s]*@", "://", text)), is_label)


class ArrowColumnBuilder:
    """Collects rows of text in Arrow columns, batch by batch. Python strings would take ten times the memory."""

    def __init__(self, file: Path, names: Sequence[str]) -> None:
        self._file, self._names = file, names
        self._batch: list[Sequence[str]] = []
        self._lines = array("q")
        self._chunks: list[list[pa.Array]] = [[] for _ in names]
        self.left_out: Counter[str] = Counter()
        self.test_start_lines: list[int] = []

    def add(self, row: Sequence[str], line: int) -> None:
        """Append a row. Raises BadInput if the file exceeds the size limit of an import."""
        self._batch.append(row)
        self._lines.append(line)
        if len(self._batch) == _BATCH_ROWS:
            self._store_batch()

    def finish(self, present: Iterable[str], missing: Iterable[str] = ()) -> LogColumns:
        """Return the collected columns. `present` names all columns of the file; `missing` ones are added as empty."""
        self._store_batch()
        columns: dict[str, Any] = dict.fromkeys(missing, pd.Categorical([""]).take(np.zeros(len(self._lines), np.int8)))
        for name, chunks in zip(self._names, self._chunks, strict=True):
            column = pa.chunked_array(chunks)
            columns[name] = pd.arrays.ArrowStringArray(column) if name in _MOSTLY_DISTINCT else column.to_pandas().array
            chunks.clear()
        rows = pd.DataFrame(columns, index=np.frombuffer(self._lines, np.int64), copy=False)
        return LogColumns(self._file, rows, frozenset(filter(None, present)), +self.left_out, self.test_start_lines)

    def _store_batch(self) -> None:
        check_request_limit(len(self._lines), self._file)
        for position, (name, chunks) in enumerate(zip(self._names, self._chunks, strict=True)):
            try:
                texts = pc.utf8_trim_whitespace(pa.array([row[position] for row in self._batch], pa.large_string()))
            except UnicodeError as error:  # JSON can escape half of a surrogate pair, which is invalid in UTF-8.
                raise BadInput(f"{self._file}: {name} contains a character that is not valid Unicode") from error
            chunks.append(texts if name in _MOSTLY_DISTINCT else texts.dictionary_encode())
        self._batch.clear()


def split_csv_line(line: str, separator: str) -> list[str]:
    try:
        return next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    except csv.Error:
        return line.split(separator)


def read_csv_columns(
    file: Path,
    text: Iterator[str],
    required: Sequence[str],
    optional: Sequence[str],
    *,
    file_kind: str,
    row_filter: tuple[Collection[str], str] | None = None,
    detect_headerless: HeaderlessColumnDetector | None = None,
    skip_row: Callable[[Sequence[str]], bool] | None = None,
) -> LogColumns:
    """Read the `required` and `optional` columns of a CSV file. Raises BadInput.

    `file_kind` describes the expected file, for error messages. `row_filter` is a pair (values, reason): a row is kept
    only if its first required column has one of these values, and other rows are counted as skipped for that reason.
    So are the rows for which `skip_row` is true; it gets a row's values, beginning with the required columns.
    """
    head = list(itertools.islice(text, _HEAD_LINES))
    skipped, separator, header = _find_header(file, head, required, file_kind, detect_headerless)
    names = [name for name in dict.fromkeys([*required, *optional]) if name in header]
    if duplicated := [name for name in names if header.count(name) > 1]:
        raise BadInput(f"{file} has two columns called {duplicated[0]}")
    positions = [header.index(name) for name in names]
    pick, padding = operator.itemgetter(*positions), [""] * len(header)
    # A row with fewer than `width` fields counts as truncated. A JMeter row needs only its required columns, because
    # editors drop trailing empty fields. A k6 row needs its optional tag columns too. `row_filter` marks a k6 log,
    # because only the k6 reader passes one.
    width = max(positions if row_filter else positions[: len(required)]) + 1
    last_line, fewest_fields = "", len(header)
    lines = (last_line := text_line for text_line in itertools.chain(head[skipped:], text))
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True)
    columns, short_line = ArrowColumnBuilder(file, names), 0
    try:
        for row in reader:
            if not any(row) or (len(row) < width and not "".join(row).strip()):
                continue
            if short_line:
                raise BadInput(f"{file}, line {short_line}: the row has fewer columns than the header")
            if len(row) < width or (not last_line.endswith("\n") and _is_cut_short(row, header, fewest_fields)):
                short_line = skipped + reader.line_num
            elif (first := row[positions[0]].strip().lower().lstrip("\ufeff")) == required[0]:
                if any(
                    (row + padding)[position].strip().lower().lstrip("\ufeff") != header[position]
                    for position in positions
                ):
                    line = skipped + reader.line_num
                    raise BadInput(f"{file}, line {line}: a test with different columns begins; split the file there")
                columns.test_start_lines.append(skipped + reader.line_num)
            elif row_filter is None or (first in row_filter[0] and not (skip_row and skip_row(pick(row)))):
                columns.add(pick(row + padding), skipped + reader.line_num)
            else:
                columns.left_out[row_filter[1]] += 1
            fewest_fields = min(fewest_fields, len(row))
    except csv.Error as error:
        raise BadInput(f"{file}, line {skipped + reader.line_num}: {error}") from error
    columns.left_out[TRUNCATED_ROW] += bool(short_line)
    return columns.finish(header, missing=[name for name in optional if name not in names])


def _is_cut_short(row: Sequence[str], header: Sequence[str], fewest_fields: int) -> bool:
    """Return whether a last row without a line break is incomplete. An editor may have removed only the line break."""
    if len(row) < fewest_fields:
        return True
    if len(row) > len(header):
        return False
    column, value = header[len(row) - 1], row[-1].strip().lower()
    words = ("true", "false", column) if column in ("success", "expected_response") else ()
    return any(word.startswith(value) and word != value for word in words)


def _find_header(
    file: Path,
    head: Sequence[str],
    required: Sequence[str],
    file_kind: str,
    detect_headerless: HeaderlessColumnDetector | None,
) -> tuple[int, str, list[str]]:
    """Find the CSV header in the lines `head`. Return (number of lines before the data, separator, column names)."""
    best_match: list[str] = []
    for (number, line), separator in itertools.product(enumerate(head), ",;\t|"):
        names = [name.strip().strip("\"'").strip().lower() for name in line.split(separator)]
        if set(required) <= set(names):
            return number + 1, separator, names
        if detect_headerless and (known := detect_headerless(line, separator)):
            return number, separator, known
        best_match = max(best_match, [name for name in required if name in names], key=len)
    if best_match:
        missing = ", ".join(name for name in required if name not in best_match)
        wrong_file_error = identify_non_log_file(file, "".join(head)) if len(best_match) < 2 else None
        raise wrong_file_error or BadInput(f"{file} lacks the column {missing}")
    raise build_not_a_log_error(file, "".join(head), f"is not {file_kind}: it has no header with {', '.join(required)}")
