"""Least-squares fitting of a model to measured throughput, with a goodness-of-fit test."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import scipy  # submodules load lazily, which matters because few reports fit a curve

from labkit.analysis.statistics.intervals import CONFIDENCE, Vector

MISFIT_TOLERANCE = 0.10
"""A model may always deviate from the measurement by this fraction, because models are only approximate."""
MAX_MISFIT = 0.25
"""The largest relative error that is accepted, however noisy the rounds are. A higher limit would pass wrong models."""


@dataclass(frozen=True, kw_only=True)
class FitQuality:
    """The goodness of fit of a model.

    - `intervals`: parameter -> its 95 % confidence interval (low, high).
    - `relative_errors`: x value (such as a number of users) -> the model's relative error there, against the
      geometric mean of the rounds.
    - `noise_margin`: the largest relative error that noise between rounds can explain (95 %, simultaneous for all
      points); 0 with only one round.
    """

    intervals: dict[str, tuple[float, float]]
    relative_errors: dict[float, float]
    noise_margin: float

    @property
    def has_finite_intervals(self) -> bool:
        """Whether the data determine all parameters, so that every confidence interval is finite."""
        return all(math.isfinite(limit) for limits in self.intervals.values() for limit in limits)

    @property
    def tolerance(self) -> float:
        """The largest relative error at which the model still fits. It grows with the noise between rounds."""
        return max(MISFIT_TOLERANCE, min(self.noise_margin, MAX_MISFIT))

    @property
    def is_good_fit(self) -> bool:
        """Whether the parameters are determined and the model is within tolerance at every measured point.

        The test uses the predicted throughput, because that is what readers take from the model. R² would not do: it is
        high for a wrong curve through a steep rise, and low for a correct curve through flat data.
        """
        return self.has_finite_intervals and abs(self.relative_errors[self.worst_point]) <= self.tolerance

    @property
    def worst_point(self) -> float:
        """The measured point with the largest relative error."""
        return max(self.relative_errors, key=lambda at: abs(self.relative_errors[at]))


def fit_curve(
    law: Callable[..., Vector], start: Mapping[str, tuple[float, float]], at: Sequence[float], measured: Sequence[float]
) -> tuple[list[float], FitQuality]:
    """Fit the model `law(x, *parameters)` to the throughputs `measured` at the x values `at`, such as user counts.

    Return the parameters, which are never negative, and the goodness of fit. The fit minimizes relative errors. `start`
    maps each parameter's name to (initial value, typical magnitude); the optimizer needs the magnitudes because they
    differ widely. Points without a positive throughput are dropped: their relative error is infinite, and a block
    without responses says nothing about the model.

    Confidence intervals are Wald intervals (estimate ± t · standard error) truncated at 0, and infinite for a parameter
    that the data do not determine. Raises ValueError unless there are more distinct points than parameters.
    """
    n, x = np.asarray(at, dtype=np.float64), np.asarray(measured, dtype=np.float64)
    n, x = n[x > 0], x[x > 0]
    if (distinct_points := len(np.unique(n))) <= len(start):
        raise ValueError(
            f"{len(start)} parameters need at least {len(start) + 1} different points, not {distinct_points}"
        )
    initial, scale = np.array(list(start.values())).T
    scaled_values, covariance = scipy.optimize.curve_fit(
        lambda at, *theta: law(at, *(np.asarray(theta) * scale)),
        n,
        x,
        p0=initial / scale,
        sigma=x,
        bounds=(0, np.inf),
        max_nfev=20_000,
        ftol=1e-5,  # near a flat minimum, a tighter tolerance takes minutes and does not visibly change the curve
    )
    values = scaled_values * scale
    margin = scipy.special.stdtrit(len(x) - len(start), (1 + CONFIDENCE) / 2) * np.sqrt(np.diag(covariance)) * scale
    limits = {
        name: (max(float(value - m), 0.0), float(value + m))
        for name, value, m in zip(start, values, margin, strict=True)
    }
    relative_errors, noise_margin = _compute_fit_errors(n, np.log(x), np.log(law(n, *values)))
    return values.tolist(), FitQuality(intervals=limits, relative_errors=relative_errors, noise_margin=noise_margin)


def _compute_fit_errors(n: Vector, measured: Vector, predicted: Vector) -> tuple[dict[float, float], float]:
    """Return `FitQuality`'s `relative_errors` and `noise_margin`. `measured` and `predicted` are log throughputs."""
    levels = np.unique(n)
    means = {float(level): float(measured[n == level].mean()) for level in levels}
    relative_errors = {level: float(np.expm1(predicted[n == level].mean() - mean)) for level, mean in means.items()}
    degrees_of_freedom = len(n) - len(levels)
    if not degrees_of_freedom:
        return relative_errors, 0.0
    residuals = measured - np.array([means[float(level)] for level in n])
    min_rounds = min(int((n == level).sum()) for level in levels)
    error = math.sqrt(float(residuals @ residuals) / degrees_of_freedom / min_rounds)
    quantile = 1 - (1 - CONFIDENCE) / (2 * len(levels))  # Bonferroni correction over all points
    return relative_errors, float(np.expm1(scipy.special.stdtrit(degrees_of_freedom, quantile) * error))
