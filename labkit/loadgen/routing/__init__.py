"""Read routing: which nodes serve a load, over how many connections, and how each request is assigned to one.

This package holds the arms (the sets of nodes that an experiment compares), the client-side routing policies and the
external load balancers. This module resolves an arm to the nodes of a running cluster.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from labkit._internal.names import Policy
from labkit._internal.number_formatting import format_quantity, join_with_and
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.providers.crashes import find_crashed_nodes
from labkit.errors import BadInput
from labkit.loadgen.generator.targets import Target, compute_even_share
from labkit.loadgen.routing.arms import Arm

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster
    from labkit.clusters.node import Node
    from labkit.loadgen.generator.spec import LoadSpec


@dataclass(frozen=True)
class ServingNodes:
    """The nodes that serve a load, their total number of connections, and the policy that picks a node per request."""

    nodes: Sequence[Node]
    connections: int
    policy: Policy = "round-robin"
    settings: str = field(default="", kw_only=True)
    """Settings for every connection, in the form of libpq's `options`."""

    @property
    def connections_by_node(self) -> list[tuple[Node, int]]:
        """Each node with its share of the connections."""
        return [(node, compute_even_share(self.connections, i, len(self.nodes))) for i, node in enumerate(self.nodes)]

    @property
    def targets(self) -> tuple[Target, ...]:
        return tuple(
            Target(node.name, self.build_conninfo(node), connections) for node, connections in self.connections_by_node
        )

    def build_conninfo(self, node: Node) -> str:
        """Return the connection string that the load uses for `node`."""
        return node._own_conninfo("app", **({"options": self.settings} if self.settings else {}))

    def apply_routing(self, load: LoadSpec) -> LoadSpec:
        return replace(load, policy=self.policy)


@dataclass(frozen=True)
class ServiceEndpoint:
    """An HTTP service as a load's target: its URL, the HTTP connection count, and the nodes it queries (`behind`)."""

    url: str
    connections: int
    name: str = "service"
    behind: tuple[str, ...] = ()

    @property
    def targets(self) -> tuple[Target, ...]:
        return (Target(self.name, self.url, self.connections, self.behind),)


def resolve_arm(arm: Arm, cluster: Cluster, connections: int, policy: Policy = "round-robin") -> ServingNodes:
    """Resolve an arm to nodes and a connection count, using the nodes' current roles. Raises BadInput."""
    replicas = len(cluster.replicas()) if arm.more_connections else 0
    return ServingNodes(select_nodes_for_arm(arm, cluster), arm.count_connections(connections, replicas), policy)


def select_nodes_for_arm(arm: Arm, cluster: Cluster) -> list[Node]:
    """Return the nodes that serve reads in an arm, using their current roles. Raises BadInput."""
    replicas = cluster.replicas() if arm.replicas or arm.more_connections else []
    if not replicas and arm.min_replicas:
        cluster.primary()  # This call raises a more accurate error if no server responds at all.
        remedy = cluster._make_remedy("up", "adds them", replicas=arm.min_replicas)
        raise BadInput(f"arm {arm}: cluster {cluster.name} has no replica", remedy=remedy)
    if len(replicas) < arm.min_replicas:
        raise BadInput(
            f"arm {arm} needs {format_quantity(arm.min_replicas, 'replica')}, "
            f"cluster {cluster.name} has {len(replicas)} up",
            remedy=make_text_remedy("choose other arms"),
        )
    if arm.replicas == "all":
        _refuse_crashed_replicas(arm, cluster, replicas)
    chosen = replicas if arm.replicas == "all" else replicas[: arm.replicas]
    return [*([cluster.primary()] if arm.primary else []), *chosen]


def _refuse_crashed_replicas(arm: Arm, cluster: Cluster, running: Sequence[Node]) -> None:
    others = [node for node in cluster.nodes if node not in running]
    if crashed := find_crashed_nodes(others, includes_primary=False):
        reason = f"arm {arm} includes {join_with_and(node.name for node in crashed)}, which crashed"
        raise BadInput(reason, remedy=cluster._make_remedy("up", "starts the stopped nodes"))
