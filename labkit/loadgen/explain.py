"""Compares a statement on a primary and a replica with EXPLAIN (ANALYZE, BUFFERS), in read-only transactions.

Executions come in pairs, one on each server. Each execution is followed by the control query, which only uses CPU and
so shows the speed of the machine. All settings use SET LOCAL, so none leaks to other clients of a connection pooler.
"""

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
from labkit.results.schema.events import CONTROL_ROWS, MIN_EXPLAIN_EXECUTIONS, StatementExplained, StatementTimings

MAX_EXECUTIONS_PER_SERVER = 60
_CONTROL_QUERY = (
    f"SELECT (SELECT count(*) FROM generate_series(1, {CONTROL_ROWS} + 0 * n)) FROM generate_series(1, {{}}) n"
)
# The control query must use only CPU. With a small work_mem, it would spill to a temporary file and measure I/O.
_CONTROL_SETTINGS = "SET LOCAL work_mem = '4MB'; SET LOCAL jit = off"
_MAX_CONTROL_MS = 200.0
_CONCURRENT_SAMPLES, _CONCURRENT_SAMPLE_MS = 6, 250.0
"""How many times `time_concurrent_cpu_query` samples each server, and how long each sample lasts.

A sample must be longer than the 100 ms period in which a container's CPU quota is enforced.
"""
# TIMING is off: reading the clock for every row would cost more than the primary-replica difference being measured.
_JSON_OPTIONS = "ANALYZE, BUFFERS, TIMING OFF, VERBOSE, FORMAT JSON"
_TEXT_OPTIONS = "ANALYZE, BUFFERS, TIMING OFF, COSTS OFF"
_ALL_VISIBLE_SHARE = """
SELECT coalesce(max(least(relallvisible::float8 / nullif(relpages, 0), 1)) FILTER (WHERE relpages > 0), 0)
FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = $1 AND relname = $2"""
_LOCKED_BY_REPLAY = """
SELECT count(*) > 0 FROM pg_locks JOIN pg_database d ON d.oid = database
WHERE datname = current_database() AND locktype = 'relation' AND mode = 'AccessExclusiveLock' AND granted"""
"""Detects a lock held by WAL replay. On a replica, nothing else can hold an AccessExclusiveLock."""
_BUFFER_COUNTS = "SELECT blks_hit, blks_read FROM pg_stat_database WHERE datname = current_database()"
_SET_CONNECTION_CHECK = "SET LOCAL client_connection_check_interval = 500"
_SERVER_FAILURES = (b"08", b"57P")
"""SQLSTATE prefixes that are not the statement's fault: connection exceptions and shutdowns."""
_SERIALIZATION_FAILURE, _LOCK_NOT_AVAILABLE = b"40001", b"55P03"
_MIN_ATTEMPTS = 3
_TIMEOUT_GRACE_S = 2.0
_PlanNode = dict[str, Any]
"""A node of EXPLAIN's JSON output."""


class ReplayConflict(ClusterError):
    """A recovery conflict: a replica cancelled or blocked a statement in order to replay WAL."""


class StatementLockTimeout(BadInput):
    """A statement hit lock_timeout."""


@dataclasses.dataclass(frozen=True)
class BoundStatement:
    """An SQL statement with the values and type OIDs of its parameters $1, $2, …."""

    text: str
    values: Sequence[bytes | None] = ()
    types: Sequence[int] | None = None


