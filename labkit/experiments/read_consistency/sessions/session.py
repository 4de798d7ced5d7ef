"""The clients of the read-consistency load, and the tables that they record.

A register is a test row with a version counter. In a loop, a session writes its private register and rereads it, writes
a shared register that depends on another session's write, and reads shared registers. An observer repeatedly reads all
shared registers on one node in one snapshot.
"""

import asyncio
import contextlib
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import asyncpg

from labkit.clusters.replication.wal import find_last_record_end
from labkit.experiments.read_consistency.sessions import policies as routing
from labkit.experiments.read_consistency.sessions import register_table
from labkit.experiments.read_consistency.sessions.node_connections import (
    NodeConnections,
    NodeTracker,
    NotConnected,
    wait_for_condition,
)
from labkit.experiments.read_consistency.sessions.script_runner import ScriptFailed, ScriptRunner, SessionScripts
from labkit.experiments.read_consistency.sessions.spec import SessionLoadSpec
from labkit.loadgen.generator import records
from labkit.loadgen.generator.query_cancellation import CANCEL_TIMEOUT_S
from labkit.loadgen.generator.records import FAIL, OK, UNKNOWN, RowBuffer
from labkit.loadgen.service.pool import CONNECT_ERRORS
from labkit.results.parquet import ParquetFileWriter
from labkit.results.schema import OUTCOMES

WRITE, READ = range(2)
_OPERATION_COLUMNS = {"session": "i4", "key": "i4", "version": "i8", "start_ns": "i8", "end_ns": "i8", "reply_to": "i8"}
_OPERATION_COLUMNS |= {"op": "u1", "node": "u1", "outcome": "u1"}
_SNAPSHOT_COLUMNS = {"start_ns": "i8", "end_ns": "i8", "observer": "i4", "node": "i4"}


@contextlib.contextmanager
def open_row_buffers(spec: SessionLoadSpec) -> Iterator[tuple[RowBuffer, RowBuffer]]:
    """Yield row buffers for the tables `sessions` and `snapshots`, and flush and close their files on exit."""
    names = [node.name for node in spec.nodes]
    with (
        ParquetFileWriter(spec.sessions_part, "sessions") as sessions_writer,
        ParquetFileWriter(spec.snapshots_part, "snapshots") as snapshots_writer,
    ):
        operations = RowBuffer(
            sessions_writer, spec.block, _OPERATION_COLUMNS, op=("write", "read"), node=names, outcome=OUTCOMES
        )
        snapshots = RowBuffer(
            snapshots_writer, spec.block, _SNAPSHOT_COLUMNS | {"versions": f"({spec.registers},)i4"}, node=names
        )
        try:
            yield operations, snapshots
        finally:
            operations.flush()
            snapshots.flush()


@dataclass
class SharedSessionState:
    """The state that all sessions share: the stop event, and the count and first message of each SQLSTATE."""

    epoch_ns: int
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    sqlstates: Counter[str] = field(default_factory=Counter)
    problems: dict[str, str] = field(default_factory=dict)

    @property
    def has_load_ended(self) -> bool:
        return self.ended.is_set()

    async def sleep_unless_stopped(self, seconds: float) -> None:
        """Sleep for this long, or until the load ends."""
        if seconds:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self.ended.wait()

    def record_error(self, error: BaseException, node: str) -> None:
        """Count an error, unless the end of the load caused it."""
        if self.has_load_ended:
            return
        sqlstate = getattr(error, "sqlstate", None) or (
            records.DEADLINE_EXCEEDED if isinstance(error, TimeoutError) else records.CONNECTION_LOST
        )
        self.sqlstates[sqlstate] += 1
        # The text of an InternalClientError describes only asyncpg's internal state.
        message = "" if isinstance(error, asyncpg.InternalClientError) else str(error).strip()
        message = message or records.CLIENT_ERROR_MESSAGES.get(sqlstate, sqlstate)
        self.problems.setdefault(sqlstate, f"{node}: {message}")


