"""Strays: nodes whose WAL has a different history from the primary's, though numbers and LSNs may say otherwise.

They result from promotions by hand. They are noted on disk until they have rejoined: the WAL that shows it is recycled
in time, and a fence hides that a node was a primary.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from labkit.clusters import history, sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.history import History
from labkit.clusters.node import Node
from labkit.ha.failover import note, offline_state
from labkit.ha.failover.rules import SurveyedReplica


def find(cluster: Cluster, primary: Node, sessions: Mapping[str, sql.Connection], *, last: bool = False) -> set[str]:
    """The names of the strays. For nodes without a session, the files are read.

    A primary without a session that is not known to be the `last` may have had a successor: the others are then
    compared with that.
    """
    known = {
        node.name: history.of_server(sessions[node.name]) if node.name in sessions else offline_state.history(node)
        for node in cluster.nodes
    }
    before, own = noted(cluster), known.pop(primary.name)
    if own is None:
        return before - {primary.name}
    others = {name: its for name, its in known.items() if its is not None}
    later = set()
    if primary.name not in sessions and not last:
        later = {name for name, its in others.items() if _continues(its, own)} - before
    if silent := sorted(later - sessions.keys()):
        primary = cluster.node(max(silent, key=lambda name: (others[name].timeline, _leads(cluster.node(name)))))
        own = others.pop(primary.name)
    found = {name for name, its in others.items() if own.contradicts(its)}
    found |= {name for name, its in others.items() if its.timeline > own.timeline and name not in later}
    unsure = {name for name, its in others.items() if own.contradicts(its) is None}
    if primary.name in before:  # a stray was promoted by hand: who was none is one now
        before = unsure - before
    # One timeline has one primary. Who streamed from a second one has a slot there.
    for name in others.keys() - before:
        node, half_copied = cluster.node(name), note.returning(cluster, name).begun
        if others[name].timeline == own.timeline and not half_copied and _leads(node):
            found |= {name} | unsure.intersection(offline_state.slots(node))
    return found | before


def _continues(its: History, own: History) -> bool:
    return its.timeline > own.timeline and its.was_on(own.timeline) and not own.contradicts(its)


def _leads(node: Node) -> bool:
    return offline_state.has_standby_signal(node) is False


def rivals(cluster: Cluster, found: set[str], silent: Iterable[Node], last: Node) -> list[str]:
    """The nodes with commits of a second primary that nobody has given up: of the strays `found`, and of `silent`
    nodes.
    """
    given_up = {name for name in noted(cluster) if not _leads(cluster.node(name))}
    earlier = {node.name for node in silent if _went_on_beside(node, last)}
    return sorted(name for name in (found - given_up) | earlier if not note.returning(cluster, name).begun)


def _went_on_beside(node: Node, last: Node) -> bool:
    """Whether it is an earlier primary that nobody fenced, and may have commits that the last one never had."""
    if node is last or not _leads(node):
        return False
    own, its = offline_state.history(last), offline_state.history(node)
    if own is None or its is None or (shared := own.shared_until(its)) is None:
        return False
    if not shared or (end := offline_state.sure_end(node)) is None:
        return True
    loss = offline_state.lacking(node, end, SurveyedReplica(last.name, received=shared))
    return loss is not None and loss.commits != 0


def noted(cluster: Cluster) -> set[str]:
    return {node.name for node in cluster.nodes if note.returning(cluster, node.name).stray}


def remember(cluster: Cluster, names: Iterable[str]) -> None:
    """Note these strays, and no others."""
    now = set(names)
    for name in now ^ noted(cluster):
        note.write_return(cluster, name, replace(note.returning(cluster, name), stray=name in now))


def beside(cluster: Cluster, primary: Node) -> set[str]:
    """Find and note the strays beside a primary that answers. Raises ClusterError."""
    with primary.session() as connection:
        found = find(cluster, primary, {primary.name: connection})
    remember(cluster, found)
    return found
