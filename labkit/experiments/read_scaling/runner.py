"""Runs the read-scaling experiment: reads on the primary alone and on the replicas, in interleaved rounds."""

import dataclasses
import math
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor

from labkit._internal.notices import print_to_stderr
from labkit._internal.number_formatting import format_abs_percent, format_quantity
from labkit._internal.progress import show_step_in_notebook
from labkit.analysis.statistics import intervals
from labkit.analysis.summaries import paired_changes
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.errors import ClusterError
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.experiments.shared import cpu_quota
from labkit.experiments.shared.bottleneck_interventions import rerun_with_one_factor_changed
from labkit.kit import explain_statements
from labkit.kit.measuring.interleaved_time_slices import (
    compare_throughput_separately,
    measure_arms,
    measure_separate_turns,
)
from labkit.kit.measuring.measured_rounds import measure_rounds_incrementally, plan_rounds
from labkit.kit.measuring.prepared_load import PreparedLoad, open_cluster_and_prepare_load
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.parameters.offered_load import build_arrival_process
from labkit.loadgen.generator.block_runner import ScheduledBlock, TargetProvider, count_responses
from labkit.loadgen.routing.arms import PRIMARY_ONLY, REPLICAS
from labkit.results.checkers import offered_load
from labkit.results.checkers.arm_comparisons import NODES, list_comparisons
from labkit.results.schema import ArmComparison, BlockSchedulePosition, InterleavedResult, LoadBlock
from labkit.results.schema.events import ExplainSkipped, StoppingRuleReached, StopReason
from labkit.results.store import Run

_PairedRates = tuple[list[float], list[float]]
"""Requests per second in each round, for the baseline arm and for the candidate arm."""


def read_scaling(parameters: ReadScaling, executor: Executor | None = None) -> Run:
    """Measure read loads on the primary alone and on the replicas, in interleaved turns or in rounds.

    Starts and seeds the cluster, measures, and restores the cluster's previous state (`keep_cluster` keeps it running).
    The load comes from `processes` generator processes, which run on this machine or, if given, on `executor`. With
    `run_id`, returns that recorded run and measures nothing. Raises LabkitError; the run is then marked failed and
    keeps what was measured.
    """
    p = parameters.adapt_to_executor(executor)
    if p.run_id:
        return open_recorded_run(p)
    may_end_early = bool(p.within_percent or p.time_limit_s)
    seconds = min(p.total_load_s, p.time_limit_s or math.inf)
    activity = "measuring"
    if p.rounds > 1 and (may_end_early or not p.interleaves_arms):
        activity += f" {'at most ' if may_end_early else ''}{format_quantity(p.rounds, 'round')}"
    with open_cluster_and_prepare_load(p, seconds, executor, activity) as (cluster, reads):
        plan = plan_rounds(reads, p.rounds, build_arrival_process(p), p.block_s)
        watched = cluster.nodes if reads.script_workload else []
        before = explain_statements.read_buffer_counts(watched)
        if may_end_early:
            widened = dataclasses.replace(reads, widened_by=_get_ci_widening_factor(p))
            measure_rounds_incrementally(widened, _yield_rounds_until_early_stop(reads, plan, p), p.repeat_disturbed)
            compare_throughput_separately(reads, plan, p)
        else:
            measure_arms(reads, plan, p, cluster)
        pages = before, explain_statements.read_buffer_counts(watched)
        if p.quota_cpus:
            _compare_under_quota(reads, cluster, p)
        rerun_with_one_factor_changed(reads, plan, p)
        _run_explain(reads, cluster, p, pages)
    return reads.run


