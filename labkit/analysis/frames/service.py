"""What is known of a load on a service: where the time of its requests went, its pools, and the CPU of each process."""

from __future__ import annotations

from typing import Any, Literal, get_args

import numpy as np
import pandas as pd

from labkit.analysis.frames.host_cpu import accounts
from labkit.analysis.frames.per_run_cache import once_a_run
from labkit.analysis.frames.recorded import MeasuredBlock, measured
from labkit.analysis.frames.samples import resources
from labkit.results.store import Run

Part = Literal["wait", "way_in", "handler", "pool", "query", "way_out"]
PARTS: tuple[Part, ...] = get_args(Part)
"""The parts of a latency, in the order in which they happen: see the table `timings` in data/README.md."""
_NS, _MS = ([f"{part}_{unit}" for part in PARTS] for unit in ("ns", "ms"))
_NAMES = ("workload", "arm", "phase", "block", "round")


@once_a_run
def latency_parts(run: Run) -> pd.DataFrame:
    """One row per block on a service: the mean latency of its requests, and of each part of it, in ms.

    workload, arm, phase: str. block, round: int. requests: int, and latency_ms: float, the mean of all of them, in the
    measured part. wait_ms … way_out_ms: float, means of the requests of which the service says where their time went;
    timed: int, how many these are. added_up: float, the parts together as a share of latency_ms: near 1, as the timed
    requests are a sample. A block without such requests has no row.
    """
    rows = []
    for block in measured(run):
        if block.facts.pools and run.has("timings", block.facts.block) and (found := _means(run, block)):
            whole = block.latency_ms / block.requests
            together = sum(found[name] for name in _MS)
            found |= {"requests": block.requests, "latency_ms": whole, "added_up": together / whole}
            rows.append(block.named(*_NAMES) | found)
    return pd.DataFrame(rows, columns=[*_NAMES, "requests", "latency_ms", *_MS, "timed", "added_up"])


def _means(run: Run, block: MeasuredBlock) -> dict[str, Any]:
    """Of the timed requests that were due in the measured part; empty if there is none."""
    sums, timed = np.zeros(len(PARTS)), 0
    for batch in run.batches("timings", ["start_ns", "latency_ns", *_NS], block.facts.block):
        inside = batch[block.facts.asked_for(batch["start_ns"], batch["latency_ns"])]
        sums += inside[_NS].sum().to_numpy(dtype=np.float64)
        timed += len(inside)
    return dict(zip(_MS, (sums / timed / 1e6).tolist(), strict=True), timed=timed) if timed else {}


@once_a_run
def cpu_per_request(run: Run) -> pd.DataFrame:
    """One row per block: microseconds of CPU per request that the processes of a load used on this machine.

    workload, arm, phase: str. block, round: int. servers_us, service_us, generator_us: float; NaN where it is not
    known, and service_us where there was no service. idle_service_cores: float, what services used that waited for
    their turn while the nodes were asked directly; NaN in other blocks.
    """
    known = accounts(run)
    rows = []
    for block in measured(run):
        facts, account = block.facts, known[block.facts.block]
        if account is None or not block.answers:
            continue
        each_us = 1e6 * block.measured_s / block.answers
        service = np.nan if account.service is None else account.service
        row = {
            "servers_us": sum(account.servers.values()) * each_us if account.servers else np.nan,
            "service_us": service * each_us if facts.pools else np.nan,
            "generator_us": account.generator * each_us,
            "idle_service_cores": np.nan if facts.pools else service,
        }
        rows.append(block.named(*_NAMES) | row)
    return pd.DataFrame(rows, columns=[*_NAMES, "servers_us", "service_us", "generator_us", "idle_service_cores"])


_POOL_RATES = {
    "queries_per_s": "queries_per_s",
    "query_s_per_s": "busy",
    "pool_acquire_s_per_s": "queued",
    "pool_in_use": "in_use",
    "pool_waiting": "waiting",
    "pool_size": "size",
}


def pools(run: Run) -> pd.DataFrame:
    """One row per workload, arm and node behind a service: its pool, over all rounds, as the service counted it.

    workload, arm, node: str. size: float, connections that were open. queries_per_s: float. query_ms, acquire_ms:
    float, the mean time of a query and of waiting for a connection. busy, queued: float, throughput × these times:
    by Little's law the mean number of queries under way, and of requests that wait for a connection. in_use, waiting:
    float, the same numbers as they were seen, once a second. Empty if no pool was sampled.
    """
    usage = resources(run)
    usage = usage[usage["metric"].isin(list(_POOL_RATES))]
    if usage.empty:
        return pd.DataFrame(columns=["workload", "arm", "node", *_POOL_RATES.values(), "query_ms", "acquire_ms"])
    means = usage.groupby(["workload", "arm", "node", "metric"], sort=False)["value"].mean().unstack("metric")
    found = means.reindex(columns=list(_POOL_RATES)).rename(columns=_POOL_RATES).reset_index().rename_axis(columns=None)
    return found.assign(
        query_ms=1e3 * found["busy"] / found["queries_per_s"], acquire_ms=1e3 * found["queued"] / found["queries_per_s"]
    )


def acquire_times(usage: pd.DataFrame) -> pd.DataFrame:
    """The mean time that requests waited for a connection of each pool, over time: rows for a frame like `resources`,
    to which they belong. metric: acquire_ms."""
    keys = ["workload", "arm", "round", "second", "node"]
    counted = {
        metric: usage[usage["metric"] == metric].set_index(keys)["value"]
        for metric in ("pool_acquire_s_per_s", "pool_acquires_per_s")
    }
    waited, acquired = counted.values()
    mean_ms = (1e3 * waited / acquired[acquired > 0]).dropna()
    return mean_ms.rename("value").reset_index().assign(metric="acquire_ms")[list(usage.columns)]
