"""The reader for CSV logs, including those that were cut short, concatenated or saved by a spreadsheet.

pyarrow parses a chunk of lines at a time. It reports no line numbers, so they are derived from the rows.
"""

import codecs
import csv
import itertools
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from labkit.errors import BadInput
from labkit.importers.request_logs import log_parsing
from labkit.importers.request_logs.log_parsing import MAX_LINE_LENGTH, TRUNCATED_ROW, ArrowColumnBuilder, LogColumns

Mask = npt.NDArray[np.bool_]
Int64Array = npt.NDArray[np.int64]
_HEAD_LINES = 20
_CHUNK_BYTES = 1 << 20
_MAX_CHARACTER_BYTES = 4
_MAX_FIELD_LENGTH = 1 << 17
_MAX_EXTRA_FIELDS = 250
"""How many more fields than the header a row may have. pyarrow pads every row of a chunk to the longest one."""

HeaderlessColumnDetector = Callable[[str, str], list[str] | None]
"""A function `detect(line, separator)` that infers the column names of a file without a header from one data row.

It returns None if the line is not a data row.
"""
RowFilter = Callable[[Mapping[str, pa.Array]], Mask]
"""A function that gets the columns by name, and returns a mask of the rows to keep."""


@dataclass(frozen=True)
class _Header:
    """The column names of a file, in lower case. `line` is the number of lines before the data."""

    line: int
    separator: str
    names: list[str]


@dataclass(frozen=True)
class _Rows:
    """Consecutive rows of a file.

    Attributes:
        fields: a string column per position, with null where a row has fewer fields.
        lines: the number of each row's last line.
        lacks_line_break: whether the file ends in these rows, without a line break.
    """

    fields: pa.RecordBatch
    lines: Int64Array
    lacks_line_break: bool = False

    def get_values(self, row: int) -> list[str]:
        return [column[row].as_py() for column in self.fields.columns if column[row].is_valid]

    def count_fields(self) -> Int64Array:
        counts = np.full(len(self.lines), self.fields.num_columns)
        for column in self.fields.columns:
            if column.null_count:
                counts -= np.asarray(column.is_null())
        return counts

    def drop_blank_rows(self) -> _Rows:
        blank = np.flatnonzero(_is_blank(self.fields[0]))
        if blank.size:
            blank = blank[np.all([_is_blank(column.take(blank)) for column in self.fields.columns], axis=0)]
        if not blank.size:
            return self
        kept = np.delete(np.arange(len(self.lines)), blank)
        ends_in_kept_row = int(blank[-1]) < len(self.lines) - 1
        return _Rows(self.fields.take(kept), self.lines[kept], self.lacks_line_break and ends_in_kept_row)


def _is_blank(column: pa.Array) -> Mask:
    return np.asarray(pc.equal(pc.utf8_trim_whitespace(column), "").fill_null(True))


def _fill_missing_fields(column: pa.Array) -> pa.Array:
    return column.fill_null("") if column.null_count else column  # `fill_null` always copies


def split_csv_line(line: str, separator: str) -> list[str]:
    try:
        return next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    except csv.Error:
        return line.split(separator)


def read_csv_columns(
    file: Path,
    text: TextIO,
    required: Sequence[str],
    optional: Sequence[str],
    *,
    file_kind: str,
    row_filter: tuple[RowFilter, str] | None = None,
    detect_headerless: HeaderlessColumnDetector | None = None,
) -> LogColumns:
    """Read the `required` and `optional` columns from an unread stream of `open_text`. Raises BadInput.

    `file_kind` describes the expected file, for error messages. `row_filter` is a pair (filter, reason): the rows that
    the filter rejects are counted as skipped for that reason.
    """
    head = _read_head(file, text)
    header = _find_header(file, head, required, file_kind, detect_headerless)
    names = [name for name in dict.fromkeys([*required, *optional]) if name in header.names]
    if duplicated := [name for name in names if header.names.count(name) > 1]:
        raise BadInput(f"{file} has two columns called {duplicated[0]}")
    positions = {name: header.names.index(name) for name in names}
    # A row with fewer than `width` fields counts as truncated. A JMeter row needs only its required columns, because
    # editors drop trailing empty fields. A k6 row needs its optional tag columns too. `row_filter` marks a k6 log,
    # because only the k6 reader passes one.
    width = max(positions[name] for name in (names if row_filter else required)) + 1
    columns = ArrowColumnBuilder(file, names)
    all_rows = _parse_rows(file, text, header, "".join(head[header.line :]).encode())
    for rows in _drop_truncated_last_row(file, all_rows, header, width, columns):
        values = {name: _fill_missing_fields(rows.fields[position]) for name, position in positions.items()}
        is_header = _find_repeated_headers(file, values, rows.lines)
        columns.test_start_lines += rows.lines[is_header].tolist()
        is_kept = ~is_header
        if row_filter:
            select_rows, reason = row_filter
            is_kept &= select_rows(values)
            columns.left_out[reason] += int((~is_kept & ~is_header).sum())
        columns.add_columns(pa.record_batch(values).filter(is_kept).columns, rows.lines[is_kept])
    return columns.finish(header.names, missing=[name for name in optional if name not in names])


