"""Runs the service experiment: reads over HTTP and directly, on primary and replicas, then pool sizes and policies."""

import contextlib
import dataclasses
import functools
import itertools
from collections import Counter
from collections.abc import Iterator, Mapping
from concurrent.futures import Executor

from labkit._internal.names import Policy, multiprocess_arm_name, pool_size_arm_name, service_bypass_arm_name
from labkit._internal.notices import print_notice
from labkit.experiments.service import k6
from labkit.experiments.service.parameters import ARMS, ThroughAService
from labkit.experiments.shared.policy_benchmark import measure_node_selection_costs
from labkit.kit.measuring.interleaved_time_slices import compare_throughput_separately
from labkit.kit.measuring.measured_rounds import measure_rounds
from labkit.kit.measuring.metrics_sampling import ExtraMetricSources
from labkit.kit.measuring.prepared_load import prepare_read_load
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.measuring.run_setup import open_run_and_cluster
from labkit.kit.parameters.paired_rounds import reverse_in_odd_rounds
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.block_runner import ScheduledBlock
from labkit.loadgen.generator.targets import Target, compute_even_share
from labkit.loadgen.routing import ServiceEndpoint, ServingNodes
from labkit.loadgen.routing.arms import REPLICAS
from labkit.loadgen.service import BackendNode, ServiceSpec, run_service
from labkit.loadgen.service.spec import NO_AUTH_WARNING
from labkit.loadgen.workloads.base import Workload
from labkit.metrics.service_probe import ServicePoolProbe
from labkit.results import layout
from labkit.results.checkers.host_cpu import SERVICE
from labkit.results.schema import BlockSchedulePosition
from labkit.results.store import Run

_PROGRESS_LABEL = "reading through the service and directly, interleaved"
_STEP_WARMUP_S = 0.5
"""The maximum warm-up in the pool size and policy sweeps. It is short, but equal for all arms, so it favours none."""


def through_a_service(parameters: ThroughAService, executor: Executor | None = None) -> Run:
    """Measure read loads through an HTTP service, and the same loads sent directly to the database nodes.

    Each configuration of the service has its own process, which stays up with its pools open while the others are
    measured. Restarting it for every measurement would measure a cold service. The CPU cost of the idle services is
    visible during the direct reads, when no service has any load. Raises LabkitError; the run is then marked failed and
    keeps its measurements.
    """
    p = parameters.adapt_to_executor(executor)
    if p.run_id:
        return open_recorded_run(p)
    with open_run_and_cluster(p) as (run, cluster):
        print_notice(NO_AUTH_WARNING)
        services = _ServiceLauncher(run, p)
        make_generators = k6.create_generator_pool if p.generator == "k6" else None
        seconds, sources = _estimate_run_duration_s(p), services.extra_sampling
        with prepare_read_load(p, run, cluster, seconds, executor, sources, make_generators, _PROGRESS_LABEL) as reads:
            run.update(planned=_count_planned_blocks(p))
            with contextlib.ExitStack() as stack:
                running_services = {
                    str(arm): stack.enter_context(services.start(reads.serving[arm], p.policies[0])) for arm in ARMS
                }
                for arm in ARMS if p.includes_multi_process_arms else ():
                    multi_process = services.start(reads.serving[arm], p.policies[0], p.service_processes)
                    running_services[multiprocess_arm_name(str(arm))] = stack.enter_context(multi_process)
                targets = running_services | {
                    service_bypass_arm_name(str(arm)): reads.serving[arm] for arm in ARMS if p.includes_direct_reads
                }
                plans = [
                    [*services.plan_blocks(load, targets, p.rounds, p.block_s)] for load in reads.workloads.values()
                ]
                measure_rounds(reads, list(itertools.chain(*plans)), p.repeat_disturbed)
                main_blocks = [planned for plan in plans for planned in plan if planned.cell.arm in ARMS]
                compare_throughput_separately(reads, main_blocks, p)
            short_warmup = reads.with_fixed_warmup(min(p.warmup_s, _STEP_WARMUP_S))
            sweeps = _plan_pool_size_and_policy_sweeps(p, reads.serving[REPLICAS]) if p.step_s else {}
            for phase, arms in sweeps.items():
                with contextlib.ExitStack() as stack:
                    targets = {arm: stack.enter_context(services.start(*setup)) for arm, setup in arms.items()}
                    plan = services.plan_blocks(
                        reads.workloads[p.workloads[0]], targets, p.step_rounds, p.step_s, phase
                    )
                    measure_rounds(short_warmup, list(plan), p.repeat_disturbed)
        for cost in measure_node_selection_costs():
            run.record_event(cost)
    return run


def _plan_pool_size_and_policy_sweeps(
    p: ThroughAService, replicas: ServingNodes
) -> dict[str, dict[str, tuple[ServingNodes, Policy]]]:
    """Return the service configurations to compare in the two sweeps, `pool size` and `policy`.

    Each sweep maps the name of a configuration to its replicas (with their connection count) and its routing policy.
    """
    pools = {size: dataclasses.replace(replicas, connections=size * len(replicas.nodes)) for size in p.pool_sizes}
    return {
        "pool size": {pool_size_arm_name(size): (pool, p.policies[0]) for size, pool in pools.items()},
        "policy": {policy: (replicas, policy) for policy in p.policies},
    }


