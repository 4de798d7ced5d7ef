"""What it costs to take pieces of one recording for rounds.

A slow minute is mostly followed by another, so pieces scatter less than separate rounds would, and Student's interval
over them is too narrow (batch means: A. M. Law, "Simulation Modeling and Analysis", chapter 9). The recording is cut
finer still, into slices, to see how long it remembers. `python -m benchmarks.pieces` shows how often the ranges hold.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

PIECES = 6
SLICES = 4
"""The slices of each piece."""
_MOST = 0.97  # at 1 a recording never forgets, and no range would be wide enough
_CAUTION = 0.5  # standard errors that are added to a correlation: few slices often show less than there is


def widening(slices: npt.ArrayLike, pieces: int) -> float:
    """By how many times the range over `pieces` is to be widened, from one figure of each slice; at least 1.

    It is the true standard error over the one that the pieces show, if correlation falls by the same factor from each
    slice to the next. Slices without a figure are passed over.
    """
    values = np.asarray(slices, dtype=np.float64)
    values = values[np.isfinite(values)]
    n = len(values)
    if n < pieces or np.ptp(values) <= 1e-9 * np.abs(values).max():
        return 1.0
    places = np.arange(n)
    between = _correlation(values) ** np.abs(places[:, None] - places)
    member = (places * pieces // n == np.arange(pieces)[:, None]).astype(np.float64)
    means = member / member.sum(axis=1, keepdims=True)
    covariance = means @ between @ means.T
    of_mean = covariance.mean()
    shown = (np.trace(covariance) - pieces * of_mean) / (pieces - 1) / pieces
    return max(1.0, float(np.sqrt(of_mean / shown)))


def _correlation(values: npt.NDArray[np.float64]) -> float:
    """Of neighbouring slices, on the high side. Chance in single slices hides some of it, so pairs are asked too."""
    pairs = values[: len(values) // 2 * 2].reshape(-1, 2).mean(axis=1)
    return min(_MOST, max(_of_neighbours(values), _of_neighbours(pairs) ** 0.5 if len(pairs) >= PIECES else 0.0))


def _of_neighbours(values: npt.NDArray[np.float64]) -> float:
    """Without the bias of short series: M. G. Kendall, Biometrika 41 (1954)."""
    n, off = len(values), values - values.mean()
    seen = float(off[1:] @ off[:-1] / (off @ off)) if off.any() else 0.0
    return max(0.0, seen + (1 + 4 * seen) / n + _CAUTION * float(np.sqrt((1 - seen**2) / n)))
