"""Measurement of a load's arms in interleaved turns. Each turn is recorded as a short block."""

import contextlib
import dataclasses
import math
import random
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from labkit._internal.optional_readings import OptionalReading
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.statistics.intervals import MIN_ROUNDS
from labkit.clusters.capabilities import SupportsOnDemandUsageMetrics
from labkit.clusters.cluster import Cluster
from labkit.clusters.cpu_limits import get_cpu_limit
from labkit.clusters.node import Node
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.clusters.queries.connection_reuse import reuse_connections
from labkit.clusters.system.cpu_throttle import PERIOD_S
from labkit.errors import LoadError
from labkit.kit.measuring.capacity_checks import query_connection_limit
from labkit.kit.measuring.measured_rounds import measure_rounds, record_planned_blocks
from labkit.kit.measuring.metrics_sampling import record_host_cpu
from labkit.kit.measuring.prepared_load import PreparedLoad
from labkit.kit.measuring.scram_keys import add_scram_keys
from labkit.kit.measuring.solo_readings import SoloReader
from labkit.kit.parameters.paired_rounds import MAX_TURNS, MIN_TURN_S, InterleavingParameters, reverse_in_odd_rounds
from labkit.loadgen.generator import interleaving
from labkit.loadgen.generator.arrivals import GOLDEN_RATIO, ClosedLoop
from labkit.loadgen.generator.block_runner import (
    RoutingStrategy,
    ScheduledBlock,
    TargetProvider,
    build_block_spec,
    count_responses,
)
from labkit.loadgen.generator.interleaving import ArmLoads, ArmPace, merge_paces
from labkit.loadgen.generator.records import DEADLINE_EXCEEDED
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.generator.targets import uses_http
from labkit.loadgen.http_api.workload import ApiWorkload
from labkit.loadgen.routing import ServingNodes
from labkit.results import layout
from labkit.results.schema import SEPARATE_TURNS, ArmTimeSlices, InterleavedResult, LoadBlock
from labkit.results.store import Run

Arms = Sequence[ScheduledBlock[TargetProvider]]
"""One planned block for each arm, all with the same workload."""

BATCHES = 10
"""The turns are pooled into this many batches. Adjacent turns are correlated, but batches are nearly independent."""
_LEAD_IN_S = 0.08  # an arm that has paused is slower at first, until the CPU caches are warm
_MAX_RECONNECTING_S = 1.0  # a backend that takes longer probably accepts only some of the connections
_MIN_REQUESTS_PER_TURN = 20  # on each connection; with fewer, one response more or less would bias the throughput
# A rate needs two readings within a turn, and the sampler requests the next one only at a tick after the response.
_STATS_RESPONSES_PER_TURN = 4
_TURN_LENGTH_IN_PAUSES = 5
_MAX_OVERRUN = 4.0
_FALLBACK_ROUNDS = 6


def measure_arms(
    reads: PreparedLoad,
    plan: Sequence[ScheduledBlock[TargetProvider]],
    p: InterleavingParameters,
    cluster: Cluster | None = None,
) -> None:
    """Measure each workload of a plan in turns if `p.interleaves_arms` and the load allows it, and else as planned.

    After the turns, read each arm's own memory and connections on `cluster`, if it is given.
    Raises LoadError, LoadInterrupted and KeyboardInterrupt.
    """
    if not p.interleaves_arms or len({planned.cell.arm for planned in plan}) < 2:
        measure_rounds(reads, plan, p.repeat_disturbed)
        return
    record_planned_blocks(reads.run, plan)  # a run that is interrupted must show which workloads it lacks
    for blocks in group_by(plan, lambda planned: planned.cell.workload).values():
        arms = _select_first_round(blocks)
        if _measure_in_turns(reads, arms, p, p.measured_in_turns_s, cluster).skipped:
            fallback = _plan_fallback_rounds(arms, p)
            seconds = sum(reads.warmup_s + planned.duration_s for planned in (*blocks, *fallback))
            reads.bar.add_to_total(seconds)
            measure_rounds(reads, [*blocks, *fallback], p.repeat_disturbed)


