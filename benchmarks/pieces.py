"""Simulate the coverage of confidence intervals whose rounds are segments of one recording, with and without widening.

Usage: `python -m benchmarks.pieces [SIMULATIONS]`

Each recording lasts a minute and has about 3,000 requests with lognormal latencies. The machine's speed drifts by 20 %,
with the given correlation time. A slower machine has higher latency and lower throughput. Baseline and candidate are
recorded separately, with no true difference. Recordings are split as in `labkit.from_requests`.
"""

import sys
from collections.abc import Callable

import numpy as np
import numpy.typing as npt
import pandas as pd
import scipy

from labkit.analysis.statistics import intervals
from labkit.importers.request_logs import run_writer
from labkit.importers.request_logs.parsed_log import SECOND_NS, RequestRecording, build_request_rows

Vector = npt.NDArray[np.float64]
Noise = Callable[[np.random.Generator], Vector]
SECONDS, STEPS, REQUESTS_PER_S, DRIFT = 60, 600, 50, 0.2


def autocorrelated_noise(correlation_s: float) -> Noise:
    """Return a sampler of unit-variance AR(1) noise whose autocorrelation falls to 1/e after `correlation_s`."""
    step_correlation = np.exp(-SECONDS / STEPS / correlation_s)

    def noise(rng: np.random.Generator) -> Vector:
        innovations = rng.normal(size=STEPS) * np.r_[1, np.full(STEPS - 1, np.sqrt(1 - step_correlation**2))]
        return np.asarray(scipy.signal.lfilter([1], [1, -step_correlation], innovations))

    return noise


NOISES: dict[str, Noise] = {
    "0.1 s": autocorrelated_noise(0.1),
    "3 s": autocorrelated_noise(3),
    "10 s": autocorrelated_noise(10),
    "30 s": autocorrelated_noise(30),
    "0.5 s and 10 s, half each": lambda rng: (
        (autocorrelated_noise(0.5)(rng) + autocorrelated_noise(10)(rng)) / np.sqrt(2)
    ),
    "10 minutes": autocorrelated_noise(600),
}


def _simulate_segments(rng: np.random.Generator, noise: Noise) -> tuple[Vector, float]:
    """Simulate one recording. Return each segment's requests/s, p50 and p99, and the widening factor for the CI."""
    slowness = np.exp(DRIFT * noise(rng))
    step = np.repeat(np.arange(STEPS), rng.poisson(REQUESTS_PER_S * SECONDS / STEPS / slowness))
    end_ns = (step + rng.random(len(step))) * SECONDS / STEPS * SECOND_NS
    latency_ns = 5e6 * slowness[step] * rng.lognormal(0, 0.5, len(step))
    segments = run_writer.split_recordings_into_segments(
        {"": {0: RequestRecording(build_request_rows(end_ns, latency_ns))}}
    )
    metrics = [
        [
            len(segment.rows) * SECOND_NS / (segment.to_ns - segment.from_ns),
            *np.percentile(segment.rows["latency_ns"], [50, 99]),
        ]
        for segment in segments
    ]
    return np.transpose(metrics), segments[0].widening_factor


def simulate_coverage(noise: Noise, recordings: int, seed: int = 0) -> dict[str, float]:
    """Return the coverage of the confidence intervals, in percent. Each recording is compared with the next five."""
    rng = np.random.default_rng(seed)
    metrics, factors = map(np.array, zip(*(_simulate_segments(rng, noise) for _ in range(recordings)), strict=True))
    other = (np.arange(recordings) + np.arange(1, 6)[:, None]) % recordings
    ratios, pair_factors = intervals.paired_ratio(metrics, metrics[other]), np.maximum(factors, factors[other])
    rate, true_rate = intervals.mean_with_interval(metrics[:, 0]), REQUESTS_PER_S * np.exp(DRIFT**2 / 2)

    def coverage_percent(limits: intervals.Interval, widening: Vector, true_value: float) -> Vector:
        middle, low, high = limits
        return np.asarray(
            100.0
            * (
                (middle * (low / middle) ** widening <= true_value)
                & (true_value <= middle * (high / middle) ** widening)
            )
        )

    plain, widened = (
        coverage_percent(ratios, widening, 1).mean(axis=(0, 1)) for widening in (np.ones(1), pair_factors[..., None])
    )
    return {
        "typical widening": float(np.median(factors)),
        "ratio of p50, not widened": plain[1],
        "ratio of p50": widened[1],
        "ratio of p99": widened[2],
        "ratio of requests/s": widened[0],
        "requests/s of one recording": float(coverage_percent(rate, factors, true_rate).mean()),
    }


if __name__ == "__main__":
    n = int(sys.argv[1]) if sys.argv[1:] else 1000
    print(pd.DataFrame({name: simulate_coverage(noise, n) for name, noise in NOISES.items()}).T.round(1).to_string())
