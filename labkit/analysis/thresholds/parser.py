"""The parser for thresholds of the form `[NAMES:] METRIC COMPARISON NUMBER [UNIT]`. It does not import pandas."""

import difflib
import math
import operator
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Literal

from labkit.errors import BadInput

Metric = Literal["requests/s", "mean", "percentile", "max", "errors", "lost", "losing", "outage", "mean outage"]
TRIAL_METRICS: tuple[Metric, ...] = ("lost", "losing", "outage", "mean outage")

_METRICS: Mapping[str, Metric] = {
    **dict.fromkeys(("requests/s", "requests_per_s", "req/s", "rps", "tps", "throughput"), "requests/s"),
    **dict.fromkeys(("mean", "avg", "mean_ms"), "mean"),
    **dict.fromkeys(("max", "max_ms"), "max"),
    **dict.fromkeys(("errors", "error rate"), "errors"),
    **dict.fromkeys(("lost", "lost rows"), "lost"),
    **dict.fromkeys(("losing", "losing trials"), "losing"),
    **dict.fromkeys(("outage", "rto", "rto_ms"), "outage"),
    "mean outage": "mean outage",
}
_METRIC_NAMES_HINT = "requests/s, mean, p50, p99 or another percentile, max, errors; lost, losing, outage, mean outage"
_COMPARISONS: Mapping[str, Callable[[float, float], bool]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
    "=": operator.eq,
}
_MS_PER_UNIT = {"us": 0.001, "μs": 0.001, "ms": 1.0, "s": 1000.0, "min": 60_000.0}
_TO_ASCII = str.maketrans({"−": "-", "–": "-", "≤": "<=", "≥": ">="})
_THRESHOLD_PATTERN = re.compile(r"([^<>=]+)(<=|>=|==?|<|>) ?([+-]?) ?([0-9.][0-9.,_]*(?:e[+-]?[0-9]+)?) ?(\D*)")
_PERCENTILE = re.compile(r"p(?:([0-9]+(?:\.[0-9]+)?)|\(([0-9]+(?:\.[0-9]+)?)\))(?:_ms)?")
_THOUSANDS = re.compile(r"[1-9][0-9]{0,2}(,[0-9]{3})+(\.[0-9]+)?")
_MAX_LENGTH = 300


@dataclass(frozen=True)
class Threshold:
    """A parsed threshold. `limit` is in ms, requests per second, rows or requests, or is a fraction from 0 to 1."""

    text: str
    # The lower-case names in a prefix such as `replicas: p99 < 5 ms`, which select workloads, arms or faults.
    # Without a prefix, the threshold applies to every workload, arm and fault.
    names: tuple[str, ...]
    metric: Metric
    percent: float  # for a percentile metric, which percentile it is: 99 for p99
    comparison: str
    limit: float
    of: Literal["value", "share", "change"]

    def is_met_by(self, value: float) -> bool:
        return _COMPARISONS[self.comparison](value, self.limit)

    @property
    def is_count_or_maximum(self) -> bool:
        """Whether the threshold is on a count or a maximum, which is checked without a confidence interval."""
        return self.of == "value" and self.metric in ("max", "errors", "lost", "losing", "outage")


def parse_thresholds(texts: Iterable[object]) -> tuple[list[Threshold], list[str]]:
    """Parse thresholds. Return the valid ones without duplicates, and an error message for each invalid one."""
    thresholds, problems = {}, []
    for text in texts:
        try:
            threshold = _parse_threshold(text)
            thresholds[threshold.text] = threshold
        except BadInput as error:
            problems.append(format_threshold_error(text, error.reason))
    return list(thresholds.values()), problems


def format_threshold_error(text: object, problem: str) -> str:
    """Prefix an error message with the threshold that it refers to."""
    return f"expect {text!r:.80}: {problem}"


