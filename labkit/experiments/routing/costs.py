"""What each route costs in normal operation: throughput, latency, CPU, and how even the load is. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, get_args

import numpy as np
import pandas as pd

from labkit._internal import names
from labkit.analysis import frames
from labkit.analysis.frames.host_cpu import account_of
from labkit.analysis.frames.per_run_cache import once_a_run
from labkit.analysis.frames.recorded import MeasuredBlock, groups, percentiles
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics import compare
from labkit.results.checkers.comparisons import IN_TURN
from labkit.results.store import Run

_RELATIVE = ("relative", "relative_low", "relative_high")
_DIRECT = {names.LIBPQ, *get_args(names.Policy), *map(names.watched, get_args(names.Policy))}


def is_balancer(route: str) -> bool:
    """Whether a balancer chooses on this route; also one that only the labkit which made the run has."""
    return route not in _DIRECT


@once_a_run
def costs(run: Run) -> pd.DataFrame:
    """One row per workload, with the condition of its replicas, and route, over all rounds, in the order they ran.

    workload, condition, route: str. rounds: int. requests_per_s, p50_ms, p99_ms, p999_ms: float. relative,
    relative_low, relative_high: float, requests/s against round-robin in the same rounds, a share with its 95 %
    interval; 0 without one for round-robin itself. client_us, balancer_us, servers_us: float, CPU per right answer, NaN
    if not known; cpu_us: their sum. unfit: float, share of the answers that came from the replica which was slowed or
    behind, the last one. fairness: float, Jain's index of the replicas' answers: 1 if all gave as many, 1/n if one gave
    them all (R. Jain, D. Chiu, W. Hawe, "A Quantitative Measure of Fairness", 1984). held: float, connections that the
    replicas had at a time, the mean; NaN if they were not sampled.
    """
    compared = {(row.workload, row.arm): row for row in each(compare.arms(run, ["requests_per_s"]))}
    usage, rows = frames.resources(run), []
    connections = usage[usage["metric"].str.startswith("connections_")]
    for workload, route, blocks in groups(run):
        facts, found = blocks[0].facts, compared.get((workload, route))
        p50, p99, p999 = percentiles(blocks, {"latency": (50, 99, 99.9)})["latency"]
        mine = connections[(connections["workload"] == workload) & (connections["arm"] == route)]
        nodes = _replicas(run)
        held = mine[mine["node"].isin(nodes)].groupby(["node", "second"])["value"].sum().groupby("node").mean()
        answers = _answers(run, blocks)
        given = np.array([answers[node] for node in nodes], dtype=float)
        rows.append(
            {"workload": workload, "condition": facts.phase, "route": route, "rounds": len(blocks)}
            | {"requests_per_s": sum(b.answers for b in blocks) / sum(b.measured_s for b in blocks)}
            | {"p50_ms": p50, "p99_ms": p99, "p999_ms": p999}
            | {name: getattr(found, name) if found else _itself(route, name) for name in _RELATIVE}
            | _cpu(run, blocks)
            | {"unfit": given[-1] / given.sum() if given.sum() else np.nan}
            | {"fairness": given.sum() ** 2 / (len(given) * (given**2).sum()) if given.sum() else np.nan}
            | {"held": float(held.sum()) if len(held) else np.nan}
        )
    return pd.DataFrame(rows)


def _itself(route: str, name: str) -> float:
    return 0.0 if route == IN_TURN and name == "relative" else np.nan


def _replicas(run: Run) -> list[str]:
    return [node.name for node in run.record.nodes if node.role == "replica"]


def _answers(run: Run, blocks: Sequence[MeasuredBlock]) -> Counter[str]:
    """Node -> right answers in the measured parts."""
    found: Counter[str] = Counter()
    for block in blocks:
        facts = block.facts
        for rows in run.batches("ops", ["node", "start_ns", "latency_ns", "outcome"], facts.block):
            inside = facts.came(rows["start_ns"], rows["latency_ns"]) & (rows["outcome"] == "ok")
            found.update({str(node): int(many) for node, many in rows.loc[inside, "node"].value_counts().items()})
    return found


def _cpu(run: Run, blocks: Sequence[MeasuredBlock]) -> dict[str, Any]:
    """Microseconds of CPU per right answer, of each party; a balancer that was not on the way has no part."""
    account, answers = account_of(run, [block.facts for block in blocks]), sum(block.answers for block in blocks)
    if account is None or not answers:
        return dict.fromkeys(("client_us", "balancer_us", "servers_us", "cpu_us"), np.nan)
    each_us = 1e6 * sum(block.measured_s for block in blocks) / answers
    found = {
        "client_us": account.generator * each_us,
        "balancer_us": (account.service or 0.0) * each_us if is_balancer(blocks[0].facts.arm) else 0.0,
        "servers_us": sum(account.servers.values()) * each_us if account.servers else np.nan,
    }
    return found | {"cpu_us": sum(found.values())}