def explain_on_primary_and_replica(
    primary: Node,
    replica: Node,
    statement: BoundStatement,
    name: str,
    seconds: float,
    timeout_s: float,
    max_per_s: float = math.inf,
    overtime_s: float = 0.0,
) -> StatementExplained:
    """Run EXPLAIN ANALYZE repeatedly on each server as the application user, alternating which server is first.

    Stop after `seconds`. If there are still too few executions for a confidence interval, continue for up to
    `overtime_s` more. Each execution is a read-only transaction that is rolled back, and at most `max_per_s` run per
    second.

    Raises BadInput if a server rejects the statement or exceeds `timeout_s`, ReplayConflict if recovery conflicts
    prevent every execution on the replica, and ClusterError if a server fails.
    """
    deadline = time.monotonic() + seconds
    with (
        _open_session(primary, timeout_s) as on_primary,
        _open_session(replica, timeout_s, is_replica=True) as on_replica,
    ):
        # Start with the replica, which rejects any statement that writes. The primary would not: there, EXPLAIN ANALYZE
        # can create a table even in a read-only transaction.
        sessions, is_warm, next_pair_at = [on_replica, on_primary], False, 0.0
        while on_replica.execution_count < MAX_EXECUTIONS_PER_SERVER:
            end = deadline + overtime_s * (0 < on_replica.execution_count < MIN_EXPLAIN_EXECUTIONS)
            is_late = max(next_pair_at, time.monotonic()) > end
            if is_late and on_replica.execution_count:
                break
            time.sleep(max(0.0, min(next_pair_at, end) - time.monotonic()))
            next_pair_at = time.monotonic() + len(sessions) / max_per_s
            try:
                if not is_warm:
                    for session in sessions:
                        session.warm_up(statement)
                    is_warm = True
                    continue
                repeats = min(session.repeats for session in sessions)
                order = sessions[:: -1 if on_replica.execution_count % 2 else 1]
                measurements = [session.measure_execution(statement, repeats) for session in order]
            except ReplayConflict as error:
                # Before blaming WAL replay, check whether the table is locked on the primary too. If so, this plain
                # EXPLAIN raises StatementLockTimeout, which is reported instead of the conflict.
                on_primary.explain(statement, "COSTS OFF")
                on_replica.cancelled += 1
                if is_late and on_replica.cancelled >= _MIN_ATTEMPTS:
                    reason = f"replay conflicts cancelled the statement {on_replica.cancelled} times: {error.reason}"
                    raise ReplayConflict(reason, node=replica.name) from error
                continue
            # Record the executions only if both servers completed theirs, because the times are compared in pairs.
            for session, measurement in zip(order, measurements, strict=True):
                session.record_execution(*measurement)
        return StatementExplained(statement=name, primary=on_primary.summarize(), replica=on_replica.summarize())


def time_concurrent_cpu_query(
    nodes: Sequence[Node], sessions: int, seconds: float, timeout_s: float
) -> list[tuple[float, ...]]:
    """Run the CPU-only control query in `sessions` concurrent sessions; return each node's mean time per repetition.

    Concurrency reveals the number of cores: a single session is as fast on two cores as on sixteen. Raises the same
    errors as `explain_on_primary_and_replica`.
    """
    deadline = time.monotonic() + seconds
    with ThreadPoolExecutor(sessions) as threads, contextlib.ExitStack() as stack:
        groups = [[stack.enter_context(_open_session(node, timeout_s)) for _ in range(sessions)] for node in nodes]

        def measure_mean_ms(group: list[_ExplainSession], repeats: int) -> float:
            return statistics.fmean(threads.map(lambda session: session.time_control_query(repeats), group))

        repeats, times = 1, [list[float]() for _ in nodes]
        # Calibrate `repeats` so that one timing sample lasts _CONCURRENT_SAMPLE_MS. Use two passes: the first runs the
        # query only once, which is too short for the sessions to overlap, and so gives only a rough estimate.
        for share in (0.2, 1.0):
            slowest_ms = max(measure_mean_ms(group, repeats) for group in groups)
            repeats = math.ceil(share * _CONCURRENT_SAMPLE_MS / slowest_ms)
        for sample in range(_CONCURRENT_SAMPLES):
            for group, node_times_ms in list(zip(groups, times, strict=True))[:: -1 if sample % 2 else 1]:
                node_times_ms.append(measure_mean_ms(group, repeats))
            if time.monotonic() > deadline:
                break
        return [tuple(node_times_ms) for node_times_ms in times]


def read_buffer_counts(node: Node) -> tuple[int, int]:
    """Return the database's cumulative blks_hit and blks_read from pg_stat_database. Raises ClusterError."""
    with node.session(user="app") as connection:
        ((hit, read),) = connection.execute(_BUFFER_COUNTS)
    return hit, read


def fetch_plan_text(
    node: Node, statement: BoundStatement, timeout_s: float, *settings: str, analyze: bool = True
) -> str:
    """Return EXPLAIN's output as psql shows it, after running the statements `settings` in the same transaction.

    Raises the errors of `explain_on_primary_and_replica`.
    """
    options = _TEXT_OPTIONS if analyze else "COSTS OFF"
    with _open_session(node, timeout_s) as session:
        session.explain(statement, options, *settings)  # warm up: a new session also reads the catalogue
        return session.explain(statement, options, *settings)


@contextlib.contextmanager
def _open_session(node: Node, timeout_s: float, *, is_replica: bool = False) -> Iterator[_ExplainSession]:
    try:
        with contextlib.closing(_ExplainSession(node, timeout_s, is_replica)) as session:
            yield session
    except psycopg.Error as error:
        raise ClusterError(str(error).strip()) from error


