"""The logs of load generators for HTTP: k6's `--out csv`, and JMeter's JTL as CSV or XML.

https://grafana.com/docs/k6: "CSV". https://jmeter.apache.org/usermanual/listeners.html: "CSV Log format", "Sample
Attributes".
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any
from xml.parsers import expat

import numpy as np
import pandas as pd

from labkit.errors import BadInput
from labkit.experiments.imported import recording, texts
from labkit.experiments.imported.recording import WHOLE, Recording, as_name
from labkit.experiments.imported.texts import LogColumns
from labkit.run.schema import UNEXPLAINED
from labkit.units import count

_REQUEST, _DROPPED = "http_req_duration", "dropped_iterations"
_OF_JMETER = {
    "ts": "timestamp",
    "t": "elapsed",
    "lb": "label",
    "rc": "responsecode",
    "rm": "responsemessage",
    "tn": "threadname",
    "dt": "datatype",
    "s": "success",
}
"""Attributes in XML, and the same as columns, in the order of a file without a header."""
_HEADLESS = r"\d{13},\d+,", list(_OF_JMETER.values())
_COARSE_NS = 10_000_000


def k6(file: Path, by: str = "") -> Recording:
    """A row of `http_req_duration` is a request, and its time is when that ended. Raises BadInput."""
    with texts.opened(file) as text:
        found = texts.cells(
            file,
            texts.lines(file, text),
            ["metric_name", "timestamp", "metric_value"],
            ["expected_response", "status", "error", "group", *[by] * bool(by)],
            what="what `k6 run --out csv=FILE` writes",
            wanted={_REQUEST, _DROPPED}.__contains__,
        )
    dropped = found.rows["metric_name"].str.lower() == _DROPPED
    around = found.rows["group"].str.match(r"::(setup|teardown)(::|$)") & ~dropped
    never = int(pd.to_numeric(found.rows["metric_value"][dropped].str.replace(",", "."), errors="coerce").sum())
    found = _without(found, dropped | around, _REQUEST)
    judged = "expected_response" in found.there and bool((found.rows["expected_response"] != "").any())
    right = found.truths("expected_response") if judged else np.ones(len(found.rows), bool)
    read = _recording(found, by, "metric_value", right, "status", "error", time_is_end=True)
    doubt = f"k6 dropped {count(never, 'iteration')} in {read.files[0]}: latency and errors leave them out"
    left_out = ("Requests of k6's setup and teardown are left out.",) * bool(around.any())
    return replace(read, errors_recorded=judged, doubts=(doubt,) * bool(never), remarks=read.remarks + left_out)


def jmeter(file: Path, by: str = "") -> Recording:
    """A sample is a request, and its time is when that began, as jmeter.properties has it. Raises BadInput."""
    with texts.opened(file) as text:
        lines = texts.lines(file, text)
        first = next(lines, "")
        lines = itertools.chain([first], lines)
        if first.lstrip().startswith("<"):
            found = _of_xml(file, lines)
        else:
            needed, optional = ["timestamp", "elapsed", "success"], [*_OF_JMETER.values(), *[by] * bool(by)]
            found = texts.cells(file, lines, needed, optional, what="a JTL of JMeter", headless=_HEADLESS)
    found, remarks = _without(found, np.zeros(len(found.rows), bool), "a sample"), []
    sums = found.rows["responsemessage"].str.startswith("Number of samples in transaction")
    if sums.any() and not sums.all():
        found = _without(found, sums, "a sample")
        remarks.append("Rows of transaction controllers are left out: they repeat their samples.")
    if (parts := _sub_results(found)).any():
        found = _without(found, parts, "a sample")
        remarks.append("Sub-results, such as redirects, are left out: they are part of their sample.")
    right = found.truths("success")
    read = _recording(found, by, "elapsed", right, "responsecode", "responsemessage", time_is_end=False)
    coarse = read.rows["latency_ns"].median() < _COARSE_NS
    doubt = "JMeter records whole milliseconds: that is coarse for requests as short as these"
    return replace(read, doubts=(doubt,) * bool(coarse), remarks=(*read.remarks, *remarks))


def _without(found: LogColumns, rows: Any, what: str) -> LogColumns:
    if np.all(rows):
        raise BadInput(f"{found.file} holds no request: no row is {what}")
    return replace(found, rows=found.rows[~rows])


def _sub_results(found: LogColumns) -> Any:
    """JMeter calls them `LABEL-0`, `LABEL-1`, and writes them after the sample in whose time they lie."""
    labels, threads = found.rows["label"], found.rows["threadname"]
    numbered = labels.str.replace(r"-\d+$", "", regex=True).pipe(lambda base: (base != labels) & base.isin(set(labels)))
    if not numbered.any():
        return numbered
    start_ns = pd.Series(found.times_ns("timestamp"), labels.index)
    end_ns = start_ns + found.latencies_ns("elapsed")
    end_of_sample = end_ns.astype("Int64").mask(numbered).groupby(threads).ffill()
    return numbered & (end_ns <= end_of_sample).fillna(False).astype(bool)


def _of_xml(file: Path, lines: Iterable[str]) -> LogColumns:
    """The outermost samples; those within them are sub-results."""
    parser, depth, rows, numbers = expat.ParserCreate(), 0, [], []

    def begins(name: str, attributes: dict[str, str]) -> None:
        nonlocal depth
        if (depth := depth + 1) == 1 and name != "testResults":
            raise texts.NotALog(f"{file} is not a JTL of JMeter: its XML holds {name!r:.40}, not testResults")
        if depth == 2:
            rows.append([attributes.get(each, "") for each in _OF_JMETER])
            numbers.append(parser.CurrentLineNumber)
            recording.check_size(len(rows), file)

    def ends(_: str) -> None:
        nonlocal depth
        depth -= 1

    def declared(*_: object) -> None:
        raise texts.NotALog(f"{file} is not a JTL of JMeter: it has a DOCTYPE")

    parser.StartElementHandler, parser.EndElementHandler, parser.StartDoctypeDeclHandler = begins, ends, declared
    try:
        for line in lines:
            parser.Parse(line)
    except expat.ExpatError as error:
        raise BadInput(f"{file} is not valid XML: {error}") from error
    found = pd.DataFrame(rows, columns=list(_OF_JMETER.values()), dtype=str).assign(line=numbers).set_index("line")
    return LogColumns(
        file, found, frozenset(_OF_JMETER.values()), (f"{as_name(file.name)} {texts.CUT_OFF}",) * bool(depth)
    )


def _recording(
    found: LogColumns, by: str, latency: str, right: Any, status: str, message: str, *, time_is_end: bool
) -> Recording:
    time_ns, latency_ns = found.times_ns("timestamp"), found.latencies_ns(latency, whole=latency == "elapsed")
    tick_ns = recording.coarse_tick_ns(time_ns)
    failed = found.rows[~right]
    known = failed[status].str.fullmatch(r"[1-5]\d\d")
    state, error = np.full(len(right), "", object), np.full(len(right), "", object)
    state[~right] = ("LK" + failed[status]).where(known, UNEXPLAINED)
    error[~right] = ("status " + failed[status]).where(known, texts.without_secrets(failed[message]))
    end_ns = time_ns + (tick_ns // 2 if tick_ns else 0 if time_is_end else latency_ns)
    workload = found.names(by).to_numpy() if by else WHOLE
    rows = recording.requests(end_ns, latency_ns, workload=workload, state=state, error=error)
    return Recording(rows, (as_name(found.file.name),), tick_ns=tick_ns, remarks=found.remarks)
