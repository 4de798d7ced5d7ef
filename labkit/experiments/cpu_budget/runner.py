"""Runs the cpu-budget experiment: one read load on one or more nodes, with shared CPU and with a quota per node."""

import dataclasses
import functools
from collections.abc import Callable

from labkit._internal.number_formatting import format_quantity
from labkit.experiments.cpu_budget.parameters import CpuBudget
from labkit.experiments.shared import cpu_quota
from labkit.experiments.shared.bottleneck_interventions import rerun_with_one_factor_changed
from labkit.experiments.shared.cpu_quota import format_workload_label as format_workload_label
from labkit.kit.measuring.interleaved_time_slices import measure_arms
from labkit.kit.measuring.measured_rounds import plan_rounds
from labkit.kit.measuring.prepared_load import PreparedLoad, prepare_read_load
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.measuring.run_setup import open_run_and_cluster
from labkit.kit.parameters.offered_load import build_arrival_process
from labkit.loadgen.generator.block_runner import ScheduledBlock
from labkit.loadgen.routing import ServingNodes
from labkit.results.store import Run


def cpu_budget(parameters: CpuBudget) -> Run:
    """Measure every arm under every CPU budget, in interleaved turns or in rounds.

    A budget is either shared CPU or a CPU quota per node. On shared CPU, all arms have the same total number of
    connections. Under a quota below one CPU, each node gets the same small number of connections. The budget is changed
    between blocks, on running servers, and restored at the end. A block's `workload` includes its budget: `get-user,
    0.25 CPU each`. With `run_id`, returns that recorded run and measures nothing. Raises LabkitError; the run is then
    marked failed and keeps what was measured.
    """
    p = parameters
    if p.run_id:
        return open_recorded_run(p)
    with open_run_and_cluster(p) as (run, cluster), cpu_quota.adjustable_cpu_limits(cluster) as set_cpu_limit:
        set_cpu_limit(None)
        activity = "measuring" if p.interleaves_arms else f"measuring {format_quantity(p.rounds, 'round')}"
        with prepare_read_load(p, run, cluster, p.total_load_s, activity=activity) as reads:
            quotas = [p.node_cpus if budget == "limited" else None for budget in p.budgets]
            budgets = [functools.partial(_add_cpu_budget_to_block, reads, cpus, set_cpu_limit) for cpus in quotas]
            plan = plan_rounds(reads, p.rounds, build_arrival_process(p), p.block_s, budgets)
            measure_arms(reads, plan, p, cluster)
            rerun_with_one_factor_changed(reads, plan, p)
    return run


def _add_cpu_budget_to_block(
    reads: PreparedLoad,
    cpus: float | None,
    set_cpu_limit: Callable[[float | None], None],
    planned: ScheduledBlock[ServingNodes],
) -> ScheduledBlock[ServingNodes]:
    """Return a copy of the planned block that limits each node to `cpus`, or uses shared CPU if `cpus` is None."""
    per_node = cpu_quota.choose_connections_per_node(reads.serving, cpus, reads.generators.shards) if cpus else None
    budget = {"budget": "limited" if cpus else "shared", "node_cpus": cpus, "node_connections": per_node}
    return dataclasses.replace(
        planned,
        cell=planned.cell.with_changes(workload=format_workload_label(planned.cell.workload, cpus), **budget),
        target_provider=cpu_quota.copy_with_connections_per_node(planned.target_provider, per_node),
        prepare_servers=functools.partial(set_cpu_limit, cpus),
    )
