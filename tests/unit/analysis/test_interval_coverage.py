"""Coverage of the confidence intervals: 95 ± 2 %, for 3 to 20 rounds and several noise distributions.

docs/statistics.md shows these figures.
"""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from fixtures.run_records import a_load

from labkit._internal.percentiles import percentiles
from labkit.analysis.frames.measured_blocks import MeasuredBlock, OpsRowGroup
from labkit.analysis.statistics import compare, intervals
from labkit.results.parquet import RowGroupLocation

pytestmark = pytest.mark.slow

Draw = Callable[[np.random.Generator, tuple[int, ...]], np.ndarray]
NOISE: dict[str, Draw] = {
    "normal": lambda rng, shape: 1 + 0.1 * rng.normal(size=shape),
    "lognormal": lambda rng, shape: np.exp(0.1 * rng.normal(size=shape)),
    "skewed": lambda rng, shape: rng.gamma(2, 0.5, size=shape),  # skewness 1.4, standard deviation 71 %
    "slow rounds": lambda rng, shape: 1 / (1 + 0.3 * rng.exponential(size=shape)),  # skewness −1.2
}
MEAN = {"normal": 1.0, "lognormal": np.exp(0.1**2 / 2), "skewed": 1.0, "slow rounds": 0.80119}
ROUNDS = (3, 4, 5, 6, 8, 12, 20)
REPETITIONS = 10_000  # the standard deviation of a coverage of 95 % is 0.22 %


def coverage_of(limits: intervals.Interval, truth: float) -> float:
    _, low, high = limits
    return float(((low <= truth) & (truth <= high)).mean())


def in_rounds(rng: np.random.Generator, noise: str, n: int, repetitions: int = REPETITIONS) -> list[np.ndarray]:
    """Sample the rates of two arms with a true ratio of 1.1, a shared round effect, and independent noise."""
    round_effect = np.exp(0.2 * rng.normal(size=(repetitions, n)))
    return [rate * round_effect * NOISE[noise](rng, (repetitions, n)) for rate in (1000.0, 1100.0)]


@pytest.mark.parametrize("noise", NOISE)
def test_paired_ratio_interval_has_95_percent_coverage(noise: str) -> None:
    rng = np.random.default_rng(11)
    found = {n: coverage_of(intervals.paired_ratio(*in_rounds(rng, noise, n)), 1.1) for n in ROUNDS}
    assert all(0.93 <= coverage <= 0.97 for coverage in found.values()), found


@pytest.mark.parametrize("noise", NOISE)
def test_mean_interval_has_95_percent_coverage(noise: str) -> None:
    rng = np.random.default_rng(12)
    found = {
        n: coverage_of(intervals.mean_with_interval(NOISE[noise](rng, (4 * REPETITIONS, n))), MEAN[noise])
        for n in ROUNDS
    }
    assert all(0.93 <= coverage <= 0.97 for coverage in found.values()), found


@pytest.mark.parametrize("noise", NOISE)
def test_p99_ratio_interval_has_95_percent_coverage(noise: str) -> None:
    """With 60 requests a round, the p99 is between the slowest two, and has noise of its own."""
    rng = np.random.default_rng(13)
    found = {}
    for n in (3, 6, 20):
        arms = []
        for scale in in_rounds(rng, noise, n, 2000):
            latency = rng.standard_gamma(4, size=(2000, n, 60), dtype=np.float32)
            arms.append(percentiles(latency, 99)[..., 0] * scale)
        found[n] = coverage_of(intervals.paired_ratio(*arms), 1.1)
    assert all(0.93 <= coverage <= 0.97 for coverage in found.values()), found


@pytest.mark.parametrize("noise", NOISE)
def test_unpaired_ratio_interval_has_95_percent_coverage(noise: str) -> None:
    """Welch's t is conservative for small samples: up to 97.5 % coverage. A side may have more runs than the other."""
    rng = np.random.default_rng(14)
    found = {}
    for a, b in ((3, 3), (3, 6), (5, 5), (10, 10), (20, 20)):
        sides = [rate * NOISE[noise](rng, (REPETITIONS, n)) for rate, n in ((1000.0, a), (1100.0, b))]
        found[a, b] = coverage_of(intervals.unpaired_ratio(*sides), 1.1)
    assert all(0.93 <= coverage <= 0.975 for coverage in found.values()), found


def blocks(rng: np.random.Generator, slower: float, round_effects: np.ndarray) -> list[MeasuredBlock]:
    """Build one-second rounds with exponential latency, whose mean is 20 ms × `slower` × the round effect."""
    latencies = []
    for round_effect in round_effects:
        mean_ms = 20 * slower * round_effect * np.exp(0.1 * rng.normal())
        count = round(8000 / mean_ms)  # eight users
        latencies.append((1e6 * rng.exponential(mean_ms, count)).astype(np.int64).clip(1))
    latency_ns = np.concatenate(latencies)
    places = np.repeat(np.arange(len(round_effects)), [len(each) for each in latencies])
    rows = {"block": places, "start_ns": 500_000_000 - latency_ns, "wait_ns": 0, "latency_ns": latency_ns}
    # The table stores these columns as categoricals.
    words = {
        name: pd.Categorical.from_codes(np.zeros_like(places), [word])
        for name, word in (("outcome", "ok"), ("sqlstate", ""))
    }
    batch = OpsRowGroup(pd.DataFrame(rows | words))
    found = [MeasuredBlock(a_load(block=place, round=place), 0.0) for place in range(len(round_effects))]
    for block in found:
        block._add_row_group(batch, RowGroupLocation(Path(), 0), keep=True)
    return found


def test_intervals_computed_from_raw_requests_have_95_percent_coverage() -> None:
    """Cover the full path from requests to the comparison of arms. 200 simulations allow 95 ± 4.3 %."""
    rng = np.random.default_rng(15)
    truth = {"requests_per_s": 1 / 1.05, "mean_ms": 1.05, "p99_ms": 1.05}
    inside = dict.fromkeys(truth, 0)
    for _ in range(200):
        round_effects = np.exp(0.2 * rng.normal(size=3))
        for row in compare.compare_paired_blocks(
            blocks(rng, 1.0, round_effects), blocks(rng, 1.05, round_effects), list(truth)
        ):
            inside[row["metric"]] += row["relative_low"] <= truth[row["metric"]] - 1 <= row["relative_high"]
    assert all(0.907 <= count / 200 <= 0.993 for count in inside.values()), inside


def test_clustered_proportion_interval_keeps_coverage_when_rounds_differ() -> None:
    """The proportion is 5 ± 1 % per round, in 1,000 simulations. Without that spread the CI is conservative."""
    rng = np.random.default_rng(16)
    share, spread = 0.05, 0.01
    size = share * (1 - share) / spread**2 - 1
    for n in (3, 6, 10):
        inside = {"of rounds": 0, "of independent reads": 0}
        for chance in rng.beta(share * size, (1 - share) * size, (1000, n)):
            reads = rng.integers(1000, 1600, n)
            stale = rng.binomial(reads, chance)
            low, high = intervals.clustered_proportion_interval(list(stale), list(reads))
            inside["of rounds"] += low <= share <= high
            low, high = intervals.proportion_interval(int(stale.sum()), int(reads.sum()))
            inside["of independent reads"] += low <= share <= high
        assert 930 <= inside["of rounds"] <= 990, inside
        assert inside["of independent reads"] < 800, inside