def _parse_threshold(given: object) -> Threshold:
    text = " ".join(given.split()) if isinstance(given, str) and len(given) <= _MAX_LENGTH else ""
    names, _, rest = text.casefold().translate(_TO_ASCII).rpartition(":")
    if not (match := _THRESHOLD_PATTERN.fullmatch(rest)):
        raise BadInput("write a metric, < or >, and a limit, all in quotes: 'p99 < 50 ms'")
    metric_name, comparison, sign, digits, unit = (part.strip() for part in match.groups())
    metric, percent = _parse_metric(metric_name)
    number, target_names = _parse_number(digits), tuple(filter(None, map(str.strip, names.split(","))))
    if sign:
        if unit != "%":
            raise BadInput("a limit with a sign is a change, and must be in percent: +20 % or -5 %")
        if metric in ("max", "errors", "lost", "losing", "outage"):
            hint = "use mean outage" if metric == "outage" else "specify a limit without a sign"
            raise BadInput(f"a change of {metric_name} has no confidence interval, so it cannot be evaluated; {hint}")
        if sign == "-" and number >= 100:
            raise BadInput("a metric cannot fall by 100 % or more")
        change = float(sign + "1") * number / 100
        threshold = Threshold(text, target_names, metric, percent, comparison, change, "change")
    else:
        limit, of = _parse_limit(metric, number, unit, in_ms=metric_name.endswith("_ms"))
        threshold = Threshold(text, target_names, metric, percent, comparison, limit, of)
    return _check_comparison(threshold)


def _parse_metric(name: str) -> tuple[Metric, float]:
    if name in _METRICS:
        return _METRICS[name], 0.0
    if match := _PERCENTILE.fullmatch("p50" if name in ("med", "median") else name):
        if not 0 < (percent := float(match[1] or match[2])) < 100:
            raise BadInput("a percentile must be between p0 and p100, such as p99.9; use max for the slowest request")
        return "percentile", percent
    suggestions = difflib.get_close_matches(name, _METRICS, n=1, cutoff=0.75)
    hint = f"did you mean {suggestions[0]}?" if suggestions else f"there are {_METRIC_NAMES_HINT}"
    raise BadInput(f"there is no metric {name!r}; {hint}")


def _parse_number(digits: str) -> float:
    try:
        number = float(digits.replace(",", "") if _THOUSANDS.fullmatch(digits) else digits)
    except ValueError:
        number = math.nan
    if not math.isfinite(number):
        raise BadInput(f"{digits} is not a number; write decimals with a point")
    return number


def _parse_limit(metric: Metric, number: float, unit: str, *, in_ms: bool) -> tuple[float, Literal["value", "share"]]:
    if unit == "%":
        _check_share(metric, number)
        return number / 100, "share" if number else "value"  # `errors = 0 %` means the same as `errors = 0`
    if metric in ("errors", "lost", "losing"):
        if unit not in ("", {"errors": "requests", "lost": "rows", "losing": "trials"}[metric]) or number % 1:
            raise BadInput("specify a whole number" + (", or a share in %" if metric != "lost" else ""))
        return number, "value"
    if metric == "requests/s":
        if unit not in ("", "/s", "k"):
            raise BadInput(f"requests/s takes a plain number, not {unit!r}")
        return number * (1000 if unit == "k" else 1), "value"
    # As in k6, a latency without a unit is in ms. An outage must have a unit, because a bare number could mean seconds.
    if not unit and (in_ms or metric not in TRIAL_METRICS):
        return number, "value"
    if unit not in _MS_PER_UNIT:
        raise BadInput("specify the time in us, ms, s or min")
    return number * _MS_PER_UNIT[unit], "value"


def _check_share(metric: Metric, number: float) -> None:
    """Reject an unsigned percentage that makes no sense for the metric."""
    if metric == "lost":
        raise BadInput("`lost` counts rows; the share of trials that lose any is `losing`")
    if metric not in ("errors", "losing"):
        raise BadInput(f"a change needs its sign: +{number:g} % or -{number:g} %")
    if number > 100:
        raise BadInput("a share cannot exceed 100 %")


def _check_comparison(threshold: Threshold) -> Threshold:
    """Reject comparisons that make no sense for the metric, and normalize `==` to `=`."""
    if threshold.comparison.startswith("="):
        if not threshold.is_count_or_maximum or threshold.metric in ("max", "outage"):
            raise BadInput("= applies only to counts; use < or >")
        return replace(threshold, comparison="=")
    if threshold.comparison == "<" and threshold.of != "change" and not threshold.limit:
        raise BadInput(
            "no metric can be below 0" + ("; to require none, write = 0" if threshold.is_count_or_maximum else "")
        )
    if threshold.comparison.startswith(">") and threshold.metric in ("lost", "outage") and threshold.of == "value":
        raise BadInput(f"{threshold.metric} is the maximum over all trials, so only an upper limit applies; use <")
    return threshold
