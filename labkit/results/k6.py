"""k6's summary of a test: what `--summary-export` writes, the data that `handleSummary` is given, and what both are
with `--new-machine-readable-summary` (k6 1.5; its internal/lib/summary/machine_readable.go).

Times are milliseconds in all, whatever unit `summaryTimeUnit` chose for people. https://grafana.com/docs/k6: "Custom
summary". labkit writes the second form itself: labkit/analysis/export.py.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic_core import from_json

from labkit._internal.documents import read_text
from labkit._internal.remedies import advice
from labkit.errors import BadInput
from labkit.results.schema import Reported

_PERCENTS = {"min": 0.0, "med": 50.0, "max": 100.0}
_PERCENTILE = re.compile(r"p\(?(\d+(?:\.\d+)?)\)?")
_OF_LABKIT = re.compile(r"iterations\{workload:.*,arm:.*\}")
_MOST_MIB = 16


class Iterations(Reported):
    """Of a test without HTTP: iterations stand for its requests. It has no latency, as they include any sleep."""


def read(file: Path, tags: str = "", measured_s: float | None = None) -> Reported:
    """What a summary says of a test's requests; of one that sent none over HTTP, of its iterations.

    Args:
        tags: only requests with these, in k6's words: `phase:measured`. The test must have a threshold on each metric
            with them, else its summary does not separate them.
        measured_s: how long such requests were sent; by default as long as the test took.

    Percentiles that the summary does not have are not there: k6's own default has no p99. Raises BadInput, which names
    the file and the field.
    """
    summary = _Summary(file, _metrics(file), tags)
    over_http = summary.metric("http_reqs") is not None
    counter = summary.metric("http_reqs" if over_http else "iterations")
    if counter is None:
        raise _wrong(file, f"metrics has neither {summary.name('http_reqs')} nor {summary.name('iterations')}")
    requests = int(counter.number("count"))
    if measured_s is None:
        rate = counter.number("rate")
        if not requests or not rate:
            raise _wrong(file, f"{counter.path}: no request was made")
        measured_s = requests / rate
    errors = _errors(summary, requests, over_http=over_http)
    trend = _right_answers(summary, errors) if over_http else summary.metric("iteration_duration")
    of_requests = over_http or any(map(_OF_LABKIT.fullmatch, summary.metrics))  # an iteration of labkit's is one
    if errors == requests or not of_requests:  # k6 writes zeros for what there was none of
        trend = None
    return (Reported if of_requests else Iterations)(
        measured_s=measured_s,
        requests=requests,
        errors=errors,
        mean_ms=_mean(trend),
        percentiles_ms=_percentiles(trend) if trend else {},
        turn_ms=_mean(summary.metric("iteration_duration")),
    )


def _errors(summary: _Summary, requests: int, *, over_http: bool) -> int:
    """Requests that failed; where k6 did not judge them itself, the checks that failed."""
    if over_http and (failed := summary.metric("http_req_failed")):
        return int(failed.number("passes"))  # the rate of what is named: it counts a failure as a pass
    checks = summary.metric("checks")
    return min(int(checks.number("fails")), requests) if checks else 0  # one may fail several checks


def _right_answers(summary: _Summary, errors: int) -> _Metric | None:
    right = summary.metric("http_req_duration", "expected_response:true")
    return right if errors and right else summary.metric("http_req_duration")


def _mean(trend: _Metric | None) -> float | None:
    return trend.number("avg") if trend and "avg" in trend.values else None


def _percentiles(trend: _Metric) -> dict[str, float]:
    known = {name: _percent(name) for name in trend.values}
    return {f"{percent:g}": trend.number(name) for name, percent in known.items() if percent is not None}


def _percent(name: str) -> float | None:
    """The percent that a statistic of k6's stands for; None if it is no percentile."""
    found = _PERCENTILE.fullmatch(name)
    return float(found[1]) if found else _PERCENTS.get(name)


@dataclass(frozen=True)
class _Metric:
    file: Path
    path: str
    values: dict[str, Any]

    def number(self, name: str) -> float:
        """Raises BadInput if there is none of that name that a count or a time can be."""
        if name not in self.values:
            raise _wrong(self.file, f"{self.path}.{name} is missing")
        value = self.values[name]
        if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < math.inf:
            raise _wrong(self.file, f"{self.path}.{name} is {value!r:.60}, which is neither a count nor a time")
        return value


@dataclass(frozen=True)
class _Summary:
    file: Path
    metrics: dict[str, Any]
    tags: str

    def name(self, metric: str, *tags: str) -> str:
        """As k6 names the part of a metric that has these tags, and those that were asked for."""
        every = ",".join(filter(None, (self.tags, *tags)))
        return f"{metric}{{{every}}}" if every else metric

    def metric(self, metric: str, *tags: str) -> _Metric | None:
        """Raises BadInput if it holds no values."""
        name = self.name(metric, *tags)
        if name not in self.metrics:
            return None
        path, values = f"metrics.{name}", self.metrics[name]
        if isinstance(values, dict) and "values" in values:
            path, values = f"{path}.values", values["values"]
        if not isinstance(values, dict):
            raise _wrong(self.file, f"{path} is {values!r:.60}, not a JSON object")
        return _Metric(self.file, path, values)


def _metrics(file: Path) -> dict[str, Any]:
    try:
        content = from_json(read_text(file, _MOST_MIB))
    except ValueError as error:
        raise _wrong(file, f"it is not JSON, or was cut off: {error}") from error
    match content:
        case {"metrics": dict(metrics)}:
            return metrics
        case {"results": {"metrics": list(listed)} as results}:
            duration_s = _Metric(file, "config", _object(content.get("config"))).number("duration")
            checks = _object(results.get("checks")).get("metrics")
            return _by_name(file, [*listed, *(checks if isinstance(checks, list) else [])], duration_s)
    raise _wrong(file, "it has neither metrics, a JSON object, nor results.metrics, a list")


def _by_name(file: Path, listed: list[Any], duration_s: float) -> dict[str, Any]:
    """The list of the new form as the older ones have it. There a counter has no rate, and a rate has other words."""
    found = {}
    for each in map(_object, listed):
        name, values = str(each.get("name")), _object(each.get("values"))
        metric = _Metric(file, f"metrics.{name}.values", values)
        if name.partition("{")[0] in ("http_reqs", "iterations"):
            values = values | {"rate": metric.number("count") / duration_s if duration_s else 0}
        elif "matches" in values:
            values = {"passes": metric.number("matches"), "fails": metric.number("total") - metric.number("matches")}
        found["checks" if name == "checks_succeeded" else name] = {"values": values}
    return found


def _object(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _wrong(file: Path, reason: str) -> BadInput:
    makes = advice("let k6 write one: k6 run --summary-export summary.json script.js")
    return BadInput(f"{file} cannot be read as a summary of k6: {reason}", remedy=makes)