class Session:
    """One simulated user. Writes go to the primary, and reads go to the node that the read policy picks."""

    def __init__(
        self,
        number: int,
        spec: SessionLoadSpec,
        nodes: NodeTracker,
        operations: RowBuffer,
        state: SharedSessionState,
        scripts: SessionScripts | None,
    ) -> None:
        self._number, self._nodes, self._add_row, self._state = number, nodes, operations.add, state
        level = "remote_apply" if spec.policy == "remote-apply" else spec.levels[number % len(spec.levels)]
        self.connections = NodeConnections(nodes, level)
        self._script_runner = ScriptRunner(scripts, nodes, number, level) if scripts else None
        self._routing_state = routing.SessionState(round_robin_counter=number)
        self._route_read = routing.make_read_router(
            spec.policy, self.connections, after_write_s=spec.after_write_s, wait_s=spec.wait_s, poll_s=spec.poll_s
        )
        self._uses_lsn_tokens = routing.uses_lsn_tokens(spec.policy)
        self._timeout_s, self._think_s = spec.timeout_s, spec.think_s
        self._rng = random.Random(f"{spec.seed}:{number}")
        self._shared_register_count, self._reloads = spec.registers, spec.reloads
        self._last_versions: Counter[int] = Counter()  # the last version written to each register

    async def open(self, node: int, timeout_s: float) -> None:
        """Connect to a node that the session will query. Raises NotConnected."""
        await self.connections.open(node, timeout_s)
        if self._script_runner:
            await self._script_runner.open(node, timeout_s)

    def abandon(self) -> None:
        """Stop sending, and fail the request in flight."""
        self.connections.abandon_statement()
        if self._script_runner:
            self._script_runner.close()

    async def close(self) -> None:
        """Close every connection, after the server has cancelled any abandoned statement."""
        until = time.monotonic() + CANCEL_TIMEOUT_S
        await self.connections.close()
        if self._script_runner:
            await asyncio.to_thread(self._script_runner.wait_for_cancellation, until)

    async def run(self) -> None:
        """Write and read registers (rows with a version counter) until the load ends."""
        private_key = self._shared_register_count + self._number
        while not self._state.has_load_ended:
            await self.write_register(private_key)
            for _ in range(self._reloads):
                await self.read_register(private_key)
            if self._number < self._shared_register_count:
                await self._write_reply_register()
            await self._read_reply_and_original(self._rng.randrange(self._shared_register_count))

    async def _write_reply_register(self) -> None:
        """Read the shared row of session n - 1, then record the version seen in the shared row of this session, n.

        The write thus depends causally on the other session's write, as a reply depends on the original message.
        """
        key = self._number
        original = await self.read_register(key - 1) if key else 0
        await self.write_register(key, original or 0)

    async def _read_reply_and_original(self, key: int) -> None:
        """Test causal consistency: read the row `key` (a reply), then the row that it depends on (the original)."""
        await self.read_register(key)
        if key:
            await self.read_register(key - 1)

    async def write_register(self, key: int, reply_to: int = 0) -> None:
        """Run the next writing script, if any, and then increment the version in the register (test row) `key`.

        The register is written last, so a reader who sees the new version can also see the script's rows.
        """
        if await self._think_and_check_end():
            return
        self._last_versions[key] += 1
        version, start_ns = self._last_versions[key], time.monotonic_ns()
        node, outcome = self._nodes.primary, OK
        if runner := self._script_runner:
            node, _, outcome = await self._query_with_retry(self._pick_primary, lambda node: runner.run(node, "writes"))
        if outcome == OK:
            node, _, outcome = await self._query_with_retry(
                self._pick_primary,
                lambda node: self.connections.fetch_row(node, register_table.WRITE, key, version),
                no_response=UNKNOWN,
            )
        end_ns, epoch_ns = time.monotonic_ns(), self._state.epoch_ns
        self._add_row(
            self._number, key, version, start_ns - epoch_ns, end_ns - epoch_ns, reply_to, WRITE, node, outcome
        )
        if outcome != OK:
            return
        if not self._uses_lsn_tokens:
            self._routing_state.record_write(0)
            return
        _, lsn_row, _ = await self._query_with_retry(
            self._pick_primary, lambda node: self.connections.fetch_row(node, register_table.SELECT_WAL_INSERT_LSN)
        )
        self._routing_state.record_write(find_last_record_end(lsn_row[0]) if lsn_row else routing.UNKNOWN_LSN)

    async def read_register(self, key: int) -> int | None:
        """Read a register (test row) on the node that the policy picks. Return its version, or None on failure.

        If the load has read-only scripts, one of them runs afterwards, and so sees data at least as new as the
        register. A policy that tracks LSNs then reads the node's LSN in a separate query, after the script.
        """
        if await self._think_and_check_end():
            return None
        start_ns = time.monotonic_ns()
        statement = (
            register_table.READ_WITH_LSN if self._uses_lsn_tokens and not self._script_runner else register_table.READ
        )
        node, row, outcome = await self._query_with_retry(
            lambda: self._route_read(self._routing_state), lambda node: self.connections.fetch_row(node, statement, key)
        )
        lsn_row = row[1:]
        if self._script_runner and outcome == OK:
            lsn_row, outcome = await self._run_read_script(self._script_runner, node)
        end_ns, epoch_ns = time.monotonic_ns(), self._state.epoch_ns
        version = row[0] if row else 0
        self._add_row(self._number, key, version, start_ns - epoch_ns, end_ns - epoch_ns, 0, READ, node, outcome)
        if outcome != OK:
            return None
        on_primary = node == self._nodes.primary
        if not self._uses_lsn_tokens:
            self._routing_state.record_read(node, 0, on_primary=on_primary)
        elif lsn_row and lsn_row[0]:
            lsn = find_last_record_end(lsn_row[0]) if on_primary else lsn_row[0]
            if not on_primary:
                self.connections.record_replay_lsn(node, lsn)
            self._routing_state.record_read(node, lsn, on_primary=on_primary)
        return version

    async def _think_and_check_end(self) -> bool:
        """Sleep for the think time, and return whether the load has ended."""
        await self._state.sleep_unless_stopped(self._think_s)
        return self._state.has_load_ended

    async def _run_read_script(self, runner: ScriptRunner, node: int) -> tuple[Sequence[Any], int]:
        """Run the next read-only script on `node`, and return (row, outcome).

        The row holds the node's LSN after the script. It is empty on failure, or if the policy does not track LSNs.
        """
        try:
            await runner.run(node, "reads")
            if not self._uses_lsn_tokens:
                return (), OK
            return await self.connections.fetch_row(node, register_table.SELECT_CURRENT_LSN), OK
        except (NotConnected, ScriptFailed, *CONNECT_ERRORS) as error:
            self._state.record_error(error, self._nodes.names[node])
            return (), FAIL

    async def _pick_primary(self) -> int:
        return self._nodes.primary

    async def _query_with_retry(
        self,
        pick: Callable[[], Awaitable[int]],
        query: Callable[[int], Awaitable[Sequence[Any]]],
        no_response: int = FAIL,
    ) -> tuple[int, Sequence[Any], int]:
        """Run `query` on the node that `pick` chooses, and return (node, row, outcome).

        If the query cannot be sent, `pick` is called again and the query is retried. If it was sent but got no
        response, the outcome is the value of the argument `no_response`. Pass FAIL for a read, and UNKNOWN for a write,
        which may have committed.
        """
        deadline = time.monotonic() + self._timeout_s
        while True:
            node = await pick()
            try:
                return node, await query(node), OK
            except NotConnected as error:
                if time.monotonic() >= deadline or self._state.has_load_ended:
                    self._state.record_error(error, self._nodes.names[node])
                    return node, (), FAIL
                await wait_for_condition(
                    lambda node=node: not self._nodes.is_unreachable(node) or self._state.has_load_ended,  # type: ignore[misc]
                    0.05,
                )
            except ScriptFailed as error:
                self._state.record_error(error, self._nodes.names[node])
                return node, (), FAIL
            except CONNECT_ERRORS as error:
                self._state.record_error(error, self._nodes.names[node])
                refused = isinstance(error, asyncpg.PostgresError) and not self.connections.is_disconnected(node)
                return node, (), FAIL if refused else no_response


