"""Reads against the primary only and against the replicas, in interleaved rounds."""

from __future__ import annotations

import dataclasses
import math
from concurrent.futures import Executor

from labkit._internal.progress import waiting
from labkit._internal.units import count
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.declared import DECLARED
from labkit.errors import ClusterError
from labkit.experiments import explaining, quota
from labkit.experiments.interventions import intervene
from labkit.experiments.offered_load import arrivals_of
from labkit.experiments.read_load import ReadLoad, reading
from labkit.experiments.read_scaling import enough
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.experiments.rounds import measure, measure_in_parts, plan_rounds
from labkit.experiments.run_setup import on_cluster, recorded
from labkit.experiments.turns import compare_arms, take_turns
from labkit.loadgen.generator.blocks import Planned
from labkit.loadgen.routing.arms import PRIMARY_ONLY, REPLICAS
from labkit.loadgen.workloads.script.workload import Scripted
from labkit.results.schema import Cell, Interleaved
from labkit.results.schema.events import NotExplained
from labkit.results.store import Run


def read_scaling(parameters: ReadScaling, executor: Executor | None = None) -> Run:
    """Measure read loads against the primary only and against the replicas, in rounds and in interleaved turns.

    Brings the cluster up, seeds it, runs every block and leaves the cluster as it found it (`keep_cluster` keeps it
    running). With `run_id` nothing is driven: the recorded run is returned. The load comes from `processes` on this
    machine, or from as many workers of an `executor`. Raises LabkitError; the run is then marked failed and keeps
    what was measured.
    """
    p = parameters
    if p.run_id:
        return recorded(p)
    may_end_early = bool(p.within_percent or p.time_limit_s)
    seconds = min(p.load_s, p.time_limit_s or math.inf)
    doing = f"measuring {'at most ' * may_end_early}{count(p.rounds, 'round')}" if p.rounds > 1 else "measuring"
    with on_cluster(p) as (run, cluster), reading(p, run, cluster, seconds, executor, doing=doing) as reads:
        plan = plan_rounds(reads, p.rounds, arrivals_of(p), p.block_s)
        watched = cluster.nodes if isinstance(reads.own, Scripted) else []
        before = explaining.pages_so_far(watched)
        if may_end_early:
            widened = dataclasses.replace(reads, widened_by=enough.widening(p))
            measure_in_parts(widened, enough.until_enough(reads, plan, p), p.repeat_disturbed)
        else:
            measure(reads, plan, p.repeat_disturbed)
        pages = before, explaining.pages_so_far(watched)
        compare_arms(reads, plan, p)
        if p.quota_cpus:
            _compare_under_quota(reads, cluster, p)
        intervene(reads, plan, p)
        _explain(reads, cluster, p, pages)
    return run


def _compare_under_quota(reads: ReadLoad, cluster: Cluster, p: ReadScaling) -> None:
    """Let the primary and the replicas take turns with a CPU quota on each node, or record why they cannot."""
    (name, load), *_ = reads.loads.items()
    workload, cpus = quota.labelled(name, p.quota_cpus), p.quota_cpus
    serving = {arm: reads.serving[arm] for arm in (PRIMARY_ONLY, REPLICAS) if arm in reads.serving}
    reason = f"it needs the arms {PRIMARY_ONLY} and {REPLICAS}"
    if len(serving) < 2 or (reason := quota.why_unavailable(p.provider, len(serving[REPLICAS].nodes), cpus)):
        _record_skipped(reads.run, workload, cpus, reason)
        return
    per_node = quota.connections_per_node(serving, cpus, p.generators)
    when = arrivals_of(p)
    arms = [
        Planned(Cell(workload=workload, arm=str(arm), round=0), load, quota.with_connections(nodes, per_node), when, 0)
        for arm, nodes in serving.items()
    ]
    with quota.adjustable_limits(cluster) as limit:
        try:
            limit(cpus)
        except ClusterError as error:  # such as an engine whose kernel has no CFS quota
            _record_skipped(reads.run, workload, cpus, error.reason)
            return
        take_turns(reads, arms, p)


def _record_skipped(run: Run, workload: str, cpus: float, reason: str) -> None:
    run.update(interleaved=[*run.record.interleaved, Interleaved(workload=workload, node_cpus=cpus, skipped=reason)])


def _explain(
    reads: ReadLoad, cluster: Cluster, p: ReadScaling, pages: tuple[explaining.Pages, explaining.Pages]
) -> None:
    """Run EXPLAIN on the primary and a replica, if scripts went to one.

    On servers of others it keeps to a given `rate`, and `interventions_s=0` turns it off.
    """
    run, owns = reads.run, DECLARED[p.provider].owns
    primary, *_ = (cluster.node(node.name) for node in run.record.nodes if node.role == "primary")
    replicas = {node.name: node for who in reads.serving.values() for node in who.nodes if node.name != primary.name}
    if not isinstance(reads.own, Scripted) or not replicas:
        return
    replica, spared = explaining.slowest(run, list(replicas.values())), not (owns or p.interventions_s)
    per_s = math.inf if owns else p.rate or math.inf
    if spared:
        run.note(NotExplained(why="it is not run on attached servers with `interventions_s=0`"))
        explaining.note_servers(run, (primary, replica), pages, p.timeout_s, crowds=False)
        return
    with waiting("running EXPLAIN on the primary and on a replica", about_s=explaining.SECONDS):
        explaining.note_statements(run, reads.own, primary, replica, p.timeout_s, per_s)
        crowds = owns or not (p.rate or p.think_s)  # else the load may have left their CPU idle
        explaining.note_servers(run, (primary, replica), pages, p.timeout_s, crowds=crowds)
