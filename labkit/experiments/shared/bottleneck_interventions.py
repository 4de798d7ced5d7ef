"""Short extra rounds that find the bottleneck of a read load.

Each round reruns the load several times, each time with one factor changed, such as the number of connections. The code
calls such a change an intervention. If it raises throughput, that factor was the bottleneck.
"""

import contextlib
import dataclasses
import time
from collections.abc import Iterator, Sequence
from typing import Protocol

from labkit.clusters.cpu_limits import get_cpu_limit
from labkit.clusters.providers.provider_metadata import ProviderName
from labkit.clusters.system import machine
from labkit.errors import ClusterError, LoadError
from labkit.kit.measuring.capacity_checks import query_connection_limit
from labkit.kit.measuring.measured_rounds import run_block
from labkit.kit.measuring.metrics_sampling import record_host_cpu
from labkit.kit.measuring.prepared_load import PreparedLoad
from labkit.kit.parameters.paired_rounds import reverse_in_odd_rounds
from labkit.loadgen.generator.arrivals import Arrivals, ClosedLoop
from labkit.loadgen.generator.block_runner import ScheduledBlock
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.routing import ServingNodes
from labkit.metrics.host_probes import find_separate_kernel
from labkit.results.checkers import offered_load
from labkit.results.checkers.host_cpu import compute_average_usage
from labkit.results.schema import Intervention, LoadBlock

ROUNDS = 4
"""How many times each intervention (a load with one factor changed) is measured.

Fewer rounds would widen the confidence interval. More rounds would make each measurement too short, because all rounds
share a fixed time budget.
"""
MIN_ROUNDS = 3
"""The fewest rounds that give a confidence interval. The bottleneck search runs these even if it is out of time."""
MIN_SECONDS_PER_ARM = 9.0
"""The minimum time spent searching for the bottleneck of one workload on one arm."""
# Each measurement gets a time slot: 17 % is warm-up, 38 % is measured, and the rest is left for startup and connecting.
_WARMUP_SHARE, _MEASURED_SHARE = 0.17, 0.38


class InterventionParameters(Protocol):
    """The parameters of an experiment whose measured rounds are followed by short rounds that find the bottleneck."""

    @property
    def interventions_s(self) -> float: ...
    @property
    def provider(self) -> ProviderName: ...


