"""Statements on a primary and on a replica, side by side: one that is asked about, or those of a run's scripts."""

from __future__ import annotations

import contextlib
import math
import statistics
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from labkit._internal.units import count
from labkit.analysis.statistics.intervals import FEWEST
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.attach.connection_strings import VARIABLE, connection_strings
from labkit.clusters.providers.attach.node import AttachedNode
from labkit.errors import BadInput, ClusterError
from labkit.loadgen import explain as explains
from labkit.loadgen.generator import limits
from labkit.loadgen.workloads.script import asking, constants
from labkit.loadgen.workloads.script.commands import Statement
from labkit.loadgen.workloads.script.workload import Scripted
from labkit.results.schema import LoadBlock
from labkit.results.schema.events import NotExplained, ServersCompared
from labkit.results.schema.explained import UnderLoad
from labkit.results.store import Run

if TYPE_CHECKING:
    from labkit.analysis.answers.explained import Explanation

SECONDS = 4.0
"""The time for explaining all statements of a run."""
OVERTIME_S = 30.0
"""Extra time for all of them, if they are too slow to give a range in `SECONDS`."""
MOST = 4
"""The most statements of a run that are explained."""
_CROWD_S, _MOST_SESSIONS = 8.0, 32
_APART = 0.1
"""If the logarithms of two arms' throughput differ by more, comparing the servers' CPU is worth some seconds."""
_LAST_BLOCKS = 6
Pages = Mapping[str, tuple[int, int]]
"""Node -> pages that it has found in shared_buffers so far, and fetched from outside."""


def explain(cluster: Cluster | str, statement: str, *, seconds: float = 5.0, timeout_s: float = 30.0) -> Explanation:
    """Whether a statement that only reads takes longer on a replica, and why, as far as EXPLAIN shows it.

        found = labkit.explain(cluster, "SELECT count(*) FROM orders WHERE region = 3")
        print(found.cause, found.ratio)

    `cluster` may also be connection strings, written as in LABKIT_ATTACH; they may lead through a pool. The statement
    is run on the primary and on the first replica, in turns, 60 times or for about `seconds`: as the application's
    user, in read-only transactions that are rolled back. Raises BadInput, also for a statement that a server refuses,
    and ClusterError.
    """
    from labkit.analysis.answers.explained import explanation

    problems = [] if statement.strip() and "\0" not in statement else ["statement: it is empty, or holds a zero byte"]
    times = {"seconds": seconds, "timeout_s": timeout_s}
    problems += [
        f"{name}: {s!r} is not between 0.001 and 86,400" for name, s in times.items() if not 1e-3 <= s <= 86400
    ]
    if isinstance(cluster, str):
        strings = connection_strings({VARIABLE: cluster}, pools=True)
        named: list[Node] = [AttachedNode(name, dsn) for name, dsn in strings.items()]
        replicas = [node for node in named if node.role() == "replica"]
        primaries = [node for node in named if node not in replicas]
        if len(primaries) != 1 or not replicas:
            found = f"{len(primaries)} and {len(replicas)}"
            problems.append(f"cluster: it takes one primary and a replica; the connection strings lead to {found}")
    elif not (replicas := cluster.replicas()):
        problems.append(f"cluster {cluster.name} has no replica that answers")
    if problems:
        raise BadInput(problems)
    nodes = primaries[0] if isinstance(cluster, str) else cluster.primary(), replicas[0]
    timeout_s = limits.statement_timeout_ms(nodes, timeout_s) / 1000
    sent = explains.SentStatement(statement)
    return explanation(explains.in_turns(*nodes, sent, "the statement", seconds, timeout_s))


def pages_so_far(nodes: Iterable[Node]) -> Pages:
    """The pages that each node has found and fetched so far; one that does not answer is left out."""
    found = {}
    for node in nodes:
        with contextlib.suppress(ClusterError):
            found[node.name] = explains.pages_so_far(node)
    return found


def slowest(run: Run, replicas: Sequence[Node]) -> Node:
    """The one whose answers took longest in the last rounds, without the wait for a connection."""
    names = {node.name for node in replicas}
    blocks = [block for block in run.blocks_of(LoadBlock) if block.has_figures and names & set(block.nodes)]
    took_ns, answers = defaultdict[str, float](float), defaultdict[str, int](int)
    for block in blocks[-_LAST_BLOCKS:] if len(names) > 1 else ():
        for _, rows in run.tables.pieces("ops", ("node", "latency_ns", "wait_ns"), block.block):
            for name in names:
                mine = rows[rows["node"] == name]
                took_ns[name] += float((mine["latency_ns"] - mine["wait_ns"]).sum())
                answers[name] += len(mine)
    return max(replicas, key=lambda node: took_ns[node.name] / max(answers[node.name], 1))


