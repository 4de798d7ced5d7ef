"""EXPLAIN (ANALYZE, BUFFERS) of a statement on a primary and on a replica, in turns, where nothing can be written.

Every setting ends with its transaction, so a connection pool passes nothing on to its other clients.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import statistics
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
from psycopg import pq

from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.errors import BadInput, ClusterError
from labkit.results.schema.events import Explained
from labkit.results.schema.explained import CONTROL_ROWS, FEWEST_TURNS, Executions

TURNS = 60
_CONTROL = f"SELECT (SELECT count(*) FROM generate_series(1, {CONTROL_ROWS} + 0 * n)) FROM generate_series(1, {{}}) n"
# With little work_mem it would time a temporary file.
_FOR_CONTROL = "SET LOCAL work_mem = '4MB'; SET LOCAL jit = off"
_LONGEST_CONTROL_MS = 200.0
_CROWD_TURNS, _CROWD_MS = 6, 250.0
"""A turn outlasts the 100 ms in which a container's share of the CPU is counted."""
# Without TIMING: a look at the clock for each row would cost more than what is to be found.
_AS_DATA, _AS_TEXT = "ANALYZE, BUFFERS, TIMING OFF, VERBOSE, FORMAT JSON", "ANALYZE, BUFFERS, TIMING OFF, COSTS OFF"
_ALL_VISIBLE = """
SELECT coalesce(max(least(relallvisible::float8 / nullif(relpages, 0), 1)) FILTER (WHERE relpages > 0), 0)
FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = $1 AND relname = $2"""
_LOCKED_BY_REPLAY = """
SELECT count(*) > 0 FROM pg_locks JOIN pg_database d ON d.oid = database
WHERE datname = current_database() AND locktype = 'relation' AND mode = 'AccessExclusiveLock' AND granted"""
"""On a replica no session can have such a lock."""
_PAGES = "SELECT blks_hit, blks_read FROM pg_stat_database WHERE datname = current_database()"
_LOOKS = "SET LOCAL client_connection_check_interval = 500"
_OF_THE_SERVER = (b"08", b"57P")
"""SQLSTATEs that say nothing of the statement: the connection, a shutdown."""
_CONFLICT, _LOCKED = b"40001", b"55P03"
_FEWEST_TRIES = 3
_LATE_S = 2.0
_PlanNode = dict[str, Any]
"""As EXPLAIN's JSON has it."""


class ReplayConflict(ClusterError):
    """A replica ended a statement, or kept it waiting, to replay what the primary did."""


class StatementLocked(BadInput):
    """A statement gave up waiting for a lock."""


@dataclasses.dataclass(frozen=True)
class SentStatement:
    """SQL as it is sent, with the values of $1, $2, … and the OIDs of their types."""

    text: str
    values: Sequence[bytes | None] = ()
    types: Sequence[int] | None = None


def in_turns(
    primary: Node,
    replica: Node,
    statement: SentStatement,
    name: str,
    seconds: float,
    timeout_s: float,
    per_s: float = math.inf,
    overtime_s: float = 0.0,
) -> Explained:
    """Up to `TURNS` executions on each, as the application's user, in the order A B, B A, …; fewer after `seconds`.

    It goes on for `overtime_s` more while there are too few turns for a range.
    Each is a read-only transaction that is rolled back; the turns make `per_s` of them a second at most. Raises
    BadInput if a server refuses the statement or does not finish it within `timeout_s`, ReplayConflict if the replica
    finishes no turn for that reason, ClusterError.
    """
    until = time.monotonic() + seconds
    with (
        _explaining(primary, timeout_s) as on_primary,
        _explaining(replica, timeout_s, is_replica=True) as on_replica,
    ):
        # The replica is first: it refuses every write, and a read-only transaction lets EXPLAIN create a table.
        both, has_begun, due = [on_replica, on_primary], False, 0.0
        while on_replica.turns < TURNS:
            end = until + overtime_s * (0 < on_replica.turns < FEWEST_TURNS)
            is_late = max(due, time.monotonic()) > end
            if is_late and on_replica.turns:
                break
            time.sleep(max(0.0, min(due, end) - time.monotonic()))
            due = time.monotonic() + len(both) / per_s
            try:
                if not has_begun:
                    for server in both:
                        server.begin(statement)
                    has_begun = True
                    continue
                repeats = min(server.repeats for server in both)
                order = both[:: -1 if on_replica.turns % 2 else 1]
                taken = [server.turn(statement, repeats) for server in order]
            except ReplayConflict as error:
                on_primary.explain(statement, "COSTS OFF")  # runs nothing; raises if the lock is in its way too
                on_replica.cancelled += 1
                if is_late and on_replica.cancelled >= _FEWEST_TRIES:
                    said = f"replay conflicts ended the statement {on_replica.cancelled} times: {error.reason}"
                    raise ReplayConflict(said, node=replica.name) from error
                continue
            for server, turn in zip(order, taken, strict=True):  # only whole turns: times are compared in pairs
                server.keep(*turn)
        return Explained(statement=name, primary=on_primary.executions(), replica=on_replica.executions())


