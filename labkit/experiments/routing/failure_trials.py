"""Failure trials: all routes read from the replicas at the same time while one replica or the primary fails.

During a failover, the routes that can reach the primary also carry writes.
"""

import contextlib
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from labkit._internal.faults import ROUTE_FAULTS
from labkit._internal.names import RouteFault
from labkit.clusters.cluster import Cluster
from labkit.clusters.fault_injection import hold_fault, inject_fault
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.waiting import wait_until
from labkit.errors import LoadError
from labkit.experiments.routing import fault_impact as checker
from labkit.experiments.routing.parameters import Routing
from labkit.experiments.routing.replica_conditions import lag_replica
from labkit.experiments.routing.route_setup import RouteTargets
from labkit.experiments.routing.routes import ReadRoutingMethod
from labkit.experiments.shared.threaded_loads import start_concurrent_loads
from labkit.experiments.shared.wal_positions import WalPositionRecorder
from labkit.failover import FailoverSteps
from labkit.failover.rejoining import rejoin
from labkit.kit.measuring.metrics_sampling import record_host_cpu
from labkit.kit.measuring.prepared_load import PreparedLoad
from labkit.loadgen.generator import block_runner, write_load
from labkit.loadgen.generator.arrivals import OpenLoop
from labkit.loadgen.generator.block_runner import RoutingStrategy, TargetProvider
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.loadgen.workloads.base import Workload
from labkit.managers.managed_cluster import ManagedCluster
from labkit.results import layout
from labkit.results.schema import BlockSchedulePosition, FaultImpact, LoadBlock
from labkit.results.schema.events import TrialSetupFailed
from labkit.results.store import Run

_START_TIMEOUT_S = 60.0
_RECOVERY_TIMEOUT_S = 60.0
_ATTEMPTS = 3
PRIMARY_FAULTS = tuple(name for name, fault in ROUTE_FAULTS.items() if fault.to == "primary")
"""The failures that affect the primary. All others affect a replica."""
_READ_ONLY_SQLSTATE = "25006"
"""The SQLSTATE read_only_sql_transaction, which a replica returns for a write."""


@dataclass
class InjectedFault:
    """The node and timing of an injected fault, in ns on the run's clock.

    `ineligible_ns` is the (start, end) of the period in which no read should have gone to the node, because it lagged
    or had become the primary.
    """

    node: str
    from_ns: int
    recovered_ns: int | None = None
    ineligible_ns: tuple[int, int] | None = None


def run_trial(
    reads: PreparedLoad,
    routes: Sequence[ReadRoutingMethod],
    active: RouteTargets,
    failure: RouteFault,
    number: int,
    p: Routing,
) -> None:
    """Inject one failure while every route carries `rate` requests per second, then restore the cluster.

    If the loads fail to start, retry, because no fault has been injected yet. Raises ClusterError, LoadError.
    """
    for attempt in range(1, _ATTEMPTS + 1):
        try:
            _attempt_trial(reads, routes, active, failure, number, p)
        except _LoadStartFailed as error:
            if attempt == _ATTEMPTS or not reads.generators.are_workers_alive():
                raise error.cause from None
            reads.run.record_event(TrialSetupFailed(block=len(reads.run.blocks), reason=str(error.cause)))
        else:
            return


class _LoadStartFailed(Exception):
    """The loads of a trial failed to start. `cause` holds the error."""

    def __init__(self, cause: LoadError) -> None:
        self.cause = cause


def _attempt_trial(
    reads: PreparedLoad,
    routes: Sequence[ReadRoutingMethod],
    active: RouteTargets,
    failure: RouteFault,
    number: int,
    p: Routing,
) -> None:
    run, first_block = reads.run, len(reads.run.blocks)
    read_workload = reads.workloads[p.workload_names[0]]
    streams: list[tuple[ReadRoutingMethod, TargetProvider, Workload]] = [
        (route, active.build_read_target(route, p.pool), read_workload) for route in routes
    ]
    if failure in PRIMARY_FAULTS:
        write_load.recreate_append_table(active.cluster, rows := AppendRowsWorkload())
        streams += [
            (route, target, rows)
            for route in routes
            if (target := active.build_write_target(route, p.pool)) is not None
        ]
    specs = [
        _build_load_spec(reads.run, target, load, first_block + i, failure, p)
        for i, (_, target, load) in enumerate(streams)
    ]
    try:
        job = start_concurrent_loads(reads.generators, specs, run.path)
    except LoadError as cause:
        for spec in specs:
            for part in (spec.part, layout.partial_parquet_file_path(spec.part)):
                part.unlink(missing_ok=True)
        raise _LoadStartFailed(cause) from cause
    with job, contextlib.ExitStack() as stack:
        if failure in PRIMARY_FAULTS:
            stack.enter_context(WalPositionRecorder(active.cluster.nodes, run, first_block))
        began_s = time.monotonic()
        _sleep_until(began_s + p.before_s)
        with _inject_failure(failure, active.cluster, active.replicas[-1], run, p) as fault:
            _sleep_until(began_s + p.trial_duration_s(failure))
            results = job.future.result(p.timeout_s + _START_TIMEOUT_S)
    fault_fields = {"trouble": failure, "node": fault.node, "trouble_ns": fault.from_ns, "back_ns": fault.recovered_ns}
    load_blocks = [
        block_runner.build_block_record(
            run, spec, BlockSchedulePosition(workload=load.name, arm=str(route), round=number), [result], **fault_fields
        )
        for (route, _, load), spec, result in zip(streams, specs, results, strict=True)
    ]
    checked_blocks = [
        block.with_changes(through=_measure_fault_impact(run, block, fault, len(active.replicas)).as_json())
        for block in load_blocks
    ]
    # Record all blocks in one call, because each call rewrites the run's whole list of blocks.
    run.record_blocks(*checked_blocks)
    record_host_cpu(run, reads.sampler)
    reads.bar.update(reads.bar.completed_units + p.trial_duration_s(failure))


