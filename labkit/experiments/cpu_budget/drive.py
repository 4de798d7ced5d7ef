"""Runs the cpu-budget experiment: one read load on one or more nodes, with shared CPU and with a quota per node."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable

from labkit._internal.units import count
from labkit.experiments import quota
from labkit.experiments.cpu_budget.parameters import CpuBudget
from labkit.experiments.interventions import intervene
from labkit.experiments.offered_load import arrivals_of
from labkit.experiments.quota import labelled as labelled
from labkit.experiments.read_load import ReadLoad, reading
from labkit.experiments.rounds import measure, plan_rounds
from labkit.experiments.run_setup import on_cluster, recorded
from labkit.experiments.turns import compare_arms
from labkit.loadgen.generator.blocks import Planned
from labkit.loadgen.routing import Serving
from labkit.results.store import Run


def cpu_budget(parameters: CpuBudget) -> Run:
    """Measure every arm under every CPU budget, in rounds and in interleaved turns.

    On shared CPU all arms have the same total number of connections; under a quota below one CPU, every node has the
    same small number. The budget is changed between blocks, on running servers, and restored at the end. A block's
    `workload` includes its budget: `get-user, 0.25 CPU each`. With `run_id`, returns that recorded run and measures
    nothing. Raises LabkitError; the run is then marked failed and keeps what was measured.
    """
    p = parameters
    if p.run_id:
        return recorded(p)
    with on_cluster(p) as (run, cluster), quota.adjustable_limits(cluster) as limit:
        limit(None)
        with reading(p, run, cluster, p.load_s, doing=f"measuring {count(p.rounds, 'round')}") as reads:
            quotas = [p.node_cpus if budget == "limited" else None for budget in p.budgets]
            budgets = [functools.partial(_with_budget, reads, cpus, limit) for cpus in quotas]
            plan = plan_rounds(reads, p.rounds, arrivals_of(p), p.block_s, budgets)
            measure(reads, plan, p.repeat_disturbed)
            compare_arms(reads, plan, p)
            intervene(reads, plan, p)
    return run


def _with_budget(
    reads: ReadLoad, cpus: float | None, limit: Callable[[float | None], None], planned: Planned[Serving]
) -> Planned[Serving]:
    """Return a copy of the planned block that limits each node to `cpus`, or uses shared CPU if `cpus` is None."""
    per_node = quota.connections_per_node(reads.serving, cpus, reads.generators.shards) if cpus else None
    budget = {"budget": "limited" if cpus else "shared", "node_cpus": cpus, "node_connections": per_node}
    return dataclasses.replace(
        planned,
        cell=planned.cell.changed(workload=labelled(planned.cell.workload, cpus), **budget),
        serving=quota.with_connections(planned.serving, per_node),
        before=functools.partial(limit, cpus),
    )
