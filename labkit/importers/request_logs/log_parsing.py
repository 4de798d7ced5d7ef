"""The columns that log files are parsed into, their conversion to numbers, and detection of files that are not logs."""

from __future__ import annotations

import re
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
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
from labkit.importers.request_logs.dataframe_import import convert_to_ns, guess_unix_time_unit_ns
from labkit.importers.request_logs.parsed_log import SECOND_NS, check_request_limit, sanitize_name

MAX_LINE_LENGTH = 1 << 20
TRUNCATED_ROW = "the file ends in the middle of its last row"
_DAY_MS = 86_400_000
_BATCH_ROWS = 50_000
_MOSTLY_DISTINCT = ("timestamp", "metric_value")
"""Columns that are stored as Arrow strings, because their values rarely repeat. All others become categories."""
_NUMBER = r"^[+-]?((\d+\.?\d*|\.\d+)(e[+-]?\d+)?|inf|infinity)$"  # 12, -.5, 1.8E+12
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
        check_line_length(file, line, number)
        yield line


def check_line_length(file: Path, line: str, number: int) -> None:
    """Raise BadInput if a line is too long, or NotARequestLog if it is the first line."""
    if len(line) >= MAX_LINE_LENGTH:
        error = NotARequestLog if number == 1 else BadInput
        raise error(f"{file}, line {number}: more than {MAX_LINE_LENGTH:,} characters, the limit for a line")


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
        texts = self.rows[column]
        if isinstance(texts.dtype, pd.CategoricalDtype):
            return _parse_numbers(texts.cat.categories)[texts.cat.codes]
        return _parse_numbers(texts)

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


def _parse_numbers(texts: pd.Series[str] | pd.Index[str]) -> npt.NDArray[np.float64]:
    """Parse numbers with a decimal point or comma, with NaN for text that is not a number."""
    column = pa.array(texts, pa.large_string())
    try:
        return np.asarray(column.cast(pa.float64()))
    except (
        pa.ArrowInvalid
    ):  # A cast cannot skip invalid values, and the regular expression takes several times as long.
        column = pc.replace_substring(column, ",", ".")
        is_number = pc.match_substring_regex(column, _NUMBER, ignore_case=True)
        return np.asarray(pc.if_else(is_number, column, "nan").cast(pa.float64()))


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

    def add_columns(self, columns: Sequence[pa.Array], lines: npt.NDArray[np.int64]) -> None:
        """Append many rows, given as a string array per column. Do not mix this with `add`. Raises BadInput."""
        self._lines.frombytes(lines.tobytes())
        self._store_columns(columns)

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
        columns = []
        for position, name in enumerate(self._names):
            try:
                columns.append(pa.array([row[position] for row in self._batch], pa.large_string()))
            except UnicodeError as error:  # JSON can escape half of a surrogate pair, which is invalid in UTF-8.
                raise BadInput(f"{self._file}: {name} contains a character that is not valid Unicode") from error
        self._store_columns(columns)
        self._batch.clear()

    def _store_columns(self, columns: Sequence[pa.Array]) -> None:
        check_request_limit(len(self._lines), self._file)
        for name, column, chunks in zip(self._names, columns, self._chunks, strict=True):
            if name in _MOSTLY_DISTINCT:
                chunks.append(pc.utf8_trim_whitespace(column).cast(pa.large_string()))
            else:  # Trim each distinct value only once.
                encoded = column.dictionary_encode()
                categories = pc.utf8_trim_whitespace(encoded.dictionary).cast(pa.large_string()).dictionary_encode()
                chunks.append(categories.take(encoded.indices))
