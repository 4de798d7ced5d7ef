"""Simulated error rates and power of bottleneck detection, as documented in the `bottleneck` module."""

from collections import Counter
from collections.abc import Callable

import numpy as np
import pytest

from labkit.analysis.statistics import intervals
from labkit.analysis.statistics.bottleneck import classify_gain

SIMULATIONS = 4000
Noise = Callable[[np.random.Generator, tuple[int, ...]], np.ndarray]
NOISE: dict[str, Noise] = {
    "lognormal": lambda rng, shape: np.exp(0.06 * rng.normal(size=shape)),
    "heavy tails": lambda rng, shape: np.exp(0.06 / np.sqrt(3) * rng.standard_t(3, size=shape)),
    "slow blocks": lambda rng, shape: 1 / (1 + 0.3 * rng.exponential(size=shape) * (rng.random(shape) < 0.25)),
    "one change with twice the noise": lambda rng, shape: np.exp(
        0.06 * rng.normal(size=shape) * np.append(np.ones(shape[-1] - 1), 2.0)
    ),
}


def odds(noise: Noise, gains: list[float], rounds: int = 4) -> Counter[str]:
    """Return the percentage of each verdict: a `right` or `wrong` bottleneck, `nothing helps`, or `unknown`.

    `gains` is the true gain of each intervention. A round effect of 20 % applies to all blocks of a round.
    """
    rng = np.random.default_rng(21)
    round_effect = np.exp(0.2 * rng.normal(size=(SIMULATIONS, rounds, 1)))
    truth = 1 + np.array([0.0, *gains])
    _, low, high = intervals.ratios_to_baseline(
        1000 * round_effect * truth * noise(rng, (SIMULATIONS, rounds, len(truth)))
    )
    found: Counter[str] = Counter()
    for lows, highs in zip(low - 1, high - 1, strict=True):
        shown = list(map(classify_gain, lows, highs, strict=False))
        if "gain" in shown:
            found["right" if gains[int(np.argmax(lows))] > 0 else "wrong"] += 1
        else:
            found["unknown" if "nothing" in shown else "nothing helps"] += 1
    return Counter({verdict: 100 * times / SIMULATIONS for verdict, times in found.items()})  # type: ignore[misc]


@pytest.mark.parametrize("noise", NOISE)
@pytest.mark.parametrize("rounds", [3, 4])
@pytest.mark.parametrize("changes", [1, 4])
def test_bottleneck_is_rarely_reported_when_no_probed_change_raises_throughput(
    noise: str, rounds: int, changes: int
) -> None:
    found = odds(NOISE[noise], [0.0] * changes, rounds)
    assert found["wrong"] <= 3.5, found


@pytest.mark.parametrize("noise", NOISE)
@pytest.mark.parametrize("rounds", [3, 4])
def test_true_gain_of_20_percent_is_rarely_ruled_out(noise: str, rounds: int) -> None:
    found = odds(NOISE[noise], [0.0, 0.0, 0.2], rounds)
    assert found["nothing helps"] <= 0.5, found
    assert found["wrong"] <= 1.5, found


@pytest.mark.parametrize(("sigma", "named", "excluded"), [(0.03, 99, 81), (0.06, 88, 13), (0.1, 41, 3)])
def test_statistical_power_of_four_rounds_matches_the_documented_figures(
    sigma: float, named: int, excluded: int
) -> None:
    def noise(rng: np.random.Generator, shape: tuple[int, ...]) -> np.ndarray:
        return np.exp(sigma * rng.normal(size=shape))

    assert odds(noise, [0.0, 0.0, 0.2])["right"] == pytest.approx(named, abs=2.5)
    assert odds(noise, [0.0, 0.0, 0.0])["nothing helps"] == pytest.approx(excluded, abs=2.5)


def test_true_gain_of_10_percent_is_rarely_ruled_out() -> None:
    assert odds(NOISE["lognormal"], [0.0, 0.0, 0.1])["nothing helps"] <= 1.0


def test_false_positive_rate_with_a_more_connections_arm_stays_near_4_percent() -> None:
    """Six measured rounds of an arm that changes nothing: it gains by chance in 2.5 of 100 cases."""
    rng = np.random.default_rng(23)
    short = np.exp(0.06 * rng.normal(size=(SIMULATIONS, 4, 4)))
    rounds = np.exp(0.06 * rng.normal(size=(2, SIMULATIONS, 6)))
    gained = np.any(intervals.ratios_to_baseline(short)[1][:, 1:] > 1, axis=1)
    assert 100 * (gained | (intervals.paired_ratio(*rounds)[1] > 1)).mean() == pytest.approx(3.8, abs=0.8)
