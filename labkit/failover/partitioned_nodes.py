"""Two ways to keep a failover from reaching the nodes behind a simulated network partition.

A partition of embedded servers blocks labkit's TCP relays between the nodes. A failover's connections bypass those
relays, so it would otherwise reach nodes that no other node can reach. Clients still reach a partitioned node.

A failover that fences freezes these nodes, so that the old primary cannot commit after its loss has been measured.
A failover that does not fence only hides them, so that they keep serving their clients.
"""

import contextlib
import copy
from collections.abc import Iterator, Sequence
from typing import Any

from labkit._internal import interrupts
from labkit.clusters.capabilities import Isolatable
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.sql import Connection
from labkit.errors import ClusterError


class PartitionedNode(Node):
    """A stand-in for `node` that accepts no connections. Its processes and files remain accessible."""

    def __init__(self, node: Node) -> None:
        vars(self).update(vars(node))

    def connect(self, *_: Any, **__: Any) -> Connection:
        raise ClusterError("the node is partitioned", node=self.name)


def hide_partitioned_nodes(cluster: Cluster) -> Cluster:
    """Return a copy of `cluster` in which the partitioned nodes do not respond."""
    partitioned, view = _list_nodes_behind_blocked_relays(cluster), copy.copy(cluster)
    view.nodes = [PartitionedNode(node) if node in partitioned else node for node in cluster.nodes]
    return view


def freeze_partitioned_nodes(cluster: Cluster) -> contextlib.AbstractContextManager[None]:
    """Freeze the processes of the partitioned nodes during the with-block."""
    frozen = [n for n in _list_nodes_behind_blocked_relays(cluster) if n.control.running() and not n.is_frozen()]
    return _freeze_nodes(frozen) if frozen else contextlib.nullcontext()


@interrupts.restoring_block
def _freeze_nodes(frozen: Sequence[Node]) -> Iterator[None]:
    try:
        for node in frozen:
            node.control.pause()
        yield
    finally:
        for node in frozen:
            # Ignore errors: the failover may have killed the frozen node to fence it.
            with contextlib.suppress(ClusterError):
                node.control.resume()


def _list_nodes_behind_blocked_relays(cluster: Cluster) -> list[Node]:
    relayed = [node for node in cluster._member_nodes if not isinstance(node.control, Isolatable)]
    partitioned = cluster.partitioned() if relayed else set()  # querying Docker would lengthen the outage
    return [node for node in relayed if node.name in partitioned]
