"""The nodes that take part in a failover or rejoin: every member, but no subscriber or other standalone node."""

import contextlib

import psycopg

from labkit._internal import paths
from labkit._internal.notices import log_notice
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded import added_nodes, state
from labkit.clusters.providers.embedded.network import OnDemandRelays
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.replication.topology import find_upstream
from labkit.errors import ClusterError
from labkit.failover.liveness import STATEMENT_TIMEOUT_S, enforce_timeout


def reload_nodes(cluster: Cluster) -> None:
    """Update `cluster.nodes` if another process or Cluster object has added or removed a node.

    A replica that a failover does not know of would be neither compared nor fenced, and may be a primary already.
    """
    first = cluster.nodes[0]
    is_view = first._cluster_nodes is not cluster.nodes
    if is_view or not isinstance(cluster._network, OnDemandRelays):
        return
    recorded = state.read_cluster_state(paths.clusters_folder(), cluster.name)
    if recorded and recorded.servers == get_embedded_server(first).state.folder.parent:
        stored = [(node.name, node.port) for node in recorded.nodes if node.ready]
        if stored and stored != [(node.name, node.port) for node in cluster.nodes]:
            added_nodes.refresh_nodes(cluster, recorded)


def check_is_member(cluster: Cluster, name: str | None, consequence: str) -> None:
    """Raise ClusterError if `name` is a standalone node. `consequence` describes what that prevents."""
    if any(node.name == name and node.is_standalone for node in cluster.nodes):
        raise ClusterError(
            f"the node is standalone and was never a replica of this cluster, so {consequence}", node=name
        )


def warn_about_subscriptions(cluster: Cluster, old: Node, new: Node) -> None:
    """Warn about each subscription of a running standalone node whose publisher is the old primary."""
    for node in cluster.nodes:
        for name in _list_subscriptions_to(old, node) if node.is_standalone else ():
            log_notice(
                "%s: subscription %s still connects to %s, whose rejoin may drop its slot, and it may have rows that "
                "%s lacks. To get further changes, point it at %s with ALTER SUBSCRIPTION; its slot must exist there",
                *(node.name, name, old.name, new.name, new.name),
            )


def _list_subscriptions_to(publisher: Node, node: Node) -> list[str]:
    with (
        contextlib.suppress(ClusterError, psycopg.Error),
        node._own_session(connect_timeout=2) as session,
        enforce_timeout(STATEMENT_TIMEOUT_S, {node.name: session}),
    ):
        rows = session.execute("SELECT subname, subconninfo FROM pg_subscription ORDER BY 1").fetchall()
        return [name for name, conninfo in rows if find_upstream(conninfo, [publisher])]
    return []
