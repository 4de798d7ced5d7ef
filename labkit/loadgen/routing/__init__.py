"""Which nodes serve a load, and over how many connections. `policies` says which of them an operation goes to."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from labkit._internal.names import Policy
from labkit._internal.remedies import advice
from labkit._internal.units import count
from labkit.errors import BadInput
from labkit.loadgen.generator.targets import Target, share
from labkit.loadgen.routing.arms import Arm

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster
    from labkit.clusters.node import Node
    from labkit.loadgen.generator.spec import LoadSpec


@dataclass(frozen=True)
class Serving:
    """The nodes that serve a load, how many connections they have in all, and how the next to be asked is picked."""

    nodes: Sequence[Node]
    connections: int
    policy: Policy = "round-robin"
    settings: str = field(default="", kw_only=True)
    """Settings for every connection, in the form of libpq's `options`."""

    @property
    def by_node(self) -> list[tuple[Node, int]]:
        """Each node, and how many of the connections it has."""
        return [(node, share(self.connections, i, len(self.nodes))) for i, node in enumerate(self.nodes)]

    @property
    def targets(self) -> tuple[Target, ...]:
        return tuple(Target(node.name, self.conninfo(node), connections) for node, connections in self.by_node)

    def conninfo(self, node: Node) -> str:
        """How a connection of the load to one of the nodes is opened."""
        return node.own_conninfo("app", **({"options": self.settings} if self.settings else {}))

    def sends(self, load: LoadSpec) -> LoadSpec:
        return replace(load, policy=self.policy)


@dataclass(frozen=True)
class ThroughService:
    """A service at `url`, http://…, that serves a load over so many connections, and the nodes `behind` it."""

    url: str
    connections: int
    name: str = "service"
    behind: tuple[str, ...] = ()

    @property
    def targets(self) -> tuple[Target, ...]:
        return (Target(self.name, self.url, self.connections, self.behind),)


def serving(arm: Arm, cluster: Cluster, connections: int, policy: Policy = "round-robin") -> Serving:
    """Who serves in an arm where so many connections are asked for, as roles are at this moment. Raises BadInput."""
    replicas = len(cluster.replicas()) if arm.more_connections else 0
    return Serving(nodes_for(arm, cluster), arm.connections(connections, replicas), policy)


def nodes_for(arm: Arm, cluster: Cluster) -> list[Node]:
    """The nodes that serve reads in an arm, as their roles are at this moment. Raises BadInput."""
    replicas = cluster.replicas() if arm.replicas or arm.more_connections else []
    if not replicas and arm.least_replicas:
        cluster.primary()  # which says so if no server answers at all
        helps = cluster.remedy("up", "adds them", replicas=arm.least_replicas)
        raise BadInput(f"arm {arm}: cluster {cluster.name} has no replica", remedy=helps)
    if len(replicas) < arm.least_replicas:
        raise BadInput(
            f"arm {arm} needs {count(arm.least_replicas, 'replica')}, of cluster {cluster.name} {len(replicas)} answer",
            remedy=advice("name other arms"),
        )
    chosen = replicas if arm.replicas == "all" else replicas[: arm.replicas]
    return [*([cluster.primary()] if arm.primary else []), *chosen]
