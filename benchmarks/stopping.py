"""Simulate the coverage of confidence intervals under early stopping, with and without widening.

Usage: `python -m benchmarks.stopping [SIMULATIONS]`

Each run has one workload, two identical arms and at most 20 rounds, and stops once the CI is within ± 5 %. The loss of
coverage depends on the standard deviation of a round's ratio, so that is varied from 2 to 20 %, and the worst case is
shown.
"""

import sys
from collections.abc import Callable

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit.analysis.statistics import intervals

Vector = npt.NDArray[np.float64]
Noise = Callable[[np.random.Generator, tuple[int, ...]], Vector]
"""Samples the noise in the logarithm of a block's throughput, with a standard deviation of 1."""
TARGET_HALF_WIDTH, MAX_ROUNDS, STANDARD_DEVIATIONS = (
    0.05,
    20,
    (0.02, 0.04, 0.06, 0.07, 0.08, 0.09, 0.1, 0.12, 0.15, 0.2),
)
NOISES: dict[str, Noise] = {
    "lognormal": lambda rng, size: rng.normal(size=size),
    "slow blocks (exponential)": lambda rng, size: -rng.exponential(size=size),
    "heavy tails (t, 4 degrees)": lambda rng, size: rng.standard_t(4, size=size) / np.sqrt(2),
}


def apply_stopping_rule(
    baseline: Vector, candidate: Vector, max_rounds: int = MAX_ROUNDS
) -> tuple[Vector, Vector, Vector]:
    """Return each run's final CI limits and number of rounds. The inputs have a row per run and a column per round."""
    low, high, rounds = np.zeros((3, len(baseline)))
    for done in range(intervals.MIN_ROUNDS, max_rounds + 1):
        so_far = baseline[:, :done], candidate[:, :done]
        stops_now = (rounds == 0) & (intervals.can_stop_early(*so_far, TARGET_HALF_WIDTH) | (done == max_rounds))
        _, low[stops_now], high[stops_now] = intervals.early_stopping_ratio(*(arm[stops_now] for arm in so_far))
        rounds[stops_now] = done
    return low, high, rounds


def simulate_coverage(
    noise: Noise, standard_deviation: float, runs: int, max_rounds: int = MAX_ROUNDS
) -> dict[str, float]:
    """Return the coverage and the rate of false gains, in percent of runs, and the median number of rounds."""
    baseline, candidate = np.exp(
        standard_deviation / np.sqrt(2) * noise(np.random.default_rng(0), (2, runs, max_rounds))
    )
    low, high, rounds = apply_stopping_rule(baseline, candidate, max_rounds)
    plain = np.zeros(runs, bool), np.zeros(runs, bool)  # per run: has stopped, CI covers the true ratio
    for done in range(intervals.MIN_ROUNDS, max_rounds + 1):
        _, plain_low, plain_high = intervals.paired_ratio(baseline[:, :done], candidate[:, :done])
        stops_now = ~plain[0] & (((plain_high - plain_low) / 2 <= TARGET_HALF_WIDTH) | (done == max_rounds))
        plain[0][stops_now], plain[1][stops_now] = True, ((plain_low <= 1) & (plain_high >= 1))[stops_now]
    return {
        "coverage": 100 * float(((low <= 1) & (high >= 1)).mean()),
        "unwidened coverage": 100 * float(plain[1].mean()),
        "false gain": 100 * float((low > 1).mean()),
        "median rounds": float(np.median(rounds)),
    }


if __name__ == "__main__":
    n = int(sys.argv[1]) if sys.argv[1:] else 40_000
    for name, noise in NOISES.items():
        table = pd.DataFrame(
            {
                standard_deviation: simulate_coverage(noise, standard_deviation, n)
                for standard_deviation in STANDARD_DEVIATIONS
            }
        ).T
        table.loc["worst"] = table.max().where(~table.columns.str.endswith("coverage"), table.min())
        print(f"{name}\n{table.round(1).to_string()}\n")
