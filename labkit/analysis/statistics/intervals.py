"""95 % confidence intervals for small samples: proportions, means, medians and ratios, and an early stopping rule.

Measurements in rounds use Student's t with one value per round: Student, "The probable error of a mean", Biometrika 6
(1908). Ratios are analysed as logarithms, so doubling and halving are equally far from no change, and their average is
a geometric mean. There is no interval, and so no conclusion, for fewer than `MIN_ROUNDS` values, or for identical
values, whose zero variance says nothing about the uncertainty. docs/statistics.md shows the measured coverage.

Functions that accept arrays take one sample, or several samples along the last axis.
"""

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import scipy  # submodules load lazily

CONFIDENCE = 0.95
MIN_ROUNDS = 3
"""A confidence interval needs this many rounds or runs. With fewer it is very wide, and assumes Gaussian noise."""

_QUANTILE = (1 + CONFIDENCE) / 2
_QUANTILE_FOR_MEAN = 0.98
"""The t quantile for the interval of a mean, which gives a nominal 96 % interval instead of 95 %.

A small sample may miss the tail of a skewed distribution. With this quantile, actual coverage is 93 to 96 %.
"""
_MIN_HALF_WIDTH = 1e-9
"""On the log scale, an interval narrower than this is only rounding error."""

Vector = npt.NDArray[np.float64]
Interval = tuple[Vector, Vector, Vector]
"""An estimate and its confidence limits: (estimate, low, high). They are arrays if several samples were passed."""

MIN_ROUNDS_TO_STOP = 6
EARLY_STOP_WIDENING = 1.1  # Intervals are widened by this factor after early stopping; see `can_stop_early`.


def proportion_upper_bound(events: int, trials: int) -> float:
    """Return the exact one-sided (Clopper–Pearson) upper bound of the proportion events / trials; 1 without trials.

    With no event it is 1 − 0.05^(1/n) at 95 %, about 3/n (the rule of three). See C. J. Clopper, E. S. Pearson, "The
    use of confidence or fiducial limits illustrated in the case of the binomial", Biometrika 26 (1934).
    """
    if events >= trials:
        return 1.0
    return float(scipy.special.betaincinv(events + 1, trials - events, CONFIDENCE))


def proportion_interval(events: float, trials: float) -> tuple[float, float]:
    """Return the exact two-sided (Clopper–Pearson) interval of events / trials; (0, 1) without trials.

    It assumes that the trials are independent.
    """
    low = float(scipy.special.betaincinv(events, trials - events + 1, 1 - _QUANTILE)) if events else 0.0
    high = float(scipy.special.betaincinv(events + 1, trials - events, _QUANTILE)) if events < trials else 1.0
    return low, high


def clustered_proportion_interval(events: Sequence[int], trials: Sequence[int]) -> tuple[float, float]:
    """Return the confidence interval of a pooled proportion when trials within a round are correlated.

    The variance between rounds gives an effective sample size, capped at the actual number of trials, which is passed
    to `proportion_interval`: E. L. Korn, B. I. Graubard, "Confidence intervals for proportions with small expected
    number of positive counts estimated from survey data", Survey Methodology 24 (1998). A proportion of 0 or 1 has no
    variance and gets the plain interval. Otherwise the limits are NaN if fewer than `MIN_ROUNDS` rounds have trials.
    """
    counts, sizes = np.asarray(events, dtype=np.float64), np.asarray(trials, dtype=np.float64)
    rounds, total = int((sizes > 0).sum()), float(sizes.sum())
    if not 0 < counts.sum() < total:
        return proportion_interval(float(counts.sum()), total)
    if rounds < MIN_ROUNDS:
        return np.nan, np.nan
    proportion = counts.sum() / total
    squared_error = rounds / (rounds - 1) * ((counts - proportion * sizes) ** 2).sum() / total**2
    t_correction = (
        float(scipy.special.stdtrit(total - 1, _QUANTILE) / scipy.special.stdtrit(rounds - 1, _QUANTILE)) ** 2
    )
    effective_size = (
        min(total, t_correction * proportion * (1 - proportion) / squared_error) if squared_error else total
    )
    return proportion_interval(proportion * effective_size, effective_size)


def count_trials_to_rule_out(share: float) -> int:
    """Return how many trials without an event are needed to show that the event's probability is below `share`.

    After that many trials, the upper limit of the probability's 95 % confidence interval is below `share`.
    """
    return math.ceil(math.log(1 - _QUANTILE) / math.log1p(-share))


def binomial_upper_quantile(trials: int, share: float = 1 - CONFIDENCE, surprise: float = 0.01) -> int:
    """Return the smallest count k with P(X > k) ≤ `surprise`, where X ~ Binomial(`trials`, `share`)."""
    cdf = scipy.special.bdtr(np.arange(trials + 1), trials, share)
    return int(np.searchsorted(cdf, 1 - surprise))


