"""The routes of a run, open: its balancers run, and a watch looks after the replicas."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from labkit._internal.progress import notice
from labkit.clusters.cluster import Cluster
from labkit.errors import ClusterError, ProviderUnavailable
from labkit.experiments.routing.parameters import Routing
from labkit.loadgen.generator.blocks import Serves
from labkit.loadgen.routing import Serving
from labkit.loadgen.routing.balancers import balancer
from labkit.loadgen.routing.balancers.runner import Running
from labkit.loadgen.routing.routes import ReadRoute
from labkit.loadgen.routing.watch import watching
from labkit.loadgen.routing.ways import WatchedNodes, by_libpq, through, to_primary_by_libpq
from labkit.results import layout
from labkit.results.schema import LeftOut
from labkit.results.store import Run


def installed(routes: Sequence[ReadRoute]) -> tuple[dict[ReadRoute, str], list[LeftOut]]:
    """The routes that can be tried, with the version of the balancer on them, and those that cannot."""
    there: dict[ReadRoute, str] = {}
    missing = []
    for route in routes:
        try:
            there[route] = balancer(route.balancer).check(route.mode) if route.balancer else ""
        except ProviderUnavailable as error:
            notice(f"not tried: {route} ({error.reason})")
            missing.append(LeftOut(what=str(route), reason=error.reason))
    return there, missing


class Routes:
    """What leads to the replicas of a cluster, as their roles were when it was opened."""

    def __init__(self, cluster: Cluster, running: Mapping[ReadRoute, Running], watched: Path) -> None:
        self.cluster, self.replicas = cluster, cluster.replicas()
        self._running, self._watched = running, watched

    def to(self, route: ReadRoute, connections: int) -> Serves:
        """A load's way on this route, over so many connections in all."""
        if route in self._running:
            return through(str(route), self._running[route].read(), self.cluster.nodes, connections)
        if route.policy is None:
            return by_libpq(self.replicas, connections)
        if route.watched:
            return WatchedNodes(self.replicas, connections, route.policy, self._watched)
        return Serving(self.replicas, connections, route.policy)

    def to_primary(self, route: ReadRoute, connections: int) -> Serves | None:
        """The same for writes; None for a route that does not lead to the primary."""
        if route.policy is not None:
            return None
        if not route.balancer:
            return to_primary_by_libpq(self.cluster.nodes, connections)
        try:
            conninfo = self._running[route].write()
        except ClusterError:
            return None
        return through(str(route), conninfo, self.cluster.nodes, connections)


def _forget(pids: list[int], ended: Sequence[int]) -> None:
    pids[:] = [pid for pid in pids if pid not in ended]


_NUMBERS = itertools.count()


@contextlib.contextmanager
def opened(
    run: Run, cluster: Cluster, routes: Sequence[ReadRoute], p: Routing, connections: int, pids: list[int]
) -> Iterator[Routes]:
    """Start what the routes need, and end it. `pids` holds the balancers' processes meanwhile, for the sampler.

    Raises ClusterError with a balancer's own words if it does not start.
    """
    logs = layout.log(run.path, "balancer").parent
    watched = layout.route(run.path, next(_NUMBERS))
    replicas = cluster.replicas()
    with contextlib.ExitStack() as ends:
        running = {}
        for route in routes:
            if route.balancer:
                limit = p.max_lag_bytes if route.looks_at_lag else None
                made = balancer(route.balancer).start(
                    cluster, logs, route.mode, max_lag_bytes=limit, connections=connections
                )
                running[route] = ends.enter_context(made)
                pids.extend(made.pids)
                ends.callback(_forget, pids, made.pids)  # before they end
        if any(route.watched for route in routes):
            ends.enter_context(watching(cluster.nodes, replicas, watched, p.max_lag_bytes))
        yield Routes(cluster, running, watched)
