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
from labkit.analysis.statistics.intervals import CONFIDENCE, MIN_ROUNDS

MIN_RUN_NOISE = 0.1
"""The minimum relative standard deviation between runs that is assumed when there are too few runs to estimate it."""
_TAIL_STRETCH = 1.6
"""The factor that stretches the upper limit of a high percentile on the log scale; chosen by simulation.

A high percentile is dominated by the slowest rounds, which a small sample usually misses.
"""
_TAIL_PROBABILITY = (1 - CONFIDENCE) / 2

Values = Sequence[float]


class Estimate(NamedTuple):
    """A value with its confidence interval. If a limit is missing, `why` gives the reason."""

    value: float
    low: float
    high: float
    why: str = ""

    @property
    def is_too_wide(self) -> bool:
        """Whether the upper limit of a rate or latency is finite but useless: over ten times the value."""
        return math.isfinite(self.high) and self.high > 10 * self.value > 0


def exact_estimate(value: float) -> Estimate:
    return Estimate(value, value, value)


def _make_unbounded_estimate(value: float, unit: str = "rounds", low: float = 0.0, high: float = math.inf) -> Estimate:
    return Estimate(value, low, high, f"a confidence interval needs {MIN_ROUNDS} {unit}")


def estimate_mean(value: float, rounds: Values, unit: str = "rounds") -> Estimate:
    """Return the pooled `value` with the confidence interval of the rounds' mean.

    If `value` differs from that mean, the interval is extended towards `value` by their ratio.
    """
    known = [result for result in rounds if math.isfinite(result)]
    if len(known) < MIN_ROUNDS:
        return _make_unbounded_estimate(value, unit)
    middle, low, high = map(float, intervals.mean(known))
    if math.isnan(low):
        return Estimate(value, 0.0, math.inf, f"the {unit} are identical, so their noise is unknown")
    return Estimate(value, low * min(1, value / middle), high * max(1, value / middle))


def estimate_throughput(answers: Values, seconds: Values) -> Estimate:
    """Estimate responses per second.

    At a constant offered rate all rounds have the same count, which gives no t interval. The interval is then ± one
    response per round.
    """
    value = sum(answers) / sum(seconds)
    estimate = estimate_mean(value, [count / time for count, time in zip(answers, seconds, strict=True)])
    if estimate.why and len(answers) >= MIN_ROUNDS:
        return Estimate(value, max(0.0, value - 1 / min(seconds)), value + 1 / min(seconds))
    return estimate


def estimate_percentile(
    percent: float,
    rounds: Values,
    counts: Sequence[int],
    pooled: Callable[[Values], Values],
    slower: Callable[[float], Sequence[int]] | None,
) -> Estimate:
    """Estimate a latency percentile.

    `rounds` holds each round's percentile, and `counts` its number of requests. `pooled` returns percentiles over all
    rounds. `slower`, if available, returns for each round how many requests exceeded a given latency.

    The result covers two intervals. The first is that of the rounds' percentiles, which is too narrow if a single round
    produces the tail. The second is derived from the interval of the proportion of slower requests: R. S. Woodruff,
    "Confidence intervals for medians and other position measures", Journal of the American Statistical Association 47
    (1952).
    """
    (value,) = pooled([percent])
    if sum(count > 0 for count in counts) < MIN_ROUNDS or math.isnan(value):
        return _make_unbounded_estimate(value)
    estimate = estimate_mean(value, rounds)
    low, high = (value, value) if estimate.why and slower else (estimate.low, estimate.high)
    if percent >= 90 and value > 0:
        high = value * (high / value) ** _TAIL_STRETCH
    if slower:
        min_share, max_share = intervals.clustered_proportion_interval(slower(value), counts)
        below, above = pooled([100 * (1 - max_share), 100 * (1 - min_share)])
        low, high = min(low, below), max(high, above)
    # With too few requests, even the slowest one may be below the true percentile.
    if sum(counts) < (needed := intervals.count_trials_needed(1 - percent / 100)):
        return Estimate(value, low, math.inf, f"an upper limit needs {needed:,} responses")
    return Estimate(value, low, high)


def estimate_proportion(found: Sequence[int], counts: Sequence[int]) -> Estimate:
    """Estimate a proportion of requests. Errors come in bursts, so the interval uses the variance between rounds."""
    if not sum(counts):
        return Estimate(math.nan, 0.0, 1.0, "there were no requests")
    value = sum(found) / sum(counts)
    low, high = intervals.clustered_proportion_interval(found, counts)
    return _make_unbounded_estimate(value, high=1.0) if math.isnan(low) else Estimate(value, low, high)


def _ratio_to_change(limits: intervals.Interval, enough: bool, unit: str) -> Estimate:
    middle, low, high = (float(limit) - 1 for limit in limits)
    if not enough:
        return _make_unbounded_estimate(middle, unit, -1.0)
    if math.isnan(low):
        return Estimate(middle, -1.0, math.inf, f"the {unit} are identical, or one has no value")
    return Estimate(middle, low, high)


def estimate_paired_change(before: Values, after: Values) -> Estimate:
    """Estimate after ÷ before − 1 from paired rounds, in the same way as a run's summary does."""
    return _ratio_to_change(intervals.paired_ratio(before, after), len(before) >= MIN_ROUNDS, "rounds")


def estimate_unpaired_change(before: Values, after: Values, unit: str) -> Estimate:
    """Estimate after ÷ before − 1 from unpaired runs or trials."""
    return _ratio_to_change(
        intervals.unpaired_ratio(before, after), min(len(before), len(after)) >= MIN_ROUNDS, f"{unit} per side"
    )


def estimate_change_from_few_runs(before: Sequence[Values], after: Sequence[Values]) -> Estimate:
    """Estimate after ÷ before − 1 from each run's rounds, when there are too few runs to estimate run-to-run noise.

    That noise is assumed to be the largest of the noise between rounds, the noise observed between runs, and
    `MIN_RUN_NOISE`.
    """
    with np.errstate(divide="ignore", invalid="ignore"):
        sides = [[np.log(np.asarray(rounds, np.float64)) for rounds in side] for side in (before, after)]
    runs = [rounds for side in sides for rounds in side]
    if not all(np.isfinite(rounds).all() for rounds in runs):
        return Estimate(math.nan, -1.0, math.inf, "a round has no value")
    levels = [np.array([rounds.mean() for rounds in side]) for side in sides]
    middle = float(levels[1].mean() - levels[0].mean())
    if min(map(len, runs)) < MIN_ROUNDS:
        return _make_unbounded_estimate(math.expm1(middle), low=-1.0)
    freedom = sum(len(rounds) - 1 for rounds in runs)
    within = sum(rounds.var() * len(rounds) for rounds in runs) / freedom
    between = max(within, MIN_RUN_NOISE**2, *(side.var(ddof=1) for side in levels if len(side) > 1))
    squared = sum((between + within / len(rounds)) / len(side) ** 2 for side in sides for rounds in side)
    half = float(scipy.special.stdtrit(freedom, 1 - _TAIL_PROBABILITY)) * math.sqrt(squared)
    return Estimate(math.expm1(middle), math.expm1(middle - half), math.expm1(middle + half))