class _ExplainSession:
    """A connection that runs EXPLAIN on one server and collects the timings."""

    def __init__(self, node: Node, timeout_s: float, is_replica: bool) -> None:
        self._node, self._node_name, self._timeout_s, self._is_replica = node, node.name, timeout_s, is_replica
        self._executions: list[_PlanNode] = []
        self._control_ms: list[float] = []
        self._first_read, self._round_trip_ms, self.cancelled = 0, math.inf, 0
        self._min_ms = self._min_control_ms = math.inf
        self._connection = node.connect("app")
        has_encoding = self._connection.pgconn.parameter_status(b"server_encoding") != b"SQL_ASCII"
        self._begin_statements = [
            "BEGIN READ ONLY",
            f"SET LOCAL statement_timeout = {round(1000 * timeout_s)}",
            "SET LOCAL lock_timeout = 1000",  # keep lock waits short: other sessions queue behind a waiting statement
            f"SET LOCAL client_encoding = {'UTF8' if has_encoding else 'SQL_ASCII'}",
        ]
        # Some platforms do not support client_connection_check_interval.
        with contextlib.suppress(BadInput), self._read_only_transaction(_SET_CONNECTION_CHECK):
            self._begin_statements.append(_SET_CONNECTION_CHECK)

    def close(self) -> None:
        self._connection.close()

    @property
    def execution_count(self) -> int:
        return len(self._executions)

    @property
    def repeats(self) -> int:
        """How many repetitions of the CPU-only control query take about as long as the statement being explained.

        A shorter control query could finish without ever being preempted, and so would not reveal CPU contention.
        """
        return max(1, round(min(self._min_ms, _MAX_CONTROL_MS) / self._min_control_ms))

    def warm_up(self, statement: BoundStatement) -> None:
        """Run the statement and the CPU-only control query once, without recording them as measurements."""
        first = self._explain_json(statement)
        self._first_read, self._min_ms = first["Plan"]["Shared Read Blocks"], first["Execution Time"]
        self._min_control_ms = self.time_control_query(1)

    def measure_execution(self, statement: BoundStatement, repeats: int) -> tuple[_PlanNode, float]:
        return self._explain_json(statement), self.time_control_query(repeats)

    def record_execution(self, execution: _PlanNode, control_ms: float) -> None:
        self._min_ms = min(self._min_ms, execution["Execution Time"])
        self._min_control_ms = min(self._min_control_ms, control_ms)
        self._executions.append(execution)
        self._control_ms.append(control_ms)

    def time_control_query(self, repeats: int) -> float:
        query = BoundStatement(_CONTROL_QUERY.format(repeats))
        elapsed_ms: float = self._explain_json(query, _CONTROL_SETTINGS)["Execution Time"]
        return round(elapsed_ms / repeats, 4)

    def summarize(self) -> StatementTimings:
        def count_median_pages(*kinds: str) -> int:
            return statistics.median_low(
                int(sum(execution["Plan"][f"{kind} Blocks"] for kind in kinds)) for execution in self._executions
            )

        plans = [_format_plan(execution) for execution in self._executions]
        plan = statistics.mode(plans)  # Use the most common plan: one execution may lack a parallel worker.
        nodes = _walk_plan(self._executions[plans.index(plan)]["Plan"])
        return StatementTimings(
            node=self._node_name,
            plan=plan,
            took_ms=tuple(execution["Execution Time"] for execution in self._executions),
            control_ms=tuple(self._control_ms),
            hit=count_median_pages("Shared Hit"),
            read=count_median_pages("Shared Read"),
            temporary=count_median_pages("Temp Read", "Temp Written"),
            first_read=self._first_read,
            all_visible_rows=sum(
                self._count_all_visible_rows(node) for _, node in nodes if node["Node Type"] == "Seq Scan"
            ),
            cancelled=self.cancelled,
            round_trip_ms=round(self._round_trip_ms, 3),
        )

    def explain(self, statement: BoundStatement, options: str, *settings: str) -> str:
        try:
            with self._read_only_transaction(*settings):
                return self._execute(dataclasses.replace(statement, text=f"EXPLAIN ({options}) {statement.text}"))
        except StatementLockTimeout as error:
            with self._read_only_transaction():
                if self._is_replica and self._execute(BoundStatement(_LOCKED_BY_REPLAY)) == "t":
                    reason = "the statement waits for a lock while WAL replay holds one"
                    raise ReplayConflict(reason, node=self._node_name) from error
            raise

    @contextlib.contextmanager
    def _read_only_transaction(self, *settings: str) -> Iterator[None]:
        """Run the with-block in a read-only transaction. The session stays usable after an SQL error or a conflict."""
        try:
            statements = [*self._begin_statements, *settings, "SELECT pg_is_in_recovery()"]
            self._connection.pgconn.send_query("; ".join(statements).encode())
            # Check that this is still a replica: it may have been promoted, or a pooler may have chosen another server.
            if self._wait_for_result() != "t" and self._is_replica:
                raise ClusterError("the node is no longer a replica", node=self._node_name)
            yield
            began = time.perf_counter()
            self._execute(BoundStatement("ROLLBACK"))
            self._round_trip_ms = min(self._round_trip_ms, 1e3 * (time.perf_counter() - began))
        except BadInput, ReplayConflict:
            if self._connection.closed:  # some conflicts end the session
                self._connection.close()
                self._connection = self._node.connect("app")
            else:
                self._execute(BoundStatement("ROLLBACK"))
            raise

    def _explain_json(self, statement: BoundStatement, *settings: str) -> _PlanNode:
        plans = json.loads(self.explain(statement, _JSON_OPTIONS, *settings))
        if len(plans) != 1 or not isinstance(plans[0], dict) or "Plan" not in plans[0]:
            raise BadInput(f"EXPLAIN on {self._node_name} did not return exactly one plan for the statement")
        return plans[0]

    def _count_all_visible_rows(self, scan: _PlanNode) -> int:
        names = [scan[key].encode() for key in ("Schema", "Relation Name")]
        with self._read_only_transaction():
            share = float(self._execute(BoundStatement(_ALL_VISIBLE_SHARE, names)))
        rows: float = (scan["Actual Rows"] + scan.get("Rows Removed by Filter", 0)) * scan["Actual Loops"]
        return round(share * rows)

    def _execute(self, statement: BoundStatement) -> str:
        """Execute with the extended query protocol, which rejects a text that contains several statements."""
        text = statement.text.encode(errors="surrogateescape")
        self._connection.pgconn.send_query_params(text, statement.values, statement.types)
        return self._wait_for_result()

    def _wait_for_result(self) -> str:
        """Wait for the pending query, and return the first column of its last result, one line per row."""
        pgconn, results = self._connection.pgconn, list[pq.abc.PGresult]()
        while pgconn.flush():  # a long statement is sent in several writes
            sql.wait_for_response(self._connection, 0.01)
        timeout_s = self._timeout_s + _TIMEOUT_GRACE_S
        try:
            while sql.wait_for_response(self._connection, timeout_s):
                if (result := pgconn.get_result()) is None:
                    return [self._decode_result(received) for received in results][-1]
                results.append(result)
        except psycopg.OperationalError:
            for result in results:  # the server may have sent the reason for closing the session
                self._decode_result(result)
            raise
        raise ClusterError(f"no response to EXPLAIN within {timeout_s:g} s", node=self._node_name)

    def _decode_result(self, result: pq.abc.PGresult) -> str:
        if result.status in (pq.ExecStatus.TUPLES_OK, pq.ExecStatus.COMMAND_OK):
            return b"\n".join(result.get_value(row, 0) or b"" for row in range(result.ntuples)).decode(errors="replace")
        sqlstate = result.error_field(pq.DiagnosticField.SQLSTATE)
        raw_message = result.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or result.error_message
        message = raw_message.decode(errors="replace")
        cause = psycopg.DatabaseError(message, info=result)  # Its fields decide whether a run may store the message.
        if sqlstate == _SERIALIZATION_FAILURE and self._is_replica:  # on a replica, 40001 is always a recovery conflict
            raise ReplayConflict(message, node=self._node_name) from cause
        if not sqlstate or sqlstate.startswith(_SERVER_FAILURES):
            raise ClusterError(message.strip(), node=self._node_name) from cause
        error_class = StatementLockTimeout if sqlstate == _LOCK_NOT_AVAILABLE else BadInput
        raise error_class(f"{self._node_name} rejects the statement: {message}") from cause


def _format_plan(execution: _PlanNode) -> tuple[str, ...]:
    lines = ("  " * depth + _format_plan_node(node) for depth, node in _walk_plan(execution["Plan"]))
    return (*lines, *(["JIT compilation"] if "JIT" in execution else []))


def _walk_plan(node: _PlanNode, depth: int = 0) -> Iterator[tuple[int, _PlanNode]]:
    yield depth, node
    for child in node.get("Plans", ()):
        yield from _walk_plan(child, depth + 1)


def _format_plan_node(node: _PlanNode) -> str:
    words = ["Parallel"] if node.get("Parallel Aware", False) else []
    words += [node["Strategy"]] if node.get("Strategy", "Plain") != "Plain" else []
    words.append(node["Node Type"])
    words += [f"{word} {node[key]}" for word, key in (("using", "Index Name"), ("on", "Relation Name")) if key in node]
    words += [f"(workers: {node['Workers Launched']})"] if "Workers Launched" in node else []
    return " ".join(words)
