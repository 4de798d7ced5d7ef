"""Standalone nodes, such as subscribers and restored servers, which take no part in a failover or rejoin."""

from __future__ import annotations

import contextlib

import psycopg

from labkit._internal.progress import log
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.topology import find_upstream
from labkit.errors import ClusterError
from labkit.ha.failover.liveness import STATEMENT_TIMEOUT_S, enforce_timeout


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
            log.warning(
                "%s: subscription %s still connects to %s, whose rejoin may drop its slot, and it may have rows that "
                "%s lacks. To get further changes, point it at %s with ALTER SUBSCRIPTION; its slot must exist there",
                *(node.name, name, old.name, new.name, new.name),
            )


def _list_subscriptions_to(publisher: Node, node: Node) -> list[str]:
    with (
        contextlib.suppress(ClusterError, psycopg.Error),
        node.session(connect_timeout=2) as session,
        enforce_timeout(STATEMENT_TIMEOUT_S, {node.name: session}),
    ):
        rows = session.execute("SELECT subname, subconninfo FROM pg_subscription ORDER BY 1").fetchall()
        return [name for name, conninfo in rows if find_upstream(conninfo, [publisher])]
    return []
