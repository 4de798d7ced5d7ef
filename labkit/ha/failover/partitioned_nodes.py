"""A view of a cluster from the majority side of a simulated network partition.

A partition of embedded servers blocks labkit's TCP relays between the nodes. A failover's connections bypass those
relays, so it would otherwise reach nodes that no other node can reach. Clients still reach a partitioned node.
"""

from __future__ import annotations

import copy
from typing import Any

from labkit.clusters.capabilities import Isolatable
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.sql import Connection
from labkit.errors import ClusterError


class PartitionedNode(Node):
    """A stand-in for `node` that accepts no connections. Its processes and files remain accessible, for fencing."""

    def __init__(self, node: Node) -> None:
        vars(self).update(vars(node))

    def connect(self, *_: Any, **__: Any) -> Connection:
        raise ClusterError("the node is partitioned", node=self.name)


def hide_partitioned_nodes(cluster: Cluster) -> Cluster:
    """Return a copy of `cluster` in which the partitioned nodes do not respond."""
    partitioned, view = cluster.partitioned(), copy.copy(cluster)
    view.nodes = [
        PartitionedNode(node) if node.name in partitioned and not isinstance(node.control, Isolatable) else node
        for node in cluster.nodes
    ]
    return view
