"""The primary that failed: which node it is, and whether a failover from it may begin, go on, or is not needed."""

from __future__ import annotations

from collections.abc import Sequence

from labkit._internal.remedies import Remedy, advice
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, role_or_none
from labkit.errors import ClusterError
from labkit.ha.failover import offline_state
from labkit.ha.failover.answering import answers
from labkit.ha.failover.rules import Rule


def find(cluster: Cluster) -> Node:
    """The one node that does not answer, or the one of them whose files are not a replica's. Raises ClusterError if the
    cluster has a primary, or the node cannot be determined."""
    roles = cluster.roles()
    primaries = [node for node, role in roles.items() if role == "primary"]
    silent = [node for node, role in roles.items() if role is None]
    if primaries:
        others = f"{', '.join(silent)} does not answer" if silent else "every node answers"
        detached = cluster.detached_replicas()
        helps = [remedy for each in detached.values() for remedy in each.remedies]
        if starting := [name for name in silent if name not in detached]:
            helps.append(cluster.remedy("up", f"starts {', '.join(starting)}"))
        raise ClusterError(
            f"{', '.join(primaries)} is primary: there is nothing to fail over ({others})",
            remedy=[*helps, Remedy("again", "names the old primary, if this one was promoted by hand", old="NODE")],
        )
    if len(silent) > 1:
        silent = [name for name in silent if not offline_state.has_standby_signal(cluster.node(name))]
    if len(silent) != 1:
        said = ", ".join(f"{node} {role or 'does not answer'}" for node, role in roles.items())
        helps = [Remedy("again", "names it", old="NODE")]
        raise ClusterError(f"it is not known which node was the primary ({said})", remedy=helps)
    return cluster.node(silent[0])


def check(old: Node, *, fenced: bool, certain: bool = False, others: Sequence[Node] = ()) -> None:
    """Raises ClusterError if `old` answers, for a failover would kill it, or if it was not the primary.

    One that is `fenced` may run, as a replica. `certain`: it was the primary, whatever its files say, unless one of the
    `others` is silent and its files are not a replica's.
    """
    runs = old.control.running()
    role = role_or_none(old) if runs else None
    if role == "primary":
        helps = advice("stop it first, or it would be killed")
        raise ClusterError(Rule.SILENCE.refuses("it answers as the primary"), node=old.name, remedy=helps)
    if role == "replica" and not fenced:
        helps = advice("name the node that was the primary")
        raise ClusterError(Rule.SILENCE.refuses("it is a replica, and answers"), node=old.name, remedy=helps)
    if runs and role is None:
        check_silent(old)
    if not fenced and offline_state.has_standby_signal(old):
        silent = [node for node in others if role_or_none(node) is None]
        could_be = [node.name for node in silent if not offline_state.has_standby_signal(node)]
        if certain and not could_be:
            return
        reason = "its files say that it is a replica, so the primary is another node, and may be alive"
        named = [Remedy("again", f"names {name}, which could be the primary", old=name) for name in could_be]
        unnamed = [advice("name the node that was the primary"), Remedy("again", "goes on", accept_data_loss=True)]
        raise ClusterError(Rule.SILENCE.refuses(reason), node=old.name, remedy=named or unnamed)


def check_silent(node: Node) -> None:
    """Raises ClusterError if a server answers, even with a refusal: nothing may be promoted beside it."""
    if answers(node):
        reason = "it answers, though it may refuse connections: it is not dead"
        helps = advice("wait until it does, or stop it first")
        raise ClusterError(Rule.SILENCE.refuses(reason), node=node.name, remedy=helps)


def serves_again(cluster: Cluster, old: Node) -> bool:
    """Whether it is the only primary, so that the replicas of before can follow it as if nothing had happened."""
    roles = cluster.roles()
    return roles[old.name] == "primary" and list(roles.values()).count("primary") == 1
