"""A parser for k6's end-of-test summary.

It reads the output of `--summary-export`, the data passed to `handleSummary`, and the form that both take with
`--new-machine-readable-summary` (k6 1.5; internal/lib/summary/machine_readable.go). labkit itself writes the
`handleSummary` form, in labkit/analysis/export.py. printed_summary.py parses the printed form.

Times in JSON are in milliseconds, whatever `summaryTimeUnit` is. See "Custom summary" at https://grafana.com/docs/k6.
"""

import logging
import math
import re
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from pydantic_core import from_json

from labkit._internal.input_files import read_text
from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import make_text_remedy
from labkit.errors import BadInput
from labkit.importers.k6_summaries.printed_summary import has_printed_metrics, parse_printed_summaries
from labkit.results.schema import GeneratorSummary

log = logging.getLogger(__name__)

_PERCENTS = {"min": 0.0, "med": 50.0, "max": 100.0}
_PERCENTILE = re.compile(r"p\(?(\d+(?:\.\d+)?)\)?")
_LABKIT_METRIC = re.compile(r"iterations\{workload:.*,arm:.*\}")
_JSON_METRICS = re.compile(r'"metrics"\s*:\s*[{\[]')  # "metrics": {
_MAX_MIB = 16
_NEGATIVE_TIME_WARNING = (
    "%s: k6 reports a negative minimum latency, as after a step of the clock; "
    "negative figures are omitted, and the others include the mistimed requests"
)


class IterationSummary(GeneratorSummary):
    """The summary of a k6 test that sent no HTTP requests, in which each iteration counts as a request.

    It has no latencies, because the duration of an iteration includes its sleep time.
    """


class FailedChecksSummary(GeneratorSummary):
    """The summary of an HTTP test in which k6 checks failed. A failed check does not make its request an error."""

    failed_checks: int


class UncountedErrorsSummary(GeneratorSummary):
    """The summary of an HTTP test with neither `http_req_failed` (k6 0.31) nor checks. Its errors are unknown."""


def looks_like_summary(file: Path) -> bool:
    """Return whether a file seems to hold a k6 summary, even a damaged one. Raises BadInput if it cannot be read."""
    text = read_text(file, _MAX_MIB)
    return bool(_JSON_METRICS.search(text)) or has_printed_metrics(text)


def read_k6_summary(
    file: Path, tags: str = "", measured_s: float | None = None, *, warn: bool = True
) -> GeneratorSummary:
    """Read the request statistics from a k6 summary, or the iteration statistics if the test sent no HTTP requests.

    Args:
        tags: count only requests with these k6 tags, such as `phase:measured`. k6 reports a metric by tag only if the
            test defines a threshold on that tagged metric.
        measured_s: how long those requests were sent; by default the duration of the test.
        warn: whether to log a warning if the minimum latency is negative.

    Only the percentiles in the summary are returned; by default k6 omits p99. Raises BadInput if the summary is
    invalid, naming the file and the field.
    """
    first, *others = _read_metrics(file)
    if others:
        raise BadInput(f"{file} contains {len(others) + 1} k6 summaries; save each in a file of its own")
    return _compute_totals(_K6Summary(file, first, tags), measured_s, warn=warn)


def read_k6_summaries(file: Path) -> list[GeneratorSummary]:
    """Read every k6 summary in a file, such as a report that quotes several tests. Raises BadInput.

    Log a warning for each test in which k6 dropped iterations.
    """
    summaries = [_K6Summary(file, metrics, "") for metrics in _read_metrics(file)]
    totals = [_compute_totals(summary, None) for summary in summaries]
    for number, summary in enumerate(summaries, 1):
        if dropped := _count_dropped_iterations(summary):
            name = f"{file} #{number}" if len(summaries) > 1 else str(file)
            log.warning(describe_dropped_iterations(dropped, name))
    return totals


def describe_dropped_iterations(dropped: int, name: str) -> str:
    """Return the warning that k6 never started some iterations of the test `name`."""
    return f"k6 dropped {format_quantity(dropped, 'iteration')} in {name}: latency and errors exclude them"