def crowded(nodes: Sequence[Node], sessions: int, seconds: float, timeout_s: float) -> list[tuple[float, ...]]:
    """For each node and turn: the mean time of the control, a fixed query that needs only CPU, in so many sessions.

    They run at once: one session alone is as quick on two cores as on sixteen. Raises as `in_turns` does.
    """
    until = time.monotonic() + seconds
    with ThreadPoolExecutor(sessions) as threads, contextlib.ExitStack() as stack:
        crowds = [[stack.enter_context(_explaining(node, timeout_s)) for _ in range(sessions)] for node in nodes]

        def mean_ms(crowd: list[_Explaining], repeats: int) -> float:
            return statistics.fmean(threads.map(lambda each: each.control_ms(repeats), crowd))

        repeats, times = 1, [list[float]() for _ in nodes]
        for share in (0.2, 1.0):  # the first is too short for the sessions to meet
            repeats = math.ceil(share * _CROWD_MS / max(mean_ms(crowd, repeats) for crowd in crowds))
        for turn in range(_CROWD_TURNS):
            for crowd, took_ms in list(zip(crowds, times, strict=True))[:: -1 if turn % 2 else 1]:
                took_ms.append(mean_ms(crowd, repeats))
            if time.monotonic() > until:
                break
        return [tuple(took_ms) for took_ms in times]


def pages_so_far(node: Node) -> tuple[int, int]:
    """How many pages its database has found in shared_buffers, and how many it has read. Raises ClusterError."""
    with node.session(user="app") as connection:
        ((hit, read),) = connection.execute(_PAGES)
    return hit, read


def plan_text(node: Node, statement: SentStatement, timeout_s: float) -> str:
    """One execution, as psql would show it. Raises as `in_turns` does."""
    with _explaining(node, timeout_s) as server:
        server.explain(statement, _AS_TEXT)  # a new session reads the catalogue, and would show that
        return server.explain(statement, _AS_TEXT)


@contextlib.contextmanager
def _explaining(node: Node, timeout_s: float, *, is_replica: bool = False) -> Iterator[_Explaining]:
    try:
        with contextlib.closing(_Explaining(node, timeout_s, is_replica)) as server:
            yield server
    except psycopg.Error as error:
        raise ClusterError(str(error).strip()) from error


