"""Each route's throughput, latency, CPU use and load distribution in normal operation, computed from a stored run."""

from collections import Counter
from collections.abc import Sequence
from typing import Any, get_args

import numpy as np
import pandas as pd

from labkit._internal import names
from labkit.analysis import frames
from labkit.analysis.frames.host_cpu import pooled_cpu_usage
from labkit.analysis.frames.measured_blocks import MeasuredBlock, group_blocks_by_workload_and_arm, pooled_percentiles
from labkit.analysis.frames.per_run_cache import cache_frame_per_run
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.statistics import compare
from labkit.results.checkers.arm_comparisons import ROUND_ROBIN
from labkit.results.store import Run

_RELATIVE_COLUMNS = ("relative", "relative_low", "relative_high")
_CLIENT_SIDE_ROUTES = {
    names.LIBPQ,
    *get_args(names.Policy),
    *map(names.health_checked_route_name, get_args(names.Policy)),
}


def is_balancer(route: str) -> bool:
    """Return whether a route uses a load balancer. Unknown routes from other labkit versions count as balancers."""
    return route not in _CLIENT_SIDE_ROUTES


@cache_frame_per_run
def cost_per_route(run: Run) -> pd.DataFrame:
    """Return one row per workload, replica condition and route, over all rounds, in the order in which they ran.

    Columns:
        workload, condition, route: str. rounds: int. requests_per_s, p50_ms, p99_ms, p999_ms: float.
        relative, relative_low, relative_high: the relative change in requests/s against round-robin in the same rounds,
            with its 95 % confidence interval. Round-robin itself has 0 and no interval.
        client_us, balancer_us, servers_us: CPU per correct response, NaN if unknown. cpu_us: their sum.
        unfit: the share of responses from the last replica, which is the slowed or lagging one.
        fairness: Jain's index of the responses per replica, 1 if all served equally many and 1/n if one served all (R.
            Jain, D. Chiu, W. Hawe, "A Quantitative Measure of Fairness", 1984).
        held: the mean number of open connections on the replicas, NaN if they were not sampled.
    """
    comparisons = {(row.workload, row.arm): row for row in iter_rows(compare.arms(run, ["requests_per_s"]))}
    usage, rows = frames.resources(run), []
    replicas = [node.name for node in run.record.nodes if node.role == "replica"]
    connections = usage[usage["metric"].str.startswith("connections_") & usage["node"].isin(replicas)]
    for workload, route, blocks in group_blocks_by_workload_and_arm(run):
        facts, comparison = blocks[0].facts, comparisons.get((workload, route))
        p50, p99, p999 = pooled_percentiles(blocks, {"latency": (50, 99, 99.9)})["latency"]
        samples = connections[(connections["workload"] == workload) & (connections["arm"] == route)]
        mean_connections = samples.groupby(["node", "second"])["value"].sum().groupby("node").mean()
        default_change = {"relative": 0.0} if route == ROUND_ROBIN else {}
        responses = _count_responses_by_node(run, blocks)
        counts = np.array([responses[node] for node in replicas], dtype=float)
        rows.append(
            {"workload": workload, "condition": facts.phase, "route": route, "rounds": len(blocks)}
            | {"requests_per_s": sum(b.answers for b in blocks) / sum(b.measured_s for b in blocks)}
            | {"p50_ms": p50, "p99_ms": p99, "p999_ms": p999}
            | {
                name: getattr(comparison, name) if comparison else default_change.get(name, np.nan)
                for name in _RELATIVE_COLUMNS
            }
            | _compute_cpu_per_response(run, blocks)
            | {"unfit": counts[-1] / counts.sum() if counts.sum() else np.nan}
            | {"fairness": counts.sum() ** 2 / (len(counts) * (counts**2).sum()) if counts.sum() else np.nan}
            | {"held": float(mean_connections.sum()) if len(mean_connections) else np.nan}
        )
    return pd.DataFrame(rows)


def _count_responses_by_node(run: Run, blocks: Sequence[MeasuredBlock]) -> Counter[str]:
    """Count the correct responses per node within the measured part of the blocks."""
    counts: Counter[str] = Counter()
    for block in blocks:
        facts = block.facts
        for rows in run.iter_table_batches("ops", ["node", "start_ns", "latency_ns", "outcome"], facts.block):
            inside = facts.completed_mask(rows["start_ns"], rows["latency_ns"]) & (rows["outcome"] == "ok")
            counts.update({str(node): int(n) for node, n in rows.loc[inside, "node"].value_counts().items()})
    return counts


def _compute_cpu_per_response(run: Run, blocks: Sequence[MeasuredBlock]) -> dict[str, Any]:
    """Return the CPU microseconds per correct response of client, balancer and servers. An unused balancer counts 0."""
    cpu_usage = pooled_cpu_usage(run, [block.facts for block in blocks])
    responses = sum(block.answers for block in blocks)
    if cpu_usage is None or not responses:
        return dict.fromkeys(("client_us", "balancer_us", "servers_us", "cpu_us"), np.nan)
    us_per_core = 1e6 * sum(block.measured_s for block in blocks) / responses
    parts = {
        "client_us": cpu_usage.generator * us_per_core,
        "balancer_us": (cpu_usage.service or 0.0) * us_per_core if is_balancer(blocks[0].facts.arm) else 0.0,
        "servers_us": sum(cpu_usage.servers.values()) * us_per_core if cpu_usage.servers else np.nan,
    }
    return parts | {"cpu_us": sum(parts.values())}