def _count_dropped_iterations(summary: _K6Summary) -> int:
    """Return the count of `dropped_iterations`; 0 if it is absent or malformed, because no figure depends on it."""
    try:
        dropped = summary.metric("dropped_iterations")
        return int(dropped.number("count")) if dropped else 0
    except BadInput:
        return 0


def _compute_totals(summary: _K6Summary, measured_s: float | None, *, warn: bool = True) -> GeneratorSummary:
    file = summary.file
    over_http = summary.metric("http_reqs") is not None
    counter = summary.metric("http_reqs" if over_http else "iterations")
    if counter is None:
        raise _make_error(file, f"metrics has neither {summary.name('http_reqs')} nor {summary.name('iterations')}")
    requests = int(counter.number("count"))
    if measured_s is None:
        rate = counter.number("rate")
        if not requests or not rate:
            raise _make_error(file, f"{counter.path}: no request was made")
        measured_s = requests / rate
    errors = _count_errors(summary, requests, over_http=over_http)
    if errors > requests:
        raise _make_error(file, f"http_req_failed counts {errors} failures, but http_reqs only {requests} requests")
    trend = _find_success_duration_metric(summary, errors, over_http=over_http)
    # In a summary that labkit exported, each k6 iteration is one request.
    counts_requests = over_http or any(map(_LABKIT_METRIC.fullmatch, summary.metrics))
    # Report no latency if no request succeeded (k6 writes zeros then), or if only iterations were timed.
    if errors == requests or not counts_requests:
        trend = None
    if warn and trend and trend.has_negative_minimum():
        log.warning(_NEGATIVE_TIME_WARNING, file)
    totals = (GeneratorSummary if counts_requests else IterationSummary)(
        measured_s=measured_s,
        requests=requests,
        errors=errors,
        mean_ms=_read_mean(trend),
        percentiles_ms=_read_percentiles(trend),
        turn_ms=_read_mean(summary.metric("iteration_duration")),
    )
    return _classify_http_totals(summary, totals) if over_http else totals


def _classify_http_totals(summary: _K6Summary, totals: GeneratorSummary) -> GeneratorSummary:
    """Return `totals` as the subclass that says which failures its errors leave out, if any."""
    checks = summary.metric("checks")
    if not summary.metric("http_req_failed"):
        return totals if checks else UncountedErrorsSummary(**dict(totals))
    if checks and checks.values.get("fails"):
        return FailedChecksSummary(**dict(totals), failed_checks=int(checks.number("fails")))
    return totals


def _count_errors(summary: _K6Summary, requests: int, *, over_http: bool) -> int:
    """Count the failed requests. If the summary has no `http_req_failed`, count k6's failed checks instead."""
    if over_http and (failed := summary.metric("http_req_failed")):
        return int(failed.number("passes"))  # in http_req_failed, a "pass" is a failed request
    checks = summary.metric("checks")
    return min(int(checks.number("fails")), requests) if checks else 0  # one request may fail several checks


def _find_success_duration_metric(summary: _K6Summary, errors: int, *, over_http: bool) -> _K6Metric | None:
    if not over_http:
        return summary.metric("iteration_duration")
    successful = summary.metric("http_req_duration", "expected_response:true")
    return successful if errors and successful else summary.metric("http_req_duration")


def _read_mean(trend: _K6Metric | None) -> float | None:
    return trend.number("avg") if trend and "avg" in trend.omit_negative_times().values else None


def _read_percentiles(trend: _K6Metric | None) -> dict[str, float]:
    if trend is None:
        return {}
    percents = {name: _parse_percent(name) for name in trend.omit_negative_times().values}
    return {f"{percent:g}": trend.number(name) for name, percent in percents.items() if percent is not None}


def _parse_percent(name: str) -> float | None:
    """Return the percentile that a k6 statistic such as `p(95)` or `med` stands for; None for other statistics."""
    match = _PERCENTILE.fullmatch(name)
    return float(match[1]) if match else _PERCENTS.get(name)


