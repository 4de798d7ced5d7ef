"""Simulate how often a threshold's verdict is wrong: `python -m benchmarks.verdicts`.

The limit is set to the metric's true value, which is the worst case: every `held` or `broken` verdict is then an error.
A second table gives the number of runs with which unchanged code passes a limit on a change.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import click
import numpy as np
import numpy.typing as npt

from labkit._internal.percentiles import percentiles
from labkit.analysis.statistics import intervals
from labkit.analysis.thresholds import estimates
from labkit.analysis.thresholds.estimates import Estimate

REQUESTS = 1000
"""Requests per round."""
ROUNDS = (3, 6, 12)
ALLOWED_DROPS = (0.3, 0.2, 0.1, 0.05)
RUN_NOISES = (0.02, 0.05, 0.1)
_PASS_RATE = 0.99
_COMPARISONS = 10_000
_MAX_RUNS = 200
Rng = np.random.Generator
Array = npt.NDArray[np.float64]
LatencySampler = Callable[[Rng, int], Array]


@dataclass(frozen=True)
class SimulatedMetric:
    """A simulated metric with a known true value. `measure` estimates it, with a CI, from a number of rounds."""

    figure: str
    noise: str
    truth: float
    measure: Callable[[Rng, int], Estimate]
    less_is_better: bool = True

    def simulate_error_rates(self, rng: Rng, rounds: int, runs: int) -> tuple[float, float]:
        """Return the fractions of runs in which the threshold was wrongly reported as held, and as broken."""
        results = [self.measure(rng, rounds) for _ in range(runs)]
        below, above = (
            sum(result.high < self.truth for result in results),
            sum(result.low > self.truth for result in results),
        )
        return (below / runs, above / runs) if self.less_is_better else (above / runs, below / runs)


def _latency_sampler(between_rounds: float, stall_probability: float = 0.0) -> LatencySampler:
    """Return a sampler of latencies, one row per round. In a stalled round, 10 % of requests take 20 times as long."""

    def sample_latencies(rng: Rng, rounds: int) -> Array:
        latencies = rng.lognormal(0, 0.5, (rounds, REQUESTS)) * rng.lognormal(0, between_rounds, (rounds, 1))
        latencies[rng.random(rounds) < stall_probability, : REQUESTS // 10] *= 20
        return latencies

    return sample_latencies


def _percentile_case(percent: float, noise: str, sample_latencies: LatencySampler) -> SimulatedMetric:
    def measure(rng: Rng, rounds: int) -> Estimate:
        latencies = sample_latencies(rng, rounds)
        return estimates.estimate_percentile(
            percent,
            percentiles(latencies, percent)[:, 0].tolist(),
            [REQUESTS] * rounds,
            lambda percents: percentiles(latencies.ravel(), *percents).tolist(),
            lambda ms: (latencies > ms).sum(axis=1).tolist(),
        )

    truth = float(np.percentile(sample_latencies(np.random.default_rng(0), 5000), percent))
    return SimulatedMetric(f"p{percent:g}", noise, truth, measure)


def _error_rate_case(noise: str, share: float, burst: int) -> SimulatedMetric:
    def measure(rng: Rng, rounds: int) -> Estimate:
        failed = burst * rng.poisson(share * 10 * REQUESTS / burst, rounds)
        return estimates.estimate_proportion(failed.tolist(), [10 * REQUESTS] * rounds)

    return SimulatedMetric(f"errors at {100 * share:g} %", noise, share, measure)


def _run_comparison_case(noise: str, between_runs: float, runs: int) -> SimulatedMetric:
    def measure(rng: Rng, rounds: int) -> Estimate:
        a, b = rng.lognormal(0, between_runs, (2, runs, 1)) * rng.lognormal(0, 0.05, (2, runs, rounds))
        if runs == 1:
            return estimates.estimate_change_from_few_runs(a.tolist(), b.tolist())
        return estimates.estimate_unpaired_change(a.mean(axis=1).tolist(), b.mean(axis=1).tolist(), "runs")

    return SimulatedMetric(f"change, {runs} against {runs}", noise, 0.0, measure, less_is_better=False)


def generate_cases() -> Iterator[SimulatedMetric]:
    usual, stalls = "rounds vary by 10 %", "one round in five stalls"

    def estimate_rate(rng: Rng, rounds: int) -> Estimate:
        return estimates.estimate_throughput((REQUESTS * rng.lognormal(0, 0.1, rounds)).tolist(), [1.0] * rounds)

    def estimate_mean(rng: Rng, rounds: int) -> Estimate:
        latencies = _latency_sampler(0.1)(rng, rounds)
        return estimates.estimate_mean(float(latencies.mean()), latencies.mean(axis=1).tolist())

    def estimate_arm_change(rng: Rng, rounds: int) -> Estimate:
        return estimates.estimate_paired_change(*rng.lognormal(0, 0.1, (2, rounds)).tolist())

    yield SimulatedMetric("requests/s", usual, REQUESTS * math.exp(0.1**2 / 2), estimate_rate, less_is_better=False)
    yield SimulatedMetric("mean", usual, math.exp((0.5**2 + 0.1**2) / 2), estimate_mean)
    yield _percentile_case(50, usual, _latency_sampler(0.1))
    yield _percentile_case(99, usual, _latency_sampler(0.1))
    yield _percentile_case(99, "rounds vary by 40 %", _latency_sampler(0.4))
    yield _percentile_case(99.9, usual, _latency_sampler(0.1))
    yield _percentile_case(99, stalls, _latency_sampler(0.1, 0.2))
    yield _error_rate_case("one at a time", 0.001, 1)
    yield _error_rate_case("in bursts of 10", 0.001, 10)
    yield _error_rate_case("in bursts of 50: one round in five", 0.001, 50)
    yield SimulatedMetric("change between arms", usual, 0.0, estimate_arm_change, less_is_better=False)
    yield _run_comparison_case("runs vary by 10 %", 0.1, 3)
    yield _run_comparison_case("runs vary by 10 %", 0.1, 1)
    yield _run_comparison_case("runs vary by 20 %", 0.2, 1)


def count_runs_to_pass(allowed_drop: float, between_runs: float) -> int:
    """Return the fewest runs each with which unchanged code passes a limit on a drop in 99 % of the comparisons.

    The runs' throughputs are lognormal, and `between_runs` is the standard deviation of their logarithms.
    """
    before, after = np.random.default_rng(1).lognormal(0, between_runs, (2, _COMPARISONS, _MAX_RUNS))
    for runs in range(intervals.MIN_ROUNDS, _MAX_RUNS + 1):
        _, low, _ = intervals.unpaired_ratio(before[:, :runs], after[:, :runs])
        if np.mean(low > 1 - allowed_drop) >= _PASS_RATE:
            return runs
    raise ValueError(f"the limit needs more than {_MAX_RUNS} runs")


def _print_runs_to_pass() -> None:
    noises = " | ".join(f"runs vary by {100 * noise:g} %" for noise in RUN_NOISES)
    click.echo(f"\n| limit | {noises} |\n" + "|---" * 4 + "|")
    for drop in ALLOWED_DROPS:
        cells = " | ".join(str(count_runs_to_pass(drop, noise)) for noise in RUN_NOISES)
        click.echo(f"| `requests/s > -{100 * drop:g} %` | {cells} |")


@click.command()
@click.option(
    "--runs", default=2000, show_default=True, type=click.IntRange(min=1), help="Simulated runs per table cell."
)
def main(runs: int) -> None:
    """Print how often thresholds are wrongly held / wrongly broken, in percent, and how many runs a limit needs."""
    rng = np.random.default_rng(1)
    click.echo(f"| figure | noise | {' | '.join(f'{rounds} rounds' for rounds in ROUNDS)} |\n" + "|---" * 5 + "|")
    for case in generate_cases():
        cells = [
            " / ".join(f"{100 * share:.1f}" for share in case.simulate_error_rates(rng, rounds, runs))
            for rounds in ROUNDS
        ]
        click.echo(f"| {case.figure} | {case.noise} | {' | '.join(cells)} |")
    _print_runs_to_pass()


if __name__ == "__main__":
    main()
