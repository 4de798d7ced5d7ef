"""Runs the routing experiment: measures every route in normal operation, then during failures.

The trials in which Patroni performs the failover run on a second, Patroni-managed cluster.
"""

import contextlib
import dataclasses
from collections.abc import Iterator, Sequence

from labkit import managers
from labkit._internal import interrupts
from labkit._internal.names import RouteFault
from labkit._internal.notices import print_notice
from labkit._internal.number_formatting import format_quantity
from labkit.clusters import providers
from labkit.clusters.cluster import Cluster
from labkit.clusters.reservation.cluster_locks import reserve_cluster
from labkit.clusters.reservation.marker_files import find_killed_run_of_cluster
from labkit.clusters.reservation.teardown_guard import ensure_teardown_if_killed
from labkit.errors import BadInput, ProviderUnavailable
from labkit.experiments.routing.failure_trials import PRIMARY_FAULTS, run_trial
from labkit.experiments.routing.parameters import Routing
from labkit.experiments.routing.route_setup import find_usable_routes, run_route_balancers
from labkit.experiments.routing.routes import ReadRoutingMethod
from labkit.experiments.routing.steady_state import measure_routes
from labkit.experiments.shared.policy_benchmark import measure_node_selection_costs
from labkit.kit import up_down
from labkit.kit.measuring.metrics_sampling import ExtraMetricSources, sample_host_cpu
from labkit.kit.measuring.prepared_load import CATCHUP_TIMEOUT_S, PreparedLoad, prepare_read_load
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.measuring.run_setup import open_run_and_cluster
from labkit.kit.measuring.saved_logs import save_logs
from labkit.kit.measuring.user_scripts import create_tables
from labkit.loadgen import dataset
from labkit.managers.managed_cluster import ManagedCluster, ManagedClusterSpec
from labkit.managers.manager_metadata import FASTEST_PRESET, PATRONI
from labkit.results.checkers.host_cpu import SERVICE
from labkit.results.schema import SkippedCase
from labkit.results.store import Run


def check_patroni_requirements(p: Routing) -> list[SkippedCase]:
    """Return the reason to skip the Patroni trials, or an empty list if they can run.

    These trials need a second cluster. They are skipped if Patroni is not installed, if labkit cannot create the tables
    for the user's queries on that cluster, or if the user already has a cluster of the same name.
    """
    reason, name = "", _get_patroni_cluster_name(p)
    if not p.creates_tables and not (p.script_mix and p.script_mix.is_built_in):
        reason = "your queries need tables on a second cluster; `setup` creates them"
    if up_down.find_cluster(name, provider=p.provider) and not find_killed_run_of_cluster(p.provider, name):
        reason = f"its cluster would have the same name as your cluster {name}"
    try:
        managers.get_manager(PATRONI.name).check_installed()
    except ProviderUnavailable as error:
        reason = error.reason
    if not reason:
        return []
    print_notice(f"not tried: failover by Patroni ({reason})", in_hand_in=True)
    return [SkippedCase(what="failover by Patroni", reason=reason)]


def _get_patroni_cluster_name(p: Routing) -> str:
    return f"{p.cluster}-patroni"


@contextlib.contextmanager
def start_patroni_cluster(
    p: Routing, reads: PreparedLoad, pids: Sequence[int]
) -> Iterator[tuple[ManagedCluster, PreparedLoad]]:
    """Start a second cluster under Patroni, with its shortest timeouts and the same data as the first cluster.

    Yield the new cluster, and a copy of the read load `reads` that samples the new cluster's CPU use. The cluster is
    removed on exit. `pids` are the balancers' process IDs. Raises ClusterError, WaitTimeout.
    """
    run, name = reads.run, _get_patroni_cluster_name(p)
    provider = providers.get_provider(p.provider)
    with reserve_cluster(p.provider, name), ensure_teardown_if_killed(p.provider, run.id, name):
        provider.down(name, purge=True)  # Remove the cluster that a killed run may have left behind.
        try:
            cluster = managers.get_manager(PATRONI.name).up(ManagedClusterSpec(name, p.replicas, preset=FASTEST_PRESET))
            try:
                if reads.script_workload:
                    create_tables(p.table_source or str(dict(reads.script_workload.variables)["scale"]), cluster)
                else:
                    dataset.seed(cluster, dataset.DatasetSpec(p.users, p.locale, p.seed))
                    cluster.wait_for_catchup(CATCHUP_TIMEOUT_S)
                with sample_host_cpu(run, cluster, reads.generators.pids, other_run_pids=pids) as sampler:
                    yield cluster, dataclasses.replace(reads, sampler=sampler)
            finally:
                with interrupts.defer_sigterm():
                    save_logs(run, cluster, "patroni-")
        finally:
            with interrupts.defer_sigterm():
                provider.down(name, purge=True)


