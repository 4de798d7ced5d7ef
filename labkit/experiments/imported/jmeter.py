"""Read JMeter's JTL, as CSV or XML.

https://jmeter.apache.org/usermanual/listeners.html: "CSV Log format", "Sample Attributes".
"""

from __future__ import annotations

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
from labkit.experiments.imported import jmeter_repeats, other_files, over_http, texts
from labkit.experiments.imported.recording import Log
from labkit.experiments.imported.texts import ColumnBuilder, LogColumns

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
"""Attributes in XML, and the columns that hold the same in CSV."""
_COLUMNS = [*_ATTRIBUTES.values(), "failuremessage"]
_ROW_WITHOUT_HEADER = r'"?(\d{13}|\d{2,4}[/.-]\d\d?[/.-]\d{2,4}[ T][\d:.+Z-]+)"?,"?\d+"?,'
_DEFAULT_COLUMNS = [*_COLUMNS[:8], "failuremessage", *[""] * 4, "url", "latency", "idletime", "connect"]
_DOCUMENT_TAGS = re.compile(r"<\?xml[^>]*\?>|</?testResults[^>]*>")
# JMeter writes control characters of a response as references, which XML 1.0 forbids.
_CONTROL_CHARACTER = re.compile(r"&#x(?:1?[0-9a-f]|fff[ef]);", re.IGNORECASE)
_COARSE_NS = 10_000_000


def read(file: Path, text: TextIO, by: str = "") -> Log:
    """A sample is a request, and its time is when that began, as jmeter.properties has it. Raises BadInput."""
    lines = texts.lines(file, text)
    first = next((line for line in lines if line.strip()), "")
    if first.lstrip().startswith("<"):  # a saved response can make a line of any length
        found = _XmlReader(file).read(itertools.chain([first], iter(lambda: text.readline(texts.LONGEST_LINE), "")))
    else:
        lines = itertools.chain([first], lines)
        needed, optional = ["timestamp", "elapsed", "success"], [*_COLUMNS, *[by] * bool(by)]
        headless = functools.partial(_columns_without_header, file)
        found = texts.cells(file, lines, needed, optional, what="a JTL of JMeter", headless=headless)
    found.check_not_empty("a sample")
    _refuse_aggregates(found)
    succeeded = found.truths("success")
    start_ns, latency_ns = found.times_ns("timestamp"), found.latencies_ns("elapsed", whole=True)
    found = replace(found, rows=found.rows.drop(columns=[name for name in ("timestamp", "elapsed") if name != by]))
    if jmeter_repeats.times_are_ends(found, start_ns, latency_ns):
        start_ns = start_ns - latency_ns - jmeter_repeats.idle_ms(found) * 1_000_000
        found = replace(found, remarks=(*found.remarks, f"{found.name}: timeStamp is read as the end of a sample."))
    repeats = jmeter_repeats.find(found, start_ns, latency_ns, succeeded)
    counted = np.ones(len(found.rows), bool)
    for reason, rows in repeats.left_out.items():
        found = found.without(rows[counted], reason)
        counted &= ~rows
    times = start_ns[counted], latency_ns[counted]
    causes = "responsecode", "responsemessage", "failuremessage"
    log = over_http.log(found, by, *times, succeeded[counted], causes, appends=True)
    if np.median(times[1]) < _COARSE_NS:
        log = log.with_doubt("JMeter records whole milliseconds: that is coarse for requests as short as these")
    if repeats.unclear:
        log = log.with_doubt(repeats.unclear, undecided=("errors", "latency", "requests/s"))
    return replace(log, remarks=(*log.remarks, *repeats.remarks))


