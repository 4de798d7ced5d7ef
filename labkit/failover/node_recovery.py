"""Recovery of a node that does not follow the primary: an old primary, or a replica whose server has exited."""

import socket

from labkit.clusters.capabilities import list_files_or_none
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.replication import timeline_history
from labkit.clusters.replication.replica_diagnosis import explain_why_not_following_primary
from labkit.errors import ClusterError, WaitTimeout
from labkit.failover import cascades, followers, offline_state, progress_journal, rejoining, surviving_replicas
from labkit.failover.rules import format_commit_count

_READY_TIMEOUT_S = 20.0
_CONNECT_TIMEOUT_S = 1.0


def recover_node(cluster: Cluster, node: Node, primary: Node) -> str:
    """Start or rejoin a node so that it follows `primary`, and return a description of the action.

    The description is empty if the node needs nothing or is unreachable. A node that only needs starting, or that
    already follows the primary and is catching up, keeps its data. Raises ClusterError, WaitTimeout.
    """
    role = query_role_or_none(node)
    if role is None and (node.control.running() or not _is_host_reachable(node)):
        # The node is paused, partitioned or still starting, and will come back without help.
        return ""
    if role is None and _try_start_replica(cluster, node, primary):
        return "the server was started again"
    if (
        role == "replica"
        and not _is_detached_from_primary(cluster, node, primary)
        and not _needs_rejoin(cluster, node, primary)
    ):
        if not progress_journal.read_rejoin_state(cluster, node.name).begun:
            return ""
        with rejoining.restore_sync_replication_on_exit(cluster, node, primary), node._own_session() as session:
            upstream = cascades.find_healthy_upstream(cluster, node, primary) or primary
            node._wait_following(upstream, session, _READY_TIMEOUT_S)
        return "the node's interrupted rejoin was completed"
    replication = rejoining.read_sync_setting_before_failover(cluster, node, primary)
    discarded = rejoining.count_discarded_commits(cluster, node, primary)
    method = rejoining.rejoin(cluster, node, primary, replication, _READY_TIMEOUT_S)
    loss_note = "" if discarded == 0 else f"; discarded from this node: {format_commit_count(discarded)}"
    return f"rejoined by {method}{loss_note}"


def _try_start_replica(cluster: Cluster, node: Node, primary: Node) -> bool:
    """Start the node if it has data and is set to follow the primary; return whether it came up.

    Raises ClusterError, WaitTimeout.
    """
    has_data = "PG_VERSION" in (list_files_or_none(node.control) or ())
    if not has_data or _is_detached_from_primary(cluster, node, primary):
        return False
    # primary_conninfo can be right although the WAL has diverged: a manual promotion leaves the setting in place, and
    # the upstream of a cascaded replica that missed a failover may have been rewound since.
    if _has_wal_beyond_fork(node, primary):
        return False
    node.control.start()
    try:
        node._wait_ready(_READY_TIMEOUT_S)
    except WaitTimeout:
        raise
    except ClusterError:  # the server exited, because pg_rewind or a base backup was interrupted
        return False
    return True


def _has_wal_beyond_fork(node: Node, primary: Node) -> bool:
    """Return whether a stopped node has WAL past the point at which `primary` left the node's timeline."""
    if (history := offline_state.read_timeline_history(node)) is None:
        return False
    with primary._own_session() as connection:
        fork_lsn = timeline_history.read_server_history(connection).common_wal_end(history)
    return fork_lsn is not None and (offline_state.read_last_lsn(node) or 0) > fork_lsn


def _is_detached_from_primary(cluster: Cluster, node: Node, primary: Node) -> bool:
    """Return whether the node is set to follow neither the primary nor a replica that can serve it."""
    upstream, slot = cascades.read_upstream(cluster, node)
    if upstream is primary:
        with primary._own_session() as connection:
            if not cascades.has_slot(connection, slot):  # the setting dates from an earlier term of this primary
                return True
    elif upstream is not None:
        return cascades.find_healthy_upstream(cluster, node, primary) is None
    return explain_why_not_following_primary(node, ()) is not None


def _needs_rejoin(cluster: Cluster, node: Node, primary: Node) -> bool:
    """Return whether the node has WAL that the primary never had, or needs WAL that has been removed."""
    with node._own_session() as session, primary._own_session() as connection:
        survivor = surviving_replicas.survey_node(node, session, {})
        return not survivor.replay_paused and bool(
            followers.explain_required_rejoin(cluster, survivor, session, primary, connection)
        )


def _is_host_reachable(node: Node) -> bool:
    """Return whether a stopped node's host is reachable, which it is unless a connection attempt times out."""
    try:
        with socket.create_connection(node._peer, _CONNECT_TIMEOUT_S) as connection:
            connection.recv(1)
    except TimeoutError:
        return False
    except OSError:
        return True
    return True
