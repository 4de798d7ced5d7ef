"""Conclusions from the range of a log's time segments, where their confidence interval is too wide to give one.

A trend within a log, such as a ramp-up, looks like strong autocorrelation. `batch_means` then widens the interval until
it includes no change, even if one log is ten times as fast as the other.
"""

from collections.abc import Sequence
from typing import Literal

import numpy as np

from labkit.analysis.statistics import intervals

SegmentPairs = Literal["all", "same position"]
"""Which segments of two logs are compared: each with each, or the first with the first and so on."""
MIN_LEADS: dict[SegmentPairs, float] = {"all": 1.5, "same position": 3.0}
"""The factor by which one log must be faster in every pair of segments. Drift alone rarely causes such a lead.

During a ramp-up, a log's figures can pass through those of a much slower log, so only equal positions show the lead.
"""
BySegment = Sequence[Sequence[float]]
"""A figure in each segment of the baseline, and in each segment of the candidate."""


def find_separating_pairs(rates: BySegment, latencies: BySegment) -> SegmentPairs | None:
    """Return the pairs in all of which the same log leads by `MIN_LEADS` in throughput and in latency, if any."""
    for pairs, lead in MIN_LEADS.items():
        if pairs == "same position" and len(rates[0]) != len(rates[1]):
            continue
        rate_gains, latency_gains = _compute_ratios(rates, pairs), _compute_ratios(latencies[::-1], pairs)
        gains = np.concatenate([rate_gains, latency_gains])
        if len(latency_gains) >= intervals.MIN_ROUNDS and (gains.min() >= lead or gains.max() <= 1 / lead):
            return pairs
    return None


def compute_change_range(values: BySegment, pairs: SegmentPairs, change: float) -> tuple[float, float]:
    """Return the lowest and highest of the pairs' relative changes and of `change`, the one over all requests."""
    ratios = _compute_ratios(values, pairs)
    changes = np.append(ratios[np.isfinite(ratios) & (ratios > 0)] - 1, change)
    return float(changes.min()), float(changes.max())


def _compute_ratios(values: BySegment, pairs: SegmentPairs) -> intervals.Vector:
    """Return candidate ÷ baseline for each pair of segments, except where a segment has no value or both have 0."""
    before, after = (np.asarray(log, dtype=np.float64) for log in values)
    with np.errstate(divide="ignore", invalid="ignore"):
        ratios = np.divide.outer(after, before) if pairs == "all" else after / before
    return np.asarray(ratios[~np.isnan(ratios)])