def _compare_under_quota(reads: PreparedLoad, cluster: Cluster, p: ReadScaling) -> None:
    """Compare primary and replicas in interleaved blocks with a CPU quota per node, or record why that was skipped."""
    (name, load), *_ = reads.workloads.items()
    workload, cpus = cpu_quota.format_workload_label(name, p.quota_cpus), p.quota_cpus
    replicas = REPLICAS.rename_for_policy(p.policy)
    serving = {arm: reads.serving[arm] for arm in (PRIMARY_ONLY, replicas) if arm in reads.serving}
    reason = f"it needs the arms {PRIMARY_ONLY} and {REPLICAS}"
    if len(serving) == 2:
        reason = cpu_quota.explain_quota_unavailable(p.provider, len(serving[replicas].nodes), cpus)
    if reason:
        _record_skipped_quota_comparison(reads.run, workload, cpus, reason)
        return
    per_node = cpu_quota.choose_connections_per_node(serving, cpus, generators=1)
    arrivals = build_arrival_process(p)
    arms = [
        ScheduledBlock(
            BlockSchedulePosition(workload=workload, arm=str(arm), round=0),
            load,
            cpu_quota.copy_with_connections_per_node(nodes, per_node),
            arrivals,
            0,
        )
        for arm, nodes in serving.items()
    ]
    with cpu_quota.adjustable_cpu_limits(cluster) as set_cpu_limit:
        try:
            set_cpu_limit(cpus)
        except ClusterError as error:  # For example, the Docker host's kernel may lack CFS quotas.
            _record_skipped_quota_comparison(reads.run, workload, cpus, error.reason)
            return
        measure_separate_turns(dataclasses.replace(reads, has_one_generator_in_turns=True), arms, p, p.quota_duration_s)


def _record_skipped_quota_comparison(run: Run, workload: str, cpus: float, reason: str) -> None:
    skipped = InterleavedResult(workload=workload, node_cpus=cpus, skipped=reason)
    run.update(interleaved=[*run.record.interleaved, skipped])


def _run_explain(
    reads: PreparedLoad,
    cluster: Cluster,
    p: ReadScaling,
    pages: tuple[explain_statements.BufferCounts, explain_statements.BufferCounts],
) -> None:
    """Run EXPLAIN on the primary and on the slowest replica, if the load ran the user's scripts on a replica.

    On attached servers, run at most `p.rate` statements per second. Skip EXPLAIN there if `p.interventions_s`, the time
    allowed for extra diagnostic load, is 0. `pages` holds the nodes' buffer counters from before and after the load.
    """
    run, owns_servers = reads.run, PROVIDER_DECLARATIONS[p.provider].owns_servers
    primary, *_ = (cluster.node(node.name) for node in run.record.nodes if node.role == "primary")
    replicas = {
        node.name: node for serving in reads.serving.values() for node in serving.nodes if node.name != primary.name
    }
    if reads.script_workload is None or not replicas:
        return
    replica = explain_statements.find_slowest_replica(run, list(replicas.values()))
    is_disabled = not (owns_servers or p.interventions_s)
    max_rate = math.inf if owns_servers else p.rate or math.inf
    if is_disabled:
        run.record_event(ExplainSkipped(why="it is not run on attached servers with `interventions_s=0`"))
        explain_statements.record_primary_replica_comparison(run, (primary, replica), pages, p.timeout_s, crowds=False)
        return
    with show_step_in_notebook(
        "running EXPLAIN on the primary and on a replica", about_s=explain_statements.EXPLAIN_BUDGET_S
    ):
        explain_statements.record_explain_results(run, reads.script_workload, primary, replica, p.timeout_s, max_rate)
        # The CPU speed test saturates the servers. Skip it on attached servers if the user has limited the load with
        # `rate` or `think_s`.
        run_cpu_test = owns_servers or not (p.rate or p.think_s)
        explain_statements.record_primary_replica_comparison(
            run, (primary, replica), pages, p.timeout_s, crowds=run_cpu_test
        )


