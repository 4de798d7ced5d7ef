"""The sessions' view of the cluster (primary, reachable replicas, replay LSNs), and their asyncpg connections."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import asyncpg

from labkit._internal.lsn import format_lsn
from labkit._internal.sync_replication_setting import SyncCommitLevel
from labkit.experiments.read_consistency.sessions import register_table
from labkit.experiments.read_consistency.sessions.spec import SessionLoadSpec
from labkit.loadgen.generator import records
from labkit.loadgen.generator.query_cancellation import CANCEL_TIMEOUT_S
from labkit.loadgen.service.asyncpg_connect import connect, conninfo_to_dsn
from labkit.loadgen.service.pool import CONNECT_ERRORS

_POLL_INTERVAL_S = 0.01  # The file that names the current primary is read at this interval.
_RETRY_S = 0.05  # An unreachable node is retried at this interval.
CONNECT_TIMEOUT_S = 2.0


class NotConnected(Exception):
    """There is no connection to the node, so the statement was not sent."""


class LocalOnlyCommit(TimeoutError):
    """A commit's wait for a synchronous replica was cancelled. As after a timeout, its outcome is unknown."""

    sqlstate = records.COMMIT_WARNING


class NodeTracker:
    """The state of the servers, shared by all sessions in this process. `watch_route_file` tracks the primary."""

    def __init__(self, spec: SessionLoadSpec) -> None:
        self.names = [node.name for node in spec.nodes]
        self.conninfos = [node.conninfo for node in spec.nodes]
        self.dsns = list(map(conninfo_to_dsn, self.conninfos))
        self.timeout_s = spec.timeout_s
        self.replay_lsns = [0] * len(self.names)
        """A lower bound on each replica's replay LSN, which never decreases while the server runs."""
        self.replicas: Sequence[int] = ()
        self._route, self.primary = spec.route, 0
        self._reconnect_tasks: dict[int, asyncio.Task[None]] = {}
        self._update_replicas()

    def is_unreachable(self, node: int) -> bool:
        return node in self._reconnect_tasks

    def mark_unreachable(self, node: int) -> None:
        """Exclude a node after a connection failure, until it accepts a connection again."""
        if node not in self._reconnect_tasks:
            self.replay_lsns[node] = 0
            self._reconnect_tasks[node] = asyncio.create_task(self._wait_until_reachable(node))
            self._update_replicas()

    async def watch_route_file(self) -> None:
        """Poll the file that names the current primary forever, and switch to each new primary."""
        while True:
            primary = self.names.index(self._route.read_text(encoding="utf-8").strip())
            if primary != self.primary:
                self.primary = primary
                self._update_replicas()
            await asyncio.sleep(_POLL_INTERVAL_S)

    def close(self) -> None:
        for task in self._reconnect_tasks.values():
            task.cancel()

    def _update_replicas(self) -> None:
        self.replicas = [i for i in range(len(self.names)) if i != self.primary and i not in self._reconnect_tasks]

    async def _wait_until_reachable(self, node: int) -> None:
        while True:
            try:
                probe = await connect(self.dsns[node], timeout=CONNECT_TIMEOUT_S)
                await probe.close()
                break
            except CONNECT_ERRORS:
                await asyncio.sleep(_RETRY_S)
        del self._reconnect_tasks[node]
        self._update_replicas()


