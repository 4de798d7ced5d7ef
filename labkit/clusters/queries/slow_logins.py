"""A longer connect timeout for the checks before a load, in which a slow server must not count as down.

labkit's own sessions normally give up after a few seconds, so that a failover does not wait for a hung server. On a
very busy machine, a healthy server can need longer than that for a login.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING

from labkit.clusters.capabilities import Killable
from labkit.errors import ClusterError

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster
    from labkit.clusters.node import Node
    from labkit.clusters.sql import Connection

LOGIN_DEADLINE_S = 15

_awaited_nodes: ContextVar[set[Node] | None] = ContextVar("awaited_nodes", default=None)


@contextlib.contextmanager
def wait_for_slow_logins(cluster: Cluster, skipped: Collection[str] = ()) -> Iterator[None]:
    """Give each session of this thread `LOGIN_DEADLINE_S` to connect to a node whose process is running.

    Frozen, partitioned and attached nodes keep their usual timeouts, as do those named in `skipped`. If with-blocks
    are nested, the outermost one selects the nodes.
    """
    if _awaited_nodes.get() is not None:
        yield
        return
    excluded = {*skipped, *_list_partitioned(cluster)}
    token = _awaited_nodes.set({node for node in cluster.nodes if node.name not in excluded and _is_active(node)})
    try:
        yield
    finally:
        _awaited_nodes.reset(token)


def open_connection(node: Node, connect: Callable[..., Connection]) -> Connection:
    """Call `connect`, with the longer connect_timeout if this thread waits for slow logins to `node`."""
    awaited = _awaited_nodes.get()
    if awaited is None or node not in awaited:
        return connect()
    try:
        return connect(connect_timeout=LOGIN_DEADLINE_S)
    except ClusterError:
        awaited.remove(node)  # Wait for a hung server only once.
        raise


def describe_unresponsive_node(node: Node) -> str:
    """Return the state of a node that accepted no connection, as a phrase such as "is down"."""
    if _is_active(node):
        return "is running but does not respond"
    with contextlib.suppress(ClusterError):  # its container has been removed
        if node.is_frozen():
            return "is frozen"
    return "is down"


def _list_partitioned(cluster: Cluster) -> set[str]:
    with contextlib.suppress(ClusterError):  # a container has been removed
        return cluster.partitioned()
    return set()


def _is_active(node: Node) -> bool:
    """Return whether labkit can see that the server's process is running and not frozen."""
    with contextlib.suppress(ClusterError):
        return isinstance(node.control, Killable) and node.control.running() and not node.control.is_paused()
    return False
