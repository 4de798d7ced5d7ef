"""The reader for JMeter's result logs (JTL files), in CSV or XML format.

https://jmeter.apache.org/usermanual/listeners.html: "CSV Log format", "Sample Attributes".
"""

import functools
import itertools
import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import TextIO
from xml.parsers import expat

import numpy as np

from labkit.errors import BadInput
from labkit.importers.request_logs import csv_log, http_log_recordings, jmeter_duplicates, log_parsing, other_tools
from labkit.importers.request_logs.log_parsing import ArrowColumnBuilder, LogColumns
from labkit.importers.request_logs.parsed_log import ParsedLog

_ATTRIBUTES = {
    "ts": "timestamp",
    "t": "elapsed",
    "lb": "label",
    "rc": "responsecode",
    "rm": "responsemessage",
    "tn": "threadname",
    "dt": "datatype",
    "s": "success",
    "it": "idletime",
    "sc": "samplecount",
    "hn": "hostname",
}
"""The CSV column that corresponds to each XML attribute."""
_COLUMNS = [*_ATTRIBUTES.values(), "failuremessage"]
_ROW_WITHOUT_HEADER = r'"?(\d{13}|\d{2,4}[/.-]\d\d?[/.-]\d{2,4}[ T][\d:.+Z-]+)"?,"?\d+"?,'
_DEFAULT_COLUMNS = [*_COLUMNS[:8], "failuremessage", *[""] * 4, "url", "latency", "idletime", "connect"]
_DOCUMENT_TAGS = re.compile(r"<\?xml[^>]*\?>|</?testResults[^>]*>")
# JMeter writes control characters of a response as character references, which XML 1.0 forbids.
_CONTROL_CHARACTER = re.compile(r"&#x(?:1?[0-9a-f]|fff[ef]);", re.IGNORECASE)
_COARSE_LATENCY_NS = 10_000_000


def read_jtl_log(file: Path, text: TextIO, by: str = "", split: bool = True) -> ParsedLog:
    """Read a JTL file, with one request per sample. By default `timeStamp` is a sample's start. Raises BadInput."""
    if other_tools.peek_head(text).lstrip().startswith("<"):
        # An XML log may include whole HTTP responses. Read its long lines in pieces instead of rejecting them.
        lines = iter(lambda: text.readline(log_parsing.MAX_LINE_LENGTH), "")
        columns = _XmlJtlReader(file).read(itertools.dropwhile(str.isspace, lines))
    else:
        required, optional = ["timestamp", "elapsed", "success"], [*_COLUMNS, *([by] if by else [])]
        detect_headerless = functools.partial(_infer_headerless_columns, file)
        columns = csv_log.read_csv_columns(
            file, text, required, optional, file_kind="a JTL of JMeter", detect_headerless=detect_headerless
        )
    columns.check_not_empty("a sample")
    _reject_aggregated_samples(columns)
    succeeded = columns.parse_booleans("success")
    start_ns = columns.parse_times_ns("timestamp")
    latency_ns = columns.parse_latencies_ns("elapsed", integers_only=True)
    columns = replace(
        columns, rows=columns.rows.drop(columns=[name for name in ("timestamp", "elapsed") if name != by])
    )
    if jmeter_duplicates.has_end_timestamps(columns, start_ns, latency_ns):
        start_ns = start_ns - latency_ns - jmeter_duplicates.read_idle_time_ms(columns) * 1_000_000
        columns = replace(
            columns, remarks=(*columns.remarks, f"{columns.name}: timeStamp is read as the end of a sample.")
        )
    duplicates = jmeter_duplicates.find_duplicates(columns, start_ns, latency_ns, succeeded)
    counted = np.ones(len(columns.rows), bool)
    for reason, rows in duplicates.left_out.items():
        columns = columns.drop_rows(rows[counted], reason)
        counted &= ~rows
    times = start_ns[counted], latency_ns[counted]
    causes = "responsecode", "responsemessage", "failuremessage"
    log = http_log_recordings.build_parsed_log(
        columns, by, *times, succeeded[counted], causes, appends=True, split=split
    )
    if np.median(times[1]) < _COARSE_LATENCY_NS:
        log = log.with_warning("JMeter records whole milliseconds: too coarse for requests this short")
    if duplicates.warning:
        log = log.with_warning(duplicates.warning, unreliable_metrics=("errors", "latency", "requests/s"))
    return replace(log, remarks=(*log.remarks, *duplicates.remarks))