class NodeConnections:
    """The connections of one session or observer, one per node. Read policies see the nodes through this class.

    Each statement is prepared once per connection.
    """

    def __init__(self, nodes: NodeTracker, level: SyncCommitLevel | None = None) -> None:
        self._nodes = nodes
        self._settings = {"synchronous_commit": level, "client_min_messages": "warning"} if level else {}
        self._query_task: asyncio.Task[Any] | None = None
        self._is_abandoned = self._warned = False
        self._prepared: list[dict[str, Any]] = [{} for _ in nodes.names]
        self._connections: list[Any] = [None] * len(nodes.names)

    @property
    def primary(self) -> int:
        return self._nodes.primary

    @property
    def replicas(self) -> Sequence[int]:
        return self._nodes.replicas

    async def has_replayed(self, replica: int, lsn: int) -> bool:
        if self._nodes.replay_lsns[replica] >= lsn:
            return True
        try:
            (replay_lsn,) = await self.fetch_row(replica, register_table.SELECT_REPLAY_LSN)
        except (NotConnected, *CONNECT_ERRORS):
            return False
        self.record_replay_lsn(replica, replay_lsn or 0)
        return self._nodes.replay_lsns[replica] >= lsn

    async def wait_for_lsn(self, replica: int, lsn: int, timeout_s: float) -> bool:
        if self._nodes.replay_lsns[replica] >= lsn:
            return True
        # Let a timeout raise an error, instead of using NO_THROW, which reports it in a result row. To fetch that row,
        # asyncpg would prepare the statement, at the cost of a second round trip. The prepared statement could not be
        # reused: WAIT FOR takes no parameters, so each LSN gives a different SQL text.
        statement = f"WAIT FOR LSN '{format_lsn(lsn)}' WITH (TIMEOUT '{max(1, round(timeout_s * 1000))}ms')"
        try:
            await self.open(replica)
            with self._track_statement(replica):
                await self._connections[replica].execute(statement, timeout=timeout_s + self._nodes.timeout_s)
        except (NotConnected, *CONNECT_ERRORS):
            return False
        self.record_replay_lsn(replica, lsn)
        return True

    def record_replay_lsn(self, node: int, lsn: int) -> None:
        """Record that a replica has replayed at least up to this LSN."""
        self._nodes.replay_lsns[node] = max(self._nodes.replay_lsns[node], lsn)

    async def open(self, node: int, timeout_s: float = CONNECT_TIMEOUT_S) -> None:
        """Connect to the node unless already connected. Raises NotConnected."""
        if self._is_abandoned:
            raise NotConnected(f"{self._nodes.names[node]}: the load has ended")
        if (connection := self._connections[node]) is not None and not connection.is_closed():
            return
        if self._nodes.is_unreachable(node):
            raise NotConnected(self._nodes.names[node])
        try:
            self._connections[node] = await connect(
                self._nodes.dsns[node], timeout=timeout_s, server_settings=self._settings
            )
        except CONNECT_ERRORS as error:
            self._nodes.mark_unreachable(node)
            reason = str(error) or f"no answer within {timeout_s:g} s"
            raise NotConnected(f"{self._nodes.names[node]}: {reason}") from error
        self._connections[node].add_log_listener(self._on_notice)
        self._prepared[node] = {}

    def _on_notice(self, _connection: object, message: asyncpg.PostgresLogMessage) -> None:
        self._warned |= message.severity_en == "WARNING"

    async def fetch_row(self, node: int, statement: str, *arguments: object) -> Sequence[Any]:
        """Run a statement and return its first row.

        Raises NotConnected if the statement could not be sent, or one of CONNECT_ERRORS if it fails after being sent.
        """
        await self.open(node)
        prepared, timeout_s = self._prepared[node].get(statement), self._nodes.timeout_s
        with self._track_statement(node):
            if prepared is None:
                prepared = await self._connections[node].prepare(statement, timeout=timeout_s)
                self._prepared[node][statement] = prepared
            row: Sequence[Any] | None = await prepared.fetchrow(*arguments, timeout=timeout_s)
        if self._warned and statement is register_table.WRITE:
            raise LocalOnlyCommit
        return row or ()

    @contextlib.contextmanager
    def _track_statement(self, node: int) -> Iterator[None]:
        """Let `abandon_statement` cancel the statement in the with-block.

        If the connection breaks, mark the node as unreachable.
        """
        self._query_task, self._warned = asyncio.current_task(), False
        try:
            yield
        except asyncio.CancelledError:
            if self._is_abandoned:
                raise TimeoutError from None
            raise
        except CONNECT_ERRORS as error:
            if isinstance(error, asyncpg.InternalClientError):
                # The server is closing the connection, but asyncpg has not finished reading its last messages.
                self._connections[node].terminate()
            if self._connections[node].is_closed():
                self._nodes.mark_unreachable(node)
            raise
        finally:
            self._query_task = None

    def is_disconnected(self, node: int) -> bool:
        """Return whether the connection to the node is closed."""
        connection = self._connections[node]
        return connection is None or bool(connection.is_closed())

    def abandon_statement(self) -> None:
        """Stop sending. The statement in flight fails with TimeoutError, and asyncpg cancels it on the server."""
        self._is_abandoned = True
        if self._query_task is not None:
            self._query_task.cancel()

    async def close(self) -> None:
        """Close every connection, after the server has cancelled any abandoned statement."""
        opened = [connection for connection in self._connections if connection is not None]
        closing = (connection.close(timeout=CANCEL_TIMEOUT_S) for connection in opened)
        await asyncio.gather(*closing, return_exceptions=True)


async def wait_for_condition(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Poll until `condition` is true, and return False if `timeout_s` passes first."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(_POLL_INTERVAL_S)
    return True
