"""Synthetic runs of the service experiment with known results, written through the run store."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from fix_records import a_host, a_host_cpu, a_load
from fix_runs import SECOND

from labkit._internal.names import (
    PRIMARY_ONLY,
    REPLICAS,
    multiprocess_arm_name,
    pool_size_arm_name,
    service_bypass_arm_name,
)
from labkit.experiments.service.parameters import ThroughAService
from labkit.results.checkers.arm_comparisons import ROUND_ROBIN
from labkit.results.schema import OUTCOMES, BlockSchedulePosition, LoadBlock
from labkit.results.schema.events import NodeSelectionTiming
from labkit.results.store import Run, RunStore

PARTS = {"wait": 0.0, "way_in": 0.5, "handler": 0.05, "pool": 0.15, "query": 0.2, "way_out": 0.1}
POOLS = {PRIMARY_ONLY: {"pg1": 8}, REPLICAS: {"pg2": 4, "pg3": 4}}
CPU_US = {"pg1": 20.0, "service": 200.0, "generator": 25.0}
"""What each process uses per request."""


@dataclass
class Served:
    """The contents of a synthetic run of the service experiment. Rates are in requests per second."""

    workloads: tuple[str, ...] = ("get-user",)
    rounds: int = 3
    vus: int = 100
    block_s: float = 0.5
    rates: Mapping[str, float] = field(default_factory=dict)  # arm -> requests per second
    through: float = 2000.0
    several: float = 0.0  # rate with two service processes; 0 omits that arm
    hit_ratio: float = 0.0
    past: float = 10_000.0
    parts: Mapping[str, float] = field(default_factory=lambda: PARTS)  # fractions of the total latency
    timed_slower: float = 1.0  # latency of requests with timing data, relative to that of all requests
    pools: tuple[int, ...] = (1, 2, 4, 8)
    policies: tuple[str, ...] = (ROUND_ROBIN, "round-robin-locked", "random")
    seed: int = 1


def build(root: Path, recipe: Served) -> Run:
    """Write the run. Latency is users / rate (Little's law), and pools of under 4 connections lower the rate."""
    rng = np.random.default_rng(recipe.seed)
    parameters = ThroughAService(workloads=",".join(recipe.workloads), vus=recipe.vus, hit_ratio=recipe.hit_ratio)
    run = RunStore(root).create("service", parameters.as_dict(), host=a_host(), provider="embedded")
    cells: list[tuple[BlockSchedulePosition, float]] = []
    for workload in recipe.workloads:
        for turn in range(recipe.rounds):
            for arm, pools in POOLS.items():
                cell = BlockSchedulePosition(workload=workload, arm=arm, round=turn, pools=pools, policy=ROUND_ROBIN)
                cells.append((cell, recipe.through))
                if recipe.several:
                    cells.append((cell.with_changes(arm=multiprocess_arm_name(arm)), recipe.several))
                cells.append(
                    (
                        BlockSchedulePosition(workload=workload, arm=service_bypass_arm_name(arm), round=turn),
                        recipe.past,
                    )
                )
    behind = {"workload": recipe.workloads[0], "policy": ROUND_ROBIN}
    for turn in range(recipe.rounds):
        for size in recipe.pools:
            both = dict.fromkeys(POOLS[REPLICAS], size)
            cell = BlockSchedulePosition(
                arm=pool_size_arm_name(size), round=turn, phase="pool size", pools=both, **behind
            )
            cells.append((cell, recipe.through * min(1.0, size / 4)))
        for policy in recipe.policies:
            facts = behind | {"policy": policy, "pools": POOLS[REPLICAS]}
            cells.append((BlockSchedulePosition(arm=policy, round=turn, phase="policy", **facts), recipe.through))
    now, samples, blocks = SECOND, _Samples(recipe.parts), []
    for cell, rate in cells:
        rate = recipe.rates.get(cell.arm, rate) * rng.normal(1, 0.005)
        block = _block(recipe, len(blocks), cell, now, rate)
        _write(run, recipe, block, rate, rng)
        samples.during(block, rate, recipe.vus / rate)
        blocks.append(block)
        now = block.to_ns + SECOND // 10
    samples.write(run)
    run.update(blocks=blocks)
    for policy, pick_ns in ((ROUND_ROBIN, 40.0), ("round-robin-locked", 120.0)):
        run.record_event(
            NodeSelectionTiming(policy=policy, nodes=2, threads=1, pick_ns=(pick_ns + np.arange(9.0)).tolist())
        )
    run.set_status("complete")
    return run


def _block(recipe: Served, number: int, cell: BlockSchedulePosition, now: int, rate: float) -> LoadBlock:
    nodes = cell.pools or POOLS.get(cell.arm.removesuffix("-direct"), POOLS[REPLICAS])
    cores = {name: us * rate / 1e6 for name, us in CPU_US.items()}
    service = cores["service"] if cell.pools else 0.001
    used = cores["pg1"] + cores["generator"] + service + 0.05
    cpu = a_host_cpu(
        cores=4, servers={"pg1": cores["pg1"]}, generator=cores["generator"], service=service, lab=0.05, idle=4 - used
    )
    facts = {"from_ns": now, "warm_until_ns": now + SECOND // 5, "to_ns": now + int((0.2 + recipe.block_s) * SECOND)}
    connections = {"service": recipe.vus} if cell.pools else nodes
    if cell.arm in map(multiprocess_arm_name, POOLS):
        connections = {"service 1": recipe.vus // 2, "service 2": recipe.vus // 2}
    return a_load(
        block=number,
        **cell.as_json(),
        **facts,
        vus=recipe.vus,
        nodes=list(nodes),
        connections=connections,
        host_cpu=cpu,
        disturbed=False,
    )


def _write(run: Run, recipe: Served, block: LoadBlock, rate: float, rng: np.random.Generator) -> None:
    # The last responses arrive after the end.
    done = np.arange(block.from_ns, block.to_ns + SECOND // 2, SECOND / rate).astype(np.int64)
    latency = (recipe.vus / rate * SECOND * rng.gamma(50, 1 / 50, len(done))).astype(np.int64)
    none = np.zeros(len(done), np.int32)
    names = [*block.connections]
    with run.open_table_writer("ops", block.block) as ops:
        ops.write(
            {"block": none + block.block, "node": (none, names), "start_ns": done - latency, "wait_ns": none}
            | {"latency_ns": latency, "outcome": (none, OUTCOMES), "sqlstate": (none, [""]), "rows": none + 1}
        )
    if block.pools:
        timed = slice(None, None, 5)
        spent = (latency[timed] * recipe.timed_slower).astype(np.int64)
        parts = {f"{name}_ns": (spent * share).astype(np.int64) for name, share in recipe.parts.items()}
        with run.open_table_writer("timings", block.block) as timings:
            rows = {"block": none[timed] + block.block, "start_ns": done[timed] - spent, "latency_ns": spent}
            timings.write(rows | parts)


class _Samples:
    """The counters and gauges of the service's pools, four times a second while it is under load."""

    def __init__(self, parts: Mapping[str, float]) -> None:
        self._parts = parts
        self._rows: list[tuple[int, str, str, float]] = []

    def during(self, block: LoadBlock, rate: float, latency_s: float) -> None:
        each, nodes = rate / max(1, len(block.pools)), block.pools
        for t in range(block.from_ns, block.to_ns + 1, SECOND // 4):
            elapsed = (t - block.from_ns) / SECOND
            for node, size in nodes.items():
                waits, queries = latency_s * self._parts["pool"], latency_s * self._parts["query"]
                values = {"pool_size": size, "pool_in_use": each * queries, "pool_waiting": each * waits}
                values |= {"queries_total": each * elapsed, "query_seconds_total": each * elapsed * queries}
                values |= {"pool_acquires_total": each * elapsed, "pool_acquire_seconds_total": each * elapsed * waits}
                self._rows += [(t, node, metric, float(value)) for metric, value in values.items()]

    def write(self, run: Run) -> None:
        t_ns, node, metric, value = (list(column) for column in zip(*self._rows, strict=True))
        with run.open_table_writer("samples", "sampler") as samples:
            samples.write({"t_ns": t_ns, "node": node, "metric": metric, "value": value})
