"""Diagnosis of a replica that does not follow the primary: a wrong upstream, missing WAL, paused or delayed replay."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from labkit.clusters import sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.node import Node
from labkit.clusters.replication import replay_blockers, stall_diagnosis, topology
from labkit.clusters.replication.streaming_check import StreamingCheck
from labkit.clusters.sql import Connection, Role
from labkit.errors import ClusterError

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster


def find_non_replicating_nodes(cluster: Cluster) -> dict[str, ClusterError]:
    """Map the name of each member that is not configured or not able to replicate from the primary to an error."""
    roles = cluster.roles()
    if list(roles.values()).count("primary") != 1:
        return {}
    primary = next(node for node in cluster._member_nodes if roles[node.name] == "primary")
    others = [node for node in cluster._member_nodes if node is not primary]
    reasons = {node.name: explain_why_not_following_primary(node, others) for node in others}
    configured = [node for node in others if roles[node.name] == "replica" and reasons[node.name] is None]
    upstreams = {node: topology.read_upstream(node, others) or primary for node in configured}
    reasons |= _find_upstream_failures(upstreams, roles)
    return {
        name: ClusterError(reason, node=name, remedy=cluster._make_remedy("rejoin", "makes it a replica", node=name))
        for name, reason in reasons.items()
        if reason
    }


def explain_why_not_following_primary(node: Node, others: Iterable[Node]) -> str | None:
    """Return why `node` is not configured to replicate from the primary; None if no problem is found.

    An example is "it is stopped, and would start as a second primary". `others` are all nodes except the primary, which
    `node` may follow through them. A running node is queried; for a stopped one, its files are read. An unreachable
    node gives None.
    """
    others, chain = list(others), [node]
    phrase = "runs, but follows" if node.control.running() else "is stopped, and would follow"
    while upstream := topology.find_upstream((conninfo := topology.read_primary_conninfo(chain[-1])) or "", others):
        if upstream in chain:
            return f"it {phrase} a cycle of replicas ({' → '.join(link.name for link in (*chain, upstream))})"
        chain.append(upstream)
    if conninfo != "" and not _would_start_as_primary(chain[-1]):
        return None
    if len(chain) > 1:
        return f"it {phrase} {chain[1].name}, which is not the primary and does not follow it"
    if conninfo == "":
        return f"it {phrase} no primary, as is usual for an old primary after a failover"
    return "it is stopped, and would start as a second primary"


def _would_start_as_primary(node: Node) -> bool:
    with contextlib.suppress(ClusterError):
        if not node.control.running() and isinstance(node.control, SupportsOfflineFileAccess):
            return "standby.signal" not in node.control.list_files(".")
    return False


def _find_streaming_failures(primary: Node, replicas: Iterable[Node]) -> dict[str, str]:
    """Map the name of each replica that can never stream from `primary` to the reason. Raises ClusterError."""
    reasons = {}
    with primary._own_session() as source:
        for node in replicas:
            with contextlib.suppress(ClusterError), node._own_session() as connection:
                check = StreamingCheck(node.name, connection, source, primary._addresses)
                if problem := check.explain_failure_after_recheck(primary.name):
                    reasons[node.name] = problem
    return reasons


def _find_upstream_failures(upstreams: Mapping[Node, Node], roles: Mapping[str, Role | None]) -> dict[str, str]:
    """Map each replica that can never stream from its upstream to the reason. Skip unresponsive upstreams."""
    reasons: dict[str, str] = {}
    for upstream in {upstream for upstream in upstreams.values() if roles[upstream.name]}:
        with contextlib.suppress(ClusterError):  # the upstream has failed meanwhile
            reasons |= _find_streaming_failures(upstream, [node for node in upstreams if upstreams[node] is upstream])
    return reasons


def find_paused_replicas(cluster: Cluster, nodes: Iterable[Node]) -> dict[str, ClusterError]:
    """Map the name of each replica among `nodes` whose WAL replay is paused to an error with the cause."""
    paused = {}
    for node in nodes:
        with contextlib.suppress(ClusterError):
            if node.is_standalone or node.is_frozen():
                continue
            with node._own_session(connect_timeout=2) as connection:
                if sql.read_role(connection) == "replica" and sql.is_replay_paused(connection):
                    paused[node.name] = explain_replay_pause(cluster, node, connection)
    return paused


def is_node_replay_paused(node: Node) -> bool:
    """Return whether `node` is a reachable replica whose WAL replay is paused."""
    with contextlib.suppress(ClusterError), node._own_session() as connection:
        return sql.read_role(connection) == "replica" and sql.is_replay_paused(connection)
    return False


def explain_replay_pause(cluster: Cluster, node: Node, connection: Connection) -> ClusterError:
    """Return why a replica's WAL replay is paused. Its settings are compared with the primary's, if that responds."""
    with contextlib.suppress(ClusterError), cluster.primary()._own_session() as primary:
        return replay_blockers.explain_replay_pause(node.name, node.control, connection, primary)
    return replay_blockers.explain_replay_pause(node.name, node.control, connection)


def find_delayed_replicas(replicas: Iterable[Node]) -> dict[str, ClusterError]:
    """Map the name of each replica whose recovery_min_apply_delay is too long to wait for to an error."""
    delayed = {}
    for node in replicas:
        with contextlib.suppress(ClusterError), node._own_session() as connection:
            if (delay_s := stall_diagnosis.read_apply_delay_s(connection)) > stall_diagnosis.MAX_AWAITED_DELAY_S:
                delayed[node.name] = ClusterError(stall_diagnosis.describe_apply_delay(delay_s), node=node.name)
    return delayed


def explain_delayed_streaming(node: Node, min_delay_s: float) -> str | None:
    """Return an explanation if a recovery_min_apply_delay above `min_delay_s` keeps the WAL receiver from starting."""
    with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
        is_waiting = connection.execute("SELECT FROM pg_stat_activity WHERE wait_event = 'RecoveryApplyDelay'").rowcount
        delay_s = stall_diagnosis.read_apply_delay_s(connection)
        if is_waiting and delay_s > min_delay_s and not sql.has_wal_receiver(connection):
            return f"{stall_diagnosis.describe_apply_delay(delay_s)}, and streams once it has replayed its backlog"
    return None