def compare_throughput_separately(
    reads: PreparedLoad, plan: Sequence[ScheduledBlock[TargetProvider]], p: InterleavingParameters
) -> None:
    """Compare the throughput of each workload's arms in extra turns, after the plan has been measured in rounds.

    Does nothing unless `p.interleaves_arms`. If the arms cannot be interleaved, adds rounds if there are too few.
    """
    for blocks in group_by(plan, lambda planned: planned.cell.workload).values() if p.interleaves_arms else ():
        arms = _select_first_round(blocks)
        is_skipped = measure_separate_turns(reads, arms, p, p.interleaved_duration_s).skipped
        if is_skipped and (fallback := _plan_fallback_rounds(arms, p, max(b.round for b in reads.run.record.blocks))):
            reads.bar.add_to_total(sum(reads.warmup_s + planned.duration_s for planned in fallback))
            measure_rounds(reads, fallback, repeats=0)


def measure_separate_turns(
    reads: PreparedLoad, arms: Arms, p: InterleavingParameters, duration_s: float
) -> InterleavedResult:
    """Measure turns that give only a comparison of throughput, and stay out of the run's other tables and charts."""
    separate = [
        dataclasses.replace(arm, cell=arm.cell.with_changes(phase=SEPARATE_TURNS), checked_share=0.0) for arm in arms
    ]
    return _measure_in_turns(reads, separate, p, duration_s)


def _select_first_round(blocks: Sequence[ScheduledBlock[TargetProvider]]) -> Arms:
    return [planned for planned in blocks if planned.cell.round == 0]


def _measure_in_turns(
    reads: PreparedLoad, arms: Arms, p: InterleavingParameters, duration_s: float, cluster: Cluster | None = None
) -> InterleavedResult:
    """Measure each arm for `duration_s` in turns. Record the totals, or why the arms could not be interleaved."""
    arms[0].prepare_servers()
    nodes = _list_nodes(arms)
    node_cpus = min(filter(None, map(get_cpu_limit, nodes)), default=None)
    is_separate, is_api = arms[0].cell.phase == SEPARATE_TURNS, isinstance(arms[0].load, ApiWorkload)
    result = InterleavedResult(workload=arms[0].cell.workload, node_cpus=node_cpus, separate=is_separate)
    reads.bar.add_to_total(-len(arms) * p.estimate_time_in_turns_s(duration_s))  # replace the estimate
    with reuse_connections():
        if reason := _explain_why_not_interleavable(reads, arms, p):
            return _record_result(reads.run, result.with_changes(skipped=reason))
        loads = {arm.cell.arm: _build_load_spec(reads, arm) for arm in arms}
        if PROVIDER_DECLARATIONS[p.provider].owns_servers:
            loads = {arm: _precompute_logins(load, nodes) for arm, load in loads.items()}
    solo_reader = None if cluster is None else SoloReader(cluster, reads.generators)
    stats_timer = _DockerStatsTimer([] if is_separate else nodes)
    with _connect_arms(reads, loads, stats_timer.time_one_reading) as paces:
        service_s = max(pace.mean_s for pace in paces.values())
        needed_s, reason = _fit_turns_to_backends(paces, duration_s) if is_api else _fit_turns_to_nodes(service_s)
        if reason:
            return _record_result(reads.run, result.with_changes(skipped=reason))
        arms = [_add_pace(arm, paces[arm.cell.arm], duration_s) for arm in arms]
        slow_s = max(arm.cell.expected_slow_ns for arm in arms) / 1e9
        shortest_s = max(MIN_TURN_S, needed_s, slow_s, stats_timer.min_turn_s)
        rounds, turn_s = _divide_into_turns(duration_s, shortest_s, has_quota=node_cpus is not None)
        runner = _set_shortest_lead_in(reads, has_quota=node_cpus is not None)
        blocks = _run_turns(runner, _plan_turns(arms, rounds, turn_s, p.seed), paces)
    record_host_cpu(reads.run, reads.sampler)
    by_arm = group_by(blocks, lambda block: block.arm)
    totals = {arm.cell.arm: _sum_turns(reads.run, by_arm[arm.cell.arm]) for arm in arms}
    result = _record_result(reads.run, result.with_changes(turn_s=turn_s, arms=totals))
    return result if solo_reader is None else _add_solo_readings(reads, loads, solo_reader, service_s)


def _list_nodes(arms: Arms) -> list[Node]:
    providers = [arm.target_provider for arm in arms if isinstance(arm.target_provider, ServingNodes)]
    return [node for provider in providers for node in provider.nodes]