@dataclass(frozen=True)
class _K6Metric:
    file: Path
    path: str
    values: dict[str, Any]

    def is_negative(self, name: str) -> bool:
        """Return whether a statistic is a number below zero."""
        value = self.values.get(name)
        return isinstance(value, int | float) and -math.inf < value < 0

    def has_negative_minimum(self) -> bool:
        """Return whether `min` or `p(0)` is below zero."""
        return any(self.is_negative(name) for name in self.values if _parse_percent(name) == 0)

    def omit_negative_times(self) -> _K6Metric:
        """Return this trend without the statistics that a step of the clock has made negative."""
        if not self.has_negative_minimum():
            return self
        return replace(self, values={name: value for name, value in self.values.items() if not self.is_negative(name)})

    def number(self, name: str) -> float:
        """Return a statistic such as `avg`. Raises BadInput unless it is present, finite and non-negative."""
        if name not in self.values:
            raise _make_error(self.file, f"{self.path}.{name} is missing")
        value = self.values[name]
        if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < math.inf:
            raise _make_error(self.file, f"{self.path}.{name} is {value!r:.60}, which is neither a count nor a time")
        return value


@dataclass(frozen=True)
class _K6Summary:
    file: Path
    metrics: dict[str, Any]
    tags: str

    def name(self, metric: str, *tags: str) -> str:
        """Return k6's name for a metric filtered by `self.tags` and `tags`, such as `http_reqs{phase:measured}`."""
        all_tags = ",".join(filter(None, (self.tags, *tags)))
        return f"{metric}{{{all_tags}}}" if all_tags else metric

    def metric(self, metric: str, *tags: str) -> _K6Metric | None:
        """Return a metric, or None if it is absent. Raises BadInput if its values are not a JSON object."""
        name = self.name(metric, *tags)
        if name not in self.metrics:
            return None
        path, values = f"metrics.{name}", self.metrics[name]
        if isinstance(values, dict) and "values" in values:
            path, values = f"{path}.values", values["values"]
        if not isinstance(values, dict):
            raise _make_error(self.file, f"{path} is {values!r:.60}, not a JSON object")
        return _K6Metric(self.file, path, values)


def _read_metrics(file: Path) -> list[dict[str, Any]]:
    """Return the metrics of each summary in a file. Only printed text can contain more than one summary."""
    text = read_text(file, _MAX_MIB)
    try:
        content = from_json(text)
    except ValueError as json_error:
        try:
            if printed := parse_printed_summaries(text):
                return [*printed]
        except ValueError as error:
            raise _make_error(file, str(error)) from error
        if text.lstrip().startswith("{"):
            raise _make_error(file, f"it is not JSON, or is truncated: {json_error}") from json_error
        raise _make_error(file, "it is not JSON, and lacks the totals that k6 prints when a test ends") from None
    match content:
        case {"metrics": dict(metrics)}:
            return [metrics]
        case {"results": {"metrics": list(listed)} as results}:
            duration_s = _K6Metric(file, "config", _dict_or_empty(content.get("config"))).number("duration")
            checks = _dict_or_empty(results.get("checks")).get("metrics")
            return [_convert_metric_list(file, [*listed, *(checks if isinstance(checks, list) else [])], duration_s)]
    raise _make_error(file, "it has neither metrics (a JSON object) nor results.metrics (a list)")


def _convert_metric_list(file: Path, listed: list[Any], duration_s: float) -> dict[str, Any]:
    """Convert the metric list of `--new-machine-readable-summary` to the older format, a mapping by metric name.

    Request counters get a `rate` per second. Pass/fail metrics get `passes` and `fails` in place of `matches`.
    """
    metrics = {}
    for entry in map(_dict_or_empty, listed):
        name, values = str(entry.get("name")), _dict_or_empty(entry.get("values"))
        metric = _K6Metric(file, f"metrics.{name}.values", values)
        if name.partition("{")[0] in ("http_reqs", "iterations"):
            values = values | {"rate": metric.number("count") / duration_s if duration_s else 0}
        elif "matches" in values:
            values = {"passes": metric.number("matches"), "fails": metric.number("total") - metric.number("matches")}
        metrics["checks" if name == "checks_succeeded" else name] = {"values": values}
    return metrics


def _dict_or_empty(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _make_error(file: Path, reason: str) -> BadInput:
    remedy = make_text_remedy("export a summary from k6: k6 run --summary-export summary.json script.js")
    return BadInput(f"{file} cannot be read as a k6 summary: {reason}", remedy=remedy)
