"""How often the verdict on a threshold is wrong, by simulation: `python -m benchmarks.verdicts`.

The limit is put at the true figure, where a verdict goes wrong most often: any `held` or `broken` is then a mistake.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import click
import numpy as np
import numpy.typing as npt

from labkit._internal.percentiles import percentiles
from labkit.analysis.thresholds import estimates
from labkit.analysis.thresholds.estimates import Estimate

REQUESTS = 1000
"""In a round."""
ROUNDS = (3, 6, 12)
Rng = np.random.Generator
Array = npt.NDArray[np.float64]
Times = Callable[[Rng, int], Array]


@dataclass(frozen=True)
class Simulated:
    """A figure whose truth is known, and its range from so many rounds."""

    figure: str
    noise: str
    truth: float
    measure: Callable[[Rng, int], Estimate]
    less_is_better: bool = True

    def wrong(self, rng: Rng, rounds: int, runs: int) -> tuple[float, float]:
        """The shares of runs in which the limit was said to be held, and broken."""
        found = [self.measure(rng, rounds) for _ in range(runs)]
        below, above = sum(each.high < self.truth for each in found), sum(each.low > self.truth for each in found)
        return (below / runs, above / runs) if self.less_is_better else (above / runs, below / runs)


def _times(between_rounds: float, stalling: float = 0.0) -> Times:
    """Latencies, a row for each round. In a round that stalls, every tenth request takes 20 times as long."""

    def times(rng: Rng, rounds: int) -> Array:
        found = rng.lognormal(0, 0.5, (rounds, REQUESTS)) * rng.lognormal(0, between_rounds, (rounds, 1))
        found[rng.random(rounds) < stalling, : REQUESTS // 10] *= 20
        return found

    return times


def _percentile(percent: float, noise: str, times: Times) -> Simulated:
    def measure(rng: Rng, rounds: int) -> Estimate:
        found = times(rng, rounds)
        return estimates.estimate_percentile(
            percent,
            percentiles(found, percent)[:, 0].tolist(),
            [REQUESTS] * rounds,
            lambda wanted: percentiles(found.ravel(), *wanted).tolist(),
            lambda ms: (found > ms).sum(axis=1).tolist(),
        )

    truth = float(np.percentile(times(np.random.default_rng(0), 5000), percent))
    return Simulated(f"p{percent:g}", noise, truth, measure)


def _errors(noise: str, share: float, burst: int) -> Simulated:
    def measure(rng: Rng, rounds: int) -> Estimate:
        failed = burst * rng.poisson(share * 10 * REQUESTS / burst, rounds)
        return estimates.estimate_proportion(failed.tolist(), [10 * REQUESTS] * rounds)

    return Simulated(f"errors at {100 * share:g} %", noise, share, measure)


def _runs(noise: str, between_runs: float, runs: int) -> Simulated:
    def measure(rng: Rng, rounds: int) -> Estimate:
        a, b = rng.lognormal(0, between_runs, (2, runs, 1)) * rng.lognormal(0, 0.05, (2, runs, rounds))
        if runs == 1:
            return estimates.estimate_change_from_few_runs(a.tolist(), b.tolist())
        return estimates.estimate_unpaired_change(a.mean(axis=1).tolist(), b.mean(axis=1).tolist(), "runs")

    return Simulated(f"change, {runs} against {runs}", noise, 0.0, measure, less_is_better=False)


def cases() -> Iterator[Simulated]:
    usual, stalls = "rounds scatter by 10 %", "one round in five stalls"

    def rate(rng: Rng, rounds: int) -> Estimate:
        return estimates.estimate_throughput((REQUESTS * rng.lognormal(0, 0.1, rounds)).tolist(), [1.0] * rounds)

    def mean(rng: Rng, rounds: int) -> Estimate:
        found = _times(0.1)(rng, rounds)
        return estimates.estimate_mean(float(found.mean()), found.mean(axis=1).tolist())

    def arms(rng: Rng, rounds: int) -> Estimate:
        return estimates.estimate_paired_change(*rng.lognormal(0, 0.1, (2, rounds)).tolist())

    yield Simulated("requests/s", usual, REQUESTS * math.exp(0.1**2 / 2), rate, less_is_better=False)
    yield Simulated("mean", usual, math.exp((0.5**2 + 0.1**2) / 2), mean)
    yield _percentile(50, usual, _times(0.1))
    yield _percentile(99, usual, _times(0.1))
    yield _percentile(99, "rounds scatter by 40 %", _times(0.4))
    yield _percentile(99.9, usual, _times(0.1))
    yield _percentile(99, stalls, _times(0.1, 0.2))
    yield _errors("one at a time", 0.001, 1)
    yield _errors("in bursts of 10", 0.001, 10)
    yield _errors("in bursts of 50: one round in five", 0.001, 50)
    yield Simulated("change between arms", usual, 0.0, arms, less_is_better=False)
    yield _runs("runs scatter by 10 %", 0.1, 3)
    yield _runs("runs scatter by 10 %", 0.1, 1)
    yield _runs("runs scatter by 20 %", 0.2, 1)


@click.command()
@click.option("--runs", default=2000, show_default=True, type=click.IntRange(min=1), help="For each cell of the table.")
def main(runs: int) -> None:
    """Print how often thresholds are wrongly held / wrongly broken, in percent."""
    rng = np.random.default_rng(1)
    click.echo(f"| figure | noise | {' | '.join(f'{rounds} rounds' for rounds in ROUNDS)} |\n" + "|---" * 5 + "|")
    for case in cases():
        cells = [" / ".join(f"{100 * share:.1f}" for share in case.wrong(rng, rounds, runs)) for rounds in ROUNDS]
        click.echo(f"| {case.figure} | {case.noise} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