def _fit_turns_to_nodes(service_s: float) -> tuple[float, str]:
    """Return the shortest turn in seconds, and the reason if the requests are too slow for turns."""
    reason = f"a request takes {1000 * service_s:,.0f} ms, too long for interleaving"
    return _MIN_REQUESTS_PER_TURN * service_s, reason if service_s > interleaving.MAX_SERVICE_TIME_S else ""


def _fit_turns_to_backends(paces: Mapping[str, ArmPace], duration_s: float) -> tuple[float, str]:
    """Return the shortest turn in seconds, which outlasts nearly every request, and the reason if too few would fit.

    A backend's pause delays the end of a turn, so the next turn tends to begin right after a pause. Short turns would
    therefore miss most periodic pauses, which show as requests that take far longer than the mean.
    """
    slowest = max(paces, key=lambda arm: paces[arm].p99_s)
    p99_s = paces[slowest].p99_s
    pause_s = max(pace.slow_s - 2 * pace.mean_s for pace in paces.values())
    reason = (
        f"requests to {slowest} take up to {1000 * p99_s:,.0f} ms, too long for {MIN_ROUNDS} turns in {duration_s:g} s"
    )
    return max(p99_s, _TURN_LENGTH_IN_PAUSES * pause_s), reason if MIN_ROUNDS * p99_s > duration_s else ""


def _add_pace(arm: ScheduledBlock[TargetProvider], pace: ArmPace, duration_s: float) -> ScheduledBlock[TargetProvider]:
    """Give an arm the times of its warm-up. No lead-in waits longer for slow requests than the arm is measured."""
    cell = arm.cell.with_changes(expected_slow_ns=round(1e9 * min(pace.slow_s, duration_s)))
    if isinstance(arm.load, ApiWorkload):
        cell = cell.with_changes(expected_mean_ns=round(1e9 * pace.mean_s), expected_p99_ns=round(1e9 * pace.p99_s))
    return dataclasses.replace(arm, cell=cell)


def _set_shortest_lead_in(reads: PreparedLoad, *, has_quota: bool) -> PreparedLoad:
    """Set the lead-in. An idle server has its full CPU quota left, so leave a whole quota period out of all metrics."""
    if has_quota:
        return dataclasses.replace(reads.with_fixed_warmup(max(_LEAD_IN_S, PERIOD_S)), samples_lead_in=False)
    return reads.with_fixed_warmup(_LEAD_IN_S)


def _lengthen_lead_in(
    reads: PreparedLoad, turn: ScheduledBlock[TargetProvider], paces: Mapping[str, ArmPace]
) -> PreparedLoad:
    """Lengthen a turn's lead-in until the load is in its steady state, and vary it from turn to turn.

    A backend's users start within one mean latency, and must reconnect if it has closed their idle connections. The
    slow requests are as common as in a continuous load only once the first of them can have ended.

    A turn counts whole responses. Multiples of the golden ratio spread the turns' starts evenly over a whole number of
    requests, so that the rounding errors cancel. A backend's turns also spread over the period of its own CPU quota.
    """
    cell, request_s = turn.cell, paces[turn.cell.arm].mean_s
    slow_s = max(cell.expected_mean_ns, cell.expected_slow_ns) / 1e9
    if isinstance(turn.load, ApiWorkload):
        steady_s = reads.warmup_s + max(request_s, min(paces[cell.arm].connect_s, _MAX_RECONNECTING_S)) + slow_s
        spread_s = math.ceil(PERIOD_S / request_s) * request_s if request_s else 0.0
    else:
        steady_s, spread_s = max(reads.warmup_s, slow_s), request_s
    return reads.with_fixed_warmup(steady_s + cell.round * GOLDEN_RATIO % 1 * spread_s)