class _Explaining:
    def __init__(self, node: Node, timeout_s: float, is_replica: bool) -> None:
        self._server, self._node, self._timeout_s, self._is_replica = node, node.name, timeout_s, is_replica
        self._turns: list[_PlanNode] = []
        self._control_ms: list[float] = []
        self._first_read, self._round_trip_ms, self.cancelled = 0, math.inf, 0
        self._least_ms = self._least_control_ms = math.inf
        self._connection = node.connect("app")
        has_encoding = self._connection.pgconn.parameter_status(b"server_encoding") != b"SQL_ASCII"
        self._opening = [
            "BEGIN READ ONLY",
            f"SET LOCAL statement_timeout = {round(1000 * timeout_s)}",
            "SET LOCAL lock_timeout = 1000",  # later statements of others queue behind one that waits for a lock
            *(["SET LOCAL client_encoding = 'UTF8'"] if has_encoding else []),
        ]
        with contextlib.suppress(BadInput), self._transaction(_LOOKS):  # some systems cannot
            self._opening.append(_LOOKS)

    def close(self) -> None:
        self._connection.close()

    @property
    def turns(self) -> int:
        return len(self._turns)

    @property
    def repeats(self) -> int:
        """With how many repeats the control query takes about as long as the statement.

        A shorter one would slip between other programs, and hide that they take the CPU from the statement.
        """
        return max(1, round(min(self._least_ms, _LONGEST_CONTROL_MS) / self._least_control_ms))

    def begin(self, statement: SentStatement) -> None:
        """One execution that does not count."""
        first = self._data(statement)
        self._first_read, self._least_ms = first["Plan"]["Shared Read Blocks"], first["Execution Time"]
        self._least_control_ms = self.control_ms(1)

    def turn(self, statement: SentStatement, repeats: int) -> tuple[_PlanNode, float]:
        return self._data(statement), self.control_ms(repeats)

    def keep(self, execution: _PlanNode, control_ms: float) -> None:
        self._least_ms = min(self._least_ms, execution["Execution Time"])
        self._least_control_ms = min(self._least_control_ms, control_ms)
        self._turns.append(execution)
        self._control_ms.append(control_ms)

    def control_ms(self, repeats: int) -> float:
        took_ms: float = self._data(SentStatement(_CONTROL.format(repeats)), _FOR_CONTROL)["Execution Time"]
        return round(took_ms / repeats, 4)

    def executions(self) -> Executions:
        def pages(*kinds: str) -> int:
            return statistics.median_low(int(sum(t["Plan"][f"{kind} Blocks"] for kind in kinds)) for t in self._turns)

        plans = [_plan(turn) for turn in self._turns]
        plan = statistics.mode(plans)  # a parallel worker may be missing once
        nodes = _nodes(self._turns[plans.index(plan)]["Plan"])
        return Executions(
            node=self._node,
            plan=plan,
            took_ms=tuple(turn["Execution Time"] for turn in self._turns),
            control_ms=tuple(self._control_ms),
            hit=pages("Shared Hit"),
            read=pages("Shared Read"),
            temporary=pages("Temp Read", "Temp Written"),
            first_read=self._first_read,
            all_visible_rows=sum(self._all_visible(node) for _, node in nodes if node["Node Type"] == "Seq Scan"),
            cancelled=self.cancelled,
            round_trip_ms=round(self._round_trip_ms, 3),
        )

    def explain(self, statement: SentStatement, options: str, *settings: str) -> str:
        try:
            with self._transaction(*settings):
                return self._ask(dataclasses.replace(statement, text=f"EXPLAIN ({options}) {statement.text}"))
        except StatementLocked as error:
            with self._transaction():
                if self._is_replica and self._ask(SentStatement(_LOCKED_BY_REPLAY)) == "t":
                    raise ReplayConflict("it waits for a lock, while replay holds one", node=self._node) from error
            raise

    @contextlib.contextmanager
    def _transaction(self, *settings: str) -> Iterator[None]:
        """One that only reads. After a refusal or a conflict the next one can begin."""
        try:
            self._connection.pgconn.send_query(
                "; ".join([*self._opening, *settings, "SELECT pg_is_in_recovery()"]).encode()
            )
            if self._answer() != "t" and self._is_replica:  # promoted, or a pool has chosen another server
                raise ClusterError("it is no longer a replica", node=self._node)
            yield
            began = time.perf_counter()
            self._ask(SentStatement("ROLLBACK"))
            self._round_trip_ms = min(self._round_trip_ms, 1e3 * (time.perf_counter() - began))
        except (BadInput, ReplayConflict):
            if self._connection.closed:  # some conflicts end the session
                self._connection.close()
                self._connection = self._server.connect("app")
            else:
                self._ask(SentStatement("ROLLBACK"))
            raise

    def _data(self, statement: SentStatement, *settings: str) -> _PlanNode:
        found = json.loads(self.explain(statement, _AS_DATA, *settings))
        if len(found) != 1 or not isinstance(found[0], dict) or "Plan" not in found[0]:
            raise BadInput(f"{self._node} has no single plan for the statement")
        return found[0]

    def _all_visible(self, scan: _PlanNode) -> int:
        names = [scan[key].encode() for key in ("Schema", "Relation Name")]
        with self._transaction():
            share = float(self._ask(SentStatement(_ALL_VISIBLE, names)))
        rows: float = (scan["Actual Rows"] + scan.get("Rows Removed by Filter", 0)) * scan["Actual Loops"]
        return round(share * rows)

    def _ask(self, statement: SentStatement) -> str:
        """With parameters a server takes only one statement."""
        text = statement.text.encode(errors="surrogateescape")
        self._connection.pgconn.send_query_params(text, statement.values, statement.types)
        return self._answer()

    def _answer(self) -> str:
        """The first column of the last answer to what was sent, a line for each row."""
        pgconn, answers = self._connection.pgconn, list[pq.abc.PGresult]()
        while pgconn.flush():  # a long statement leaves in pieces
            sql.answered(self._connection, 0.01)
        try:
            while sql.answered(self._connection, self._timeout_s + _LATE_S):
                if (answer := pgconn.get_result()) is None:
                    return [self._read(each) for each in answers][-1]
                answers.append(answer)
        except psycopg.OperationalError:
            for answer in answers:  # the server may have said why it ends the session
                self._read(answer)
            raise
        raise ClusterError(f"no answer to EXPLAIN within {self._timeout_s + _LATE_S:g} s", node=self._node)

    def _read(self, answer: pq.abc.PGresult) -> str:
        if answer.status in (pq.ExecStatus.TUPLES_OK, pq.ExecStatus.COMMAND_OK):
            return b"\n".join(answer.get_value(row, 0) or b"" for row in range(answer.ntuples)).decode(errors="replace")
        state = answer.error_field(pq.DiagnosticField.SQLSTATE)
        said = (answer.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or answer.error_message).decode(errors="replace")
        if state == _CONFLICT and self._is_replica:  # where nothing is written or serializable, it has no other cause
            raise ReplayConflict(said, node=self._node)
        if not state or state.startswith(_OF_THE_SERVER):
            raise ClusterError(said.strip(), node=self._node)
        raise (StatementLocked if state == _LOCKED else BadInput)(f"{self._node} refuses the statement: {said}")


def _plan(execution: _PlanNode) -> tuple[str, ...]:
    lines = ("  " * depth + _named(node) for depth, node in _nodes(execution["Plan"]))
    return (*lines, *(["JIT compilation"] if "JIT" in execution else []))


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
