"""Percentiles of latencies that are not all in memory: exact two-pass selection, and pooling of summaries.

The first pass counts the values per bucket. The second counts each distinct value, but only in the few buckets that
contain a requested percentile. See J. I. Munro, M. S. Paterson, "Selection and Sorting with Limited Storage",
Theoretical Computer Science 12 (1980). A value's bucket is the upper 18 bits of its float32 form, which preserve the
order of non-negative numbers.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from labkit.results.schema import GeneratorSummary

Float32Array = npt.NDArray[np.float32]

_LOW_BITS = 14
_LOW_MASK = (1 << _LOW_BITS) - 1
_BUCKET_OFFSET = int(np.float32(2.0**-21).view(np.uint32)) >> _LOW_BITS
"""This is subtracted from a value's upper bits to get its bucket number, so that 2 ** -21 falls into bucket 0.

The smallest positive latency (1 ns = 1e-6 ms) is larger than that, so bucket 0 holds only the value 0.
"""
BUCKET_COUNT = (int(np.float32(2.0**31).view(np.uint32)) >> _LOW_BITS) - _BUCKET_OFFSET

# Load generator summaries can be pooled only if each lists a percentile at least every 1 % (p0, p1, p2, …).
_MAX_PERCENT_GAP = 1.0


@dataclass(frozen=True)
class BucketCounts:
    """A sparse histogram: the number of values in each non-empty bucket. A bucket is at most 0.2 % wide."""

    buckets: npt.NDArray[np.uint16]
    counts: npt.NDArray[np.uint32]

    @classmethod
    def from_values(cls, values: Float32Array) -> BucketCounts:
        """Build the histogram of `values`, which must be between 0 and 2 ** 31 (24 days, for a latency in ms)."""
        return cls._from_dense(np.bincount(_assign_buckets(values), minlength=BUCKET_COUNT))

    @classmethod
    def merge(cls, histograms: Iterable[BucketCounts]) -> BucketCounts:
        return cls._from_dense(np.sum([histogram.to_dense() for histogram in histograms], axis=0))

    @classmethod
    def _from_dense(cls, dense: npt.NDArray[np.int64]) -> BucketCounts:
        buckets = np.flatnonzero(dense)
        return cls(buckets.astype(np.uint16), dense[buckets].astype(np.uint32))

    def to_dense(self) -> npt.NDArray[np.int64]:
        counts = np.zeros(BUCKET_COUNT, np.int64)
        counts[self.buckets] = self.counts
        return counts


def _assign_buckets(values: Float32Array) -> npt.NDArray[np.intp]:
    upper = (values.view(np.uint32) >> _LOW_BITS).astype(np.intp)
    return np.maximum(upper - _BUCKET_OFFSET, 0)


class RankSelector:
    """The second pass of the two-pass selection: finds the values at given ranks, where rank 0 is the smallest value.

    `counts` is the histogram from the first pass. Pass every value to `add` once, in any order and in chunks of any
    size. Then call `get_selected_values`.
    """

    def __init__(self, counts: BucketCounts, ranks: npt.NDArray[np.int64]) -> None:
        dense = counts.to_dense()
        cumulative = np.cumsum(dense)
        self._buckets = np.searchsorted(cumulative, ranks, side="right")
        self._bucket_ranks = ranks - (cumulative[self._buckets] - dense[self._buckets])  # the rank within its bucket
        selected_buckets, self._row_of_rank = np.unique(self._buckets, return_inverse=True)
        self._row_of_bucket = np.full(BUCKET_COUNT, -1, np.intp)
        self._row_of_bucket[selected_buckets] = np.arange(len(selected_buckets))
        self._low_bit_counts = np.zeros((len(selected_buckets), _LOW_MASK + 1), np.uint32)

    def add(self, values: Float32Array) -> None:
        row = self._row_of_bucket[_assign_buckets(values)]
        inside = row >= 0
        low = values.view(np.uint32)[inside] & _LOW_MASK
        np.add.at(self._low_bit_counts.reshape(-1), row[inside] * (_LOW_MASK + 1) + low, 1)

    def get_selected_values(self) -> Float32Array:
        """Return the selected values, in the order of the ranks given."""
        bits = np.zeros(len(self._buckets), np.uint32)
        for i, (row, rank) in enumerate(zip(self._row_of_rank, self._bucket_ranks, strict=True)):
            low = int(np.searchsorted(np.cumsum(self._low_bit_counts[row]), rank, side="right"))
            bits[i] = 0 if self._buckets[i] == 0 else (int(self._buckets[i]) + _BUCKET_OFFSET) << _LOW_BITS | low
        return bits.view(np.float32)


def percentiles_from_summaries(reports: Sequence[GeneratorSummary], percents: Sequence[float]) -> list[float]:
    """Return pooled latency percentiles in ms from load generator summaries; NaN where they cannot be derived.

    A single summary provides the percentiles that it lists. Several summaries can be pooled only if each lists a
    percentile at least every 1 % (p0, p1, p2, …). Each is then interpolated linearly to a cumulative distribution, and
    the weighted mean of these distributions is inverted.
    """
    summaries = [summary for summary in reports if summary.percentiles_ms]
    if not summaries:
        return [np.nan] * len(percents)
    if not all(_has_dense_percentiles(summary) for summary in summaries):
        listed = summaries[0].percentiles_ms if len(summaries) == 1 else {}
        return [listed.get(f"{percent:g}", np.nan) for percent in percents]
    curves = [_extract_percentile_curve(summary) for summary in summaries]
    times = np.unique(np.concatenate([latency for _, latency in curves]))
    shares = [np.interp(times, latency, share, left=0) for share, latency in curves]
    pooled = np.average(shares, axis=0, weights=[summary.successes for summary in summaries])
    return [float(value) for value in np.interp(percents, pooled, times)]


def _extract_percentile_curve(summary: GeneratorSummary) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]:
    """Return a summary's percentiles as two ascending arrays, such as [50, 90, 99] and their latencies in ms."""
    points = np.array(sorted((float(percent), latency) for percent, latency in summary.percentiles_ms.items()))
    return points[:, 0], points[:, 1]


def _has_dense_percentiles(summary: GeneratorSummary) -> bool:
    percents, _ = _extract_percentile_curve(summary)
    # p0 is missing if a step of the clock made it negative.
    return percents[-1] == 100 and bool(np.diff(percents, prepend=0).max() <= _MAX_PERCENT_GAP)