def routing(parameters: Routing) -> Run:
    """Compare ways of choosing the replica for a read: load generator policies, libpq, and balancers.

    Routes whose balancer is not installed are skipped and listed in the run. With `run_id`, nothing is executed and the
    recorded run is returned. Raises LabkitError; the run is then marked failed and keeps its measurements.
    """
    p = parameters
    if p.run_id:
        return open_recorded_run(p)
    versions, missing = find_usable_routes(p.routes)
    skipped_patroni = check_patroni_requirements(p) if "patroni-failover" in p.troubles else []
    routes, pids = list(versions), list[int]()
    replica_trials = [
        (number, failure) for number in range(p.trials) for failure in p.troubles if failure not in PRIMARY_FAULTS
    ]
    with open_run_and_cluster(p, controls_replication=True) as (run, cluster):
        balancers = {str(route.balancer): version for route, version in versions.items() if route.balancer}
        run.update(versions={**run.record.versions, **balancers}, left_out=[*missing, *skipped_patroni])
        extra_sampling = ExtraMetricSources(pids={SERVICE: pids})
        activity = f"measuring {format_quantity(len(routes), 'route')}"
        with prepare_read_load(
            p, run, cluster, _estimate_run_duration_s(p, len(routes)), extra_sources=extra_sampling, activity=activity
        ) as reads:
            _check_reads_only(reads)
            with run_route_balancers(run, cluster, routes, p, max(p.connections, p.pool), pids) as active:
                measure_routes(reads, routes, active, p)
                for number, failure in replica_trials:
                    run_trial(reads, routes, active, failure, number, p)
            if "failover" in p.troubles:
                _run_failover_trials(reads, cluster, routes, "failover", pids, p)
            if p.trials and "patroni-failover" in p.troubles and not skipped_patroni:
                with start_patroni_cluster(p, reads, pids) as (managed_cluster, managed_reads):
                    _run_failover_trials(managed_reads, managed_cluster, routes, "patroni-failover", pids, p)
        for cost in measure_node_selection_costs():
            run.record_event(cost)
    return run


def _run_failover_trials(
    reads: PreparedLoad,
    cluster: Cluster,
    routes: Sequence[ReadRoutingMethod],
    failure: RouteFault,
    pids: list[int],
    p: Routing,
) -> None:
    """Run all trials of one kind of failover.

    Restart the balancers for each trial, because some of them detect the nodes' roles only when they start.
    """
    for number in range(p.trials):
        with run_route_balancers(reads.run, cluster, routes, p, p.pool, pids) as active:
            run_trial(reads, routes, active, failure, number, p)


def _check_reads_only(reads: PreparedLoad) -> None:
    """Raise BadInput if any script writes, because every route leads to replicas."""
    if reads.script_workload:
        named = zip(reads.script_workload.scripts, reads.script_workload.script_write_flags, strict=True)
        if writing := [script.name for script, writes in named if writes]:
            raise BadInput(f"workload: {', '.join(writing)} writes, but all routes lead to read-only replicas; omit it")


def _estimate_run_duration_s(p: Routing, routes: int) -> float:
    """Estimate the run's seconds of load, assuming that no round is skipped or has to be repeated."""
    normal_s = routes * len(p.workload_names) * len(p.conditions) * p.rounds * (p.warmup_s + p.block_s)
    return normal_s + p.trials * sum(map(p.trial_duration_s, p.troubles))
