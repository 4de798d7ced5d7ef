"""Measure the throughput that sampling costs a load test in Docker: `python -m benchmarks.sampling_throughput`.

One load of inserts runs throughout. All samples of each interval, those of wait events included, are taken in its first
half, so the halves are pairs with and without sampling. Half of their difference is the cost to the whole interval.
"""

import contextlib
import time
from collections.abc import Iterator
from typing import Any
from unittest import mock

import click
import numpy as np

import labkit
from labkit.analysis.statistics import intervals
from labkit.clusters.providers.docker import task_reader
from labkit.metrics import wait_events
from labkit.metrics.host_probes import CpuSpeedProbe
from labkit.results.schema import LoadBlock

_CLUSTER = "bench-sampling-throughput"
_INTERVAL_S = 0.98  # Not quite 1 s, so that other work that recurs every second falls into both halves.
_HALF_S = _INTERVAL_S / 2
_WAIT_SAMPLE_OFFSETS_S = (0.05, 0.15, 0.25, 0.35)
_LEAD_S = 0.02  # A pair begins before its first probe is read, to include the sampler's wake-up.
_PAIRS_PER_BATCH = 5  # The confidence interval comes from batches, because neighbouring pairs are correlated.


@contextlib.contextmanager
def sample_in_first_halves() -> Iterator[list[float]]:
    """Move the samples of wait events to just after each tick. Yield the list of the ticks' monotonic times."""
    ticks_s = [time.monotonic()]
    read_speed, store_waits = CpuSpeedProbe.read, wait_events.WaitEventSampler._store_sample

    async def record_tick(probe: CpuSpeedProbe) -> Any:
        ticks_s.append(time.monotonic())
        return await read_speed(probe)

    def store_and_pause(*arguments: Any) -> None:
        store_waits(*arguments)
        phase_s = time.monotonic() - ticks_s[-1]
        time.sleep(min((offset_s - phase_s) % _INTERVAL_S for offset_s in _WAIT_SAMPLE_OFFSETS_S))

    with (
        mock.patch.object(CpuSpeedProbe, "read", record_tick),
        mock.patch.object(wait_events.WaitEventSampler, "_store_sample", store_and_pause),
        mock.patch.object(wait_events, "INTERVAL_S", 0.01),
    ):
        yield ticks_s


@contextlib.contextmanager
def hide_containers() -> Iterator[None]:
    """Use the stats API and the sidecar, as labkit must in its own container or outside Docker's virtual machine."""
    with (
        mock.patch.object(task_reader, "_is_visible_locally", return_value=False),
        mock.patch("labkit.clusters.providers.docker.stats_reader.find_cgroup_stats", return_value=None),
    ):
        yield


def count_pairs(cluster: labkit.Cluster, pairs: int) -> np.ndarray:
    """Run the load, and return the acknowledged inserts of each pair: with sampling, and without."""
    with sample_in_first_halves() as ticks_s:
        duration_s = (pairs + 2) * _INTERVAL_S
        run = labkit.load_test(cluster, "insert", vus=10, duration_s=duration_s, sample_interval_s=_INTERVAL_S)
    (block,) = run._blocks_of(LoadBlock)
    starts_s = np.array(ticks_s) - _LEAD_S - (run.epoch_ns + block.warm_until_ns) / 1e9
    starts_s = starts_s[starts_s > _HALF_S][:pairs]
    times_s = np.sort(run.requests().query("outcome == 'ok'")["second"])
    return np.diff(np.searchsorted(times_s, starts_s[:, None] + _HALF_S * np.arange(3)))


def estimate_cost_percent(counts: np.ndarray) -> tuple[float, ...]:
    """Return the loss of throughput at one sample a second, and its 95 % confidence interval."""
    sampled, unsampled = counts.reshape(-1, _PAIRS_PER_BATCH, 2).sum(axis=1).T
    ratio, low, high = intervals.paired_ratio(unsampled, sampled)
    return tuple(100 * (1 - float(each)) * _HALF_S for each in (ratio, high, low))


@click.command()
@click.option("--batches", default=30, show_default=True, help=f"Batches of {_PAIRS_PER_BATCH} pairs, a second each.")
@click.option("--hidden", is_flag=True, help="Measure as if labkit could not see the containers' processes.")
def main(batches: int, hidden: bool) -> None:
    with hide_containers() if hidden else contextlib.nullcontext():
        cluster = labkit.up(_CLUSTER, replicas=2, provider="docker")
        try:
            cluster.synchronous("ANY", 1)
            counts = count_pairs(cluster, batches * _PAIRS_PER_BATCH)
        finally:
            labkit.down(_CLUSTER, provider="docker", purge=True)
    cost, low, high = estimate_cost_percent(counts)
    click.echo(f"sampling costs {cost:.1f} % of the throughput (95 % CI {low:.1f} to {high:.1f}; {len(counts)} pairs)")


if __name__ == "__main__":
    main()