def note_servers(
    run: Run, nodes: Sequence[Node], pages: tuple[Pages, Pages], timeout_s: float, *, crowds: bool
) -> None:
    """Note how the caches of a primary and a replica did between two looks at their `pages`.

    With `crowds`, and if their arms are apart, also what CPU they have for as many sessions as the load gave both.
    """
    sessions, times = _sessions(run, *nodes) if crowds else 0, [tuple[float, ...]()] * len(nodes)
    with contextlib.suppress(BadInput, ClusterError):
        times = explains.crowded(nodes, sessions, _CROWD_S, timeout_s) if sessions else times
    sides = []
    for node, crowd_ms in zip(nodes, times, strict=True):
        before, after = (look.get(node.name) for look in pages)
        hit, read = (after[0] - before[0], after[1] - before[1]) if before and after else (0, 0)
        is_known = min(hit, read) >= 0  # statistics can be reset
        sides.append(UnderLoad(node=node.name, hit=hit * is_known, read=read * is_known, crowd_ms=crowd_ms))
    run.note(ServersCompared(primary=sides[0], replica=sides[1], sessions=sessions))


def _sessions(run: Run, primary: Node, replica: Node) -> int:
    blocks = [block for block in run.blocks_of(LoadBlock) if block.has_figures and block.measured_s > 0]
    sides = [
        [each for each in blocks if each.nodes == [primary.name]],
        [each for each in blocks if replica.name in each.nodes],
    ]
    if min(map(len, sides)) < FEWEST:
        return 0
    alone, other = (
        statistics.fmean(math.log(max(each.measured, 1) / each.measured_s) for each in side) for side in sides
    )
    had = (side[0].connections[node.name] for side, node in zip(sides, (primary, replica), strict=True))
    return min(*had, _MOST_SESSIONS) if abs(alone - other) > _APART else 0


def note_statements(
    run: Run, load: Scripted, primary: Node, replica: Node, timeout_s: float, per_s: float = math.inf
) -> None:
    """Note in a run what EXPLAIN shows of the first statements of its scripts that only read, or why it shows nothing.

    Each is run no more often than in a load of `per_s` scripts a second. A failure does not end the run.
    """
    try:
        timeout_s = limits.statement_timeout_ms([primary, replica], timeout_s) / 1000
        every = list(_statements(load, primary, timeout_s))
    except (BadInput, ClusterError) as error:
        run.note(NotExplained(why=error.reason))
        return
    if not every:
        run.note(NotExplained(why="no script only reads, or its statements follow one that sets something"))
    for name, statement, share in every[:MOST]:
        seconds, overtime_s = (each / min(len(every), MOST) for each in (SECONDS, OVERTIME_S))
        try:
            run.note(
                explains.in_turns(primary, replica, statement, name, seconds, timeout_s, share * per_s, overtime_s)
            )
        except (BadInput, ClusterError) as error:
            is_conflict = isinstance(error, explains.ReplayConflict)
            run.note(NotExplained(statement=name, why=error.reason, is_conflict=is_conflict))
    if others := len(every[MOST:]):
        run.note(NotExplained(statement=count(others, "more statement"), why=f"only the first {MOST} are tried"))


def _statements(load: Scripted, primary: Node, timeout_s: float) -> Iterator[tuple[str, explains.SentStatement, float]]:
    """The statements to explain, each with one choice of values and its script's share of the load, commonest first.

    Those that follow a statement that sets something are left out: by themselves they would run differently.
    """
    writing = load.writing or (False,) * len(load.scripts)
    by_weight = sorted(zip(load.weights, load.scripts, writing, strict=True), key=lambda each: -each[0])
    scripts = [script for weight, script, writes in by_weight if weight and not writes]
    shares = {script.name: weight / sum(load.weights) for weight, script, _ in by_weight}
    taken = asking.ask(scripts, [primary], dict(load.variables), timeout_s)
    for script in taken.scripts:
        for number, step in enumerate(script.steps):
            if isinstance(step, Statement) and step.sets:
                break
            if isinstance(step, Statement) and (values := taken.values.get((script.name, number))) is not None:
                name = script.name if len(script.statements) == 1 else f"{script.name}, line {step.line}"
                sent = explains.SentStatement(step.sql, values, constants.types_for(step.types, values))
                yield name, sent, shares[script.name]
