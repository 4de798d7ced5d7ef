"""Diagnosis of a cluster with several primaries: their timelines, and the commits that are unique to each."""

from dataclasses import dataclass

from labkit._internal.lsn import parse_lsn
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import timeline_history, wal
from labkit.clusters.replication.timeline_history import TimelineHistory
from labkit.clusters.waiting import becomes_true_within
from labkit.errors import ClusterError
from labkit.failover import offline_state
from labkit.failover.rules import SurveyedReplica, format_commit_count

_ASYNC_FLUSH_S = 0.7
"""How long to wait for asynchronous commits to reach the disk, which takes up to three times wal_writer_delay."""


@dataclass(frozen=True)
class CompetingPrimary:
    """One of several primaries. `own_commits` is the number of commits that only it has, or None if that is unknown."""

    node: str
    timeline: int
    own_commits: int | None


def find_competing_primaries(cluster: Cluster) -> list[CompetingPrimary]:
    """Return the cluster's primaries if it has more than one, and otherwise an empty list. Raises ClusterError."""
    nodes = [cluster.node(name) for name, role in cluster.roles().items() if role == "primary"]
    if len(nodes) < 2:
        return []
    states = {node: _read_timeline_history_and_wal_end(node) for node in nodes}
    primaries = []
    for node, (own_history, end) in states.items():
        forks = [
            own_history.find_divergence_lsn(other_history)
            for other, (other_history, _) in states.items()
            if other is not node
        ]
        commits = None
        if None not in forks:
            loss = offline_state.measure_unreplicated_wal(
                node, end, SurveyedReplica("", received=max(filter(None, forks)))
            )
            commits = loss.commits if loss else 0
        primaries.append(CompetingPrimary(node.name, own_history.timeline, commits))
    return primaries


def build_split_brain_error(cluster: Cluster, competing: list[CompetingPrimary]) -> ClusterError:
    """Return, without raising it, an error that describes the split brain. The user must choose the primary to keep."""
    details = "; ".join(
        f"{p.node} is on timeline {p.timeline} and has {format_commit_count(p.own_commits)} that no other primary has"
        for p in competing
    )
    rejoins = [
        cluster._make_remedy(
            "rejoin", f"makes {primary.node} a replica and discards its own commits", node=primary.node
        )
        for primary in competing
    ]
    return ClusterError(
        f"cluster {cluster.name} has more than one primary: {details}",
        remedy=rejoins
        if len(competing) == 2
        else make_text_remedy("stop all but the one to keep, and rejoin the others"),
    )


def _read_timeline_history_and_wal_end(node: Node) -> tuple[TimelineHistory, int]:
    """Return a primary's timeline history, and an LSN up to which all commits so far are in its WAL files."""
    with node._own_session() as connection:
        ((inserted,),) = connection.execute("SELECT pg_current_wal_insert_lsn()::text")
        target = wal.find_last_record_end(parse_lsn(inserted))
        # Ignore a timeout: all commits are on disk by then, and only later WAL records can still be in the buffers.
        becomes_true_within(lambda: sql.read_wal_position(connection).highest_lsn >= target, _ASYNC_FLUSH_S)
        return timeline_history.read_server_history(connection), sql.read_wal_position(connection).highest_lsn
