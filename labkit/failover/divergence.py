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
    histories = {node.name: _read_history(node, sessions) for node in cluster._member_nodes}
    recorded = read_diverged_nodes(cluster)
    reference = histories.pop(primary.name)
    if reference is None:
        return recorded - {primary.name}
    others = {name: other for name, other in histories.items() if other is not None}

    # Successors are on a timeline that began after `primary` failed.
    successors = set()
    may_have_successor = primary.name not in sessions and not is_latest_primary
    if may_have_successor:
        successors = {name for name, other in others.items() if _is_descendant_timeline(other, reference)} - recorded
    unresponsive_successors = successors - sessions.keys()
    if unresponsive_successors:
        primary = _choose_latest_primary(cluster, unresponsive_successors, others)
        reference = others.pop(primary.name)

    diverged: set[str] = set()
    undetermined: set[str] = set()
    for name, other in others.items():
        has_conflict = reference.conflicts_with(other)
        has_later_timeline = other.timeline > reference.timeline
        if has_conflict or (has_later_timeline and name not in successors):
            diverged.add(name)
        if has_conflict is None:
            undetermined.add(name)

    # If `primary` is itself marked as diverged, it was promoted by hand, and its history is now the correct one. So the
    # marks are reversed: marked nodes are taken to share that history. An unmarked node counts as diverged if comparing
    # its timeline history with the primary's is inconclusive.
    if primary.name in recorded:
        recorded = undetermined - recorded
    # Another primary with the same timeline ID counts as diverged, and so do its replicas. Identify those replicas by
    # the names of that primary's replication slots.
    for name in others.keys() - recorded:
        node = cluster.node(name)
        if _is_primary_with_same_timeline_id(cluster, node, others[name], reference):
            diverged.add(name)
            diverged |= undetermined.intersection(offline_state.read_slot_names(node))
    return diverged | recorded


def _read_history(node: Node, sessions: Mapping[str, sql.Connection]) -> TimelineHistory | None:
    """Query a node's timeline history if it has a connection, or else read it from the node's files."""
    if node.name in sessions:
        return timeline_history.read_server_history(sessions[node.name])
    return offline_state.read_timeline_history(node)


def _choose_latest_primary(cluster: Cluster, names: Iterable[str], histories: Mapping[str, TimelineHistory]) -> Node:
    """Return the node with the highest timeline ID. Among several, prefer one that would start as a primary."""
    nodes = [cluster.node(name) for name in sorted(names)]
    return max(nodes, key=lambda node: (histories[node.name].timeline, _would_start_as_primary(node)))


def _is_primary_with_same_timeline_id(
    cluster: Cluster, node: Node, history: TimelineHistory, reference: TimelineHistory
) -> bool:
    if progress_journal.read_rejoin_state(cluster, node.name).begun:
        return False
    return history.timeline == reference.timeline and _would_start_as_primary(node)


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