def _count_planned_blocks(p: ThroughAService) -> Counter[str]:
    """Count the planned blocks of each combination of workload and arm."""
    arms = [
        name
        for arm in ARMS
        for name in (str(arm), *([service_bypass_arm_name(str(arm))] if p.includes_direct_reads else []))
    ]
    arms += [multiprocess_arm_name(str(arm)) for arm in ARMS if p.includes_multi_process_arms]
    rounds = {(load, arm): p.rounds for load in p.workloads for arm in arms}
    if p.step_s:
        sweep_arms = (*map(pool_size_arm_name, p.pool_sizes), *p.policies)
        rounds |= {(p.workloads[0], arm): p.step_rounds for arm in sweep_arms}
    return Counter(
        {BlockSchedulePosition(workload=load, arm=arm, round=0).name: n for (load, arm), n in rounds.items()}
    )


def _estimate_run_duration_s(p: ThroughAService) -> float:
    """Return the total duration of all blocks, including warm-ups."""
    arms_s = (
        len(p.workloads)
        * (1 + p.includes_direct_reads + p.includes_multi_process_arms)
        * len(ARMS)
        * (p.warmup_s * p.rounds + p.duration_s)
    )
    sweeps_s = (len(p.pool_sizes) + len(p.policies)) * p.step_rounds * (min(p.warmup_s, _STEP_WARMUP_S) + p.step_s)
    turns_per_arm_s = p.estimate_time_in_turns_s(p.interleaved_duration_s) if p.interleaves_arms else 0
    interleaved_s = len(p.workloads) * len(ARMS) * turns_per_arm_s
    return arms_s + interleaved_s + (sweeps_s if p.step_s else 0)


@dataclasses.dataclass(frozen=True)
class _RunningService:
    """A running HTTP service. `pools` maps each database node to its connections from all processes together."""

    processes: tuple[ServiceEndpoint, ...]
    pools: Mapping[str, int]
    policy: Policy

    @property
    def targets(self) -> tuple[Target, ...]:
        return tuple(target for process in self.processes for target in process.targets)

    @property
    def metrics_url(self) -> str:
        """The URL for sampling pool metrics. Empty with several processes, as each knows only its own pools."""
        return self.processes[0].url if len(self.processes) == 1 else ""


class _ServiceLauncher:
    """Starts a run's HTTP services and schedules their load. Only the service under load has its pools sampled."""

    def __init__(self, run: Run, p: ThroughAService) -> None:
        self._run, self._p = run, p
        self._sampled_url = ""
        self._numbers = itertools.count(1)
        self._pids: list[int] = []
        self.extra_sampling = ExtraMetricSources(
            pids={SERVICE: self._pids}, probes=[ServicePoolProbe(lambda: self._sampled_url)]
        )

    @contextlib.contextmanager
    def start(self, nodes: ServingNodes, policy: Policy, processes: int = 1) -> Iterator[_RunningService]:
        """Start a service for `nodes`. Its processes divide the database connections and the virtual users among them.

        Raises ClusterError if the service fails to start.
        """
        pools, started = {node.name: connections for node, connections in nodes.connections_by_node}, []
        with contextlib.ExitStack() as stack:
            for i in range(processes):
                served_nodes = (
                    BackendNode(n.name, nodes.build_conninfo(n), compute_even_share(count, i, processes))
                    for n, count in nodes.connections_by_node
                )
                url = stack.enter_context(self._start_process(tuple(served_nodes), policy))
                name = SERVICE if processes == 1 else f"{SERVICE} {i + 1}"
                started.append(ServiceEndpoint(url, compute_even_share(self._p.vus, i, processes), name, tuple(pools)))
            yield _RunningService(tuple(started), pools, policy)

    @contextlib.contextmanager
    def _start_process(self, nodes: tuple[BackendNode, ...], policy: Policy) -> Iterator[str]:
        """Start one service process and yield its URL."""
        p = self._p
        spec = ServiceSpec(
            nodes=nodes,
            policy=policy,
            acquire_timeout_s=p.timeout_s,
            query_timeout_s=p.timeout_s,
            max_waiting=p.vus,  # Let every user queue, because the waiting time is being measured.
            max_clients=2 * p.vus,  # The previous block's connections may still be closing.
        )
        log = layout.log_path(self._run.path, f"{SERVICE}-{next(self._numbers)}")
        log.parent.mkdir(exist_ok=True)
        with run_service(spec, log) as service:
            self._pids.append(service.pid)
            try:
                yield service.url
            finally:
                self._sampled_url = ""
                self._pids.remove(service.pid)

    def plan_blocks(
        self,
        load: Workload,
        targets: Mapping[str, _RunningService | ServingNodes],
        rounds: int,
        block_s: float,
        phase: str = "",
    ) -> Iterator[ScheduledBlock[_RunningService | ServingNodes]]:
        """Yield a workload's blocks: one per round for each of `targets`, a dict from arm name to service or nodes.

        Every other round runs in reverse order.
        """
        for r in range(rounds):
            for arm, target in reverse_in_odd_rounds(r, targets.items()):
                cell = BlockSchedulePosition(workload=load.name, arm=arm, round=r, phase=phase)
                if isinstance(target, _RunningService):
                    cell = cell.with_changes(pools=dict(target.pools), policy=target.policy)
                url = target.metrics_url if isinstance(target, _RunningService) else ""
                before = functools.partial(self._set_sampled_url, url)
                arrivals = ClosedLoop(self._p.vus)
                yield ScheduledBlock(cell, load, target, arrivals, block_s, before, self._p.checked_share)

    def _set_sampled_url(self, url: str) -> None:
        self._sampled_url = url
