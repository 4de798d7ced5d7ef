"""Throughput, its confidence interval and the Little's law check stay correct when requests last as long as a block."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
from fixtures.run_records import a_load
from fixtures.synthetic_runs import SECOND, requests

from labkit.analysis import frames
from labkit.analysis.statistics import intervals
from labkit.results.schema import LoadBlock
from labkit.results.store import RunStore

pytestmark = pytest.mark.slow

USERS = 10
Times = npt.NDArray[np.int64]


def closed_loop_requests(
    rng: np.random.Generator, mean_s: float, variation: float, until_s: float
) -> tuple[Times, Times]:
    """Return start times and latencies for closed-loop users who all start together."""
    shape = (USERS, int(2 * until_s / mean_s) + 8)
    latency = (rng.gamma(variation**-2, mean_s * variation**2, shape) * SECOND).astype(np.int64)
    return (latency.cumsum(axis=1) - latency).ravel(), latency.ravel()


@pytest.mark.parametrize("mean_s", [0.005, 0.1, 0.66, 2.0])
def test_throughput_intervals_keep_coverage_for_short_and_long_requests(mean_s: float) -> None:
    """Two arms, one of which takes 4.5 % longer, in rounds of 1.5 s that differ by 2 %."""
    rng = np.random.default_rng(1)
    block = a_load(from_ns=0, warm_until_ns=SECOND // 2, to_ns=2 * SECOND, vus=USERS)
    runs, rounds = (60 if mean_s < 0.01 else 400), 6

    def rates(mean_s: float) -> npt.NDArray[np.float64]:
        noise = np.exp(rng.normal(0, 0.02, runs * rounds))
        found = [
            block.throughput_weights(*closed_loop_requests(rng, mean_s * factor, 0.1, 2)).sum() / 1.5
            for factor in noise
        ]
        return np.reshape(found, (runs, rounds))

    one, other = rates(mean_s), rates(1.045 * mean_s)
    for (_, low, high), truth in (
        (intervals.mean_with_interval(one), USERS / mean_s),
        (intervals.paired_ratio(one, other), 1 / 1.045),
    ):
        held = int(((low <= truth) & (truth <= high)).sum())
        assert intervals.binomial_upper_quantile(runs, 0.05, 0.001) >= runs - held


@pytest.fixture
def law(tmp_path: Path) -> Callable[[Times, Times], dict[str, float]]:
    """Return a function that checks Little's law on a run of 20 blocks with the given requests."""

    def found(start_ns: Times, latency_ns: Times) -> dict[str, float]:
        run = RunStore(tmp_path).create("read-scaling", {})
        blocks: list[LoadBlock] = []
        for number in range(20):
            begin = 4 * number * SECOND
            times = {"from_ns": begin, "warm_until_ns": begin + SECOND // 2, "to_ns": begin + 2 * SECOND}
            blocks.append(a_load(block=number, round=number, vus=USERS, **times))
            with run.open_table_writer("ops", number) as part:
                part.write(requests(number, begin + start_ns, latency_ns))
        run.update(blocks=blocks)
        return frames.littles_law(run).iloc[0].to_dict()

    return found


def test_littles_law_check_fails_on_lost_records_and_inflated_latencies(
    law: Callable[[Times, Times], dict[str, float]],
) -> None:
    start_ns, latency_ns = closed_loop_requests(np.random.default_rng(2), 0.1, 0.1, 2)
    right = law(start_ns, latency_ns)
    assert right["ok"]
    assert right["in_flight"] == pytest.approx(USERS, rel=0.02)
    kept = np.arange(len(start_ns)) % 5 > 0
    assert not law(start_ns[kept], latency_ns[kept])["ok"]  # every fifth record was lost
    assert not law(start_ns, latency_ns * 13 // 10)["ok"]  # 13 users would be needed for these times


def test_synchronized_long_requests_do_not_bias_throughput_or_concurrency(
    law: Callable[[Times, Times], dict[str, float]],
) -> None:
    """All responses arrive at 0.66, 1.32 and 1.98 s: three waves in a measured period of 1.5 s."""
    found = law(*closed_loop_requests(np.random.default_rng(3), 0.66, 0.001, 2))
    assert found["answers_per_s"] == pytest.approx(USERS / 0.66, rel=0.01)
    assert found["in_flight"] == pytest.approx(USERS, rel=0.01)
