"""Who should choose the replica? Every route in normal operation, and through failures."""

from __future__ import annotations

from collections.abc import Sequence

from labkit._internal.names import Trouble
from labkit._internal.units import count
from labkit.clusters.cluster import Cluster
from labkit.errors import BadInput
from labkit.experiments.read_load import ReadLoad, reading
from labkit.experiments.routing import patroni
from labkit.experiments.routing.opened import installed, opened
from labkit.experiments.routing.parameters import Routing
from labkit.experiments.routing.peace import measure_routes
from labkit.experiments.routing.trials import FAILOVERS, trial
from labkit.experiments.run_sampling import AlsoSampled
from labkit.experiments.run_setup import on_cluster, recorded
from labkit.loadgen.routing.pick_cost import pick_costs
from labkit.loadgen.routing.routes import ReadRoute
from labkit.loadgen.workloads.script.workload import Scripted
from labkit.results.checkers.host_cpu import SERVICE
from labkit.results.store import Run


def routing(parameters: Routing) -> Run:
    """Compare who chooses the replica: a policy of the load generator, libpq, or a balancer.

    What is not installed is left out by name. With `run_id` nothing is driven: the recorded run is returned. Raises
    LabkitError; the run is then marked failed and keeps what was measured.
    """
    p = parameters
    if p.run_id:
        return recorded(p)
    versions, missing = installed(p.routes)
    no_patroni = patroni.missing(p) if "patroni-failover" in p.troubles else []
    routes, pids = list(versions), list[int]()
    to_replicas = [(number, what) for number in range(p.trials) for what in p.troubles if what not in FAILOVERS]
    with on_cluster(p) as (run, cluster):
        balancers = {str(route.balancer): version for route, version in versions.items() if route.balancer}
        run.update(versions={**run.record.versions, **balancers}, left_out=[*missing, *no_patroni])
        beside = AlsoSampled(pids={SERVICE: pids})
        doing = f"trying {count(len(routes), 'route')}"
        with reading(p, run, cluster, _seconds(p, len(routes)), beside=beside, doing=doing) as reads:
            _check_reads_only(reads)
            with opened(run, cluster, routes, p, max(p.connections, p.pool), pids) as ways:
                measure_routes(reads, routes, ways, p)
                for number, what in to_replicas:
                    trial(reads, routes, ways, what, number, p)
            if "failover" in p.troubles:
                _failovers(reads, cluster, routes, "failover", pids, p)
            if p.trials and "patroni-failover" in p.troubles and not no_patroni:
                with patroni.managed(p, reads, pids) as (theirs, its_reads):
                    _failovers(its_reads, theirs, routes, "patroni-failover", pids, p)
        for cost in pick_costs():
            run.note(cost)
    return run


def _failovers(
    reads: ReadLoad, cluster: Cluster, routes: Sequence[ReadRoute], what: Trouble, pids: list[int], p: Routing
) -> None:
    """All trials of one kind, each on routes opened anew: some balancers learn only once who is a replica."""
    for number in range(p.trials):
        with opened(reads.run, cluster, routes, p, p.pool, pids) as ways:
            trial(reads, routes, ways, what, number, p)


def _check_reads_only(reads: ReadLoad) -> None:
    """Raises BadInput for scripts of which some write: every route leads to replicas."""
    if isinstance(reads.own, Scripted):
        named = zip(reads.own.scripts, reads.own.writing, strict=True)
        if writing := [script.name for script, writes in named if writes]:
            raise BadInput(f"workload: {', '.join(writing)} writes, and all routes lead to replicas; leave it out")


def _seconds(p: Routing, routes: int) -> float:
    """What all rounds and trials take at most, but for repeated rounds."""
    normal_s = routes * len(p.asked) * len(p.conditions) * p.rounds * (p.warmup_s + p.block_s)
    return normal_s + p.trials * sum(map(p.trial_s, p.troubles))