def mean_with_interval(values: npt.ArrayLike) -> Interval:
    """Return means along the last axis with their confidence intervals.

    The interval is mean · exp(± t · standard error / mean), that is Student's t for the logarithm of the mean, because
    rates and times are positive and their noise is usually skewed: W. Q. Meeker, L. A. Escobar, "Statistical Methods
    for Reliability Data" (1998), chapter 7. It uses the 96 % quantile, because the 95 % one has only 92 % coverage when
    some of a few rounds are much slower than the others; see docs/statistics.md.

    The limits are NaN for fewer than `MIN_ROUNDS` values, for identical values, or if the mean is not positive.
    """
    sample = np.asarray(values, dtype=np.float64)
    estimate = _mean_or_nan(sample)
    positive = np.where(estimate > 0, estimate, np.nan)
    factor = np.exp(_nan_if_zero(_t_interval_half_width(sample, _QUANTILE_FOR_MEAN) / positive))
    return estimate, positive / factor, positive * factor


def median_with_interval(values: npt.ArrayLike) -> Interval:
    """Return medians along the last axis with distribution-free confidence intervals.

    The limits are order statistics whose ranks follow from the binomial distribution: W. J. Conover, "Practical
    Nonparametric Statistics" (1999), section 3.2. They are NaN for fewer than six values.
    """
    sample = np.sort(np.asarray(values, dtype=np.float64), axis=-1)
    n = sample.shape[-1]
    outside = int((scipy.special.bdtr(np.arange(n), n, 0.5) <= 1 - _QUANTILE).sum())
    if not outside:
        nans = np.full(sample.shape[:-1], np.nan)
        return np.median(sample, axis=-1) if n else nans, nans, nans
    return np.median(sample, axis=-1), sample[..., outside - 1], sample[..., n - outside]


def paired_ratio(before: npt.ArrayLike, after: npt.ArrayLike) -> Interval:
    """Return the geometric mean of after ÷ before along the last axis, with its confidence interval.

    Values at the same index come from the same round. The interval is Student's t on the log ratios, so noise that
    affects the whole round cancels. The result is NaN if a value is not positive. The limits are also NaN for fewer
    than `MIN_ROUNDS` pairs, or for identical ratios.
    """
    return geometric_mean_with_interval(np.exp(_log_or_nan(after) - _log_or_nan(before)))


def ratios_to_baseline(values: npt.ArrayLike, *, at_once: bool = True) -> Interval:
    """Return the geometric mean ratio of each condition to the first one, with confidence intervals.

    `values` has the shape (…, rounds, conditions), with NaN for missing values. If leading axes hold several samples,
    all samples must lack the same values. The results have the shape (…, conditions − 1). The intervals have 95 %
    simultaneous coverage. With `at_once=False` each has 95 % by itself. That is enough for a statement such as "no
    ratio exceeds 1.1", which is made only if every interval supports it.

    The model is log(value) = round effect + condition effect + noise of equal variance, fitted by least squares
    (randomised blocks: R. A. Fisher, "The Design of Experiments", 1935). The variance is pooled over all conditions, so
    even a few rounds give (rounds − 1) · (conditions − 1) degrees of freedom for Student's t. The 5 % error rate is
    split among the ratios: O. J. Dunn, "Multiple comparisons among means", Journal of the American Statistical
    Association 56 (1961).

    The result is NaN if a value is not positive, or if a condition shares fewer than `MIN_ROUNDS` rounds with the
    first. The limits are also NaN if the variance is zero.
    """
    table = np.asarray(values, dtype=np.float64)
    measured = np.asarray(~np.isnan(table).all(axis=tuple(range(table.ndim - 2))))
    logarithms, (rounds, conditions) = _log_or_nan(table)[..., measured], np.nonzero(measured)
    by_round = rounds[:, None] == np.arange(len(measured))
    by_condition = conditions[:, None] == np.arange(measured.shape[1])
    design = np.hstack([by_round, by_condition[:, 1:]]).astype(np.float64)
    pseudo_inverse = np.linalg.pinv(design)
    effects = logarithms @ pseudo_inverse.T
    residuals = logarithms - effects @ design.T
    degrees_of_freedom = len(design) - int(np.linalg.matrix_rank(design))
    has_enough_rounds = (measured[:, 1:] & measured[:, :1]).sum(axis=0) >= MIN_ROUNDS
    estimate = np.where(has_enough_rounds, effects[..., len(measured) :], np.nan)
    error = np.sqrt(
        (residuals**2).sum(axis=-1, keepdims=True)
        / max(degrees_of_freedom, 1)
        * (pseudo_inverse**2).sum(axis=1)[len(measured) :]
    )
    quantile = 1 - (1 - _QUANTILE) / (max(len(has_enough_rounds), 1) if at_once else 1)
    half_width = _nan_if_zero(scipy.special.stdtrit(max(degrees_of_freedom, 1), quantile) * error)
    return np.exp(estimate), np.exp(estimate - half_width), np.exp(estimate + half_width)


