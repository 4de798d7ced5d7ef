"""The single definition of a percentile, used by tables, figures, verdicts and searches.

The q-th percentile of n sorted values is interpolated linearly at index q·(n−1)/100, as in numpy and k6. This is
definition 7 of R. J. Hyndman, Y. Fan, "Sample Quantiles in Statistical Packages", The American Statistician 50 (1996).
"""

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

FloatArray = npt.NDArray[np.float64]
IndexArray = npt.NDArray[np.int64]


def find_neighbour_indices(count: int, percents: Sequence[float]) -> tuple[IndexArray, FloatArray]:
    """Find the two sorted values between which each percentile (0 to 100) lies.

    `count` is the number of values, at least 1. Return all lower indices followed by all upper indices, and how far
    each percentile lies between its two values. For the median of 4 values, the result is ([1, 2], [0.5]).
    """
    ranks = np.asarray(percents, dtype=np.float64) / 100 * (count - 1)
    below = np.floor(ranks).astype(np.int64)
    return np.concatenate([below, np.minimum(below + 1, count - 1)]), ranks - below


def interpolate_percentiles(neighbour_values: npt.NDArray[np.floating], fractions: FloatArray) -> FloatArray:
    """Interpolate each percentile between its two neighbouring values, along the last axis.

    `find_neighbour_indices` returns `fractions` and the indices at which to read `neighbour_values`.
    """
    low, high = np.split(neighbour_values.astype(np.float64), 2, axis=-1)
    return np.asarray(low + (high - low) * fractions)


def percentiles(values: npt.ArrayLike, *percents: float) -> FloatArray:
    """Return the given percentiles (0 to 100) along the last axis; NaN if there are no values."""
    array = np.asarray(values)
    if not array.shape[-1]:
        return np.full((*array.shape[:-1], len(percents)), np.nan)
    indices, fractions = find_neighbour_indices(array.shape[-1], percents)
    return interpolate_percentiles(np.partition(array, indices, axis=-1)[..., indices], fractions)


def percentile(values: npt.ArrayLike, percent: float) -> float:
    """Return one percentile of a one-dimensional array; NaN if it is empty."""
    return float(percentiles(values, percent)[0])