def _read_head(file: Path, text: TextIO) -> list[str]:
    """Read the lines among which the header must be, and any blank lines before them."""
    head: list[str] = []
    first_line = 0
    while len(head) < first_line + _HEAD_LINES:
        line = text.buffer.readline(_MAX_CHARACTER_BYTES * MAX_LINE_LENGTH).decode("utf-8-sig", "replace")
        if not line:
            break
        log_parsing.check_line_length(file, line, len(head) + 1)
        if first_line == len(head) and line.isspace():
            first_line += 1
        head.append(line)
    return head


def _find_header(
    file: Path,
    head: Sequence[str],
    required: Sequence[str],
    file_kind: str,
    detect_headerless: HeaderlessColumnDetector | None,
) -> _Header:
    """Find the CSV header in the lines `head`. Raises BadInput."""
    best_match: list[str] = []
    for (number, line), separator in itertools.product(enumerate(head), ",;\t|"):
        names = [name.strip().strip("\"'").strip().lower() for name in line.split(separator)]
        if set(required) <= set(names):
            return _Header(number + 1, separator, names)
        if detect_headerless and (known := detect_headerless(line, separator)):
            return _Header(number, separator, known)
        best_match = max(best_match, [name for name in required if name in names], key=len)
    beginning = "".join(itertools.dropwhile(str.isspace, head))
    if best_match:
        missing = ", ".join(name for name in required if name not in best_match)
        wrong_file_error = log_parsing.identify_non_log_file(file, beginning) if len(best_match) < 2 else None
        raise wrong_file_error or BadInput(f"{file} lacks the column {missing}")
    problem = f"is not {file_kind}: it has no header with {', '.join(required)}"
    raise log_parsing.build_not_a_log_error(file, beginning, problem)


def _parse_rows(file: Path, text: TextIO, header: _Header, unparsed: bytes) -> Iterator[_Rows]:
    """Yield the rows of `unparsed` and of the rest of the stream, a chunk at a time. Raises BadInput."""
    lines_before = header.line
    while True:
        more = text.buffer.read(_CHUNK_BYTES)
        chunk = b"".join([unparsed, more, text.buffer.readline(_MAX_CHARACTER_BYTES * MAX_LINE_LENGTH)])
        if not chunk.removeprefix(codecs.BOM_UTF8):  # An empty file of Windows may have been appended.
            return
        chunk = _remove_spaces_before_quotes(chunk, header.separator)
        line_starts = _find_line_starts(file, chunk, lines_before)
        fields = _parse_chunk(file, chunk, header)
        # The last row has one line too many if the chunk ends in a quoted field.
        line_counts = np.minimum(_count_lines_cumulatively(fields), len(line_starts))
        _check_field_lengths(file, fields, lines_before + np.r_[0, line_counts] + 1)
        if not more:
            yield _Rows(fields, lines_before + line_counts, lacks_line_break=not chunk.endswith(b"\n"))
            return
        yield _Rows(fields[:-1], lines_before + line_counts[:-1])
        # Parse the last row again with the next chunk, in which it may continue.
        parsed_lines = int(line_counts[:-1].max(initial=0))
        unparsed = chunk[line_starts[parsed_lines] :]
        lines_before += parsed_lines


def _remove_spaces_before_quotes(chunk: bytes, separator: str) -> bytes:
    """Turn `1, "a, b"` into `1,"a, b"`, because pyarrow recognizes a quote only as the first character of a field."""
    if b'"' not in chunk or b' "' not in chunk:  # Searching for a single byte is ten times as fast.
        return chunk
    quoted_field = rb'([%b\n]) *+("(?:[^"]++|"")*+)' % separator.encode()
    return re.sub(quoted_field, rb"\1\2", b"\n" + chunk)[1:]


def _find_line_starts(file: Path, chunk: bytes, lines_before: int) -> Int64Array:
    """Return the offset of each line of a chunk. Raises BadInput if a line is too long."""
    ends = np.r_[np.flatnonzero(np.frombuffer(chunk, np.uint8)[:-1] == ord("\n")) + 1, len(chunk)]
    starts: Int64Array = np.r_[0, ends[:-1]]
    for index in np.flatnonzero(ends - starts >= MAX_LINE_LENGTH).tolist():
        line = chunk[starts[index] : ends[index]].decode(errors="replace")
        log_parsing.check_line_length(file, line, lines_before + index + 1)
    return starts


