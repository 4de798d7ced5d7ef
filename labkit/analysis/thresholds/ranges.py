"""Estimates with the 95 % confidence intervals that decide thresholds.

The functions are pure and take one value per round. If the rounds give no interval, the result spans all possible
values of the metric. `python -m benchmarks.verdicts` measures their coverage.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import scipy

from labkit.analysis.statistics import intervals
from labkit.analysis.statistics.intervals import CONFIDENCE, FEWEST

BETWEEN_RUNS = 0.1
"""The minimum relative standard deviation between runs that is assumed when there are too few runs to estimate it."""
_TAIL_STRETCH = 1.6
"""The factor that stretches the upper limit of a high percentile on the log scale; chosen by simulation.

A high percentile is dominated by the slowest rounds, which a small sample usually misses.
"""
_TAIL_PROBABILITY = (1 - CONFIDENCE) / 2

Values = Sequence[float]


class Ranged(NamedTuple):
    """A value with its confidence interval. If a limit is missing, `why` gives the reason."""

    value: float
    low: float
    high: float
    why: str = ""

    @property
    def is_too_wide(self) -> bool:
        """Whether the upper limit of a rate or latency is finite but useless: over ten times the value."""
        return math.isfinite(self.high) and self.high > 10 * self.value > 0


def exact(value: float) -> Ranged:
    return Ranged(value, value, value)


def _too_few(value: float, unit: str = "rounds", low: float = 0.0, high: float = math.inf) -> Ranged:
    return Ranged(value, low, high, f"a confidence interval needs {FEWEST} {unit}")


def mean(value: float, rounds: Values, unit: str = "rounds") -> Ranged:
    """Return the pooled `value` with the interval of the rounds' mean, stretched if the two differ."""
    known = [result for result in rounds if math.isfinite(result)]
    if len(known) < FEWEST:
        return _too_few(value, unit)
    middle, low, high = map(float, intervals.mean(known))
    if math.isnan(low):
        return Ranged(value, 0.0, math.inf, f"the {unit} are identical, so their noise is unknown")
    return Ranged(value, low * min(1, value / middle), high * max(1, value / middle))


def rate(answers: Values, seconds: Values) -> Ranged:
    """Estimate responses per second. At a constant rate all rounds have the same count, exact to within one."""
    value = sum(answers) / sum(seconds)
    estimate = mean(value, [count / time for count, time in zip(answers, seconds, strict=True)])
    if estimate.why and len(answers) >= FEWEST:
        return Ranged(value, max(0.0, value - 1 / min(seconds)), value + 1 / min(seconds))
    return estimate


def percentile(
    percent: float,
    rounds: Values,
    counts: Sequence[int],
    pooled: Callable[[Values], Values],
    slower: Callable[[float], Sequence[int]] | None,
) -> Ranged:
    """Estimate a latency percentile.

    `rounds` holds each round's percentile, and `counts` its number of requests. `pooled` returns percentiles over all
    rounds. `slower`, if available, returns for each round how many requests exceeded a given latency.

    The result covers two intervals. The first is that of the rounds' percentiles, which is too narrow if a single round
    produces the tail. The second is derived from the interval of the proportion of slower requests: R. S. Woodruff,
    "Confidence intervals for medians and other position measures", Journal of the American Statistical Association 47
    (1952).
    """
    (value,) = pooled([percent])
    if sum(count > 0 for count in counts) < FEWEST or math.isnan(value):
        return _too_few(value)
    estimate = mean(value, rounds)
    low, high = (value, value) if estimate.why and slower else (estimate.low, estimate.high)
    if percent >= 90 and value > 0:
        high = value * (high / value) ** _TAIL_STRETCH
    if slower:
        min_share, max_share = intervals.share_of_rounds(slower(value), counts)
        below, above = pooled([100 * (1 - max_share), 100 * (1 - min_share)])
        low, high = min(low, below), max(high, above)
    # With too few requests, even the slowest one may be below the true percentile.
    if sum(counts) < (needed := intervals.trials_for(1 - percent / 100)):
        return Ranged(value, low, math.inf, f"an upper limit needs {needed:,} responses")
    return Ranged(value, low, high)


def share(found: Sequence[int], counts: Sequence[int]) -> Ranged:
    """Estimate a proportion of requests. Errors come in bursts, so the interval uses the variance between rounds."""
    if not sum(counts):
        return Ranged(math.nan, 0.0, 1.0, "there were no requests")
    value = sum(found) / sum(counts)
    low, high = intervals.share_of_rounds(found, counts)
    return _too_few(value, high=1.0) if math.isnan(low) else Ranged(value, low, high)


def _ratio_to_change(limits: intervals.Limits, enough: bool, unit: str) -> Ranged:
    middle, low, high = (float(limit) - 1 for limit in limits)
    if not enough:
        return _too_few(middle, unit, -1.0)
    if math.isnan(low):
        return Ranged(middle, -1.0, math.inf, f"the {unit} are identical, or one has no value")
    return Ranged(middle, low, high)


def change_in_pairs(before: Values, after: Values) -> Ranged:
    """Estimate after ÷ before − 1 from paired rounds, in the same way as a run's summary does."""
    return _ratio_to_change(intervals.ratio_of_pairs(before, after), len(before) >= FEWEST, "rounds")


def change_apart(before: Values, after: Values, unit: str) -> Ranged:
    """Estimate after ÷ before − 1 from unpaired runs or trials."""
    return _ratio_to_change(intervals.ratio(before, after), min(len(before), len(after)) >= FEWEST, f"{unit} per side")


def change_of_few_runs(before: Sequence[Values], after: Sequence[Values]) -> Ranged:
    """Estimate after ÷ before − 1 from each run's rounds, when a side has too few runs to estimate run-to-run noise.

    That noise is assumed to be the largest of the noise between rounds, the noise observed between runs, and
    `MIN_RUN_NOISE`.
    """
    with np.errstate(divide="ignore", invalid="ignore"):
        sides = [[np.log(np.asarray(rounds, np.float64)) for rounds in side] for side in (before, after)]
    runs = [rounds for side in sides for rounds in side]
    if not all(np.isfinite(rounds).all() for rounds in runs):
        return Ranged(math.nan, -1.0, math.inf, "a round has no value")
    levels = [np.array([rounds.mean() for rounds in side]) for side in sides]
    middle = float(levels[1].mean() - levels[0].mean())
    if min(map(len, runs)) < FEWEST:
        return _too_few(math.expm1(middle), low=-1.0)
    freedom = sum(len(rounds) - 1 for rounds in runs)
    within = sum(rounds.var() * len(rounds) for rounds in runs) / freedom
    between = max(within, BETWEEN_RUNS**2, *(side.var(ddof=1) for side in levels if len(side) > 1))
    squared = sum((between + within / len(rounds)) / len(side) ** 2 for side in sides for rounds in side)
    half = float(scipy.special.stdtrit(freedom, 1 - _TAIL_PROBABILITY)) * math.sqrt(squared)
    return Ranged(math.expm1(middle), math.expm1(middle - half), math.expm1(middle + half))