def _build_load_spec(
    run: Run, target: TargetProvider, load: Workload, block: int, failure: RouteFault, p: Routing
) -> LoadSpec:
    paced = OpenLoop(p.rate, "constant")
    spec = block_runner.build_block_spec(
        run, block, load, target.targets, paced, p.trial_duration_s(failure), p.timeout_s, p.seed + block
    )
    return target.apply_routing(spec) if isinstance(target, RoutingStrategy) else spec


def _sleep_until(moment_s: float) -> None:
    time.sleep(max(0.0, moment_s - time.monotonic()))


def _measure_fault_impact(run: Run, block: LoadBlock, fault: InjectedFault, replicas: int) -> FaultImpact:
    columns = ["node", "start_ns", "latency_ns", "outcome", "sqlstate"]
    parts = list(run.iter_table_batches("ops", columns, block.block))
    reads = checker.RouteRequests(
        np.concatenate([part["start_ns"].to_numpy() for part in parts]),
        np.concatenate([part["latency_ns"].to_numpy() for part in parts]),
        np.concatenate([(part["outcome"] == "ok").to_numpy() for part in parts]),
        np.concatenate([(part["node"] == fault.node).to_numpy() for part in parts]),
    )
    if block.workload != AppendRowsWorkload.name:
        return checker.measure_fault_impact(
            reads, fault.from_ns, fault.recovered_ns, block.to_ns, replicas, fault.ineligible_ns
        )
    refused = np.concatenate([(part["sqlstate"] == _READ_ONLY_SQLSTATE).to_numpy() for part in parts])
    outcome = checker.measure_fault_impact(reads, fault.from_ns, None, block.to_ns, replicas)
    return outcome.model_copy(update={"misled": float(refused[reads.asked_ns >= fault.from_ns].mean())})


# --- faults ---------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _inject_failure(
    failure: RouteFault, cluster: Cluster, replica: Node, run: Run, p: Routing
) -> Iterator[InjectedFault]:
    """Inject a failure, and enter the with-block once it is over. On exit, wait until the cluster is healthy."""
    declared = ROUTE_FAULTS[failure]
    if declared.to == "primary":
        yield from _fail_over(declared.does, cluster, run, p)
    elif declared.does:
        with hold_fault(replica, declared.does) as timing:
            time.sleep(p.trouble_s)
        yield InjectedFault(replica.name, timing.first_ns - run.epoch_ns, run.now_ns())
        cluster.wait_streaming(_RECOVERY_TIMEOUT_S)
    else:  # The replica serves stale data.
        from_ns = run.now_ns()
        with lag_replica(cluster, replica, 2 * p.max_lag_bytes):
            since_ns = run.now_ns()
            time.sleep(p.behind_s)
            stale_ns = since_ns, run.now_ns()
        yield InjectedFault(replica.name, from_ns, run.now_ns(), stale_ns)


def _fail_over(fault: str, cluster: Cluster, run: Run, p: Routing) -> Iterator[InjectedFault]:
    """Fail the primary and have a replica promoted, by the cluster's HA manager or else by the built-in failover.

    The routes should then stop sending reads to the new primary. On exit the old primary rejoins as a replica.
    """
    old = cluster.primary()
    from_ns = inject_fault(old, fault).first_ns - run.epoch_ns
    new = _await_new_primary(cluster, old)
    promoted_ns = run.now_ns()
    yield InjectedFault(new.name, from_ns, None, (promoted_ns, promoted_ns + int((p.trouble_s + p.after_s) * 1e9)))
    if isinstance(cluster, ManagedCluster):
        cluster.wait_healthy()
    else:
        rejoin(cluster, old, new)
        cluster.wait_streaming(_RECOVERY_TIMEOUT_S)


def _await_new_primary(cluster: Cluster, old: Node) -> Node:
    """Wait for the HA manager to promote a replica, or run the built-in failover. Return the new primary."""
    if isinstance(cluster, ManagedCluster):

        def find_primary() -> Node | None:
            survivors = cluster._without(old.name).nodes
            return next((node for node in survivors if query_role_or_none(node) == "primary"), None)

        new = wait_until(find_primary, _RECOVERY_TIMEOUT_S, f"{cluster.title} to promote a replica", interval_s=0.05)
        assert new is not None
        return new
    with contextlib.closing(FailoverSteps(cluster, old, quiet=True)) as steps:
        return steps.run()