def geometric_mean(values: npt.ArrayLike) -> float:
    """Return the geometric mean, or the arithmetic mean if a value is not positive. NaN values are ignored."""
    sample = np.asarray(values, dtype=np.float64)
    sample = sample[~np.isnan(sample)]
    if len(sample) < 2:
        return float(sample[0]) if len(sample) else math.nan
    return float(np.exp(np.log(sample).mean()) if (sample > 0).all() else sample.mean())


def geometric_mean_with_interval(values: npt.ArrayLike) -> Interval:
    """Return geometric means along the last axis, with Student's t intervals on the log scale.

    The result is NaN if a value is not positive. The limits are also NaN for fewer than `MIN_ROUNDS` values, or for
    identical values.
    """
    logarithms = _log_or_nan(values)
    estimate, half_width = _mean_or_nan(logarithms), _nan_if_zero(_t_interval_half_width(logarithms))
    return np.exp(estimate), np.exp(estimate - half_width), np.exp(estimate + half_width)


def unpaired_ratio(before: npt.ArrayLike, after: npt.ArrayLike) -> Interval:
    """Return the ratio after ÷ before of the geometric means of two independent samples, with Welch's interval.

    The samples lie along the last axis and may differ in size and variance: B. L. Welch, "The generalization of
    'Student's' problem when several different population variances are involved", Biometrika 34 (1947). The result is
    NaN if a value is not positive. The limits are also NaN if a sample has fewer than `MIN_ROUNDS` values, or if both
    have zero variance.
    """
    a, b = _log_or_nan(before), _log_or_nan(after)
    estimate = np.asarray(b.mean(axis=-1) - a.mean(axis=-1))
    if min(a.shape[-1], b.shape[-1]) < MIN_ROUNDS:
        return np.exp(estimate), np.full_like(estimate, np.nan), np.full_like(estimate, np.nan)
    squared_errors = [_squared_standard_error(sample) for sample in (a, b)]
    parts = sum(error**2 / (sample.shape[-1] - 1) for error, sample in zip(squared_errors, (a, b), strict=True))
    error = squared_errors[0] + squared_errors[1]
    degrees_of_freedom = np.divide(error**2, parts, out=np.ones_like(error), where=error > 0)
    half_width = _nan_if_zero(np.asarray(scipy.special.stdtrit(degrees_of_freedom, _QUANTILE) * np.sqrt(error), float))
    return np.exp(estimate), np.exp(estimate - half_width), np.exp(estimate + half_width)


def widen_interval(limits: Interval, factor: float) -> Interval:
    """Multiply an interval's width on the log scale by `factor`, to allow for correlated rounds or early stopping."""
    estimate, low, high = limits
    if factor == 1:
        return limits
    return estimate, estimate * (low / estimate) ** factor, estimate * (high / estimate) ** factor


def move_estimate(limits: Interval, estimate: npt.ArrayLike) -> Interval:
    """Replace an interval's estimate, and extend the interval by the same factor in the direction of the move.

    An interval from `paired_ratio` surrounds the geometric mean of the rounds' ratios. The ratio of two figures over
    all requests is usually close to that mean, but one round with a stall can determine a p99. The result covers both.
    """
    middle, low, high = limits
    moved = np.asarray(estimate, dtype=np.float64)
    return moved, low * np.minimum(1, moved / middle), high * np.maximum(1, moved / middle)


def pooled_rate_with_interval(rates: npt.ArrayLike, seconds: npt.ArrayLike | None) -> Interval:
    """Return the rate over all rounds, with a confidence interval. Without `seconds`, rounds have equal weight."""
    weights = None if seconds is None else np.asarray(seconds, dtype=np.float64)
    return move_estimate(mean_with_interval(rates), np.average(np.asarray(rates, dtype=np.float64), weights=weights))


def pooled_ratio(
    before: npt.ArrayLike, after: npt.ArrayLike, pooled: Sequence[float], widened_by: float = 1
) -> Interval:
    """Return the ratio of a candidate's figure to a baseline's, with a confidence interval from their paired rounds.

    `pooled` holds the baseline's and the candidate's figure over all rounds. `before` and `after` hold the figure of
    each round. See `paired_ratio`, `widen_interval` and `move_estimate`.
    """
    ratio = pooled[1] / pooled[0] if pooled[0] > 0 and pooled[1] > 0 else math.nan
    return move_estimate(widen_interval(paired_ratio(before, after), widened_by), ratio)


