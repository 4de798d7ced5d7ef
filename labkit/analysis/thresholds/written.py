"""Thresholds as people write them: `[NAMES:] FIGURE COMPARISON NUMBER [UNIT]`. Pure, and without pandas."""

from __future__ import annotations

import difflib
import math
import operator
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from labkit.errors import BadInput

Metric = Literal["requests/s", "mean", "percentile", "max", "errors", "lost", "losing", "outage", "mean outage"]
OF_TRIALS: tuple[Metric, ...] = ("lost", "losing", "outage", "mean outage")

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
_KNOWN = "requests/s, mean, p50, p99 or another percentile, max, errors; lost, losing, outage, mean outage"
_COMPARISONS: Mapping[str, Callable[[float, float], bool]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
    "=": operator.eq,
}
_MS = {"us": 0.001, "μs": 0.001, "ms": 1.0, "s": 1000.0, "min": 60_000.0}
_AS_TYPED = str.maketrans({"−": "-", "–": "-", "≤": "<=", "≥": ">="})
_FORM = re.compile(r"([^<>=]+)(<=|>=|==?|<|>) ?([+-]?) ?([0-9.][0-9.,_]*(?:e[+-]?[0-9]+)?) ?(\D*)")
_PERCENTILE = re.compile(r"p(?:([0-9]+(?:\.[0-9]+)?)|\(([0-9]+(?:\.[0-9]+)?)\))(?:_ms)?")
_THOUSANDS = re.compile(r"[1-9][0-9]{0,2}(,[0-9]{3})+(\.[0-9]+)?")
_LONGEST = 300


@dataclass(frozen=True)
class Threshold:
    """What a figure must be. `limit` is in ms, requests a second, rows or requests, or a share from 0 to 1."""

    text: str
    names: tuple[str, ...]  # of what it is about, in lower case; none: of everything
    metric: Metric
    percent: float  # of a percentile
    comparison: str
    limit: float
    of: Literal["value", "share", "change"]

    def allows(self, value: float) -> bool:
        return _COMPARISONS[self.comparison](value, self.limit)

    @property
    def is_counted(self) -> bool:
        """Whether it is about what happened in this run, which is exact, and not about a figure with a range."""
        return self.of == "value" and self.metric in ("max", "errors", "lost", "losing", "outage")


def read(texts: Iterable[object]) -> tuple[list[Threshold], list[str]]:
    """The thresholds that can be read, each once, and a sentence for each of the others."""
    found, problems = {}, []
    for text in texts:
        try:
            threshold = _one(text)
            found[threshold.text] = threshold
        except BadInput as error:
            problems.append(about(text, error.reason))
    return list(found.values()), problems


def about(text: object, problem: str) -> str:
    """A problem, with the threshold that has it."""
    return f"expect {text!r:.80}: {problem}"


def _one(given: object) -> Threshold:
    text = " ".join(given.split()) if isinstance(given, str) and len(given) <= _LONGEST else ""
    names, _, rest = text.casefold().translate(_AS_TYPED).rpartition(":")
    if not (form := _FORM.fullmatch(rest)):
        raise BadInput("write a figure, < or >, and a limit, all in quotes: 'p99 < 50 ms'")
    figure, comparison, sign, digits, unit = (part.strip() for part in form.groups())
    metric, percent = _metric(figure)
    number, chosen = _number(digits), tuple(filter(None, map(str.strip, names.split(","))))
    if sign:
        if unit != "%":
            raise BadInput("a limit with a sign is a change, in percent: +20 % or -5 %")
        if metric in ("max", "errors", "lost", "losing", "outage"):
            other = "use mean outage" if metric == "outage" else "give a limit without a sign"
            raise BadInput(f"a change of {figure} has no range, and is not judged; {other}")
        if sign == "-" and number >= 100:
            raise BadInput("nothing falls by 100 % or more")
        found = Threshold(text, chosen, metric, percent, comparison, float(sign + "1") * number / 100, "change")
    else:
        limit, of = _limit(metric, number, unit, in_ms=figure.endswith("_ms"))
        found = Threshold(text, chosen, metric, percent, comparison, limit, of)
    return _possible(found)


def _metric(figure: str) -> tuple[Metric, float]:
    if figure in _METRICS:
        return _METRICS[figure], 0.0
    if found := _PERCENTILE.fullmatch("p50" if figure in ("med", "median") else figure):
        if not 0 < (percent := float(found[1] or found[2])) < 100:
            raise BadInput("a percentile lies between p0 and p100: p99.9 is one, and max is the slowest request")
        return "percentile", percent
    near = difflib.get_close_matches(figure, _METRICS, n=1, cutoff=0.75)
    raise BadInput(f"there is no figure {figure!r}; " + (f"did you mean {near[0]}?" if near else f"there are {_KNOWN}"))


def _number(digits: str) -> float:
    try:
        number = float(digits.replace(",", "") if _THOUSANDS.fullmatch(digits) else digits)
    except ValueError:
        number = math.nan
    if not math.isfinite(number):
        raise BadInput(f"{digits} is not a number; write decimals with a point")
    return number


def _limit(metric: Metric, number: float, unit: str, *, in_ms: bool) -> tuple[float, Literal["value", "share"]]:
    if unit == "%":
        if metric == "lost":
            raise BadInput("lost counts rows; the share of trials that lose any is `losing`")
        if metric not in ("errors", "losing"):
            raise BadInput(f"a change needs its sign: +{number:g} % or -{number:g} %")
        if number > 100:
            raise BadInput("a share is 100 % at most")
        return number / 100, "share" if number else "value"  # none at all is a count
    if metric in ("errors", "lost", "losing"):
        if unit not in ("", {"errors": "requests", "lost": "rows", "losing": "trials"}[metric]) or number % 1:
            raise BadInput("give a whole number" + (", or a share in %" * (metric != "lost")))
        return number, "value"
    if metric == "requests/s":
        if unit not in ("", "/s", "k"):
            raise BadInput(f"requests/s takes a plain number, not {unit!r}")
        return number * (1000 if unit == "k" else 1), "value"
    # k6 has latencies in ms without saying so. Outages are thought of in seconds as often.
    if not unit and (in_ms or metric not in OF_TRIALS):
        return number, "value"
    if unit not in _MS:
        raise BadInput("give the time in us, ms, s or min")
    return number * _MS[unit], "value"


def _possible(found: Threshold) -> Threshold:
    if found.comparison.startswith("="):
        if not found.is_counted or found.metric in ("max", "outage"):
            raise BadInput("only counts can be equal; use < or >")
        return Threshold(**vars(found) | {"comparison": "="})
    if found.comparison == "<" and found.of != "change" and not found.limit:
        raise BadInput("nothing is below 0" + "; for none at all write = 0" * found.is_counted)
    if found.comparison.startswith(">") and found.metric in ("lost", "outage") and found.of == "value":
        raise BadInput(f"{found.metric} is that of the worst trial, and takes an upper limit")
    return found