def _columns_without_header(file: Path, line: str, separator: str) -> list[str] | None:
    """Only the first eight columns are the same in all versions; the rest are known if there are as many as today."""
    if not re.match(_ROW_WITHOUT_HEADER.replace("?,", "?" + re.escape(separator)), line):
        return None
    cells = texts.split(line, separator)
    if "".join(cells[7:8]).strip().lower() not in ("true", "false"):
        raise BadInput(
            f"{file} has no header, and its columns are not JMeter's default ones; add the header line, or record with "
            "jmeter.save.saveservice.print_field_names=true"
        )
    return _DEFAULT_COLUMNS if len(cells) == len(_DEFAULT_COLUMNS) else _COLUMNS[:8]


def _refuse_aggregates(found: LogColumns) -> None:
    several = found.rows[found.numbers("samplecount") > 1]
    if len(several):
        raise BadInput(
            f"{found.file}, line {several.index[0]}: SampleCount is {several['samplecount'].iloc[0]!s:.20}, so a row "
            "sums up several requests and their latencies are unknown; record with mode=StrippedBatch or "
            "mode=Standard instead of mode=Statistical"
        )


class _XmlReader:
    """Collects the outermost samples. Those within them are sub-results, or the requests of a transaction."""

    def __init__(self, file: Path) -> None:
        self._file, self._parser, self._columns = file, expat.ParserCreate(), ColumnBuilder(file, _COLUMNS)
        self._open: list[str] = []
        self._sample: list[str] = []
        self._line = 0
        self._message: list[str] = []
        self._parser.StartElementHandler, self._parser.EndElementHandler = self._start, self._end
        self._parser.CharacterDataHandler, self._parser.StartDoctypeDeclHandler = self._text, self._doctype
        self._is_closed = False

    def read(self, lines: Iterable[str]) -> LogColumns:
        try:
            for line in self._as_one_document(lines):
                self._parser.Parse(_CONTROL_CHARACTER.sub(" ", line) if "&#" in line else line)
        except expat.ExpatError as error:
            raise BadInput(f"{self._file} is not valid XML: {error}") from error
        if len(self._open) > 1:
            self._columns.left_out[texts.CUT_OFF] += 1
        found = self._columns.finish(_COLUMNS)
        cut = f"{found.name} lacks its closing tag: the test was interrupted, or is still running."
        return replace(found, remarks=(cut,) * (not self._is_closed))

    def _as_one_document(self, lines: Iterable[str]) -> Iterator[str]:
        """Remove all but the first declaration and root tag: files may have been concatenated."""
        has_root = False

        def keep_first(tag: re.Match[str]) -> str:
            nonlocal has_root
            self._is_closed = tag[0].startswith("</")
            is_first, has_root = not has_root, has_root or tag[0].startswith("<testResults")
            if not is_first and tag[0].startswith("<testResults"):
                self._columns.restarts.append(self._parser.CurrentLineNumber)
            return tag[0] if is_first else ""

        for line in lines:
            yield _DOCUMENT_TAGS.sub(keep_first, line) if "testResults" in line or "<?xml" in line else line

    def _start(self, name: str, attributes: dict[str, str]) -> None:
        self._open.append(name)
        if len(self._open) == 1 and name != "testResults":
            raise other_files.refusal(self._file, f"<{name}", f"is not a JTL of JMeter: its XML holds {name!r:.40}")
        if len(self._open) == 2:
            self._sample = [attributes.get(each, "") for each in _ATTRIBUTES]
            self._line, self._message = self._parser.CurrentLineNumber, []
        elif name in ("sample", "httpSample"):
            self._columns.left_out["nested in a sample that is counted"] += 1

    def _text(self, text: str) -> None:
        if self._open[-1] == "failureMessage" and len(self._message) < 20:
            self._message.append(text)

    def _end(self, _: str) -> None:
        if len(self._open) == 2:
            self._columns.add((*self._sample, "".join(self._message)), self._line)
        self._open.pop()

    def _doctype(self, *_: object) -> None:
        raise other_files.NotALog(f"{self._file} is not a JTL of JMeter: it has a DOCTYPE; `jmeter -l FILE` writes one")
