"""WAL streams that still bypass the relays, although primary_conninfo points at them.

PostgreSQL restarts a WAL receiver with a new primary_conninfo only when replay needs more WAL. So a replica keeps its
old connection while it is frozen, or while its replay is paused, delayed or in a recovery conflict.
"""

import contextlib
from collections.abc import Sequence

from psycopg.conninfo import make_conninfo

from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.replication import disconnection, replay_blockers, topology
from labkit.clusters.waiting import becomes_true_within
from labkit.errors import ClusterError

_USUAL_SWITCH_S = 0.5
_TERMINATE_SENDER_QUERY = "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_replication WHERE application_name = %s"


def is_streaming(node: Node) -> bool:
    """Return whether `node` responds and has a WAL receiver."""
    if _is_responsive(node):
        with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
            return disconnection.has_connected_wal_receiver(connection)
    return False


def wait_for_switch(replica: Node, upstream: Node) -> None:
    """Wait until `replica` streams from the current address of `upstream`, if it can. Raises ClusterError."""
    if not _is_responsive(upstream):
        return
    with replica._own_session() as connection:
        has_switched = becomes_true_within(
            lambda: sql.read_upstream_address(connection) in upstream._addresses, _USUAL_SWITCH_S
        )
        if has_switched or not replay_blockers.is_replay_blocked(connection):
            replica._wait_following(upstream, connection)


def find_blocked_direct_streams(nodes: Sequence[Node], end: str) -> dict[Node, Node]:
    """Map each replica that cannot leave its direct connection to its upstream, if one of the two is the node `end`."""
    upstreams = {node: _find_direct_upstream_if_blocked(node, nodes) for node in nodes if not node.is_standalone}
    return {node: upstream for node, upstream in upstreams.items() if upstream and end in (node.name, upstream.name)}


def terminate_wal_sender(replica: Node, upstream: Node) -> None:
    """End the stream to `replica` with pg_terminate_backend(), if `upstream` responds. Raises ClusterError."""
    if _is_responsive(upstream):
        with upstream._own_session() as connection:
            connection.execute(_TERMINATE_SENDER_QUERY, [replica.name])


def _find_direct_upstream_if_blocked(replica: Node, nodes: Sequence[Node]) -> Node | None:
    if not _is_responsive(replica):
        return None
    with contextlib.suppress(ClusterError), replica._own_session(connect_timeout=2) as connection:
        address = sql.read_upstream_address(connection)
        is_direct = address is not None and all(address not in node._addresses for node in nodes)
        if address and is_direct and replay_blockers.is_replay_blocked(connection):
            return topology.find_upstream(make_conninfo(host=address[0], port=address[1]), nodes)
    return None


def _is_responsive(node: Node) -> bool:
    return node.control.running() and not node.is_frozen()
