"""Statements on a primary and on a replica, side by side: one that is asked about, or those of a run's scripts."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from labkit.errors import BadInput, ClusterError
from labkit.lab import explain as explains
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.cluster.node import Node
from labkit.lab.load import limits
from labkit.lab.workloads.script import asking, constants
from labkit.lab.workloads.script.commands import Statement
from labkit.lab.workloads.script.workload import Scripted
from labkit.run.store import Run

if TYPE_CHECKING:
    from labkit.analysis.answers.explained import Explanation

SECONDS = 4.0
"""For the turns of all statements of a run."""
MOST = 4
"""Statements of a run that are explained."""


def explain(cluster: Cluster, statement: str, *, seconds: float = 5.0, timeout_s: float = 30.0) -> Explanation:
    """Whether a statement that only reads takes longer on a replica, and why, as far as EXPLAIN shows it.

        found = labkit.explain(cluster, "SELECT count(*) FROM orders WHERE region = 3")
        print(found.cause, found.ratio)

    It is run on the primary and on the first replica, in turns, 60 times or for about `seconds`: as the application's
    user, in read-only transactions that are rolled back. Raises BadInput, also for what a server refuses, ClusterError.
    """
    from labkit.analysis.answers.explained import explanation

    problems = [] if statement.strip() and "\0" not in statement else ["statement: it is empty, or holds a zero byte"]
    times = {"seconds": seconds, "timeout_s": timeout_s}
    problems += [
        f"{name}: {s!r} is not between 0.001 and 86,400" for name, s in times.items() if not 1e-3 <= s <= 86400
    ]
    problems += [] if (replicas := cluster.replicas()) else [f"cluster {cluster.name} has no replica that answers"]
    if problems:
        raise BadInput(problems)
    nodes = cluster.primary(), replicas[0]
    timeout_s = limits.statement_timeout_ms(nodes, timeout_s) / 1000
    sent = explains.SentStatement(statement)
    return explanation(explains.in_turns(*nodes, sent, "the statement", seconds, timeout_s))


def note_statements(run: Run, load: Scripted, primary: Node, replica: Node, timeout_s: float) -> None:
    """Note in a run what EXPLAIN shows of the first statements of its scripts that only read.

    One that cannot be explained is left out: that is no reason to lose what was measured.
    """
    with contextlib.suppress(BadInput, ClusterError):
        timeout_s = limits.statement_timeout_ms([primary, replica], timeout_s) / 1000
        chosen = list(_statements(load, primary, timeout_s))[:MOST]
        for name, statement in chosen:
            with contextlib.suppress(BadInput):
                run.note(explains.in_turns(primary, replica, statement, name, SECONDS / len(chosen), timeout_s))


def _statements(load: Scripted, primary: Node, timeout_s: float) -> Iterator[tuple[str, explains.SentStatement]]:
    """With one choice of values, the commonest script first. After one that sets something they would run otherwise."""
    writing = load.writing or (False,) * len(load.scripts)
    by_weight = sorted(zip(load.weights, load.scripts, writing, strict=True), key=lambda each: -each[0])
    scripts = [script for _, script, writes in by_weight if not writes]
    taken = asking.ask(scripts, [primary], dict(load.variables), timeout_s)
    for script in taken.scripts:
        for number, step in enumerate(script.steps):
            if isinstance(step, Statement) and step.sets:
                break
            if isinstance(step, Statement) and (values := taken.values.get((script.name, number))) is not None:
                name = script.name if len(script.statements) == 1 else f"{script.name}, line {step.line}"
                yield name, explains.SentStatement(step.sql, values, constants.types_for(step.types, values))
