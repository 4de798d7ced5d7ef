"""Estimates of metrics with 95 % confidence intervals, from which the verdict on a threshold is decided.

The functions are pure and take one value per round. If no interval can be computed, they return the metric's whole
range, such as 0 to infinity. `python -m benchmarks.verdicts` measures the intervals' coverage.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import scipy

from labkit.analysis.statistics import intervals
from labkit.analysis.statistics.intervals import CONFIDENCE, MIN_ROUNDS

MIN_RUN_NOISE = 0.1
"""With too few runs to estimate their relative standard deviation, it is assumed to be at least this."""
_TAIL_STRETCH = 1.6
"""For p90 and above, the distance from an estimate to its upper confidence limit is multiplied by this factor.

A high percentile is dominated by the slowest rounds, which a small sample usually misses. The factor applies on the log
scale, and was chosen by simulation.
"""
_TAIL_PROBABILITY = (1 - CONFIDENCE) / 2
_MIN_SPEED = 0.01  # CPU time is counted in ticks, so the share of other programs can be rounded up to all cores

Values = Sequence[float]


class Estimate(NamedTuple):
    """A value with its confidence interval. If the interval is unbounded, `why` gives the reason."""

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
    """Attach a confidence interval to `value`, a metric that was computed over the requests of all rounds.

    The interval is that of the mean of the per-round values in `rounds`. `value` may differ from that mean, so the
    interval is stretched to cover it: the limit on the same side of the mean as `value` is multiplied by `value` ÷
    mean.
    """
    known = [result for result in rounds if math.isfinite(result)]
    if len(known) < MIN_ROUNDS:
        return _make_unbounded_estimate(value, unit)
    mean, low, high = map(float, intervals.mean_with_interval(known))
    if math.isnan(low):
        return Estimate(value, 0.0, math.inf, f"the {unit} are identical, so their noise is unknown")
    return Estimate(value, low * min(1, value / mean), high * max(1, value / mean))


def estimate_throughput(responses: Values, seconds: Values) -> Estimate:
    """Estimate responses per second.

    At a constant offered rate, all rounds may have the same count, and zero variance gives no t interval. The interval
    is then ± one response per round.
    """
    value = sum(responses) / sum(seconds)
    estimate = estimate_mean(value, [count / time for count, time in zip(responses, seconds, strict=True)])
    if estimate.why and len(responses) >= MIN_ROUNDS:
        return Estimate(value, max(0.0, value - 1 / min(seconds)), value + 1 / min(seconds))
    return estimate


def estimate_percentile(
    percent: float,
    rounds: Values,
    counts: Sequence[int],
    pooled_percentiles: Callable[[Values], Values],
    count_slower: Callable[[float], Sequence[int]] | None,
) -> Estimate:
    """Estimate a latency percentile.

    `rounds` holds each round's percentile, and `counts` each round's number of requests. The function
    `pooled_percentiles` computes percentiles over the requests of all rounds. `count_slower`, if available, returns for
    each round how many requests exceeded a given latency.

    The result is the union of two confidence intervals. The first comes from the rounds' percentiles, and is too narrow
    if a single round contains most slow requests. The second estimates the fraction of requests slower than the
    percentile, and converts that fraction's confidence limits to latencies: R. S. Woodruff, "Confidence intervals for
    medians and other position measures", Journal of the American Statistical Association 47 (1952).
    """
    (value,) = pooled_percentiles([percent])
    if sum(count > 0 for count in counts) < MIN_ROUNDS or math.isnan(value):
        return _make_unbounded_estimate(value)
    estimate = estimate_mean(value, rounds)
    low, high = (value, value) if estimate.why and count_slower else (estimate.low, estimate.high)
    if percent >= 90 and value > 0:
        high = value * (high / value) ** _TAIL_STRETCH
    if count_slower:
        min_share, max_share = intervals.clustered_proportion_interval(count_slower(value), counts)
        below, above = pooled_percentiles([100 * (1 - max_share), 100 * (1 - min_share)])
        low, high = min(low, below), max(high, above)
    # A high percentile needs enough requests for an upper limit. With too few, even the slowest request may be faster
    # than the true percentile.
    if sum(counts) < (needed := intervals.count_trials_to_rule_out(1 - percent / 100)):
        return Estimate(value, low, math.inf, f"an upper limit needs {needed:,} responses")
    return Estimate(value, low, high)


def estimate_proportion(events: Sequence[int], counts: Sequence[int]) -> Estimate:
    """Estimate a share of requests, such as errors. Errors come in bursts, so the CI uses between-round variance."""
    if not sum(counts):
        return Estimate(math.nan, 0.0, 1.0, "there were no requests")
    value = sum(events) / sum(counts)
    low, high = intervals.clustered_proportion_interval(events, counts)
    return _make_unbounded_estimate(value, high=1.0) if math.isnan(low) else Estimate(value, low, high)


def convert_ratio_to_change(limits: intervals.Interval, has_enough_values: bool, unit: str) -> Estimate:
    """Convert a ratio and its confidence interval to a relative change, which is unbounded if the limits are NaN."""
    change, low, high = (float(limit) - 1 for limit in limits)
    if not has_enough_values:
        return _make_unbounded_estimate(change, unit, -1.0)
    if math.isnan(low):
        return Estimate(change, -1.0, math.inf, f"the {unit} are identical, or one has no value")
    return Estimate(change, low, high)


def widen_change(change: Estimate, before_share: float, after_share: float, *, is_rate: bool) -> Estimate:
    """Widen a relative change by the shares of the cores that other programs took from baseline and candidate.

    Without a share s of the cores, a rate may have fallen to (1 − s) times its value, and a time may have risen by the
    inverse. Other programs never improve a result, so each share moves only one confidence limit.
    """
    before_speed, after_speed = (max(1 - share, _MIN_SPEED) for share in (before_share, after_share))
    down, up = (before_speed, after_speed) if is_rate else (after_speed, before_speed)
    return change._replace(low=(1 + change.low) * down - 1, high=(1 + change.high) / up - 1)


def estimate_paired_change(before: Values, after: Values, pooled: Values = (), widened_by: float = 1.0) -> Estimate:
    """Estimate after ÷ before − 1 from paired rounds, in the same way as a run's summary does.

    `pooled` holds the two figures over all rounds; by default they are the geometric means of the rounds.
    """
    pooled = pooled or [intervals.geometric_mean(before), intervals.geometric_mean(after)]
    limits = intervals.pooled_ratio(before, after, pooled, widened_by)
    return convert_ratio_to_change(limits, len(before) >= MIN_ROUNDS, "rounds")


def estimate_unpaired_change(before: Values, after: Values, unit: str) -> Estimate:
    """Estimate after ÷ before − 1 from unpaired runs or trials."""
    limits, count = intervals.unpaired_ratio(before, after), min(len(before), len(after))
    return convert_ratio_to_change(limits, count >= MIN_ROUNDS, f"{unit} each of baseline and candidate")


def estimate_change_from_few_runs(before: Sequence[Values], after: Sequence[Values]) -> Estimate:
    """Estimate after ÷ before − 1 from each run's rounds, when there are too few runs to estimate run-to-run noise.

    The standard deviation between runs is taken as the largest of three values: the one between rounds, the one
    observed between the few runs, and `MIN_RUN_NOISE`.
    """
    with np.errstate(divide="ignore", invalid="ignore"):
        groups = [[np.log(np.asarray(rounds, np.float64)) for rounds in group] for group in (before, after)]
    runs = [rounds for group in groups for rounds in group]
    if not all(np.isfinite(rounds).all() for rounds in runs):
        return Estimate(math.nan, -1.0, math.inf, "a round has no value")
    run_means = [np.array([rounds.mean() for rounds in group]) for group in groups]
    log_ratio = float(run_means[1].mean() - run_means[0].mean())
    if min(map(len, runs)) < MIN_ROUNDS:
        return _make_unbounded_estimate(math.expm1(log_ratio), low=-1.0)
    half_width = _compute_few_runs_half_width(groups, run_means)
    return Estimate(math.expm1(log_ratio), math.expm1(log_ratio - half_width), math.expm1(log_ratio + half_width))


def _compute_few_runs_half_width(
    groups: Sequence[Sequence[intervals.Vector]], run_means: Sequence[intervals.Vector]
) -> float:
    """Return half the width of the interval on the log scale. `groups` holds the logarithms of each run's rounds."""
    runs = [rounds for group in groups for rounds in group]
    degrees_of_freedom = sum(len(rounds) - 1 for rounds in runs)
    round_variance = sum(rounds.var() * len(rounds) for rounds in runs) / degrees_of_freedom
    run_variance = max(round_variance, MIN_RUN_NOISE**2, *(group.var(ddof=1) for group in run_means if len(group) > 1))
    squared_error = sum(
        (run_variance + round_variance / len(rounds)) / len(group) ** 2 for group in groups for rounds in group
    )
    return float(scipy.special.stdtrit(degrees_of_freedom, 1 - _TAIL_PROBABILITY)) * math.sqrt(squared_error)
