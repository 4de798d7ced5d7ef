"""Percentiles of requests that a load generator only summed up."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from labkit.results.schema import Reported

_STEP = 1.0  # percent


def percentiles(reports: Sequence[Reported], percents: Sequence[float]) -> list[float]:
    """Percentiles of the right answers of all reports pooled, ms; NaN for what does not follow from them.

    A single report gives the percentiles that it lists. Several are pooled if each lists a percentile for every percent
    at least. Linear interpolation then gives how many answers of each took at most a given time, and the sum of these
    curves is inverted.
    """
    answered = [each for each in reports if each.percentiles_ms]
    if not answered:
        return [np.nan] * len(percents)
    if not all(_is_dense(each) for each in answered):
        listed = answered[0].percentiles_ms if len(answered) == 1 else {}
        return [listed.get(f"{percent:g}", np.nan) for percent in percents]
    curves = [_curve(each) for each in answered]
    times = np.unique(np.concatenate([latency for _, latency in curves]))
    shares = [np.interp(times, latency, share) for share, latency in curves]
    pooled = np.average(shares, axis=0, weights=[each.right for each in answered])
    return [float(value) for value in np.interp(percents, pooled, times)]


def _curve(report: Reported) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]:
    """Percents and latencies, both ascending."""
    both = np.array(sorted((float(percent), latency) for percent, latency in report.percentiles_ms.items()))
    return both[:, 0], both[:, 1]


def _is_dense(report: Reported) -> bool:
    percents, _ = _curve(report)
    return percents[0] == 0 and percents[-1] == 100 and bool(np.diff(percents).max() <= _STEP)
