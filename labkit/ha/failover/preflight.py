"""What a failover looks for before it fences anybody: whatever would leave the cluster with no primary, or with two."""

from __future__ import annotations

from collections.abc import Iterable

from labkit._internal.remedies import Remedy, advice
from labkit.clusters import promotion, sql, standstill
from labkit.clusters.node import Node
from labkit.ha.failover import offline_state
from labkit.ha.failover.rules import SurveyedReplica


def find(
    new: Node, session: sql.Connection, seen: SurveyedReplica, old: Node, others: Iterable[Node]
) -> tuple[list[str], list[Remedy]]:
    """The problems, and what helps. `seen` is what the survey found of `new`; `others` are replicas that answer."""
    problems, helps = [f"{new.name}: {each}" for each in promotion.preflight(session)], []
    if lacks := standstill.ahead(new.control, session, seen.has, old.control):
        problems.append(f"{new.name}: {standstill.why(lacks, yet=False)}")
        helps.append(standstill.ends_with(lacks, "lets it be promoted", new.name))
    for node in others:
        if offline_state.has_begun_promotion(node):
            problems.append(f"{node.name} was told to become primary, and would be a second one")
            helps.append(advice(f"wait until {node.name} is the primary, or restart it"))
    return problems, helps
