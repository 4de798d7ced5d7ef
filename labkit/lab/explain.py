"""EXPLAIN (ANALYZE, BUFFERS) of a statement on a primary and on a replica, in turns, where nothing can be written."""

from __future__ import annotations

import contextlib
import json
import statistics
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import psycopg
from psycopg import pq

from labkit.errors import BadInput, ClusterError
from labkit.lab.cluster import sql
from labkit.lab.cluster.node import Node
from labkit.lab.workloads.script import asking
from labkit.run.schema.events import Explained
from labkit.run.schema.explained import CONTROL_ROWS, Executions

TURNS = 60
_CONTROL = f"SELECT count(*) FROM generate_series(1, {CONTROL_ROWS})"
# Without TIMING: a look at the clock for each row would cost more than what is to be found.
_AS_DATA, _AS_TEXT = "ANALYZE, BUFFERS, TIMING OFF, VERBOSE, FORMAT JSON", "ANALYZE, BUFFERS, TIMING OFF, COSTS OFF"
_ALL_VISIBLE = """
SELECT coalesce(max(least(relallvisible::float8 / nullif(relpages, 0), 1)) FILTER (WHERE relpages > 0), 0)
FROM pg_class WHERE oid = to_regclass(quote_ident($1) || '.' || quote_ident($2))"""
_OF_THE_SERVER = (b"08", b"57P")
"""SQLSTATEs that say nothing of the statement: the connection, a shutdown."""
_LATE_S = 2.0
_PlanNode = dict[str, Any]
"""As EXPLAIN's JSON has it."""


@dataclass(frozen=True)
class SentStatement:
    """SQL as it is sent, with the values of $1, $2, … and the OIDs of their types."""

    text: str
    values: Sequence[bytes | None] = ()
    types: Sequence[int] | None = None


def in_turns(
    primary: Node, replica: Node, statement: SentStatement, name: str, seconds: float, timeout_s: float
) -> Explained:
    """Up to `TURNS` executions on each, as the application's user, in the order A B, B A, …; fewer after `seconds`.

    Each is a read-only transaction that is rolled back. Raises BadInput if a server refuses the statement or does not
    finish it within `timeout_s`, ClusterError.
    """
    until = time.monotonic() + seconds
    with _explaining(primary, timeout_s) as on_primary, _explaining(replica, timeout_s) as on_replica:
        # The replica is first: it refuses every write, and a read-only transaction lets EXPLAIN create a table.
        both = [on_replica, on_primary]
        for server in both:
            server.begin(statement)
        for turn in range(TURNS):
            if turn and time.monotonic() > until:
                break
            for server in both[:: -1 if turn % 2 else 1]:
                server.take_turn(statement)
        return Explained(statement=name, primary=on_primary.executions(), replica=on_replica.executions())


def plan_text(node: Node, statement: SentStatement, timeout_s: float) -> str:
    """One execution, as psql would show it. Raises as `in_turns` does."""
    with _explaining(node, timeout_s) as server:
        server.explain(statement, _AS_TEXT)  # a new session reads the catalogue, and would show that
        return server.explain(statement, _AS_TEXT)


@contextlib.contextmanager
def _explaining(node: Node, timeout_s: float) -> Iterator[_Explaining]:
    try:
        with contextlib.closing(node.connect("app")) as connection:
            yield _Explaining(node.name, connection, timeout_s)
    except psycopg.Error as error:
        raise ClusterError(str(error).strip()) from error


