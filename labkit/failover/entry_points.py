"""The implementation of `Cluster.failover`, `Cluster.switchover` and `Cluster.rejoin`."""

import contextlib
from collections.abc import Callable
from dataclasses import replace

from labkit._internal.notices import log
from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.providers.provider_metadata import COMPOSE
from labkit.clusters.replication import sync_replication, topology
from labkit.errors import ClusterError
from labkit.failover import (
    FailoverSteps,
    Policy,
    Refused,
    cascades,
    logical_slots,
    progress_journal,
    rejoining,
    standalone_nodes,
    switchover,
)
from labkit.failover.node_recovery import recover_node
from labkit.failover.partitioned_nodes import hide_partitioned_nodes
from labkit.results.event_types import build_event


def fail_over(
    cluster: Cluster, successor: str, failed: str, policy: Policy, on_promoted: Callable[[Node], None] | None
) -> Node:
    """Promote `successor`, or else the replica with the most WAL.

    `failed` names the failed primary; if it is empty, that node is identified automatically.
    """
    standalone_nodes.reload_nodes(cluster)
    if successor:
        policy = replace(policy, to=successor)
    standalone_nodes.check_is_member(cluster, successor, "it cannot be promoted")
    standalone_nodes.check_is_member(cluster, failed, "it was not the primary")
    if not failed and progress_journal.read_failover_progress(cluster) is None:
        _check_no_primary_responds(hide_partitioned_nodes(cluster))
    if successor:
        cluster._check_not_partitioned(cluster.node(successor), "no replica could follow it")
        cluster.node(successor).role()  # raises if it does not respond
    with contextlib.closing(FailoverSteps(cluster, failed or None, policy, log=_log_step)) as steps:
        return steps.run(on_promoted)


def switch_over(cluster: Cluster, successor: str) -> Node:
    """Stop the primary cleanly, promote `successor` or any replica, and rejoin the old primary."""
    standalone_nodes.reload_nodes(cluster)
    old = cluster.primary()
    check_all_reachable(cluster, "a switchover is not possible")
    switchover.check_successor(cluster, old, successor)
    _check_quorum_survives_switchover(cluster, old)
    try:
        new = switchover.switch_over(cluster, old, successor, Policy.deadline_s, _log_step)
    except Refused:
        old.start()
        raise
    logical_slots.warn_about_lost_slots(logical_slots.read_logical_slot_names(old), old, new)
    standalone_nodes.warn_about_subscriptions(cluster, old, new)
    rejoin(cluster, old)
    return new


def rejoin(cluster: Cluster, node: Node) -> str:
    """Make a node stream from the primary again, and return a description of what was done.

    Depending on the node's state, this ends its network partition, unfreezes it, starts it or rewinds it.
    """
    standalone_nodes.reload_nodes(cluster)
    with progress_journal.hold_failover_lock(cluster):
        primary = rejoining.find_source_primary(cluster, node)
        cluster._check_not_partitioned(primary, f"{node.name} cannot follow it")
        cluster.heal(node)
        if node.control.running():
            node.resume()
            # Kill a running server that refuses connections. Otherwise `recover_node` would assume that the server is
            # still starting, and leave it alone.
            if query_role_or_none(node) is None:
                node.kill()
        outcome = recover_node(cluster, node, primary) or "the node follows the primary again"
        node.reconnect()
        with node._own_session() as connection:
            node._wait_following(cascades.find_healthy_upstream(cluster, node, primary) or primary, connection)
        topology.drop_abandoned_slots([node], cluster._member_nodes)
        rejoining.restore_sync_if_lowered(cluster, node, primary)
    log.info("%s: %s", node.name, outcome)
    return outcome


def build_rejoin_remedy(cluster: Cluster, node: Node) -> Remedy:
    return cluster._make_remedy("rejoin", "brings it back", node=node.name)


def check_all_reachable(cluster: Cluster, consequence: str) -> None:
    """Raise ClusterError if a node is partitioned or frozen: the primary's shutdown would wait for that node."""
    for node in cluster.nodes:
        cluster._check_not_partitioned(node, consequence)
        if node.is_frozen():
            remedies = make_text_remedy("its `resume()` unfreezes it")
            raise ClusterError(f"the node is frozen, so {consequence}", node=node.name, remedy=remedies)


def _check_no_primary_responds(cluster: Cluster) -> None:
    """Raise ClusterError if a node responds as primary."""
    if serving := next((name for name, role in cluster.roles().items() if role == "primary"), None):
        remedies = [
            make_text_remedy("kill, freeze or partition it first"),
            make_text_remedy("`cluster.switchover()` replaces it"),
        ]
        if cluster.provider == COMPOSE.name:
            remedies = [make_text_remedy("kill or freeze it first")]
        raise ClusterError(
            "the node is primary and responds: there is nothing to fail over", node=serving, remedy=remedies
        )


def _check_quorum_survives_switchover(cluster: Cluster, primary: Node) -> None:
    """Raise ClusterError if a new primary would have fewer replicas than `synchronous_standby_names` requires."""
    with primary._own_session() as connection:
        setting, streaming = sync_replication.read_sync_setting(connection), sql.list_streaming_replicas(connection, 0)
    for replica in cluster.replicas():  # the switchover makes a cascaded replica a direct standby if commits need it
        with replica._own_session() as connection:
            streaming |= sql.list_streaming_replicas(connection, 0)
    others = [node for node in cluster._member_nodes if node is not primary]
    not_streaming = [node for node in others if not (node.name in streaming and node.control.running())]
    if (followers := len(others) - len(not_streaming)) < setting.guaranteed_replicas:
        reason = (
            f"a switchover would lower {setting}: {format_quantity(followers, 'replica')} would follow the new primary"
        )
        remedies = [
            *(build_rejoin_remedy(cluster, node) for node in not_streaming),
            make_text_remedy("`cluster.synchronous()` can require fewer replicas"),
        ]
        raise ClusterError(reason, remedy=remedies)


def _log_step(kind: str, **details: object) -> None:
    if "took_ms" in details:
        log.info("%s: %s", kind, build_event(kind, **details).describe())
