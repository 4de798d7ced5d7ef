"""Route setup for a routing run: starts the load balancers and the replica health checker that the routes need."""

import contextlib
import itertools
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from labkit._internal.notices import print_notice
from labkit.clusters.cluster import Cluster
from labkit.errors import ClusterError, ProviderUnavailable
from labkit.experiments.routing.load_targets import (
    HealthCheckedNodes,
    route_to_primary_via_libpq,
    route_to_replicas_via_libpq,
    route_via_balancer,
)
from labkit.experiments.routing.parameters import Routing
from labkit.experiments.routing.replica_watcher import watch_replicas
from labkit.experiments.routing.routes import ReadRoutingMethod
from labkit.loadgen.generator.block_runner import TargetProvider
from labkit.loadgen.routing import ServingNodes
from labkit.loadgen.routing.balancers import balancer
from labkit.loadgen.routing.balancers.runner import RunningBalancer
from labkit.results import layout
from labkit.results.schema import SkippedCase
from labkit.results.store import Run


def find_usable_routes(routes: Sequence[ReadRoutingMethod]) -> tuple[dict[ReadRoutingMethod, str], list[SkippedCase]]:
    """Return a dict from each usable route to its balancer's version, and the routes whose balancer is missing."""
    versions: dict[ReadRoutingMethod, str] = {}
    missing = []
    for route in routes:
        try:
            versions[route] = balancer(route.balancer).check_installed_version(route.mode) if route.balancer else ""
        except ProviderUnavailable as error:
            print_notice(f"not tried: {route} ({error.reason})", in_hand_in=True)
            missing.append(SkippedCase(what=str(route), reason=error.reason))
    return versions, missing


class RouteTargets:
    """Builds the load generator's connection targets for each route, while the routes' balancers are running.

    A route is a way to reach a replica, such as through HAProxy. `replicas` lists the nodes that were replicas when the
    balancers started, and is not updated after a failover.
    """

    def __init__(
        self, cluster: Cluster, running: Mapping[ReadRoutingMethod, RunningBalancer], route_file: Path
    ) -> None:
        self.cluster, self.replicas = cluster, cluster.replicas()
        self._running, self._route_file = running, route_file

    def build_read_target(self, route: ReadRoutingMethod, connections: int) -> TargetProvider:
        """Return the load target for reads on a route, with `connections` connections in total."""
        if route in self._running:
            return route_via_balancer(str(route), self._running[route].read(), self.cluster.nodes, connections)
        if route.policy is None:
            return route_to_replicas_via_libpq(self.replicas, connections)
        if route.watched:
            return HealthCheckedNodes(self.replicas, connections, route.policy, self._route_file)
        return ServingNodes(self.replicas, connections, route.policy)

    def build_write_target(self, route: ReadRoutingMethod, connections: int) -> TargetProvider | None:
        """Return the load target for writes on a route, or None if the route cannot reach the primary."""
        if route.policy is not None:
            return None
        if not route.balancer:
            return route_to_primary_via_libpq(self.cluster.nodes, connections)
        try:
            conninfo = self._running[route].write()
        except ClusterError:
            return None
        return route_via_balancer(str(route), conninfo, self.cluster.nodes, connections)


def _remove_pids(pids: list[int], ended: Sequence[int]) -> None:
    pids[:] = [pid for pid in pids if pid not in ended]


_ROUTE_FILE_NUMBERS = itertools.count()


@contextlib.contextmanager
def run_route_balancers(
    run: Run, cluster: Cluster, routes: Sequence[ReadRoutingMethod], p: Routing, connections: int, pids: list[int]
) -> Iterator[RouteTargets]:
    """Run the balancers and the replica health checker that the routes need, during the with-block.

    While the balancers run, their process IDs are added to `pids`, so that their CPU use is sampled. Raises
    ClusterError with the balancer's own message if one fails to start.
    """
    logs = layout.log_path(run.path, "balancer").parent
    route_file = layout.writer_target_file_path(run.path, next(_ROUTE_FILE_NUMBERS))
    replicas = cluster.replicas()
    with contextlib.ExitStack() as stack:
        running = {}
        for route in routes:
            if route.balancer:
                limit = p.max_lag_bytes if route.checks_lag else None
                started = balancer(route.balancer).start(
                    cluster, logs, route.mode, max_lag_bytes=limit, connections=connections
                )
                running[route] = stack.enter_context(started)
                pids.extend(started.pids)
                stack.callback(_remove_pids, pids, started.pids)  # Stop sampling a balancer before it exits.
        if any(route.watched for route in routes):
            stack.enter_context(watch_replicas(cluster.nodes, replicas, route_file, p.max_lag_bytes))
        yield RouteTargets(cluster, running, route_file)
