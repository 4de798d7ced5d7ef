"""A planned change of primary: a clean shutdown, which sends all WAL to the replicas, followed by a failover."""

import contextlib

from labkit._internal.remedies import make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import disconnection
from labkit.errors import ClusterError
from labkit.failover import standalone_nodes
from labkit.failover.policy import Policy
from labkit.failover.steps import FailoverSteps, Log


def build_successor_priorities(cluster: Cluster, to: str) -> dict[str, int]:
    """Return priorities that make every node except `to` ineligible, or no priorities if `to` is empty."""
    return {node.name: 0 for node in cluster.nodes if to and node.name != to}


def check_successor(cluster: Cluster, old: Node, to: str) -> None:
    """Raise ClusterError if `to` is given and cannot replace `old`, so that `old` is not stopped in vain."""
    standalone_nodes.check_is_member(cluster, to, "it cannot be promoted")
    if to and cluster.node(to) is old:
        raise ClusterError("the node is the primary already", node=to, remedy=make_text_remedy("specify another node"))
    if to:
        cluster.node(to).role()


def switch_over(cluster: Cluster, old: Node, to: str, deadline_s: float, log: Log | None = None) -> Node:
    """Stop `old`, promote `to` or else the best replica, and return the new primary.

    `old` stays down, even after an error. On the new primary, commits wait for as many replicas as before. If `old` is
    needed as one of those replicas, commits block until the caller has rejoined it. If there are too few replicas even
    with `old`, synchronous_standby_names is lowered, with a warning. Raises Refused, ClusterError, WaitTimeout.
    """
    for replica in filter(disconnection.is_disconnected, cluster._member_nodes):
        replica.reconnect(deadline_s)  # or the shutdown would not send it the remaining WAL
    old.control.stop("fast")
    policy = Policy(priorities=build_successor_priorities(cluster, to), deadline_s=deadline_s, old_returns=True)
    with contextlib.closing(FailoverSteps(cluster, old, policy, log=log)) as steps:
        return steps.run()