class RegisterSnapshotObserver:
    """A client that repeatedly reads all shared test rows on one node in one statement, pausing for the think time."""

    def __init__(
        self,
        number: int,
        node: int,
        spec: SessionLoadSpec,
        nodes: NodeTracker,
        snapshots: RowBuffer,
        state: SharedSessionState,
    ) -> None:
        self._number, self.node, self._nodes, self._add_row, self._state = number, node, nodes, snapshots.add, state
        self._registers, self._think_s = spec.registers, spec.think_s
        self.connections = NodeConnections(nodes)
        self.open, self.abandon, self.close = (
            self.connections.open,
            self.connections.abandon_statement,
            self.connections.close,
        )

    async def run(self) -> None:
        """Take snapshots until the load ends. A failed read is not recorded."""
        epoch_ns = self._state.epoch_ns
        while not self._state.has_load_ended:
            await self._state.sleep_unless_stopped(self._think_s)
            start_ns = time.monotonic_ns()
            try:
                (versions,) = await self.connections.fetch_row(self.node, register_table.READ_SHARED, self._registers)
            except (NotConnected, *CONNECT_ERRORS):
                await wait_for_condition(
                    lambda: not self._nodes.is_unreachable(self.node) or self._state.has_load_ended, 0.05
                )
                continue
            self._add_row(start_ns - epoch_ns, time.monotonic_ns() - epoch_ns, self._number, self.node, *versions)
