"""Load targets that choose the node dynamically: by health checks, by libpq's rules, or through a load balancer."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from psycopg.conninfo import make_conninfo

from labkit.clusters.node import SCRAM, Node
from labkit.loadgen.generator.connections import CONNECT_TIMEOUT_NS
from labkit.loadgen.generator.spec import LoadSpec, MultiHostClientSpec
from labkit.loadgen.generator.targets import Target
from labkit.loadgen.routing import ServingNodes

UNLIMITED_LIFETIME_S = 365 * 24 * 3600.0
_CONNECT_TIMEOUT_S = CONNECT_TIMEOUT_NS / 1e9  # the same as for the load generator's own per-node pools


@dataclass(frozen=True)
class HealthCheckedNodes(ServingNodes):
    """Nodes that get requests only while they are listed in the file `route`, which `watch_replicas` updates."""

    route: Path | None = None

    def apply_routing(self, load: LoadSpec) -> LoadSpec:
        return replace(super().apply_routing(load), route=self.route)


@dataclass(frozen=True)
class PerConnectionRouting:
    """A load target where each connection is assigned a node when it is opened, by libpq's rules or by a balancer."""

    nodes: Sequence[Node]
    clients: MultiHostClientSpec

    @property
    def targets(self) -> tuple[Target, ...]:
        return tuple(Target(node.name, node._own_conninfo("app"), 0) for node in self.nodes)

    def apply_routing(self, load: LoadSpec) -> LoadSpec:
        return replace(load, clients=self.clients)


def route_to_replicas_via_libpq(
    replicas: Sequence[Node], connections: int, lifetime_s: float = UNLIMITED_LIFETIME_S
) -> PerConnectionRouting:
    """Route each connection like libpq with load_balance_hosts=random and target_session_attrs=prefer-standby."""
    return PerConnectionRouting(
        replicas, MultiHostClientSpec(connections, lifetime_s, _CONNECT_TIMEOUT_S, "prefer-standby", name="replicas")
    )


def route_to_primary_via_libpq(nodes: Sequence[Node], connections: int) -> PerConnectionRouting:
    """Route each connection like libpq with target_session_attrs=read-write and all nodes as hosts."""
    return PerConnectionRouting(
        nodes, MultiHostClientSpec(connections, UNLIMITED_LIFETIME_S, _CONNECT_TIMEOUT_S, "read-write")
    )


def route_via_balancer(balancer: str, conninfo: str, nodes: Sequence[Node], connections: int) -> PerConnectionRouting:
    """Route each connection through the balancer at `conninfo`, which may forward it to any of `nodes`."""
    conninfo = make_conninfo(conninfo, require_auth=SCRAM)
    return PerConnectionRouting(
        nodes,
        MultiHostClientSpec(
            connections, UNLIMITED_LIFETIME_S, _CONNECT_TIMEOUT_S, balancer_conninfo=conninfo, name=balancer
        ),
    )
