"""The servers as sessions know them: who is primary, who answers, how far replicas have come; and the way to them."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import asyncpg

from labkit._internal.lsn import lsn_text
from labkit._internal.replication import Level
from labkit.loadgen.generator import records
from labkit.loadgen.generator.given_up import CANCEL_S
from labkit.loadgen.generator.sessions import registers
from labkit.loadgen.generator.sessions.spec import SessionsSpec
from labkit.loadgen.service.connecting import connect, dsn
from labkit.loadgen.service.pool import CANNOT_CONNECT

_LOOK_S = 0.01  # how often the route is read
_RETRY_S = 0.05  # between two attempts to reach a node that is away
CONNECT_S = 2.0


class NotConnected(Exception):
    """Nothing was sent: there is no connection to the node."""


class LocalOnly(TimeoutError):
    """Somebody cancelled a commit's wait for a replica: its outcome is as unknown as if no answer had come."""

    sqlstate = records.WARNED


class KnownNodes:
    """What all sessions in this process know about the servers; `tend` keeps it up to date."""

    def __init__(self, spec: SessionsSpec) -> None:
        self.names = [node.name for node in spec.nodes]
        self.conninfos = [node.conninfo for node in spec.nodes]
        self.dsns = list(map(dsn, self.conninfos))
        self.timeout_s = spec.timeout_s
        self.replayed = [0] * len(self.names)
        """How far each replica has come at least, an LSN: replay never goes back while the server lives."""
        self.replicas: Sequence[int] = ()
        self._route, self.primary = spec.route, 0
        self._away: dict[int, asyncio.Task[None]] = {}
        self._sort()

    def is_away(self, node: int) -> bool:
        return node in self._away

    def lost(self, node: int) -> None:
        """A connection to it broke, or could not be made: it is asked again once it lets somebody in."""
        if node not in self._away:
            self.replayed[node] = 0
            self._away[node] = asyncio.create_task(self._wait_for(node))
            self._sort()

    async def tend(self) -> None:
        """Follow the route, without end."""
        while True:
            primary = self.names.index(self._route.read_text(encoding="utf-8").strip())
            if primary != self.primary:
                self.primary = primary
                self._sort()
            await asyncio.sleep(_LOOK_S)

    def close(self) -> None:
        for task in self._away.values():
            task.cancel()

    def _sort(self) -> None:
        self.replicas = [i for i in range(len(self.names)) if i != self.primary and i not in self._away]

    async def _wait_for(self, node: int) -> None:
        while True:
            try:
                probe = await connect(self.dsns[node], timeout=CONNECT_S)
                await probe.close()
                break
            except CANNOT_CONNECT:
                await asyncio.sleep(_RETRY_S)
        del self._away[node]
        self._sort()


