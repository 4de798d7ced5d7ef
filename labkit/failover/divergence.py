"""Detection of diverged nodes, whose WAL history differs from the primary's even if timeline IDs and LSNs match.

Divergence results from manual promotions. A diverged node is recorded on disk (progress_journal.py) until it rejoins,
because the evidence does not last: its WAL is eventually recycled, and after fencing its files look like a replica's.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import timeline_history
from labkit.clusters.replication.timeline_history import TimelineHistory
from labkit.failover import offline_state, progress_journal
from labkit.failover.rules import SurveyedReplica


def find_diverged_nodes(
    cluster: Cluster, primary: Node, sessions: Mapping[str, sql.Connection], *, is_latest_primary: bool = False
) -> set[str]:
    """Return the names of the nodes that have diverged from `primary`.

    A node's timeline history is queried through its connection in `sessions`, or read from its files if it has none.

    If `primary` itself has no connection, another node may have been promoted since it failed. The nodes are then
    compared with that newer primary. Pass `is_latest_primary` if no such promotion can have happened.
    """
    histories = {
        node.name: timeline_history.read_server_history(sessions[node.name])
        if node.name in sessions
        else offline_state.read_timeline_history(node)
        for node in cluster._member_nodes
    }
    recorded, reference = read_diverged_nodes(cluster), histories.pop(primary.name)
    if reference is None:
        return recorded - {primary.name}
    others = {name: other for name, other in histories.items() if other is not None}
    successors = set()
    if primary.name not in sessions and not is_latest_primary:
        successors = {name for name, other in others.items() if _is_descendant_timeline(other, reference)} - recorded
    if unresponsive := sorted(successors - sessions.keys()):
        primary = cluster.node(
            max(unresponsive, key=lambda name: (others[name].timeline, _would_start_as_primary(cluster.node(name))))
        )
        reference = others.pop(primary.name)
    diverged = {name for name, other in others.items() if reference.conflicts_with(other)}
    diverged |= {
        name for name, other in others.items() if other.timeline > reference.timeline and name not in successors
    }
    undetermined = {name for name, other in others.items() if reference.conflicts_with(other) is None}
    # If `primary` is itself marked as diverged, it was promoted by hand, and its history is now the correct one. So the
    # marks are reversed: marked nodes are taken to share that history. An unmarked node counts as diverged if comparing
    # its timeline history with the primary's is inconclusive.
    if primary.name in recorded:
        recorded = undetermined - recorded
    # Another primary with the same timeline ID counts as diverged, and so do its replicas. Identify those replicas by
    # the names of that primary's replication slots.
    for name in others.keys() - recorded:
        node, is_rejoining = cluster.node(name), progress_journal.read_rejoin_state(cluster, name).begun
        if others[name].timeline == reference.timeline and not is_rejoining and _would_start_as_primary(node):
            diverged |= {name} | undetermined.intersection(offline_state.read_slot_names(node))
    return diverged | recorded


def _is_descendant_timeline(other: TimelineHistory, reference: TimelineHistory) -> bool:
    return (
        other.timeline > reference.timeline
        and other.includes_timeline(reference.timeline)
        and not reference.conflicts_with(other)
    )


def _would_start_as_primary(node: Node) -> bool:
    return offline_state.has_standby_signal(node) is False


def find_split_brain_nodes(
    cluster: Cluster, diverged: set[str], unresponsive: Iterable[Node], last_primary: Node
) -> list[str]:
    """Return the nodes, among `diverged` and `unresponsive`, that still hold commits made on a second primary.

    A node is left out if an earlier failover has fenced it or its rejoin has begun, because its commits were given up
    at that point.
    """
    abandoned = {name for name in read_diverged_nodes(cluster) if not _would_start_as_primary(cluster.node(name))}
    earlier_primaries = {node.name for node in unresponsive if _has_unresolved_split_brain_commits(node, last_primary)}
    return sorted(
        name
        for name in (diverged - abandoned) | earlier_primaries
        if not progress_journal.read_rejoin_state(cluster, name).begun
    )


def _has_unresolved_split_brain_commits(node: Node, last_primary: Node) -> bool:
    """Return whether `node` would still start as a primary, and may have commits that `last_primary` never had."""
    if node is last_primary or not _would_start_as_primary(node):
        return False
    last_history = offline_state.read_timeline_history(last_primary)
    node_history = offline_state.read_timeline_history(node)
    if last_history is None or node_history is None or (fork_lsn := last_history.common_wal_end(node_history)) is None:
        return False
    if not fork_lsn or (end := offline_state.read_primary_wal_end(node)) is None:
        return True
    loss = offline_state.measure_unreplicated_wal(node, end, SurveyedReplica(last_primary.name, received=fork_lsn))
    return loss is not None and loss.commits != 0


def read_diverged_nodes(cluster: Cluster) -> set[str]:
    return {node.name for node in cluster._member_nodes if progress_journal.read_rejoin_state(cluster, node.name).stray}


def record_diverged_nodes(cluster: Cluster, names: Iterable[str]) -> None:
    """Mark these nodes as diverged from the primary in the on-disk failover journal, and unmark all other nodes."""
    diverged = set(names)
    for name in diverged ^ read_diverged_nodes(cluster):
        progress_journal.write_rejoin_state(
            cluster, name, replace(progress_journal.read_rejoin_state(cluster, name), stray=name in diverged)
        )


def refresh_diverged_nodes(cluster: Cluster, primary: Node) -> set[str]:
    """Find, record and return the nodes that have diverged from a running primary. Raises ClusterError."""
    with primary._own_session() as connection:
        diverged = find_diverged_nodes(cluster, primary, {primary.name: connection})
    record_diverged_nodes(cluster, diverged)
    return diverged
