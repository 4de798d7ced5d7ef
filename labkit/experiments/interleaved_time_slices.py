"""Comparison of a read load's arms in short alternating time slices. Parameters and reports call a slice a turn."""

from __future__ import annotations

import dataclasses
import time
from collections import Counter
from collections.abc import Sequence

from labkit.analysis.statistics.intervals import MIN_ROUNDS
from labkit.experiments.capacity_checks import query_connection_limit
from labkit.experiments.cpu_quota import get_cpu_limit
from labkit.experiments.measured_rounds import measure_rounds
from labkit.experiments.paired_rounds import InterleavingParameters, reverse_in_odd_rounds
from labkit.experiments.read_load import PreparedReadLoad
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.block_runner import RoutingStrategy, ScheduledBlock, TargetProvider, build_block_spec
from labkit.loadgen.generator.interleaving import InterleavedSpec, run_interleaved_loads
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.routing import ServingNodes
from labkit.results import layout
from labkit.results.schema import InterleavedResult

_FALLBACK_ROUNDS = 6


def compare_arms_per_workload(
    reads: PreparedReadLoad, plan: Sequence[ScheduledBlock[TargetProvider]], p: InterleavingParameters
) -> None:
    """Compare the arms on each workload by alternating them in short time slices. Raises LoadError.

    Does nothing unless `p.interleaves_arms`. If the arms cannot be interleaved, the comparison uses the rounds that
    were already measured, and rounds are added if there are too few.
    """
    if not p.interleaves_arms:
        return
    first_round: dict[str, list[ScheduledBlock[TargetProvider]]] = {}
    for planned in plan:
        if planned.cell.round == 0:
            first_round.setdefault(planned.cell.workload, []).append(planned)
    for arms in first_round.values():
        if run_arms_in_alternating_time_slices(reads, arms, p).skipped and p.rounds < MIN_ROUNDS:
            _add_fallback_rounds(reads, arms, p)


def run_arms_in_alternating_time_slices(
    reads: PreparedReadLoad, arms: Sequence[ScheduledBlock[TargetProvider]], p: InterleavingParameters
) -> InterleavedResult:
    """Run one workload with the arms alternating in time slices. Record the result, or why this was not possible."""
    first, run = arms[0], reads.run
    first.prepare_servers()
    limits = {
        get_cpu_limit(node)
        for arm in arms
        if isinstance(arm.target_provider, ServingNodes)
        for node in arm.target_provider.nodes
    }
    node_cpus = min(filter(None, limits), default=None)
    length_s = len(arms) * (reads.warmup_s + p.interleaved_duration_s)
    started_at, done_s = time.monotonic(), reads.bar.completed_units
    if reason := _explain_why_not_interleavable(reads, arms, p):
        result = InterleavedResult(workload=first.cell.workload, node_cpus=node_cpus, skipped=reason)
    else:
        loads = {arm.cell.arm: _build_load_spec(reads, arm) for arm in arms}
        stop_file = layout.make_stop_file_path(run.path)
        spec = InterleavedSpec(first.cell.workload, loads, p.interleaved_duration_s, p.seed, stop_file, node_cpus)
        result = reads.generators.run_job(
            run_interleaved_loads, spec, lambda: reads.bar.update(done_s + min(time.monotonic() - started_at, length_s))
        )
    reads.bar.update(done_s + length_s)
    run.update(interleaved=[*run.record.interleaved, result])
    return result


def _build_load_spec(reads: PreparedReadLoad, arm: ScheduledBlock[TargetProvider]) -> LoadSpec:
    run, targets = reads.run, arm.target_provider.targets
    load = build_block_spec(
        run, len(run.blocks), arm.load, targets, arm.arrivals, arm.duration_s, reads.timeout_s, reads.seed
    )
    load = dataclasses.replace(load, warmup_s=reads.warmup_s, checked_share=arm.checked_share)
    return arm.target_provider.apply_routing(load) if isinstance(arm.target_provider, RoutingStrategy) else load


def _explain_why_not_interleavable(
    reads: PreparedReadLoad, arms: Sequence[ScheduledBlock[TargetProvider]], p: InterleavingParameters
) -> str:
    """Explain why these arms cannot be interleaved, or return an empty string if they can."""
    arrivals, generators = arms[0].arrivals, reads.generators
    if not isinstance(arrivals, ClosedLoop) or arrivals.think_s or arrivals.stages:
        return "a load with a rate, a think time or stages cannot be interleaved in time slices"
    if generators.shards > 1 or generators.uses_external_generator or not generators.is_local:
        return "interleaved turns need one local process of labkit's load generator"
    if arms[0].load.writes:
        return "the replicas would replay one arm's writes during the other arm's turns"
    arm_nodes = [arm.target_provider for arm in arms if isinstance(arm.target_provider, ServingNodes)]
    needed = sum((Counter(dict(serving.connections_by_node)) for serving in arm_nodes), Counter())
    for node, connections in needed.items() if len(arm_nodes) > 1 else ():
        if connections > (limit := query_connection_limit(node, p.provider)):
            return f"all arms together need {connections} connections to {node.name}, which allows {limit}"
    return ""


def _add_fallback_rounds(
    reads: PreparedReadLoad, arms: Sequence[ScheduledBlock[TargetProvider]], p: InterleavingParameters
) -> None:
    """Measure extra rounds of all arms, using the time that was reserved for interleaving them."""
    block_s = max(p.min_block_s, p.interleaved_duration_s / _FALLBACK_ROUNDS)
    first_round = 1 + max(block.round for block in reads.run.record.blocks)
    plan = [
        dataclasses.replace(arm, cell=arm.cell.with_changes(round=number), duration_s=block_s)
        for number in range(first_round, first_round + _FALLBACK_ROUNDS)
        for arm in reverse_in_odd_rounds(number, arms)
    ]
    reads.bar.add_to_total(len(plan) * (reads.warmup_s + block_s))
    measure_rounds(reads, plan, repeats=0)