class NodeConnections:
    """The connections of one session or observer, one to each node that it asks; what a read policy sees of the nodes.

    Statements are prepared once on each.
    """

    def __init__(self, nodes: KnownNodes, level: Level | None = None) -> None:
        self._nodes = nodes
        self._settings = {"synchronous_commit": level, "client_min_messages": "warning"} if level else {}
        self._asking: asyncio.Task[Any] | None = None
        self._is_over = self._warned = False
        self._links: list[dict[str, Any]] = [{} for _ in nodes.names]
        self._connections: list[Any] = [None] * len(nodes.names)

    @property
    def primary(self) -> int:
        return self._nodes.primary

    @property
    def replicas(self) -> Sequence[int]:
        return self._nodes.replicas

    async def has_replayed(self, replica: int, lsn: int) -> bool:
        if self._nodes.replayed[replica] >= lsn:
            return True
        try:
            (position,) = await self.ask(replica, registers.REPLAYED)
        except (NotConnected, *CANNOT_CONNECT):
            return False
        self.came(replica, position or 0)
        return self._nodes.replayed[replica] >= lsn

    async def wait_for_lsn(self, replica: int, lsn: int, timeout_s: float) -> bool:
        if self._nodes.replayed[replica] >= lsn:
            return True
        # It takes no parameters, and asyncpg prepares whatever it fetches rows of: a second round trip. So a timeout is
        # told by its error, and not by the row of NO_THROW.
        statement = f"WAIT FOR LSN '{lsn_text(lsn)}' WITH (TIMEOUT '{max(1, round(timeout_s * 1000))}ms')"
        try:
            await self.open(replica)
            with self._asked(replica):
                await self._connections[replica].execute(statement, timeout=timeout_s + self._nodes.timeout_s)
        except (NotConnected, *CANNOT_CONNECT):
            return False
        self.came(replica, lsn)
        return True

    def came(self, node: int, lsn: int) -> None:
        """Note that a replica has replayed up to this LSN."""
        self._nodes.replayed[node] = max(self._nodes.replayed[node], lsn)

    async def open(self, node: int, timeout_s: float = CONNECT_S) -> None:
        """Make sure there is a connection to the node. Raises NotConnected."""
        if self._is_over:
            raise NotConnected(f"{self._nodes.names[node]}: the load is over")
        if (connection := self._connections[node]) is not None and not connection.is_closed():
            return
        if self._nodes.is_away(node):
            raise NotConnected(self._nodes.names[node])
        try:
            self._connections[node] = await connect(
                self._nodes.dsns[node], timeout=timeout_s, server_settings=self._settings
            )
        except CANNOT_CONNECT as error:
            self._nodes.lost(node)
            raise NotConnected(
                f"{self._nodes.names[node]}: {str(error) or f'no answer within {timeout_s:g} s'}"
            ) from error
        self._connections[node].add_log_listener(self._noticed)
        self._links[node] = {}

    def _noticed(self, _connection: object, message: asyncpg.PostgresLogMessage) -> None:
        self._warned |= message.severity_en == "WARNING"

    async def ask(self, node: int, statement: str, *arguments: object) -> Sequence[Any]:
        """The first row of the answer. Raises NotConnected if nothing was sent, else whatever CANNOT_CONNECT names."""
        await self.open(node)
        prepared, timeout_s = self._links[node].get(statement), self._nodes.timeout_s
        with self._asked(node):
            if prepared is None:
                prepared = await self._connections[node].prepare(statement, timeout=timeout_s)
                self._links[node][statement] = prepared
            row: Sequence[Any] | None = await prepared.fetchrow(*arguments, timeout=timeout_s)
        if self._warned and statement is registers.WRITE:
            raise LocalOnly
        return row or ()

    @contextlib.contextmanager
    def _asked(self, node: int) -> Iterator[None]:
        """While a statement is under way: it can be given up, and a connection that breaks is noted."""
        self._asking, self._warned = asyncio.current_task(), False
        try:
            yield
        except asyncio.CancelledError:
            if self._is_over:
                raise TimeoutError from None
            raise
        except CANNOT_CONNECT as error:
            if isinstance(error, asyncpg.InternalClientError):
                self._connections[node].terminate()  # asyncpg still reads the server's last words
            if self._connections[node].is_closed():
                self._nodes.lost(node)
            raise
        finally:
            self._asking = None

    def is_lost(self, node: int) -> bool:
        """Whether the connection to it broke."""
        connection = self._connections[node]
        return connection is None or bool(connection.is_closed())

    def give_up(self) -> None:
        """Ask no more. What is under way fails as at its deadline, and asyncpg cancels it on the server."""
        self._is_over = True
        if self._asking is not None:
            self._asking.cancel()

    async def close(self) -> None:
        """End every connection, once the server has ended what was given up."""
        closing = (connection.close(timeout=CANCEL_S) for connection in self._connections if connection is not None)
        await asyncio.gather(*closing, return_exceptions=True)


async def within(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Whether it becomes true in time."""
    give_up = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= give_up:
            return False
        await asyncio.sleep(_LOOK_S)
    return True
