"""DataFrames of a load that runs through the HTTP service: latency breakdown, connection pools and CPU per request."""

from typing import Any, Literal, get_args

import numpy as np
import pandas as pd

from labkit.analysis.frames.host_cpu import cpu_usage_by_block
from labkit.analysis.frames.measured_blocks import MeasuredBlock, read_measured_blocks
from labkit.analysis.frames.per_run_cache import cache_frame_per_run
from labkit.analysis.frames.resource_samples import resources
from labkit.results.store import Run

LatencyPart = Literal["wait", "way_in", "handler", "pool", "query", "way_out"]
LATENCY_PARTS: tuple[LatencyPart, ...] = get_args(LatencyPart)
"""The parts of a request's latency, in chronological order; see the table `timings` in docs/run_format.md."""
_NS_COLUMNS, _MS_COLUMNS = ([f"{part}_{unit}" for part in LATENCY_PARTS] for unit in ("ns", "ms"))
_KEY_COLUMNS = ("workload", "arm", "phase", "block", "round")


@cache_frame_per_run
def latency_breakdown_by_block(run: Run) -> pd.DataFrame:
    """Return the mean latency and its breakdown, in ms, for each block that ran through the service.

    - workload, arm, phase (str); block, round (int).
    - requests (int), latency_ms (float): the number and mean latency of all requests in the measured part.
    - timed (int): the number of requests for which the service reported timings. A block without any has no row.
    - wait_ms, way_in_ms, handler_ms, pool_ms, query_ms, way_out_ms (float): the parts of the latency, averaged over the
      timed requests. In order: the wait before sending, the way to the service, the service's own code, its wait for a
      pooled connection, the query, and the way back.
    - added_up (float): the sum of the parts ÷ latency_ms. It is close to 1, but not exactly 1, because the service
      times only a sample of the requests.
    """
    rows = []
    for block in read_measured_blocks(run):
        if (
            block.facts.pools
            and run.has_table("timings", block.facts.block)
            and (means := _mean_latency_parts(run, block))
        ):
            mean_ms = block.latency_ms / block.requests
            sum_of_parts = sum(means[name] for name in _MS_COLUMNS)
            means |= {"requests": block.requests, "latency_ms": mean_ms, "added_up": sum_of_parts / mean_ms}
            rows.append(block.get_block_fields(*_KEY_COLUMNS) | means)
    return pd.DataFrame(rows, columns=[*_KEY_COLUMNS, "requests", "latency_ms", *_MS_COLUMNS, "timed", "added_up"])


def _mean_latency_parts(run: Run, block: MeasuredBlock) -> dict[str, Any]:
    """Return a block's mean latency breakdown in ms, after the warm-up; empty if the service reported no timings."""
    sums, timed = np.zeros(len(LATENCY_PARTS)), 0
    for batch in run.iter_table_batches("timings", ["start_ns", "latency_ns", *_NS_COLUMNS], block.facts.block):
        measured = batch[block.facts.scheduled_mask(batch["start_ns"], batch["latency_ns"])]
        sums += measured[_NS_COLUMNS].sum().to_numpy(dtype=np.float64)
        timed += len(measured)
    return dict(zip(_MS_COLUMNS, (sums / timed / 1e6).tolist(), strict=True), timed=timed) if timed else {}


@cache_frame_per_run
def cpu_per_request(run: Run) -> pd.DataFrame:
    """Return the CPU time per request on this machine, in microseconds, for each block.

    - workload, arm, phase (str); block, round (int).
    - servers_us, service_us, generator_us (float): the CPU time of the PostgreSQL servers, the HTTP service and the
      load generator; NaN if unknown. service_us is also NaN without a service.
    - idle_service_cores (float): CPU used by idle services while the load went directly to the nodes; NaN in other
      blocks.
    """
    usage_by_block = cpu_usage_by_block(run)
    rows = []
    for block in read_measured_blocks(run):
        facts, usage = block.facts, usage_by_block[block.facts.block]
        if usage is None or not block.answers:
            continue
        us_per_core = 1e6 * block.measured_s / block.answers
        service = np.nan if usage.service is None else usage.service
        row = {
            "servers_us": sum(usage.servers.values()) * us_per_core if usage.servers else np.nan,
            "service_us": service * us_per_core if facts.pools else np.nan,
            "generator_us": usage.generator * us_per_core,
            "idle_service_cores": np.nan if facts.pools else service,
        }
        rows.append(block.get_block_fields(*_KEY_COLUMNS) | row)
    return pd.DataFrame(rows, columns=[*_KEY_COLUMNS, "servers_us", "service_us", "generator_us", "idle_service_cores"])


_POOL_COLUMNS = {
    "queries_per_s": "queries_per_s",
    "query_s_per_s": "busy",
    "pool_acquire_s_per_s": "queued",
    "pool_in_use": "in_use",
    "pool_waiting": "waiting",
    "pool_size": "size",
}


def tabulate_pool_stats(run: Run) -> pd.DataFrame:
    """Return the service's own pool statistics for each workload, arm and node; empty if no pool was sampled.

    - workload, arm, node (str). All rounds are pooled.
    - size (float): open connections. queries_per_s (float).
    - query_ms, acquire_ms (float): the mean duration of a query, and of the wait for a connection.
    - busy, queued (float): the mean number of queries in flight, and of requests waiting for a connection. They are
      computed by Little's law, as throughput × query_ms and throughput × acquire_ms.
    - in_use, waiting (float): the same two quantities, as sampled once a second.
    """
    usage = resources(run)
    usage = usage[usage["metric"].isin(list(_POOL_COLUMNS))]
    if usage.empty:
        return pd.DataFrame(columns=["workload", "arm", "node", *_POOL_COLUMNS.values(), "query_ms", "acquire_ms"])
    means = usage.groupby(["workload", "arm", "node", "metric"], sort=False)["value"].mean().unstack("metric")
    frame = (
        means.reindex(columns=list(_POOL_COLUMNS)).rename(columns=_POOL_COLUMNS).reset_index().rename_axis(columns=None)
    )
    return frame.assign(
        query_ms=1e3 * frame["busy"] / frame["queries_per_s"], acquire_ms=1e3 * frame["queued"] / frame["queries_per_s"]
    )


def pool_wait_over_time(usage: pd.DataFrame) -> pd.DataFrame:
    """Return each pool's mean wait for a connection over time, as `resources` rows with the metric acquire_ms."""
    keys = ["workload", "arm", "round", "second", "node"]
    rates = {
        metric: usage[usage["metric"] == metric].set_index(keys)["value"]
        for metric in ("pool_acquire_s_per_s", "pool_acquires_per_s")
    }
    waited, acquired = rates.values()
    mean_ms = (1e3 * waited / acquired[acquired > 0]).dropna()
    return mean_ms.rename("value").reset_index().assign(metric="acquire_ms")[list(usage.columns)]