class _DockerStatsTimer:
    """A timer of the engine's response to `docker stats`, which determines the minimum length of a turn."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        controls = {node.name: node.control for node in nodes}.values()
        self._containers = [control for control in controls if isinstance(control, SupportsOnDemandUsageMetrics)]
        self._response_times_s: list[float] = []

    def time_one_reading(self) -> None:
        """Request the statistics of all containers at once, as the sampler does, and record the time taken."""
        began = time.monotonic()
        with OptionalReading(), ThreadPoolExecutor() as pool:
            list(pool.map(lambda container: container.read_fresh_resource_usage(), self._containers))
            self._response_times_s.append(time.monotonic() - began)

    @property
    def min_turn_s(self) -> float:
        """The shortest turn that gives a rate; 0 without containers."""
        needed_s = _STATS_RESPONSES_PER_TURN * statistics.median(self._response_times_s or [0.0])
        return max((max(container.min_usage_span_s, needed_s) for container in self._containers), default=0.0)


def _add_solo_readings(
    reads: PreparedLoad, loads: Mapping[str, LoadSpec], reader: SoloReader, service_s: float
) -> InterleavedResult:
    """Add each arm's own memory and connections to the run's last result, and return that result."""
    *earlier, result = reads.run.record.interleaved
    # A new backend's memory grows during its first requests, until it has cached the catalog entries and plans.
    readings = reader.read_arms(loads, warmup_s=max(_LEAD_IN_S, _MIN_REQUESTS_PER_TURN * service_s))
    totals = {arm: total.with_changes(solo_readings=readings.get(arm, {})) for arm, total in result.arms.items()}
    result = result.with_changes(arms=totals)
    reads.run.update(interleaved=[*earlier, result])
    return result


def _record_result(run: Run, result: InterleavedResult) -> InterleavedResult:
    run.update(interleaved=[*run.record.interleaved, result])
    return result


@contextlib.contextmanager
def _connect_arms(
    reads: PreparedLoad, loads: Mapping[str, LoadSpec], during_warmup: Callable[[], None]
) -> Iterator[dict[str, ArmPace]]:
    """Keep the connections of all arms open in the load generators, and yield each arm's pace in its slowest shard."""
    spec = ArmLoads(loads, layout.make_stop_file_path(reads.run.path), reads.shards_in_turns)
    try:
        shards = reads.generators.run_on_each_worker(interleaving.connect_arms, spec, during_warmup)
        yield {arm: merge_paces(paces[arm] for paces in shards) for arm in loads}
    finally:
        if reads.generators.are_workers_alive():
            with contextlib.suppress(LoadError):
                reads.generators.run_on_each_worker(interleaving.disconnect_arms, spec)


def _divide_into_turns(duration_s: float, shortest_s: float, *, has_quota: bool) -> tuple[int, float]:
    """Return the number of turns per arm, and the measured seconds of each.

    Under a CPU quota, a turn lasts a whole number of quota periods. The server then gets the same CPU time wherever in
    a period the turn starts.
    """
    if has_quota:
        shortest_s = math.ceil(shortest_s / PERIOD_S) * PERIOD_S
    rounds = min(max(int(duration_s / shortest_s + 1e-9), MIN_ROUNDS), MAX_TURNS)
    turn_s = duration_s / rounds
    return rounds, max(1, round(turn_s / PERIOD_S)) * PERIOD_S if has_quota else turn_s


