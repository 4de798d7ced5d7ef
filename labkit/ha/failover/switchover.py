"""A planned change of the primary: a clean stop, which sends all WAL to the replicas, and the steps of a failover."""

from __future__ import annotations

import contextlib

from labkit._internal.progress import log as logger
from labkit._internal.remedies import advice
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.errors import ClusterError
from labkit.ha.failover.policy import Policy
from labkit.ha.failover.steps import FailoverSteps, Log


def only(cluster: Cluster, to: str) -> dict[str, int]:
    """The priorities with which no other node than `to` is promoted; none if `to` is empty."""
    return {node.name: 0 for node in cluster.nodes if to and node.name != to}


def check_successor(cluster: Cluster, old: Node, to: str) -> None:
    """Raises ClusterError if `to` is named and cannot take the place of `old`, which is not stopped for nothing."""
    if to and cluster.node(to) is old:
        raise ClusterError("it is the primary already", node=to, remedy=advice("name another node"))
    if to:
        cluster.node(to).role()


def switch_over(cluster: Cluster, old: Node, to: str, deadline_s: float, log: Log | None = None) -> Node:
    """Stop `old` and promote `to`, or the best of the replicas; returns which. `old` stays down, also after an error.

    Commits wait for as many replicas as before: where that takes `old`, until the caller has brought it back. Where
    too few follow even so, they wait for fewer, with a warning.
    Raises Refused, ClusterError, WaitTimeout.
    """
    old.control.stop("fast")
    policy = Policy(priorities=only(cluster, to), deadline_s=deadline_s, old_returns=True)
    with contextlib.closing(FailoverSteps(cluster, old, policy, log=log)) as steps:
        new = steps.run()
    for warning in filter(None, (*steps.left_behind.values(), steps.weakened)):
        logger.warning("%s", warning)
    return new