def _yield_rounds_until_early_stop(
    reads: PreparedLoad, plan: Sequence[ScheduledBlock[TargetProvider]], p: ReadScaling
) -> Iterator[Sequence[ScheduledBlock[TargetProvider]]]:
    """Yield the blocks of one round at a time, until the change in throughput is precise enough or time runs out.

    The caller must run each round before it requests the next.

    After each round, print the width of the confidence interval but not its limits. A user who saw the limits could
    stop the run at a favourable result that later rounds would have overturned.
    """
    run, began_s = reads.run, _get_elapsed_s(reads.run)
    rates: dict[str, _PairedRates] = {name: ([], []) for name in reads.workloads}
    for rounds_done in range(1, p.rounds + 1):
        yield [planned for planned in plan if planned.cell.round == rounds_done - 1]
        pair = _add_round_rates(run, rounds_done - 1, rates)
        next_ends_s = _get_elapsed_s(run) + (_get_elapsed_s(run) - began_s) / rounds_done
        stop_reason = _find_reason_to_stop(p, rounds_done, rates, next_ends_s)
        rows = [
            paired_changes.build_paired_row(name, "requests/s", "more", *paired_rates, _get_ci_widening_factor(p))
            for name, paired_rates in rates.items()
        ]
        widths = [(row.high - row.low) / 2 for row in rows if row.low is not None and row.high is not None]
        elapsed = f"{format_quantity(rounds_done, 'round')} after {_get_elapsed_s(run):.0f} s"
        if pair is None or len(widths) < len(rows) or p.rate:
            print_to_stderr(f"{elapsed}.")
        else:
            half_width = format_abs_percent(max(widths))
            print_to_stderr(f"{elapsed}: the change has a CI of about ± {half_width} %.")
        if stop_reason:
            run.record_event(StoppingRuleReached(why=stop_reason, rounds=rounds_done))
            reads.bar.add_to_total(reads.bar.completed_units + p.interventions_s - reads.bar.total)
            return
        if p.time_limit_s:  # The progress bar counts seconds of load, so convert the time left to that unit.
            left_s = (
                (p.time_limit_s - _get_elapsed_s(run)) * reads.bar.completed_units / (_get_elapsed_s(run) - began_s)
            )
            reads.bar.add_to_total(min(0.0, reads.bar.completed_units + max(left_s, 0.0) - reads.bar.total))


def _find_reason_to_stop(
    p: ReadScaling, rounds_done: int, rates: dict[str, _PairedRates], next_ends_s: float
) -> StopReason | None:
    if p.within_percent and all(
        intervals.can_stop_early(*paired_rates, p.within_percent / 100) for paired_rates in rates.values()
    ):
        return "within_percent"
    if rounds_done == p.rounds:
        return "rounds"
    is_late = 0 < p.time_limit_s < next_ends_s + p.interventions_s
    return "time_limit_s" if is_late and rounds_done >= intervals.MIN_ROUNDS else None


def _add_round_rates(run: Run, number: int, rates: dict[str, _PairedRates]) -> ArmComparison | None:
    """Append the throughputs of round `number` to `rates`, for the two arms that the summary will compare.

    Return that pair of arms, or None if the run has no two arms to compare.
    """
    pairs = list_comparisons(run.experiment, run.blocks)
    pair = min(pairs, key=lambda pair: NODES not in [difference.thing for difference in pair.differs], default=None)
    for block in run._blocks_of(LoadBlock):
        if pair and block.round == number and block.arm in (pair.against, pair.arm):
            rates[block.workload][block.arm == pair.arm].append(_compute_block_throughput(run, block))
    return pair


def _compute_block_throughput(run: Run, block: LoadBlock) -> float:
    """Return correct responses per second, as the report counts them.

    If too many requests failed, return 0, so that no confidence interval is computed.
    """
    if offered_load.has_too_many_errors([block]) or not block.measured_s:
        return 0.0
    return count_responses(run, block) / block.measured_s


def _get_ci_widening_factor(p: ReadScaling) -> float:
    """Return the factor by which confidence intervals are widened to allow for early stopping.

    Only a run that stops at a target precision (`within_percent`) needs this, because its end depends on the results. A
    run that stops at a time limit does not.
    """
    return intervals.EARLY_STOP_WIDENING if p.within_percent else 1.0


def _get_elapsed_s(run: Run) -> float:
    return run.now_ns() / 1e9