def rerun_with_one_factor_changed(
    reads: PreparedLoad, plan: Sequence[ScheduledBlock[ServingNodes]], p: InterventionParameters
) -> None:
    """Find bottlenecks by rerunning the planned loads in short rounds, changing one factor at a time.

    The time budget is `p.interventions_s` seconds. Start with the first arm, and continue with the others as time
    permits. For a concurrency sweep, rerun only the highest number of virtual users.

    Skip a load if the offered rate capped its throughput, requests failed, a node is down, or other programs used the
    machine. Raises LoadInterrupted.
    """
    loads = _select_loads_to_examine(reads, plan)[: max(1, int(p.interventions_s // MIN_SECONDS_PER_ARM))]
    if not p.interventions_s or not loads:
        return
    with _open_pool_with_extra_generator(reads) as larger_pool:
        for planned in loads:
            _run_intervention_rounds(reads, planned, p, p.interventions_s / len(loads), larger_pool)
    record_host_cpu(reads.run, reads.sampler)


def _select_loads_to_examine(
    reads: PreparedLoad, plan: Sequence[ScheduledBlock[ServingNodes]]
) -> list[ScheduledBlock[ServingNodes]]:
    """Return one planned block for each workload and arm whose bottleneck is still unknown, ordered by arm."""
    with_most_users: dict[tuple[str, str], ScheduledBlock[ServingNodes]] = {}
    for planned in plan:
        key = planned.cell.workload, planned.cell.arm
        if key not in with_most_users or _count_users(planned.arrivals) > _count_users(with_most_users[key].arrivals):
            with_most_users[key] = planned
    arms = list(dict.fromkeys(planned.cell.arm for planned in plan))
    ordered = sorted(with_most_users.values(), key=lambda planned: arms.index(planned.cell.arm))
    return [planned for planned in ordered if _is_bottleneck_unknown(_find_measured_blocks(reads, planned))]


def _is_bottleneck_unknown(blocks: Sequence[LoadBlock]) -> bool:
    """Return whether extra rounds are needed to find what limited the throughput of these blocks.

    They are not needed if the cause is already clear: other programs used the CPU, too many requests failed, or the
    clients did not send more load.
    """
    usages = [(block.host_cpu, block.measured_s) for block in blocks if block.host_cpu is not None]
    disturbed = bool(usages) and compute_average_usage(usages).has_interference
    return (
        not disturbed
        and not offered_load.has_too_many_errors(blocks)
        and offered_load.explain_why_limited_by_offered_load(blocks) is None
    )


def _count_users(arrivals: Arrivals) -> int:
    return arrivals.users if isinstance(arrivals, ClosedLoop) else 0


def _find_measured_blocks(reads: PreparedLoad, planned: ScheduledBlock[ServingNodes]) -> list[LoadBlock]:
    """Return the finished blocks that have the same workload and arm as the block `planned`.

    If some of them also have the same number of users, return only those.
    """
    cell, users = planned.cell, _count_users(planned.arrivals)
    blocks = [block for block in reads.run._blocks_of(LoadBlock) if block.counts_in_results]
    matching = [block for block in blocks if (block.workload, block.arm) == (cell.workload, cell.arm)]
    return [block for block in matching if block.vus == users] or matching


def _run_intervention_rounds(
    reads: PreparedLoad,
    planned: ScheduledBlock[ServingNodes],
    p: InterventionParameters,
    seconds: float,
    larger_pool: GeneratorPool | None,
) -> None:
    try:
        interventions = _plan_applicable_interventions(reads, planned, larger_pool, p.provider)
    except ClusterError:  # a node is down, which the run's summary reports
        return
    slot_s = seconds / (ROUNDS * len(interventions))
    started_at = time.monotonic()
    for number in range(ROUNDS):
        if number >= MIN_ROUNDS and (time.monotonic() - started_at) * (number + 1) / number > seconds:
            return
        for name in reverse_in_odd_rounds(number, interventions):
            cell = planned.cell.with_changes(round=number, phase="intervention", intervention=name)
            short_block = dataclasses.replace(interventions[name], cell=cell, duration_s=_MEASURED_SHARE * slot_s)
            generators = larger_pool if larger_pool and name == "one load generator more" else reads.generators
            block_context = (
                _double_cpu_limits_temporarily(short_block)
                if name == "CPU limit doubled"
                else contextlib.nullcontext(short_block)
            )
            runner = dataclasses.replace(reads, generators=generators).with_fixed_warmup(_WARMUP_SHARE * slot_s)
            try:
                with block_context as block:
                    run_block(runner, block)
            except LoadError:
                # Skip a failed measurement, which the main rounds do not need. A dead generator would fail all others.
                if not generators.are_workers_alive():
                    raise


def _plan_applicable_interventions(
    reads: PreparedLoad,
    planned: ScheduledBlock[ServingNodes],
    larger_pool: GeneratorPool | None,
    provider: ProviderName,
) -> dict[Intervention, ScheduledBlock[ServingNodes]]:
    """Plan an unchanged control block, and one block per applicable change, such as doubling the connections."""
    interventions: dict[Intervention, ScheduledBlock[ServingNodes]] = {"nothing": planned}
    doubled = dataclasses.replace(planned.target_provider, connections=2 * planned.target_provider.connections)
    if all(count <= query_connection_limit(node, provider) for node, count in doubled.connections_by_node):
        interventions["connections doubled"] = dataclasses.replace(planned, target_provider=doubled)
    users = _count_users(planned.arrivals)
    if users >= 2 * reads.generators.shards:
        interventions["users halved"] = dataclasses.replace(planned, arrivals=planned.arrivals.split(2)[0])
    if larger_pool is not None and _can_be_sharded(planned, larger_pool.shards):
        interventions["one load generator more"] = planned
    planned.prepare_servers()
    if any(get_cpu_limit(node) for node in planned.target_provider.nodes):
        interventions["CPU limit doubled"] = planned
    return interventions


def _can_be_sharded(planned: ScheduledBlock[ServingNodes], generators: int) -> bool:
    users, serving = _count_users(planned.arrivals), planned.target_provider
    return (users == 0 or users >= generators) and serving.connections >= len(serving.nodes) * generators


@contextlib.contextmanager
def _open_pool_with_extra_generator(reads: PreparedLoad) -> Iterator[GeneratorPool | None]:
    """Yield a process pool with one more load generator; None if the load does not run in labkit's own processes."""
    if not reads.generators.is_local or reads.generators.uses_external_generator:
        yield None
        return
    with GeneratorPool(reads.generators.shards + 1) as larger_pool:
        reads.sampled_pids.extend(larger_pool.pids)
        reads.sampler.sample_now()  # keep the generators' startup CPU out of the rounds that follow
        yield larger_pool


@contextlib.contextmanager
def _double_cpu_limits_temporarily(planned: ScheduledBlock[ServingNodes]) -> Iterator[ScheduledBlock[ServingNodes]]:
    """Yield a copy of `planned` that runs with its nodes' CPU limits doubled. Restore the limits on exit."""

    def apply_doubled_limits() -> None:
        planned.prepare_servers()
        for node, cpus in limits.items():
            node.limit_cpu(min(2 * cpus, float(cores)))

    planned.prepare_servers()
    limits = {node: cpus for node in planned.target_provider.nodes if (cpus := get_cpu_limit(node))}
    kernel = find_separate_kernel(list(limits))
    cores = kernel.cores if kernel else machine.count_cores()
    try:
        yield dataclasses.replace(planned, prepare_servers=apply_doubled_limits)
    finally:
        for node, cpus in limits.items():
            node.limit_cpu(cpus)
