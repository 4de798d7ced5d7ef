"""How often ranges hold the truth where rounds are cut out of one recording, widened and not.

    python -m benchmarks.pieces [SIMULATIONS]

Each recording lasts a minute and has about 3,000 requests with lognormal latencies. The machine's speed wanders by
20 %, and forgets where it was within the time given; a slow machine answers later and less. The sides are recorded
apart, and are alike. Recordings are cut as `labkit.from_requests` cuts them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

import numpy as np
import numpy.typing as npt
import pandas as pd
import scipy

from labkit.analysis.statistics import intervals
from labkit.experiments.imported import run_writer
from labkit.experiments.imported.recording import SECOND_NS, RequestRecording, build_request_rows

Vector = npt.NDArray[np.float64]
Noise = Callable[[np.random.Generator], Vector]
SECONDS, STEPS, PER_S, WANDERS = 60, 600, 50, 0.2


def remembering(memory_s: float) -> Noise:
    """Noise of size 1 whose correlation falls to 1/e in so many seconds."""
    kept = np.exp(-SECONDS / STEPS / memory_s)

    def noise(rng: np.random.Generator) -> Vector:
        pushes = rng.normal(size=STEPS) * np.r_[1, np.full(STEPS - 1, np.sqrt(1 - kept**2))]
        return np.asarray(scipy.signal.lfilter([1], [1, -kept], pushes))

    return noise


NOISES: dict[str, Noise] = {
    "0.1 s": remembering(0.1),
    "3 s": remembering(3),
    "10 s": remembering(10),
    "30 s": remembering(30),
    "0.5 s and 10 s, half each": lambda rng: (remembering(0.5)(rng) + remembering(10)(rng)) / np.sqrt(2),
    "10 minutes": remembering(600),
}


def _pieces(rng: np.random.Generator, noise: Noise) -> tuple[Vector, float]:
    """Requests/s, p50 and p99 of each piece of one recording, and the widening."""
    slowness = np.exp(WANDERS * noise(rng))
    step = np.repeat(np.arange(STEPS), rng.poisson(PER_S * SECONDS / STEPS / slowness))
    end_ns = (step + rng.random(len(step))) * SECONDS / STEPS * SECOND_NS
    latency_ns = 5e6 * slowness[step] * rng.lognormal(0, 0.5, len(step))
    cut = run_writer.split_into_segments({"": {0: RequestRecording(build_request_rows(end_ns, latency_ns))}})
    figures = [
        [len(each.rows) * SECOND_NS / (each.to_ns - each.from_ns), *np.percentile(each.rows["latency_ns"], [50, 99])]
        for each in cut
    ]
    return np.transpose(figures), cut[0].widened_by


def held(noise: Noise, recordings: int, seed: int = 0) -> dict[str, float]:
    """Percent of ranges that hold the truth. Each recording is compared with its next five."""
    rng = np.random.default_rng(seed)
    figures, factors = map(np.array, zip(*(_pieces(rng, noise) for _ in range(recordings)), strict=True))
    other = (np.arange(recordings) + np.arange(1, 6)[:, None]) % recordings
    ratios, both = intervals.paired_ratio(figures, figures[other]), np.maximum(factors, factors[other])
    rate, truth = intervals.mean(figures[:, 0]), PER_S * np.exp(WANDERS**2 / 2)

    def percent(limits: intervals.Interval, by: Vector, true: float) -> Vector:
        middle, low, high = limits
        return np.asarray(100.0 * ((middle * (low / middle) ** by <= true) & (true <= middle * (high / middle) ** by)))

    plain, wide = (percent(ratios, by, 1).mean(axis=(0, 1)) for by in (np.ones(1), both[..., None]))
    return {
        "typical widening": float(np.median(factors)),
        "ratio of p50, not widened": plain[1],
        "ratio of p50": wide[1],
        "ratio of p99": wide[2],
        "ratio of requests/s": wide[0],
        "requests/s of one side": float(percent(rate, factors, truth).mean()),
    }


if __name__ == "__main__":
    n = int(sys.argv[1]) if sys.argv[1:] else 1000
    print(pd.DataFrame({name: held(noise, n) for name, noise in NOISES.items()}).T.round(1).to_string())