def pooled_unpaired_ratio(
    rounds: Sequence[npt.ArrayLike], pooled: Sequence[float], widened_by: Sequence[float], cut_from: Sequence[int]
) -> Interval:
    """Return the ratio of a candidate's figure to a baseline's, with a confidence interval from unpaired rounds.

    Each argument has one entry for the baseline and one for the candidate; see `pooled_ratio`. `cut_from` is the number
    of recordings whose time windows serve as rounds, or 0 if the rounds are separate tests.

    The half-widths of the two t intervals on the log scale are added in quadrature (Banerjee's interval). Welch's
    interval is narrower, but loses coverage if three rounds are compared with many.
    """
    samples = [_log_or_nan(values) for values in rounds]
    half_widths = [_t_interval_half_width(sample) * factor for sample, factor in zip(samples, widened_by, strict=True)]
    for arm, other in ((0, 1), (1, 0)):
        # Time windows do not show the variance between tests. Assume that it is at least that of the other arm's tests.
        if cut_from[arm] and not cut_from[other]:
            between_tests = half_widths[other] * math.sqrt(len(samples[other]) / cut_from[arm])
            half_widths[arm] = np.maximum(half_widths[arm], between_tests)
    estimate = _mean_or_nan(samples[1]) - _mean_or_nan(samples[0])
    half_width = _nan_if_zero(np.hypot(half_widths[0], half_widths[1]))
    ratio = pooled[1] / pooled[0] if pooled[0] > 0 and pooled[1] > 0 else math.nan
    return move_estimate((np.exp(estimate), np.exp(estimate - half_width), np.exp(estimate + half_width)), ratio)


def bonferroni_factor(intervals: int, values: int) -> float:
    """Return the factor by which t intervals must widen to have 95 % coverage all together (Bonferroni).

    `intervals` is the number of intervals, and `values` the sample size of each.
    """
    t_single, t_simultaneous = scipy.special.stdtrit(values - 1, [_QUANTILE, 1 - (1 - _QUANTILE) / intervals])
    return float(t_simultaneous / t_single)


def early_stopping_ratio(before: npt.ArrayLike, after: npt.ArrayLike) -> Interval:
    """Return the ratio after ÷ before as in `paired_ratio`, with its interval widened to allow for early stopping."""
    return widen_interval(paired_ratio(before, after), EARLY_STOP_WIDENING)


def can_stop_early(before: npt.ArrayLike, after: npt.ArrayLike, within: float) -> npt.NDArray[np.bool_]:
    """Return whether enough rounds have run: the confidence interval of after ÷ before is within ± `within`.

    The rule uses only the interval's width, never its position, so it is not biased towards a gain. But a run stops
    sooner when its rounds happen to agree, and its t interval is then too narrow. Therefore the rule requires at least
    `MIN_ROUNDS_TO_STOP` rounds, and the intervals of such a run are widened by `EARLY_STOP_WIDENING`. Their coverage is
    measured by `python -m benchmarks.stopping`.
    """
    _, low, high = early_stopping_ratio(before, after)
    # Require a narrow interval both in percentage points, as the summary shows it, and on the log scale. Percentage
    # points alone would stop sooner on a slowdown, because a ratio below 1 has a narrower interval in those units.
    half_width = np.maximum(high - low, np.log(high / low)) / 2
    return np.asarray((half_width <= within) & (np.shape(before)[-1] >= MIN_ROUNDS_TO_STOP))


def _log_or_nan(values: npt.ArrayLike) -> Vector:
    sample = np.asarray(values, dtype=np.float64)
    return np.log(np.where(sample > 0, sample, np.nan))


def _mean_or_nan(sample: Vector) -> Vector:
    return np.asarray(sample.mean(axis=-1)) if sample.shape[-1] else np.full(sample.shape[:-1], np.nan)


def _squared_standard_error(sample: Vector) -> Vector:
    return np.asarray(sample.var(axis=-1, ddof=1) / sample.shape[-1])


def _t_interval_half_width(sample: Vector, quantile: float = _QUANTILE) -> Vector:
    """Return the half-width of the t interval of the mean along the last axis; NaN below `MIN_ROUNDS` values."""
    n = sample.shape[-1]
    if n < MIN_ROUNDS:
        return np.full(sample.shape[:-1], np.nan)
    return np.asarray(scipy.special.stdtrit(n - 1, quantile) * np.sqrt(_squared_standard_error(sample)))


def _nan_if_zero(half_width: Vector) -> Vector:
    """Replace log-scale half-widths that are effectively zero with NaN, because an estimate is never exact."""
    return np.where(half_width > _MIN_HALF_WIDTH, half_width, np.nan)
