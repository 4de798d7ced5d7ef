"""Simulate the coverage of confidence intervals for imported variants that are compared without pairing.

Usage: `python -m benchmarks.unpaired [SIMULATIONS]`

A log has about 50 requests a second with lognormal latencies. The machine's speed drifts by 20 % with a correlation
time of 3 s, and may also vary between logs. Baseline and candidate have no true difference.
"""

import sys
from collections.abc import Sequence

import numpy as np
import pandas as pd

from benchmarks.pieces import DRIFT, NOISES, REQUESTS_PER_S, SECONDS, STEPS, Vector
from labkit.analysis.statistics import intervals
from labkit.importers.request_logs import run_writer
from labkit.importers.request_logs.parsed_log import SECOND_NS, RequestRecording, build_request_rows

METRICS = ("requests/s", "mean", "p50", "p99")
DESIGNS = {
    "3 logs, 6 logs": ([20] * 3, [20] * 6, 0.1),
    "3 logs, 12 logs": ([20] * 3, [20] * 12, 0.1),
    "3 logs of 5 s, 3 of 60 s": ([5] * 3, [60] * 3, 0.1),
    "logs of 5, 5 and 60 s, 6 of 20 s": ([5, 5, 60], [20] * 6, 0.1),
    "1 log, 6 logs": ([60], [60] * 6, 0.1),
    "2 logs, 3 logs": ([60] * 2, [60] * 3, 0.1),
    "1 log of 15 s, 1 of 60 s": ([15], [60], 0.1),
    "the same without noise between logs": ([15], [60], 0.0),
}
"""The seconds of the baseline's logs and of the candidate's, and the standard deviation of log(speed) between logs."""


def _simulate_log(rng: np.random.Generator, seconds: int, noise: float) -> RequestRecording:
    slowness = np.exp(DRIFT * NOISES["3 s"](rng) + rng.normal(0, noise))[: seconds * STEPS // SECONDS]
    step = np.repeat(np.arange(len(slowness)), rng.poisson(REQUESTS_PER_S * SECONDS / STEPS / slowness))
    end_ns = (step + rng.random(len(step))) * SECONDS / STEPS * SECOND_NS
    return RequestRecording(build_request_rows(end_ns, 5e6 * slowness[step] * rng.lognormal(0, 0.5, len(step))))


def _compute_metrics(segments: Sequence[run_writer.RecordingSegment]) -> Vector:
    latency_ns = np.concatenate([segment.rows["latency_ns"].to_numpy() for segment in segments])
    seconds = sum(segment.to_ns - segment.from_ns for segment in segments) / SECOND_NS
    return np.array([len(latency_ns) / seconds, latency_ns.mean(), *np.percentile(latency_ns, [50, 99])])


def _simulate_variant(rng: np.random.Generator, logs: Sequence[int], noise: float) -> tuple[Vector, Vector, float, int]:
    """Return one variant's arguments for `intervals.pooled_unpaired_ratio`, with a row for each metric."""
    recordings = {number: _simulate_log(rng, seconds, noise) for number, seconds in enumerate(logs)}
    segments = run_writer.split_recordings_into_segments({"": recordings})
    by_round = np.transpose([_compute_metrics([segment]) for segment in segments])
    return by_round, _compute_metrics(segments), segments[0].widening_factor, segments[0].cut_from


def simulate_coverage(design: str, simulations: int) -> dict[str, float]:
    """Return the coverage of each metric's interval, in percent. Each baseline is compared with five candidates."""
    rng, (before, after, noise) = np.random.default_rng(0), DESIGNS[design]
    a, b = ([_simulate_variant(rng, logs, noise) for _ in range(simulations)] for logs in (before, after))
    coverage = dict.fromkeys(METRICS, 0.0)
    for number, shift, metric in np.ndindex(simulations, 5, len(METRICS)):
        by_round, pooled, factors, cut_from = zip(a[number], b[number - shift], strict=True)
        _, low, high = intervals.pooled_unpaired_ratio(
            [arm[metric] for arm in by_round], [arm[metric] for arm in pooled], factors, cut_from
        )
        if low <= 1 <= high:
            coverage[METRICS[metric]] += 100 / (5 * simulations)
    return coverage


if __name__ == "__main__":
    n = int(sys.argv[1]) if sys.argv[1:] else 200
    print(pd.DataFrame({design: simulate_coverage(design, n) for design in DESIGNS}).T.round(1).to_string())
