"""Correction of confidence intervals when segments of one continuous recording serve as rounds (batch means).

A slow minute tends to follow a slow minute, so segments vary less than independent rounds would, and a t interval over
them is too narrow (A. M. Law, "Simulation Modeling and Analysis", chapter 9). To estimate the autocorrelation, each
segment is cut further into slices. `python -m benchmarks.pieces` measures the resulting coverage.
"""

import numpy as np
import numpy.typing as npt

SEGMENTS = 6
SLICES_PER_SEGMENT = 4
_MAX_CORRELATION = 0.97  # the cap on the estimated autocorrelation; at 1 the confidence interval would be infinite
# Add this many standard errors to the estimated autocorrelation, which is often too low if there are few slices.
_SAFETY_MARGIN = 0.5


def compute_interval_widening_factor(slices: npt.ArrayLike, segments: int) -> float:
    """Return the factor (at least 1) by which autocorrelation widens a t interval over the segments of one recording.

    `slices` has one value per time slice, and a segment consists of several slices.
    The factor is the true standard error divided by the one estimated from the segments, assuming that the slices
    follow an AR(1) process. Slices without a finite value are skipped.
    """
    values = np.asarray(slices, dtype=np.float64)
    values = values[np.isfinite(values)]
    n = len(values)
    if n < segments or np.ptp(values) <= 1e-9 * np.abs(values).max():
        return 1.0
    indexes = np.arange(n)
    correlations = _estimate_correlation(values) ** np.abs(indexes[:, None] - indexes)
    membership = (indexes * segments // n == np.arange(segments)[:, None]).astype(np.float64)
    means = membership / membership.sum(axis=1, keepdims=True)
    covariance = means @ correlations @ means.T
    true_variance = covariance.mean()
    estimated_variance = (np.trace(covariance) - segments * true_variance) / (segments - 1) / segments
    return max(1.0, float(np.sqrt(true_variance / estimated_variance)))


def _estimate_correlation(values: npt.NDArray[np.float64]) -> float:
    """Return a conservative estimate of the lag-1 autocorrelation of the slices.

    Noise in single slices hides part of the correlation, so it is also estimated from the means of pairs of slices.
    """
    pairs = values[: len(values) // 2 * 2].reshape(-1, 2).mean(axis=1)
    from_pairs = _lag1_autocorrelation(pairs) ** 0.5 if len(pairs) >= SEGMENTS else 0.0
    return min(_MAX_CORRELATION, max(_lag1_autocorrelation(values), from_pairs))


def _lag1_autocorrelation(values: npt.NDArray[np.float64]) -> float:
    """Estimate the lag-1 autocorrelation of a series, and add `_SAFETY_MARGIN` standard errors.

    The plain estimate is too low for a short series. The correction is from M. G. Kendall, Biometrika 41 (1954).
    """
    n, deviations = len(values), values - values.mean()
    observed = float(deviations[1:] @ deviations[:-1] / (deviations @ deviations)) if deviations.any() else 0.0
    return max(0.0, observed + (1 + 4 * observed) / n + _SAFETY_MARGIN * float(np.sqrt((1 - observed**2) / n)))
