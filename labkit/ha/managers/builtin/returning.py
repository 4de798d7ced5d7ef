"""Bringing a node back that does not follow the primary: an old primary, or a replica that has ended."""

from __future__ import annotations

import socket

from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, role_or_none, why_detached
from labkit.clusters.powers import Repairable
from labkit.errors import ClusterError, WaitTimeout
from labkit.ha.failover import followers, note, rejoining, survivors
from labkit.ha.failover.rules import commits_in_words

_READY_S = 20.0
_SILENCE_S = 1.0


def bring_back(cluster: Cluster, node: Node, primary: Node) -> str:
    """Do what it needs to follow `primary`; what was done, empty if it needs nothing, or cannot be reached.

    A node that only has to be started, or that follows the primary and is on its way, keeps its data. Raises
    ClusterError, WaitTimeout.
    """
    role = role_or_none(node)
    if role is None and (node.control.running() or not _can_be_reached(node)):
        return ""  # paused, cut off, or still starting: it comes back by itself
    if role is None and _starts(cluster, node, primary):
        return "it was started again"
    if role == "replica" and not _is_detached(cluster, node, primary) and not _is_stuck(cluster, node, primary):
        if not note.returning(cluster, node.name).begun:
            return ""
        with rejoining.promise_kept(cluster, node, primary), node.session() as session:
            node.wait_following(primary, session, _READY_S)
        return "its rejoin, which was cut off, is ended"
    replication = rejoining.promised(cluster, node, primary)
    discarded = rejoining.discarded(cluster, node, primary)
    how = rejoining.rejoin(cluster, node, primary, replication, _READY_S)
    gone = "" if discarded == 0 else f"; this discarded what only it had, {commits_in_words(discarded)}"
    return f"rejoined by {how}{gone}"


def _starts(cluster: Cluster, node: Node, primary: Node) -> bool:
    """Start a server that would follow the primary; whether that was possible. Raises ClusterError, WaitTimeout."""
    if not _has_data(node) or _is_detached(cluster, node, primary):
        return False
    node.control.start()
    try:
        node.wait_ready(_READY_S)
    except WaitTimeout:
        raise
    except ClusterError:  # it has ended: a rewind or a copy was cut off
        return False
    return True


def _has_data(node: Node) -> bool:
    assert isinstance(node.control, Repairable)
    try:
        return "PG_VERSION" in node.control.names(".")
    except ClusterError:
        return False


def _is_detached(cluster: Cluster, node: Node, primary: Node) -> bool:
    return why_detached(node, [other for other in cluster.nodes if other is not primary]) is not None


def _is_stuck(cluster: Cluster, node: Node, primary: Node) -> bool:
    """Whether it has WAL that the primary never had, or needs WAL that is gone."""
    with node.session() as session, primary.session() as connection:
        found = survivors.look_at(node, session, {})
        return not found.replay_paused and bool(followers.never(cluster, found, session, primary, connection))


def _can_be_reached(node: Node) -> bool:
    """Whether the network to a node whose server is down answers, by refusing or ending a connection."""
    try:
        with socket.create_connection(node.peer, _SILENCE_S) as connection:
            connection.recv(1)
    except TimeoutError:
        return False
    except OSError:
        return True
    return True
