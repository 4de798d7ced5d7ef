"""asyncpg's pool of connections to one node, and what it leaves out: who waits, for how long, is the node there."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable, Sequence
from time import monotonic_ns
from typing import Any

import asyncpg

from labkit.loadgen.routing.policies import lately
from labkit.loadgen.service.connecting import connect, dsn
from labkit.loadgen.service.metrics import Metrics
from labkit.loadgen.service.spec import ServedNode, ServiceSpec
from labkit.loadgen.service.timing import Timing
from labkit.loadgen.service.turns import Turns

logger = logging.getLogger("labkit.service")

_CONNECT_S = 3.0
_RELEASE_S = 1.0  # for a query that was given up to be cancelled
_LOOK_S = 1.0  # how often connections are counted while nothing fails
_BACKOFF_S = (0.05, 2.0)  # first and longest pause between two looks at a node that is away

CANNOT_CONNECT = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError)
"""Whatever connecting raises: the server's refusal, asyncpg's own, the system's, TimeoutError among them."""
_LOST = (
    asyncpg.PostgresConnectionError,
    asyncpg.AdminShutdownError,
    asyncpg.CrashShutdownError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,  # as asyncpg is still reading the server's last words
    OSError,
)
"""The connection ended under a query, or the answer did not come in time."""
_ENDED = (asyncpg.QueryCanceledError, asyncpg.SerializationError)
"""A replica ends queries that keep it from replaying WAL."""


class Away(Exception):
    """The node gives no answer to this request; another node may."""


class Full(Away):
    """Too many requests wait for a connection to the node, or this one has waited too long."""


