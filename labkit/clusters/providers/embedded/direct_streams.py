"""Observation of WAL streams that bypass the relays, or that a network fault has ended.

PostgreSQL restarts a WAL receiver with a new primary_conninfo only when replay needs more WAL. So a replica keeps its
old connection while it is frozen, or while its replay is paused, delayed or in a recovery conflict.
"""

import contextlib
from collections.abc import Sequence

from psycopg.conninfo import make_conninfo

from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.replication import disconnection, replay_blockers, stall_diagnosis, topology
from labkit.clusters.waiting import becomes_true_within
from labkit.errors import ClusterError

_USUAL_SWITCH_S = 0.5
_SENDER_QUERY = "SELECT FROM pg_stat_replication WHERE application_name = %s"
_TERMINATE_SENDER_QUERY = "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_replication WHERE application_name = %s"


def is_streaming(node: Node) -> bool:
    """Return whether `node` responds and has a WAL receiver."""
    if is_responsive(node):
        with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
            return disconnection.has_connected_wal_receiver(connection)
    return False


def wait_for_switch(replica: Node, upstream: Node) -> None:
    """Wait until `replica` streams from the current address of `upstream`, if it can. Raises ClusterError."""
    if not is_responsive(upstream):
        return
    with replica._own_session() as connection:
        has_switched = becomes_true_within(
            lambda: sql.read_upstream_address(connection) in upstream._addresses, _USUAL_SWITCH_S
        )
        if has_switched or not replay_blockers.is_replay_blocked(connection):
            replica._wait_following(upstream, connection)


def find_direct_streams(nodes: Sequence[Node], end: str) -> dict[Node, Node]:
    """Map each replica that has a direct connection to its upstream, if one of the two is the node `end`."""
    upstreams = {node: _find_direct_upstream(node, nodes) for node in nodes if not node.is_standalone}
    return {node: upstream for node, upstream in upstreams.items() if upstream and end in (node.name, upstream.name)}


def find_held_replicas(nodes: Sequence[Node]) -> dict[Node, Node]:
    """Map each replica with blocked replay or an apply delay to its upstream. Skip those that cannot stream anyway."""
    upstreams = {node: topology.read_upstream(node, nodes) for node in nodes if _is_held_replica(node)}
    return {node: upstream for node, upstream in upstreams.items() if upstream and is_responsive(upstream)}


def has_wal_sender(replica: Node, upstream: Node) -> bool:
    """Return whether pg_stat_replication on `upstream` lists `replica`. Raises ClusterError."""
    with upstream._own_session() as connection:
        return connection.execute(_SENDER_QUERY, [replica.name]).fetchone() is not None


def terminate_wal_sender(replica: Node, upstream: Node) -> None:
    """End the stream to `replica` with pg_terminate_backend(), if `upstream` responds. Raises ClusterError."""
    if is_responsive(upstream):
        with upstream._own_session() as connection:
            connection.execute(_TERMINATE_SENDER_QUERY, [replica.name])


def _is_held_replica(node: Node) -> bool:
    if not node.is_standalone and is_responsive(node):
        with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
            has_apply_delay = stall_diagnosis.read_apply_delay_s(connection) > 0
            is_held = has_apply_delay or replay_blockers.is_replay_blocked(connection)
            return is_held and not disconnection.has_disconnect_setting(connection)
    return False


def _find_direct_upstream(replica: Node, nodes: Sequence[Node]) -> Node | None:
    if not is_responsive(replica):
        return None
    with contextlib.suppress(ClusterError), replica._own_session(connect_timeout=2) as connection:
        address = sql.read_upstream_address(connection)
        if address and all(address not in node._addresses for node in nodes):
            return topology.find_upstream(make_conninfo(host=address[0], port=address[1]), nodes)
    return None


def is_responsive(node: Node) -> bool:
    """Return whether `node` runs and is not frozen."""
    return node.control.running() and not node.is_frozen()
