"""The part of latency that requests spend waiting for one of the load generator's connections, in bounded memory."""

from collections.abc import Sequence

import numpy as np
import pandas as pd

from labkit._internal.percentiles import find_neighbour_indices
from labkit.analysis.frames.measured_blocks import (
    MeasuredBlock,
    choose_time_bin_widths,
    list_result_blocks,
    read_measured_blocks,
    select_latencies_at_ranks,
)
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.results.store import Run

_BAND_PERCENT = 0.5
_COLUMNS = ("block", "node", "start_ns", "wait_ns", "latency_ns", "outcome")


def compute_wait_share(blocks: Sequence[MeasuredBlock], percent: float) -> float:
    """Return the mean share of their latency that the requests at a latency percentile waited for a connection.

    The p99 of the wait and the p99 of the service time belong to different requests, and do not add up to the p99 of
    latency. So take the requests from p98.5 to p99.5 of latency, and split those.
    """
    count = sum(block.timed_requests for block in blocks)
    ranks, _ = find_neighbour_indices(count, [percent - _BAND_PERCENT, percent + _BAND_PERCENT])
    low_ms, *_, high_ms = select_latencies_at_ranks(blocks, {"latency": ranks})["latency"]
    share_sum, requests = 0.0, 0
    for rows in (rows for block in blocks for rows in block.iter_request_chunks()):
        latency_ms, wait_ms = rows.get_latencies_ms("latency"), rows.get_latencies_ms("wait")
        in_band = (latency_ms >= low_ms) & (latency_ms <= high_ms) & (latency_ms > 0)
        share_sum += float((wait_ms[in_band] / latency_ms[in_band]).sum(dtype=np.float64))
        requests += int(in_band.sum())
    return share_sum / max(requests, 1)


@cache_per_run
def compare_node_queues(run: Run, workload: str, arm: str) -> tuple[float, float] | None:
    """Return the mean wait in ms in the shortest and in the longest queue of an arm's nodes; None for a single node.

    The nodes are ranked anew in each turn or time bin: the longest queue moves between nodes, so their means over the
    whole run can be equal. If the load writes, the primary is left out, because no policy can balance its requests.
    """
    blocks = [block for block in list_result_blocks(run) if (block.workload, block.arm) == (workload, arm)]
    by_number = {block.block: block for block in blocks if len(block.nodes) > 1}
    if not by_number:
        return None
    width_ns = int(1e9 * choose_time_bin_widths(blocks)[0])
    writers = [node.name for node in run.record.nodes if node.role == "primary" and run.record.load_writes]
    parts = []
    for measured in read_measured_blocks(run):
        if (block := by_number.get(measured.facts.block)) is None:
            continue
        for location in measured.list_row_groups():
            batch = run.tables.read_row_group_at(location, _COLUMNS)
            selected = (batch["block"] == block.block) & (batch["outcome"] == "ok") & ~batch["node"].isin(writers)
            due = batch[selected & block.counted_mask(batch["start_ns"], batch["latency_ns"], selected)]
            due = due.assign(bin=(due["start_ns"] - block.warm_until_ns).clip(lower=0) // width_ns)
            parts.append(due.groupby(["block", "bin", "node"], observed=True)["wait_ns"].agg(["sum", "count"]))
    if not any(map(len, parts)):
        return None
    totals = pd.concat(part for part in parts if len(part)).groupby(["block", "bin", "node"], observed=True).sum()
    waits_ms = (totals["sum"] / totals["count"] / 1e6).groupby(["block", "bin"])
    requests = totals["count"].groupby(["block", "bin"]).sum()
    return float(np.average(waits_ms.min(), weights=requests)), float(np.average(waits_ms.max(), weights=requests))