class Pool:
    """The pool of a node. `away` says why the node is away, and is empty if it is not; a change calls `changed`.

    `behind` says how old its data is, where that counts and is too old; others read and write it.
    """

    def __init__(
        self,
        node: ServedNode,
        statements: Sequence[str],
        spec: ServiceSpec,
        metrics: Metrics,
        changed: Callable[[], None],
    ) -> None:
        self.name, self.away, self.in_flight, self.latency_ns = node.name, "not connected yet", 0, 0.0
        self.behind = ""
        self._size, self.dsn, self._statements = node.connections, dsn(node.conninfo), statements
        self._spec, self._changed = spec, changed
        self._pool: Any = None
        self._lent: set[Any] = set()
        # Between two requests connections stay here: to give one back, asyncpg's pool takes a task and two timers.
        self._kept: list[Any] = []
        self._answers = 0
        # First come, first served: in asyncpg's own queue newcomers overtake, and the overtaken begin at its end again.
        self._turns = Turns(node.connections, spec.acquire_timeout_s)
        self._in_doubt = asyncio.Event()
        self._opened = metrics.opened.labels(node.name)
        self._acquire_time = metrics.acquire.of(node.name).add
        self._query_time = metrics.query.of(node.name).add
        metrics.watch(
            node.name,
            size=lambda: self._pool.get_size() if self._pool else 0,
            in_use=lambda: len(self._lent),
            idle=lambda: self._pool.get_size() - len(self._lent) if self._pool else 0,
            waiting=lambda: self.in_flight - len(self._lent),
        )

    async def open(self) -> None:
        """Serve from the node if it answers and knows the statements. Raises what CANNOT_CONNECT names."""
        self._in_doubt.clear()
        async with asyncio.timeout(_CONNECT_S):
            try:
                probe = await connect(self.dsn)
            except asyncpg.TooManyConnectionsError:
                if self.away or not self._pool.get_size():
                    raise
                return  # the server answers, and so do the connections that are there
            try:
                for statement in self._statements if self.away else ():  # which waits where the table is locked
                    await probe.prepare(statement)
            finally:
                await probe.close()
        if self._pool is None:
            self._pool = await asyncpg.create_pool(
                self.dsn,
                min_size=self._size,
                max_size=self._size,
                timeout=_CONNECT_S,
                connect=connect,
                init=self._count,
                reset=_nothing,
            )
        elif self.away:
            await self._pool.expire_connections()  # those of a server that hung, or was cut off, look as if they lived
        if self.away:
            logger.info("%s answers", self.name)
            self.away = ""
            self._changed()

    async def tend(self) -> None:
        """Check the node whenever a request fails or connections are missing, and until it answers; without end."""
        failures = 0
        while True:
            answers = self._answers
            if not self.away:
                try:
                    async with asyncio.timeout(_LOOK_S):
                        await self._in_doubt.wait()
                except TimeoutError:
                    is_silent = self._lent and self._answers == answers
                    if not is_silent and self._pool.get_size() == self._size:
                        continue
            try:
                await self.open()
                failures = 0
            except CANNOT_CONNECT as error:
                self._leave(str(error) or f"no connection within {_CONNECT_S:g} s")
                if self._answers == answers:
                    for connection in self._lent:
                        connection.terminate()  # it hangs: another node may answer these requests
                first, longest = _BACKOFF_S
                await asyncio.sleep(min(first * 2 ** min(failures, 10), longest) * random.uniform(0.5, 1.0))
                failures += 1

    async def close(self) -> None:
        """Close every connection, after a moment those that are in use too."""
        if self._pool is not None:
            with contextlib.suppress(*CANNOT_CONNECT):
                async with asyncio.timeout(_RELEASE_S):
                    while self._kept:
                        await self._pool.release(self._kept.pop())
                    await self._pool.close()

    async def ask(self, statement: str, *arguments: object, timing: Timing) -> list[Any]:
        """The rows of a statement. Raises Away; asyncpg.PostgresError if the server refuses the statement."""
        if self.in_flight - len(self._lent) >= self._spec.max_waiting:
            raise Full(f"{self.name}: {self._spec.max_waiting} requests wait for a connection already")
        self.in_flight += 1
        try:
            connection = await self._acquire(timing)
        except BaseException:
            self.in_flight -= 1
            raise
        self._lent.add(connection)
        answered = False
        sent_ns = monotonic_ns()
        try:
            rows: list[Any] = await connection.fetch(statement, *arguments, timeout=self._spec.query_timeout_s)
            answered = True
            self._answers += 1
            return rows
        except _ENDED as error:
            raise Away(f"{self.name}: {error}") from error
        except _LOST as error:
            self._in_doubt.set()
            if isinstance(error, asyncpg.InternalClientError):
                connection.terminate()  # it would fail the next request too
            raise Away(f"{self.name}: {str(error) or 'no answer in time'}") from error
        finally:
            spent_ns = monotonic_ns() - sent_ns
            timing.query_ns += spent_ns
            self._query_time(spent_ns)
            self.latency_ns = lately(self.latency_ns, spent_ns)
            self._lent.remove(connection)
            self.in_flight -= 1
            try:
                if answered and not self.away:
                    self._kept.append(connection)
                else:
                    await self._pool.release(connection, timeout=_RELEASE_S)
            except CANNOT_CONNECT as error:  # asyncpg has closed what it could not take back
                logger.debug("%s: %s", self.name, error)
            finally:
                self._turns.end()

    async def _acquire(self, timing: Timing) -> Any:
        asked_ns = monotonic_ns()
        try:
            await self._turns.take()
            try:
                if self.away:
                    raise asyncpg.InterfaceError(self.away)
                while self._kept:
                    connection = self._kept.pop()
                    if _lives(connection):
                        return connection
                    await self._pool.release(connection)  # which opens another in its place
                left_s = self._spec.acquire_timeout_s - (monotonic_ns() - asked_ns) / 1e9
                return await self._pool.acquire(timeout=left_s)
            except BaseException:
                self._turns.end()
                raise
        except TimeoutError as error:
            self._in_doubt.set()
            raise Full(f"{self.name}: no connection within {self._spec.acquire_timeout_s:g} s") from error
        except CANNOT_CONNECT as error:
            self._in_doubt.set()
            raise Away(f"{self.name}: {error}") from error
        finally:
            spent_ns = monotonic_ns() - asked_ns
            timing.pool_ns += spent_ns
            self._acquire_time(spent_ns)

    def _leave(self, reason: str) -> None:
        if reason != self.away:
            logger.warning("%s is away: %s", self.name, reason)
        while self._kept:
            connection = self._kept.pop()
            if _lives(connection):  # or looks as if it did
                connection.terminate()
        was_there, self.away = not self.away, reason
        if was_there:
            self._changed()

    async def _count(self, connection: Any) -> None:
        del connection
        self._opened.inc()


def _lives(connection: Any) -> bool:
    """Whether a connection has not ended while it waited; the pool may have taken it back already then."""
    try:
        return not connection.is_closed()
    except asyncpg.InterfaceError:
        return False


async def _nothing(connection: Any) -> None:
    """What giving a connection back asks of the server: reads leave nothing behind in a session."""
    del connection