def _plan_turns(arms: Arms, rounds: int, turn_s: float, seed: int) -> list[ScheduledBlock[TargetProvider]]:
    """Plan a turn of every arm in each round, in random order. The first round sets the order in tables."""
    rng, batches = random.Random(seed), min(BATCHES, rounds)
    return [
        dataclasses.replace(
            arm, cell=arm.cell.with_changes(round=number, batch=number * batches // rounds), duration_s=turn_s
        )
        for number in range(rounds)
        for arm in (rng.sample(arms, len(arms)) if number else arms)
    ]


def _run_turns(
    reads: PreparedLoad, plan: Sequence[ScheduledBlock[TargetProvider]], paces: Mapping[str, ArmPace]
) -> list[LoadBlock]:
    """Run the turns. If they take far longer than planned, as when a server hangs, end after the current round."""
    counts_in_results = plan[0].cell.phase != SEPARATE_TURNS
    if counts_in_results:
        record_planned_blocks(reads.run, plan)
    planned_s = sum(_lengthen_lead_in(reads, turn, paces).warmup_s + turn.duration_s for turn in plan)
    reads.bar.add_to_total(planned_s)
    blocks, deadline = list[LoadBlock](), time.monotonic() + _MAX_OVERRUN * planned_s
    for turns in group_by(plan, lambda turn: turn.cell.round).values():
        has_timeouts = any(DEADLINE_EXCEEDED in block.sqlstates for block in blocks)
        if time.monotonic() > deadline and (has_timeouts or turns[0].cell.repetition >= MIN_ROUNDS):
            break
        blocks += [_lengthen_lead_in(reads, turn, paces).run_block(turn) for turn in turns]
    if counts_in_results:
        record_planned_blocks(reads.run, plan[: len(blocks)])
    return blocks


def _sum_turns(run: Run, turns: Sequence[LoadBlock]) -> ArmTimeSlices:
    batches = group_by(turns, lambda turn: turn.batch).values()
    return ArmTimeSlices(
        nodes=turns[0].nodes,
        connections=sum(turns[0].connections.values()),
        responses=[
            sum(round(count_responses(run, turn)) if turn.sqlstates else turn.measured for turn in batch)
            for batch in batches
        ],
        seconds=[sum(turn.measured_s for turn in batch) for batch in batches],
        sqlstates=dict(sum((Counter(turn.sqlstates) for turn in turns), Counter[str]())),
        problems={state: text for turn in reversed(turns) for state, text in turn.problems.items()},
    )


def _build_load_spec(reads: PreparedLoad, arm: ScheduledBlock[TargetProvider]) -> LoadSpec:
    run, targets = reads.run, arm.target_provider.targets
    load = build_block_spec(
        run, len(run.blocks), arm.load, targets, arm.arrivals, arm.duration_s, reads.timeout_s, reads.seed
    )
    load = dataclasses.replace(load, warmup_s=reads.warmup_s, checked_share=arm.checked_share)
    return arm.target_provider.apply_routing(load) if isinstance(arm.target_provider, RoutingStrategy) else load


def _precompute_logins(load: LoadSpec, nodes: Sequence[Node]) -> LoadSpec:
    """Add SCRAM keys to a load with a fixed pool of connections to `nodes`, whose logins precede the measurement."""
    by_name = {node.name: node for node in nodes}
    if load.clients or uses_http(load.targets) or any(target.name not in by_name for target in load.targets):
        return load
    targets = (
        dataclasses.replace(target, conninfo=add_scram_keys(target.conninfo, by_name[target.name]))
        for target in load.targets
    )
    return dataclasses.replace(load, targets=tuple(targets))


def _explain_why_not_interleavable(reads: PreparedLoad, arms: Arms, p: InterleavingParameters) -> str:
    """Explain why these arms cannot be interleaved, or return an empty string if they can."""
    arrivals, generators = arms[0].arrivals, reads.generators
    if not isinstance(arrivals, ClosedLoop) or arrivals.think_s or arrivals.stages:
        return "a load with a rate, a think time or stages cannot be interleaved in time slices"
    if generators.uses_external_generator or not generators.is_local:
        return "interleaved turns need labkit's own load generators on this machine"
    if any(arm.load.writes for arm in arms):
        return "the replicas would replay one arm's writes during the other arm's turns"
    if isinstance(arms[0].load, ApiWorkload):  # Its connections go to the backends.
        return ""
    arm_nodes = [arm.target_provider for arm in arms if isinstance(arm.target_provider, ServingNodes)]
    needed = sum((Counter(dict(serving.connections_by_node)) for serving in arm_nodes), Counter())
    for node, connections in needed.items() if len(arm_nodes) > 1 else ():
        if connections > (limit := query_connection_limit(node, p.provider)):
            return f"all arms together need {connections} connections to {node.name}, which allows {limit}"
    return ""


def _plan_fallback_rounds(
    arms: Arms, p: InterleavingParameters, last_round: int | None = None
) -> list[ScheduledBlock[TargetProvider]]:
    """Plan short extra rounds for arms that cannot be interleaved, if `p.rounds` give no confidence interval."""
    if p.rounds >= MIN_ROUNDS:
        return []
    block_s = max(p.min_block_s, p.interleaved_duration_s / _FALLBACK_ROUNDS)
    first_round = p.rounds if last_round is None else last_round + 1
    return [
        dataclasses.replace(arm, cell=arm.cell.with_changes(round=number), duration_s=block_s)
        for number in range(first_round, first_round + _FALLBACK_ROUNDS)
        for arm in reverse_in_odd_rounds(number, arms)
    ]
