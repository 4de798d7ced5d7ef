"""Do replicas add throughput, or CPU? One load on 1 … all nodes, with CPU shared and with a budget for each node."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator

from labkit.errors import ClusterError
from labkit.experiments.cpu_budget.parameters import CpuBudget
from labkit.experiments.interventions import intervene
from labkit.experiments.paired import in_round
from labkit.experiments.read_load import reading
from labkit.experiments.read_scaling.drive import arrivals_of
from labkit.experiments.rounds import measure
from labkit.experiments.run_setup import on_cluster, recorded
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.cluster.powers import Limitable
from labkit.lab.load.blocks import Planned
from labkit.run.schema import Cell
from labkit.run.store import Run
from labkit.units import count


def cpu_budget(parameters: CpuBudget) -> Run:
    """Measure every arm under every CPU budget, in interleaved rounds.

    All arms have the same number of connections in all. The budget is changed between blocks, on running servers, and
    lifted at the end. A block's `workload` names its budget too: `get-user, 0.25 CPU each`. With `run_id` nothing is
    driven: the recorded run is returned. Raises LabkitError; the run is then marked failed and keeps what was measured.
    """
    p = parameters
    if p.run_id:
        return recorded(p)
    blocks = len(p.asked) * p.rounds * len(p.budgets) * len(p.measured)
    seconds = blocks * (p.warmup_s + p.block_s) + p.interventions_s
    with (
        on_cluster(p) as (run, cluster),
        _limited(cluster) as limit,
        reading(p, run, cluster, seconds, doing=f"measuring {count(p.rounds, 'round')}") as reads,
    ):
        plan = []
        for name, r in itertools.product(p.asked, range(p.rounds)):
            for budget, arm in itertools.product(in_round(r, p.budgets), in_round(r, p.measured)):
                cpus = p.node_cpus if budget == "limited" else None
                cell = Cell(workload=labelled(name, cpus), arm=str(arm), round=r, budget=budget, node_cpus=cpus)
                before = functools.partial(limit, cpus)
                plan.append(Planned(cell, reads.loads[name], reads.serving[arm], arrivals_of(p), p.block_s, before))
        measure(reads, plan, p.repeat_disturbed)
        intervene(reads, plan, p)
    return run


def labelled(workload_name: str, cpus: float | None) -> str:
    """A workload under a budget, as frames and figures name it."""
    return f"{workload_name}, CPU shared" if cpus is None else f"{workload_name}, {cpus:g} CPU each"


@contextlib.contextmanager
def _limited(cluster: Cluster) -> Iterator[Callable[[float | None], None]]:
    """Sets the CPUs that each node may use. There is no limit to begin with, nor afterwards."""

    def limit(cpus: float | None) -> None:
        for node in cluster.nodes:
            if isinstance(node.control, Limitable):
                node.control.limit(cpus)
            elif cpus is not None:
                raise ClusterError(f"its CPU cannot be limited by provider {cluster.provider}", node=node.name)

    limit(None)
    try:
        yield limit
    finally:
        limit(None)