def _infer_headerless_columns(file: Path, line: str, separator: str) -> list[str] | None:
    """Return the column names if `line` is a data row of a JTL file without a header, else None.

    Only the first eight columns are the same in all JMeter versions. Name the remaining columns only if the row has as
    many columns as current JMeter versions write by default.
    """
    if not re.match(_ROW_WITHOUT_HEADER.replace("?,", "?" + re.escape(separator)), line):
        return None
    cells = csv_log.split_csv_line(line, separator)
    if "".join(cells[7:8]).strip().lower() not in ("true", "false"):
        raise BadInput(
            f"{file} has no header, and its columns are not JMeter's default ones; add the header line, or record with "
            "jmeter.save.saveservice.print_field_names=true"
        )
    return _DEFAULT_COLUMNS if len(cells) == len(_DEFAULT_COLUMNS) else _COLUMNS[:8]


def _reject_aggregated_samples(columns: LogColumns) -> None:
    aggregated = columns.rows[columns.parse_numbers("samplecount") > 1]
    if len(aggregated):
        raise BadInput(
            f"{columns.file}, line {aggregated.index[0]}: SampleCount is {aggregated['samplecount'].iloc[0]!s:.20}, "
            "so a row aggregates several requests and their latencies are unknown; record with mode=StrippedBatch or "
            "mode=Standard instead of mode=Statistical"
        )


class _XmlJtlReader:
    """A parser that collects the top-level samples. Nested samples are sub-results or the requests of a transaction."""

    def __init__(self, file: Path) -> None:
        self._file, self._parser, self._columns = file, expat.ParserCreate(), ArrowColumnBuilder(file, _COLUMNS)
        self._open_tags: list[str] = []
        self._sample: list[str] = []
        self._line = 0
        self._message: list[str] = []
        self._parser.StartElementHandler, self._parser.EndElementHandler = self._on_start_tag, self._on_end_tag
        self._parser.CharacterDataHandler, self._parser.StartDoctypeDeclHandler = self._on_text, self._on_doctype
        self._is_closed = False

    def read(self, lines: Iterable[str]) -> LogColumns:
        try:
            for line in self._merge_concatenated_documents(lines):
                self._parser.Parse(_CONTROL_CHARACTER.sub(" ", line) if "&#" in line else line)
        except expat.ExpatError as error:
            raise BadInput(f"{self._file} is not valid XML: {error}") from error
        if len(self._open_tags) > 1:
            self._columns.left_out[log_parsing.TRUNCATED_ROW] += 1
        columns = self._columns.finish(_COLUMNS)
        remark = f"{columns.name} lacks its closing tag: the test was interrupted, or is still running."
        return replace(columns, remarks=(remark,) if not self._is_closed else ())

    def _merge_concatenated_documents(self, lines: Iterable[str]) -> Iterator[str]:
        """Remove all but the first declaration and root tag: files may have been concatenated."""
        has_root = False

        def keep_first_root_tag(tag: re.Match[str]) -> str:
            nonlocal has_root
            self._is_closed = tag[0].startswith("</")
            is_first, has_root = not has_root, has_root or tag[0].startswith("<testResults")
            if not is_first and tag[0].startswith("<testResults"):
                self._columns.test_start_lines.append(self._parser.CurrentLineNumber)
            return tag[0] if is_first else ""

        for line in lines:
            yield _DOCUMENT_TAGS.sub(keep_first_root_tag, line) if "testResults" in line or "<?xml" in line else line

    def _on_start_tag(self, name: str, attributes: dict[str, str]) -> None:
        self._open_tags.append(name)
        if len(self._open_tags) == 1 and name != "testResults":
            raise log_parsing.build_not_a_log_error(
                self._file, f"<{name}", f"is not a JMeter JTL file: its XML contains {name!r:.40}"
            )
        if len(self._open_tags) == 2:
            self._sample = [attributes.get(attribute, "") for attribute in _ATTRIBUTES]
            self._line, self._message = self._parser.CurrentLineNumber, []
        elif name in ("sample", "httpSample"):
            self._columns.left_out["nested in a sample that is counted"] += 1

    def _on_text(self, text: str) -> None:
        if self._open_tags[-1] == "failureMessage" and len(self._message) < 20:
            self._message.append(text)

    def _on_end_tag(self, _: str) -> None:
        if len(self._open_tags) == 2:
            self._columns.add((*self._sample, "".join(self._message)), self._line)
        self._open_tags.pop()

    def _on_doctype(self, *_: object) -> None:
        raise log_parsing.NotARequestLog(
            f"{self._file} is not a JMeter JTL: it has a DOCTYPE; `jmeter -l FILE` writes a JTL"
        )