class _Explaining:
    def __init__(self, node: str, connection: sql.Connection, timeout_s: float) -> None:
        self._node, self._connection, self._timeout_s = node, connection, timeout_s
        self._turns: list[_PlanNode] = []
        self._control_ms: list[float] = []
        self._first_read = 0
        # Later statements of others queue behind one that waits for a lock.
        for setting in (*asking.settings(connection, timeout_s, writes=False), "SET lock_timeout = 1000"):
            self._ask(SentStatement(setting))

    def begin(self, statement: SentStatement) -> None:
        self._first_read = self._data(statement)["Plan"]["Shared Read Blocks"]
        self._data(SentStatement(_CONTROL))

    def take_turn(self, statement: SentStatement) -> None:
        self._turns.append(self._data(statement))
        self._control_ms.append(self._data(SentStatement(_CONTROL))["Execution Time"])

    def executions(self) -> Executions:
        def pages(*kinds: str) -> int:
            return statistics.median_low(int(sum(t["Plan"][f"{kind} Blocks"] for kind in kinds)) for t in self._turns)

        nodes = list(_nodes(self._turns[-1]["Plan"]))
        return Executions(
            node=self._node,
            plan=tuple("  " * depth + _named(node) for depth, node in nodes),
            took_ms=tuple(turn["Execution Time"] for turn in self._turns),
            control_ms=tuple(self._control_ms),
            hit=pages("Shared Hit"),
            read=pages("Shared Read"),
            temporary=pages("Temp Read", "Temp Written"),
            first_read=self._first_read,
            all_visible_rows=sum(self._all_visible(node) for _, node in nodes if node["Node Type"] == "Seq Scan"),
        )

    def explain(self, statement: SentStatement, options: str) -> str:
        self._ask(SentStatement("BEGIN READ ONLY"))
        said = self._ask(SentStatement(f"EXPLAIN ({options}) {statement.text}", statement.values, statement.types))
        self._ask(SentStatement("ROLLBACK"))
        return said

    def _data(self, statement: SentStatement) -> _PlanNode:
        found = json.loads(self.explain(statement, _AS_DATA))
        if len(found) != 1 or not isinstance(found[0], dict) or "Plan" not in found[0]:
            raise BadInput(f"{self._node} has no single plan for the statement")
        return found[0]

    def _all_visible(self, scan: _PlanNode) -> int:
        names = [scan[key].encode() for key in ("Schema", "Relation Name")]
        share = float(self._ask(SentStatement(_ALL_VISIBLE, names)))
        rows: float = (scan["Actual Rows"] + scan.get("Rows Removed by Filter", 0)) * scan["Actual Loops"]
        return round(share * rows)

    def _ask(self, statement: SentStatement) -> str:
        """The first column of the answer, a line for each row. With parameters a server takes only one statement."""
        pgconn, answers = self._connection.pgconn, list[pq.abc.PGresult]()
        pgconn.send_query_params(statement.text.encode(errors="surrogateescape"), statement.values, statement.types)
        while pgconn.flush():  # a long statement leaves in pieces
            sql.answered(self._connection, 0.01)
        while sql.answered(self._connection, self._timeout_s + _LATE_S):
            if (answer := pgconn.get_result()) is None:
                return self._read(answers[0])
            answers.append(answer)
        raise ClusterError(f"no answer to EXPLAIN within {self._timeout_s + _LATE_S:g} s", node=self._node)

    def _read(self, answer: pq.abc.PGresult) -> str:
        if answer.status in (pq.ExecStatus.TUPLES_OK, pq.ExecStatus.COMMAND_OK):
            return b"\n".join(answer.get_value(row, 0) or b"" for row in range(answer.ntuples)).decode(errors="replace")
        state = answer.error_field(pq.DiagnosticField.SQLSTATE)
        said = (answer.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or answer.error_message).decode(errors="replace")
        if not state or state.startswith(_OF_THE_SERVER):
            raise ClusterError(said.strip(), node=self._node)
        raise BadInput(f"{self._node} refuses the statement: {said}")


def _nodes(node: _PlanNode, depth: int = 0) -> Iterator[tuple[int, _PlanNode]]:
    yield depth, node
    for child in node.get("Plans", ()):
        yield from _nodes(child, depth + 1)


def _named(node: _PlanNode) -> str:
    words = ["Parallel"] * node.get("Parallel Aware", False)
    words += [node["Strategy"]] if node.get("Strategy", "Plain") != "Plain" else []
    words.append(node["Node Type"])
    words += [f"{word} {node[key]}" for word, key in (("using", "Index Name"), ("on", "Relation Name")) if key in node]
    words += [f"(workers: {node['Workers Launched']})"] if "Workers Launched" in node else []
    return " ".join(words)