def _parse_chunk(file: Path, chunk: bytes, header: _Header) -> pa.RecordBatch:
    """Parse all fields as strings. Start again with more columns if a row exceeds the header. Raises BadInput."""
    width = len(header.names)
    long_rows: list[Any] = []

    def record_long_row(row: Any) -> str:
        long_rows.append(row)
        return "error"

    parse_options = pyarrow.csv.ParseOptions(
        delimiter=header.separator,
        newlines_in_values=True,
        ignore_empty_lines=False,
        pad_short_rows=True,
        invalid_row_handler=record_long_row,
    )
    while width <= len(header.names) + _MAX_EXTRA_FIELDS:
        names = [str(position) for position in range(width)]
        read_options = pyarrow.csv.ReadOptions(column_names=names, use_threads=False, block_size=len(chunk) + 1)
        types = pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string()), check_utf8=False)
        try:
            table = pyarrow.csv.read_csv(pa.BufferReader(chunk), read_options, parse_options, types)
        except pa.ArrowInvalid as error:
            if not long_rows:
                raise BadInput(f"{file} cannot be read as CSV: {error}") from error
            long_row = long_rows.pop()
            width = long_row.actual_columns
        else:
            return table.combine_chunks().to_batches()[0]
    beginning = long_row.text.partition(header.separator)[0]
    raise BadInput(
        f"{file}: the row that begins with {beginning!r:.40} has {width:,} columns, "
        f"but the header has {len(header.names)}"
    )


def _count_lines_cumulatively(fields: pa.RecordBatch) -> Int64Array:
    """Return the number of lines up to the end of each row. A quoted field may contain line breaks."""
    counts = np.ones(len(fields), np.int64)
    for column in fields.columns:
        if b"\n" in column.buffers()[2].to_pybytes():
            counts += np.asarray(pc.count_substring(column, "\n").fill_null(0))
    return counts.cumsum()


def _check_field_lengths(file: Path, fields: pa.RecordBatch, first_lines: Int64Array) -> None:
    """Raise BadInput for a very long field, which is usually the rest of the file after an unclosed quote."""
    for column in fields.columns:
        if (pc.max(pc.binary_length(column)).as_py() or 0) <= _MAX_FIELD_LENGTH:
            continue
        row = pc.index(pc.greater(pc.utf8_length(column), _MAX_FIELD_LENGTH), True).as_py()
        if row >= 0:
            raise BadInput(
                f"{file}, line {first_lines[row]}: a field has more than {_MAX_FIELD_LENGTH:,} characters, "
                "or lacks its closing quote"
            )


def _drop_truncated_last_row(
    file: Path, chunks: Iterator[_Rows], header: _Header, width: int, columns: ArrowColumnBuilder
) -> Iterator[_Rows]:
    """Yield the complete rows that are not blank. Raises BadInput if a row before the last has under `width` fields."""
    short_line, fewest_fields = 0, len(header.names)
    for chunk in chunks:
        rows = chunk.drop_blank_rows()
        if not rows.lines.size:
            continue
        if not short_line:
            field_counts = rows.count_fields()
            is_short = field_counts < width
            if rows.lacks_line_break:
                fewest_before = int(field_counts[:-1].min(initial=fewest_fields))
                is_short[-1] |= _is_cut_short(rows.get_values(-1), header.names, fewest_before)
            fewest_fields = int(field_counts.min(initial=fewest_fields))
            if not is_short.any():
                yield rows
                continue
            first_short = int(is_short.argmax())
            yield _Rows(rows.fields[:first_short], rows.lines[:first_short])
            short_line = int(rows.lines[first_short])
        if short_line < rows.lines[-1]:
            raise BadInput(f"{file}, line {short_line}: the row has fewer columns than the header")
    columns.left_out[TRUNCATED_ROW] += bool(short_line)


def _is_cut_short(row: Sequence[str], header: Sequence[str], fewest_fields: int) -> bool:
    """Return whether a last row without a line break is incomplete. An editor may have removed only the line break."""
    if len(row) < fewest_fields:
        return True
    if len(row) > len(header):
        return False
    column, value = header[len(row) - 1], row[-1].strip().lower()
    words = ("true", "false", column) if column in ("success", "expected_response") else ()
    return any(word.startswith(value) and word != value for word in words)


def _find_repeated_headers(file: Path, values: Mapping[str, pa.Array], lines: Int64Array) -> Mask:
    """Return a mask of the rows that repeat the header. Raises BadInput if one has other columns than the first."""

    def equals_name(column: pa.Array, name: str) -> Mask:
        cleaned = pc.utf8_ltrim(pc.utf8_lower(pc.utf8_trim_whitespace(column)), "\ufeff")
        return np.asarray(pc.equal(cleaned, name))

    first_name = next(iter(values))
    is_header = equals_name(values[first_name], first_name)
    if is_header.any():
        matches = [equals_name(column.filter(is_header), name) for name, column in values.items()]
        different_lines = lines[is_header][~np.all(matches, axis=0)]
        if different_lines.size:
            line = different_lines[0]
            raise BadInput(f"{file}, line {line}: a test with different columns begins; split the file there")
    return is_header
