"""Do replicas add throughput, or CPU? One load on 1 … all nodes, with CPU shared and with a budget for each node."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterator

from labkit.experiments import quota
from labkit.experiments.cpu_budget.parameters import CpuBudget
from labkit.experiments.interventions import intervene
from labkit.experiments.paired import in_round
from labkit.experiments.quota import labelled as labelled
from labkit.experiments.read_load import ReadLoad, reading
from labkit.experiments.read_scaling.drive import arrivals_of
from labkit.experiments.rounds import measure
from labkit.experiments.run_setup import on_cluster, recorded
from labkit.experiments.turns import compare_arms
from labkit.lab.load.blocks import Planned
from labkit.lab.routing import Serving
from labkit.run.schema import Cell
from labkit.run.store import Run
from labkit.units import count


def cpu_budget(parameters: CpuBudget) -> Run:
    """Measure every arm under every CPU budget, in rounds and in interleaved turns.

    On shared CPU all arms have the same number of connections in all; under a quota below one CPU, every node has the
    same few. The budget is changed between blocks, on running servers, and restored at the end. A block's `workload`
    names its budget too: `get-user, 0.25 CPU each`. With `run_id` nothing is measured: the recorded run is returned.
    Raises LabkitError; the run is then marked failed and keeps what was measured.
    """
    p = parameters
    if p.run_id:
        return recorded(p)
    with on_cluster(p) as (run, cluster), quota.adjustable_limits(cluster) as limit:
        limit(None)
        with reading(p, run, cluster, p.load_s, doing=f"measuring {count(p.rounds, 'round')}") as reads:
            plan = list(_plan(reads, p, limit))
            measure(reads, plan, p.repeat_disturbed)
            compare_arms(reads, plan, p)
            intervene(reads, plan, p)
    return run


def _plan(reads: ReadLoad, p: CpuBudget, limit: Callable[[float | None], None]) -> Iterator[Planned[Serving]]:
    for name, r in itertools.product(p.asked, range(p.rounds)):
        for budget, arm in itertools.product(in_round(r, p.budgets), in_round(r, p.measured)):
            cpus = p.node_cpus if budget == "limited" else None
            per_node = quota.connections_per_node(reads.serving, cpus, p.generators) if cpus else None
            cell = Cell(workload=labelled(name, cpus), arm=str(arm), round=r, budget=budget, node_cpus=cpus)
            yield Planned(
                cell.changed(node_connections=per_node),
                reads.loads[name],
                quota.with_connections(reads.serving[arm], per_node),
                arrivals_of(p),
                p.block_s,
                functools.partial(limit, cpus),
            )
