"""Runs the read-scaling experiment: reads on the primary alone and on the replicas, in interleaved rounds."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor

from labkit._internal.progress import aside, waiting
from labkit._internal.units import count
from labkit.analysis.answers import changes, digits
from labkit.analysis.statistics import intervals, stopping
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.declared import DECLARED
from labkit.errors import ClusterError
from labkit.experiments import explaining, quota
from labkit.experiments.interventions import intervene
from labkit.experiments.offered_load import arrivals_of
from labkit.experiments.read_load import ReadLoad, reading
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.experiments.rounds import measure, measure_in_parts, plan_rounds
from labkit.experiments.run_setup import on_cluster, recorded
from labkit.experiments.turns import compare_arms, take_turns
from labkit.loadgen.generator.blocks import Planned, Serves
from labkit.loadgen.routing.arms import PRIMARY_ONLY, REPLICAS
from labkit.loadgen.workloads.script.workload import Scripted
from labkit.results.checkers import offered
from labkit.results.checkers.comparisons import NODES, comparisons
from labkit.results.schema import Cell, Comparison, Interleaved, LoadBlock
from labkit.results.schema.events import NotExplained, RoundsEnded, WhyEnded
from labkit.results.store import Run

_PairedRates = tuple[list[float], list[float]]
"""Requests per second in each round, for the baseline arm and for the candidate arm."""


def read_scaling(parameters: ReadScaling, executor: Executor | None = None) -> Run:
    """Measure read loads against the primary only and against the replicas, in rounds and in interleaved turns.

    Starts the cluster, seeds it, runs every block and restores the cluster's previous state (`keep_cluster` keeps it
    running). With `run_id`, returns that recorded run and measures nothing. The load comes from `processes` on this
    machine, or from as many workers of an `executor`. Raises LabkitError; the run is then marked failed and keeps what
    was measured.
    """
    p = parameters
    if p.run_id:
        return recorded(p)
    may_end_early = bool(p.within_percent or p.time_limit_s)
    seconds = min(p.load_s, p.time_limit_s or math.inf)
    activity = f"measuring {'at most ' * may_end_early}{count(p.rounds, 'round')}" if p.rounds > 1 else "measuring"
    with on_cluster(p) as (run, cluster), reading(p, run, cluster, seconds, executor, doing=activity) as reads:
        plan = plan_rounds(reads, p.rounds, arrivals_of(p), p.block_s)
        watched = cluster.nodes if isinstance(reads.own, Scripted) else []
        before = explaining.pages_so_far(watched)
        if may_end_early:
            widened = dataclasses.replace(reads, widened_by=_widening_factor(p))
            measure_in_parts(widened, _rounds_until_early_stop(reads, plan, p), p.repeat_disturbed)
        else:
            measure(reads, plan, p.repeat_disturbed)
        pages = before, explaining.pages_so_far(watched)
        compare_arms(reads, plan, p)
        if p.quota_cpus:
            _compare_under_quota(reads, cluster, p)
        intervene(reads, plan, p)
        _run_explain(reads, cluster, p, pages)
    return run


def _compare_under_quota(reads: ReadLoad, cluster: Cluster, p: ReadScaling) -> None:
    """Compare primary and replicas in interleaved turns with a CPU quota per node, or record why that was skipped."""
    (name, load), *_ = reads.loads.items()
    workload, cpus = quota.labelled(name, p.quota_cpus), p.quota_cpus
    serving = {arm: reads.serving[arm] for arm in (PRIMARY_ONLY, REPLICAS) if arm in reads.serving}
    reason = f"it needs the arms {PRIMARY_ONLY} and {REPLICAS}"
    if len(serving) < 2 or (reason := quota.why_unavailable(p.provider, len(serving[REPLICAS].nodes), cpus)):
        _record_skipped(reads.run, workload, cpus, reason)
        return
    per_node = quota.connections_per_node(serving, cpus, p.generators)
    arrivals = arrivals_of(p)
    arms = [
        Planned(
            Cell(workload=workload, arm=str(arm), round=0), load, quota.with_connections(nodes, per_node), arrivals, 0
        )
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


def _run_explain(
    reads: ReadLoad, cluster: Cluster, p: ReadScaling, pages: tuple[explaining.Pages, explaining.Pages]
) -> None:
    """Run EXPLAIN on the primary and on the slowest replica, if the load ran scripts on a replica.

    On attached servers, EXPLAIN respects the given `rate`, and `interventions_s=0` disables it.
    """
    run, owns = reads.run, DECLARED[p.provider].owns
    primary, *_ = (cluster.node(node.name) for node in run.record.nodes if node.role == "primary")
    replicas = {
        node.name: node for serving in reads.serving.values() for node in serving.nodes if node.name != primary.name
    }
    if not isinstance(reads.own, Scripted) or not replicas:
        return
    replica, is_disabled = explaining.slowest(run, list(replicas.values())), not (owns or p.interventions_s)
    per_s = math.inf if owns else p.rate or math.inf
    if is_disabled:
        run.note(NotExplained(why="it is not run on attached servers with `interventions_s=0`"))
        explaining.note_servers(run, (primary, replica), pages, p.timeout_s, crowds=False)
        return
    with waiting("running EXPLAIN on the primary and on a replica", about_s=explaining.SECONDS):
        explaining.note_statements(run, reads.own, primary, replica, p.timeout_s, per_s)
        crowds = owns or not (p.rate or p.think_s)  # else the load may have left their CPU idle
        explaining.note_servers(run, (primary, replica), pages, p.timeout_s, crowds=crowds)


def _rounds_until_early_stop(
    reads: ReadLoad, plan: Sequence[Planned[Serves]], p: ReadScaling
) -> Iterator[Sequence[Planned[Serves]]]:
    """Yield the plan one round at a time, until the change is known precisely enough or time runs out.

    The caller must run each round before it requests the next. Progress shows only the width of the confidence
    interval: an early verdict could be overturned, and a user who saw every interval could stop at a favourable one.
    """
    run, began_s = reads.run, _elapsed_s(reads.run)
    rates: dict[str, _PairedRates] = {name: ([], []) for name in reads.loads}
    for done in range(1, p.rounds + 1):
        yield [planned for planned in plan if planned.cell.round == done - 1]
        pair = _add_round_rates(run, done - 1, rates)
        next_ends_s = _elapsed_s(run) + (_elapsed_s(run) - began_s) / done
        why = _reason_to_stop(p, done, rates, next_ends_s)
        rows = [changes.paired(name, "requests/s", "more", *both, _widening_factor(p)) for name, both in rates.items()]
        widths = [(row.high - row.low) / 2 for row in rows if row.low is not None and row.high is not None]
        elapsed = f"{count(done, 'round')} after {_elapsed_s(run):.0f} s"
        if pair is None or len(widths) < len(rows) or p.rate:
            aside(f"{elapsed}.")
        else:
            aside(f"{elapsed}: the change is known to about ± {digits.points(max(widths))} %.")
        if why:
            run.note(RoundsEnded(why=why, rounds=done))
            reads.bar.more(reads.bar.done + p.interventions_s - reads.bar.total)
            return
        if p.time_limit_s:  # the bar counts seconds of load, which are fewer than wall-clock seconds
            left_s = (p.time_limit_s - _elapsed_s(run)) * reads.bar.done / (_elapsed_s(run) - began_s)
            reads.bar.more(min(0.0, reads.bar.done + max(left_s, 0.0) - reads.bar.total))


def _reason_to_stop(p: ReadScaling, done: int, rates: dict[str, _PairedRates], next_ends_s: float) -> WhyEnded | None:
    if p.within_percent and all(stopping.is_known(*both, p.within_percent / 100) for both in rates.values()):
        return "within_percent"
    if done == p.rounds:
        return "rounds"
    is_late = 0 < p.time_limit_s < next_ends_s + p.interventions_s
    return "time_limit_s" if is_late and done >= intervals.FEWEST else None


def _add_round_rates(run: Run, number: int, rates: dict[str, _PairedRates]) -> Comparison | None:
    """Append one round's throughput to `rates`, and return the comparison that the summary reports, if there is one."""
    pairs = comparisons(run.experiment, run.blocks)
    pair = min(pairs, key=lambda pair: NODES not in [what.thing for what in pair.differs], default=None)
    for block in run.blocks_of(LoadBlock):
        if pair and block.round == number and block.arm in (pair.against, pair.arm):
            rates[block.workload][block.arm == pair.arm].append(_block_throughput(run, block))
    return pair


def _block_throughput(run: Run, block: LoadBlock) -> float:
    """Return correct responses per second, as the report counts them.

    Returns 0, which gives no confidence interval, if too many requests failed.
    """
    if offered.failing([block]) or not block.measured_s:
        return 0.0
    responses = 0.0
    for batch in run.batches("ops", ["start_ns", "latency_ns", "outcome"], block.block):
        shares = block.shares(batch["start_ns"].to_numpy(), batch["latency_ns"].to_numpy())
        responses += float(shares[(batch["outcome"] == "ok").to_numpy()].sum())
    return responses / block.measured_s


def _widening_factor(p: ReadScaling) -> float:
    """Return the factor by which confidence intervals are widened to allow for early stopping.

    A time limit does not depend on the results, so it needs no widening.
    """
    return stopping.WIDER if p.within_percent else 1.0


def _elapsed_s(run: Run) -> float:
    return run.now_ns() / 1e9
