"""Figures with the 95 % ranges by which thresholds are judged. Pure; `python -m benchmarks.verdicts` checks them.

Each function takes one value for each round. A range that the rounds do not give is all that the figure can be.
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
"""Where runs are too few to show how they scatter, they are taken to scatter by this much at least."""
_SKEWED = 1.6
"""A high percentile is made by the slowest rounds, which few rounds mostly lack: its upper limit is so many times as
far away, in logarithms. Chosen by simulation."""
_TAIL = (1 - CONFIDENCE) / 2

Values = Sequence[float]


class Ranged(NamedTuple):
    """A figure and its limits; `why` says what it takes to get a limit that is missing."""

    value: float
    low: float
    high: float
    why: str = ""

    @property
    def is_too_wide(self) -> bool:
        """Whether the interval of a rate or a latency reaches so far above the figure that it says nothing."""
        return math.isfinite(self.high) and self.high > 10 * self.value > 0


def exact(value: float) -> Ranged:
    return Ranged(value, value, value)


def _few(value: float, unit: str = "rounds", low: float = 0.0, high: float = math.inf) -> Ranged:
    return Ranged(value, low, high, f"a range takes {FEWEST} {unit}")


def mean(value: float, rounds: Values, unit: str = "rounds") -> Ranged:
    """`value` is that of all rounds pooled. It may lie off their mean, and takes the range along with it."""
    known = [each for each in rounds if math.isfinite(each)]
    if len(known) < FEWEST:
        return _few(value, unit)
    middle, low, high = map(float, intervals.mean(known))
    if math.isnan(low):
        return Ranged(value, 0.0, math.inf, f"the {unit} are all alike, and show no noise")
    return Ranged(value, low * min(1, value / middle), high * max(1, value / middle))


def rate(answers: Values, seconds: Values) -> Ranged:
    """Answers a second. At a constant rate every round has the same count, which is exact to within one."""
    value = sum(answers) / sum(seconds)
    found = mean(value, [count / time for count, time in zip(answers, seconds, strict=True)])
    if found.why and len(answers) >= FEWEST:
        return Ranged(value, max(0.0, value - 1 / min(seconds)), value + 1 / min(seconds))
    return found


def percentile(
    percent: float,
    rounds: Values,
    counts: Sequence[int],
    pooled: Callable[[Values], Values],
    slower: Callable[[float], Sequence[int]] | None,
) -> Ranged:
    """`rounds`: each one's percentile, of so many `counts`. `pooled` gives percentiles of all, and `slower` how many
    of each round took longer than a time, if that is known.

    The range covers two. One is that of the rounds' percentiles, which is too narrow where a single round makes the
    tail. The other comes from the range of the share of slower requests: R. S. Woodruff, "Confidence intervals for
    medians and other position measures", Journal of the American Statistical Association 47 (1952).
    """
    (value,) = pooled([percent])
    if sum(count > 0 for count in counts) < FEWEST or math.isnan(value):
        return _few(value)
    found = mean(value, rounds)
    low, high = (value, value) if found.why and slower else (found.low, found.high)
    if percent >= 90 and value > 0:
        high = value * (high / value) ** _SKEWED
    if slower:
        least, most = intervals.share_of_rounds(slower(value), counts)
        below, above = pooled([100 * (1 - most), 100 * (1 - least)])
        low, high = min(low, below), max(high, above)
    # With so few, not even the slowest is likely enough to lie beyond the percentile.
    if sum(counts) < (needed := intervals.trials_for(1 - percent / 100)):
        return Ranged(value, low, math.inf, f"an upper limit takes {needed:,} answers")
    return Ranged(value, low, high)


def share(found: Sequence[int], counts: Sequence[int]) -> Ranged:
    """Of requests. Errors come in bursts, so the scatter of the rounds counts, and not only their number."""
    if not sum(counts):
        return Ranged(math.nan, 0.0, 1.0, "there were no requests")
    value = sum(found) / sum(counts)
    low, high = intervals.share_of_rounds(found, counts)
    return _few(value, high=1.0) if math.isnan(low) else Ranged(value, low, high)


def _change(limits: intervals.Limits, enough: bool, unit: str) -> Ranged:
    middle, low, high = (float(each) - 1 for each in limits)
    if not enough:
        return _few(middle, unit, -1.0)
    if math.isnan(low):
        return Ranged(middle, -1.0, math.inf, f"the {unit} are all alike, or one has no figure")
    return Ranged(middle, low, high)


def change_in_pairs(before: Values, after: Values) -> Ranged:
    """after ÷ before − 1 in a typical round, as a run's answer has it."""
    return _change(intervals.ratio_of_pairs(before, after), len(before) >= FEWEST, "rounds")


def change_apart(before: Values, after: Values, unit: str) -> Ranged:
    """The same of runs or trials, which are not paired."""
    return _change(intervals.ratio(before, after), min(len(before), len(after)) >= FEWEST, f"{unit} a side")


def change_of_few_runs(before: Sequence[Values], after: Sequence[Values]) -> Ranged:
    """The same of the rounds of each run, where a side has too few runs to show the noise between runs.

    That noise is assumed: as large as that between rounds, as that seen between runs, and `BETWEEN_RUNS`.
    """
    with np.errstate(divide="ignore", invalid="ignore"):
        sides = [[np.log(np.asarray(rounds, np.float64)) for rounds in side] for side in (before, after)]
    runs = [rounds for side in sides for rounds in side]
    if not all(np.isfinite(rounds).all() for rounds in runs):
        return Ranged(math.nan, -1.0, math.inf, "a round has no figure")
    levels = [np.array([rounds.mean() for rounds in side]) for side in sides]
    middle = float(levels[1].mean() - levels[0].mean())
    if min(map(len, runs)) < FEWEST:
        return _few(math.expm1(middle), low=-1.0)
    freedom = sum(len(rounds) - 1 for rounds in runs)
    within = sum(rounds.var() * len(rounds) for rounds in runs) / freedom
    between = max(within, BETWEEN_RUNS**2, *(side.var(ddof=1) for side in levels if len(side) > 1))
    squared = sum((between + within / len(rounds)) / len(side) ** 2 for side in sides for rounds in side)
    half = float(scipy.special.stdtrit(freedom, 1 - _TAIL)) * math.sqrt(squared)
    return Ranged(math.expm1(middle), math.expm1(middle - half), math.expm1(middle + half))
