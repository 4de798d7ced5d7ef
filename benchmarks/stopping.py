"""How often ranges hold the truth where rounds end as soon as the range is narrow, widened and not.

    python -m benchmarks.stopping [SIMULATIONS]

Each run has one workload, two arms that are alike, and at most 20 rounds; it ends at ± 5 %. What the rule costs depends
on the scatter of a round's ratio, so that goes from 2 to 20 %, and the worst case is shown.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit.analysis.statistics import intervals

Vector = npt.NDArray[np.float64]
Noise = Callable[[np.random.Generator, tuple[int, ...]], Vector]
"""Of the logarithm of a block's rate, with a standard deviation of 1."""
WITHIN, MOST, SCATTERS = 0.05, 20, (0.02, 0.04, 0.06, 0.07, 0.08, 0.09, 0.1, 0.12, 0.15, 0.2)
NOISES: dict[str, Noise] = {
    "lognormal": lambda rng, size: rng.normal(size=size),
    "slow blocks (exponential)": lambda rng, size: -rng.exponential(size=size),
    "heavy tails (t, 4 degrees)": lambda rng, size: rng.standard_t(4, size=size) / np.sqrt(2),
}


def ended(before: Vector, after: Vector, most: int = MOST) -> tuple[Vector, Vector, Vector]:
    """Of each run, a row of rounds: the range at which it ends, and after how many rounds."""
    low, high, rounds = np.zeros((3, len(before)))
    for done in range(intervals.MIN_ROUNDS, most + 1):
        so_far = before[:, :done], after[:, :done]
        ends = (rounds == 0) & (intervals.can_stop_early(*so_far, WITHIN) | (done == most))
        _, low[ends], high[ends] = intervals.early_stopping_ratio(*(side[ends] for side in so_far))
        rounds[ends] = done
    return low, high, rounds


def held(noise: Noise, scatter: float, runs: int, most: int = MOST) -> dict[str, float]:
    """Percent of runs."""
    before, after = np.exp(scatter / np.sqrt(2) * noise(np.random.default_rng(0), (2, runs, most)))
    low, high, rounds = ended(before, after, most)
    plain = np.zeros(runs, bool), np.zeros(runs, bool)  # has ended; holds
    for done in range(intervals.MIN_ROUNDS, most + 1):
        _, plain_low, plain_high = intervals.paired_ratio(before[:, :done], after[:, :done])
        ends = ~plain[0] & (((plain_high - plain_low) / 2 <= WITHIN) | (done == most))
        plain[0][ends], plain[1][ends] = True, ((plain_low <= 1) & (plain_high >= 1))[ends]
    return {
        "holds": 100 * float(((low <= 1) & (high >= 1)).mean()),
        "plain t from 3 rounds holds": 100 * float(plain[1].mean()),
        "false gain": 100 * float((low > 1).mean()),
        "median rounds": float(np.median(rounds)),
    }


if __name__ == "__main__":
    n = int(sys.argv[1]) if sys.argv[1:] else 40_000
    for name, noise in NOISES.items():
        table = pd.DataFrame({scatter: held(noise, scatter, n) for scatter in SCATTERS}).T
        table.loc["worst"] = table.max().where(~table.columns.str.endswith("holds"), table.min())
        print(f"{name}\n{table.round(1).to_string()}\n")
