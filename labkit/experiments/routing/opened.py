"""Setting up the routes of a run: starts the balancers and the replica watcher that they need."""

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
    """Return the usable routes with their balancer's version, and the routes whose balancer is unavailable."""
    versions: dict[ReadRoute, str] = {}
    missing = []
    for route in routes:
        try:
            versions[route] = balancer(route.balancer).check(route.mode) if route.balancer else ""
        except ProviderUnavailable as error:
            notice(f"not tried: {route} ({error.reason})")
            missing.append(LeftOut(what=str(route), reason=error.reason))
    return versions, missing


class Routes:
    """The open routes of a run. `replicas` holds the nodes that were replicas when the routes were opened."""

    def __init__(self, cluster: Cluster, running: Mapping[ReadRoute, Running], route_file: Path) -> None:
        self.cluster, self.replicas = cluster, cluster.replicas()
        self._running, self._route_file = running, route_file

    def to(self, route: ReadRoute, connections: int) -> Serves:
        """Return the load target for reads on a route, with `connections` connections in total."""
        if route in self._running:
            return through(str(route), self._running[route].read(), self.cluster.nodes, connections)
        if route.policy is None:
            return by_libpq(self.replicas, connections)
        if route.watched:
            return WatchedNodes(self.replicas, connections, route.policy, self._route_file)
        return Serving(self.replicas, connections, route.policy)

    def to_primary(self, route: ReadRoute, connections: int) -> Serves | None:
        """Return the load target for writes on a route, or None if the route cannot reach the primary."""
        if route.policy is not None:
            return None
        if not route.balancer:
            return to_primary_by_libpq(self.cluster.nodes, connections)
        try:
            conninfo = self._running[route].write()
        except ClusterError:
            return None
        return through(str(route), conninfo, self.cluster.nodes, connections)


def _remove_pids(pids: list[int], ended: Sequence[int]) -> None:
    pids[:] = [pid for pid in pids if pid not in ended]


_ROUTE_FILE_NUMBERS = itertools.count()


@contextlib.contextmanager
def opened(
    run: Run, cluster: Cluster, routes: Sequence[ReadRoute], p: Routing, connections: int, pids: list[int]
) -> Iterator[Routes]:
    """Run the balancers and the replica watcher that the routes need during the with-block.

    Meanwhile `pids` holds the balancers' process IDs for the sampler. Raises ClusterError with the balancer's own
    message if one fails to start.
    """
    logs = layout.log(run.path, "balancer").parent
    route_file = layout.route(run.path, next(_ROUTE_FILE_NUMBERS))
    replicas = cluster.replicas()
    with contextlib.ExitStack() as stack:
        running = {}
        for route in routes:
            if route.balancer:
                limit = p.max_lag_bytes if route.looks_at_lag else None
                started = balancer(route.balancer).start(
                    cluster, logs, route.mode, max_lag_bytes=limit, connections=connections
                )
                running[route] = stack.enter_context(started)
                pids.extend(started.pids)
                stack.callback(_remove_pids, pids, started.pids)  # runs before the processes exit
        if any(route.watched for route in routes):
            stack.enter_context(watching(cluster.nodes, replicas, route_file, p.max_lag_bytes))
        yield Routes(cluster, running, route_file)
