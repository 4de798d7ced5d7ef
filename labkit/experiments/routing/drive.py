"""Runs the routing experiment: measures every route in normal operation, then during failures."""

from __future__ import annotations

from collections.abc import Sequence

from labkit._internal.names import RouteFault
from labkit._internal.units import count
from labkit.clusters.cluster import Cluster
from labkit.errors import BadInput
from labkit.experiments.read_load import ReadLoad, prepare_read_load
from labkit.experiments.routing import patroni_cluster
from labkit.experiments.routing.failure_trials import FAILOVERS, run_trial
from labkit.experiments.routing.parameters import Routing
from labkit.experiments.routing.route_setup import find_usable_routes, open_routes
from labkit.experiments.routing.steady_state import measure_routes
from labkit.experiments.run_sampling import ExtraSampling
from labkit.experiments.run_setup import open_recorded_run, run_on_cluster
from labkit.loadgen.routing.policy_benchmark import measure_pick_costs
from labkit.loadgen.routing.routes import ReadRoute
from labkit.loadgen.workloads.script.workload import ScriptWorkload
from labkit.results.checkers.host_cpu import SERVICE
from labkit.results.store import Run


def routing(parameters: Routing) -> Run:
    """Compare ways of choosing the replica for a read: load generator policies, libpq, and balancers.

    Routes whose balancer is not installed are skipped and listed in the run. With `run_id`, nothing is executed and the
    recorded run is returned. Raises LabkitError; the run is then marked failed and keeps its measurements.
    """
    p = parameters
    if p.run_id:
        return open_recorded_run(p)
    versions, missing = find_usable_routes(p.routes)
    no_patroni = patroni_cluster.check_requirements(p) if "patroni-failover" in p.troubles else []
    routes, pids = list(versions), list[int]()
    replica_trials = [
        (number, failure) for number in range(p.trials) for failure in p.troubles if failure not in FAILOVERS
    ]
    with run_on_cluster(p) as (run, cluster):
        balancers = {str(route.balancer): version for route, version in versions.items() if route.balancer}
        run.update(versions={**run.record.versions, **balancers}, left_out=[*missing, *no_patroni])
        beside = ExtraSampling(pids={SERVICE: pids})
        doing = f"trying {count(len(routes), 'route')}"
        with prepare_read_load(p, run, cluster, _estimate_seconds(p, len(routes)), beside=beside, doing=doing) as reads:
            _check_reads_only(reads)
            with open_routes(run, cluster, routes, p, max(p.connections, p.pool), pids) as active:
                measure_routes(reads, routes, active, p)
                for number, failure in replica_trials:
                    run_trial(reads, routes, active, failure, number, p)
            if "failover" in p.troubles:
                _run_failover_trials(reads, cluster, routes, "failover", pids, p)
            if p.trials and "patroni-failover" in p.troubles and not no_patroni:
                with patroni_cluster.start_cluster(p, reads, pids) as (managed_cluster, managed_reads):
                    _run_failover_trials(managed_reads, managed_cluster, routes, "patroni-failover", pids, p)
        for cost in measure_pick_costs():
            run.note(cost)
    return run


def _run_failover_trials(
    reads: ReadLoad, cluster: Cluster, routes: Sequence[ReadRoute], failure: RouteFault, pids: list[int], p: Routing
) -> None:
    """Run all trials of one kind of failover. Reopen the routes each time: some balancers learn roles only at start."""
    for number in range(p.trials):
        with open_routes(reads.run, cluster, routes, p, p.pool, pids) as active:
            run_trial(reads, routes, active, failure, number, p)


def _check_reads_only(reads: ReadLoad) -> None:
    """Raise BadInput if any script writes, because every route leads to replicas."""
    if isinstance(reads.own, ScriptWorkload):
        named = zip(reads.own.scripts, reads.own.writing, strict=True)
        if writing := [script.name for script, writes in named if writes]:
            raise BadInput(f"workload: {', '.join(writing)} writes, and all routes lead to replicas; leave it out")


def _estimate_seconds(p: Routing, routes: int) -> float:
    """Return the maximum duration of all rounds and trials, not counting repeated rounds."""
    normal_s = routes * len(p.asked) * len(p.conditions) * p.rounds * (p.warmup_s + p.block_s)
    return normal_s + p.trials * sum(map(p.trial_s, p.troubles))
