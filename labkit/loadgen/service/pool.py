"""A wrapper around asyncpg's connection pool for one node that adds fair queueing, wait metrics and health checks."""

import asyncio
import contextlib
import logging
import random
from collections import deque
from collections.abc import Callable, Sequence
from time import monotonic_ns
from typing import Any

import asyncpg

from labkit.loadgen.routing.policies import update_ewma
from labkit.loadgen.service.asyncpg_connect import connect, conninfo_to_dsn
from labkit.loadgen.service.metrics import ServiceMetrics
from labkit.loadgen.service.spec import BackendNode, ServiceSpec
from labkit.loadgen.service.timing import RequestTiming

logger = logging.getLogger("labkit.service")

_CONNECT_TIMEOUT_S = 3.0
_RELEASE_TIMEOUT_S = 1.0  # the time allowed for cancelling an abandoned query
_CHECK_INTERVAL_S = 1.0  # A healthy pool is checked for missing connections at this interval.
_BACKOFF_S = (0.05, 2.0)  # The initial and the maximum delay between attempts to reach a node that is down.

CONNECT_ERRORS = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError)
"""The errors that a connection attempt can raise: from the server, asyncpg or the OS (including TimeoutError)."""
_CONNECTION_LOST_ERRORS = (
    asyncpg.PostgresConnectionError,
    asyncpg.AdminShutdownError,
    asyncpg.CrashShutdownError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,  # raised while asyncpg is still reading a closing server's last message
    OSError,
)
"""The errors that mean that the connection closed during a query, or that the query timed out."""
_RECOVERY_CONFLICT_ERRORS = (asyncpg.QueryCanceledError, asyncpg.SerializationError)
"""The errors with which a replica cancels queries that block WAL replay."""


class NodeUnavailable(Exception):
    """The node cannot serve this request, but another node may."""


class PoolExhausted(NodeUnavailable):
    """Too many requests are waiting for a connection to the node, or this request has waited too long."""


class FifoSemaphore:
    """A first-in, first-out semaphore whose waiters time out after `timeout_s`.

    asyncio.Semaphore inside asyncio.timeout does the same, but costs the service 7 % more CPU per request.
    """

    def __init__(self, slots: int, timeout_s: float) -> None:
        self._free, self._timeout_s = slots, timeout_s
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def acquire(self) -> None:
        """Wait for a free slot. Raises TimeoutError."""
        if self._free:
            self._free -= 1
            return
        loop = asyncio.get_running_loop()
        waiter = loop.create_future()
        self._waiting.append(waiter)
        timer = loop.call_later(self._timeout_s, self._time_out_waiter, waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            # The waiter may have been granted a slot just as it was cancelled.
            if not waiter.cancelled() and waiter.exception() is None:
                self.release()
            raise
        finally:
            timer.cancel()

    def release(self) -> None:
        """Hand the slot to the first waiter, or free it if nobody waits."""
        while self._waiting:
            waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
        self._free += 1

    def _time_out_waiter(self, waiter: asyncio.Future[None]) -> None:
        if not waiter.done():
            waiter.set_exception(TimeoutError())
        while self._waiting and self._waiting[0].done():
            self._waiting.popleft()


class AsyncpgNodePool:
    """The connection pool of one node.

    `down_reason` is empty while the node is up, and `on_change` is called when the node goes down or comes back.
    `lag_reason` is set by NodePools while the node lags by more than `max_lag_bytes`.
    """

    def __init__(
        self,
        node: BackendNode,
        statements: Sequence[str],
        spec: ServiceSpec,
        metrics: ServiceMetrics,
        on_change: Callable[[], None],
    ) -> None:
        self.name, self.down_reason, self.in_flight, self.latency_ns = node.name, "not connected yet", 0, 0.0
        self.lag_reason = ""
        self._size, self.dsn, self._statements = node.connections, conninfo_to_dsn(node.conninfo), statements
        self._spec, self._on_change = spec, on_change
        self._pool: Any = None
        self._in_use: set[Any] = set()
        # Keep idle connections in our own list: each release to asyncpg's pool costs an asyncio task and two timers.
        self._idle: list[Any] = []
        self._response_count = 0
        # asyncpg's own queue is unfair: new requests overtake waiting ones, which then rejoin at the back.
        self._slots = FifoSemaphore(node.connections, spec.acquire_timeout_s)
        self._needs_check = asyncio.Event()
        self._opened = metrics.opened.labels(node.name)
        self._acquire_time = metrics.acquire.for_node(node.name).add
        self._query_time = metrics.query.for_node(node.name).add
        metrics.register_pool(
            node.name,
            size=lambda: self._pool.get_size() if self._pool else 0,
            in_use=lambda: len(self._in_use),
            idle=lambda: self._pool.get_size() - len(self._in_use) if self._pool else 0,
            waiting=lambda: self.in_flight - len(self._in_use),
        )

    async def open(self) -> None:
        """Mark the node as up if it accepts a connection and can prepare the statements. Raises CONNECT_ERRORS."""
        self._needs_check.clear()
        async with asyncio.timeout(_CONNECT_TIMEOUT_S):
            try:
                probe = await connect(self.dsn)
            except asyncpg.TooManyConnectionsError:
                if self.down_reason or not self._pool.get_size():
                    raise
                return  # The server has no free connection slot, but it is up and the pool still works.
            try:
                # Test the statements only on a node that was down. PREPARE waits if a table is locked, which would
                # make a healthy node time out.
                for statement in self._statements if self.down_reason else ():
                    await probe.prepare(statement)
            finally:
                await probe.close()
        if self._pool is None:
            self._pool = await asyncpg.create_pool(
                self.dsn,
                min_size=self._size,
                max_size=self._size,
                timeout=_CONNECT_TIMEOUT_S,
                connect=connect,
                init=self._count_opened_connection,
                reset=_skip_reset,
            )
        elif self.down_reason:
            # Replace the old connections: after a hang or a partition, they may be broken but still appear to be open.
            await self._pool.expire_connections()
        if self.down_reason:
            logger.info("%s is up", self.name)
            self.down_reason = ""
            self._on_change()

    async def monitor(self) -> None:
        """Try a new connection whenever a request fails, the pool is not full, or the node is down. Never returns."""
        failures = 0
        while True:
            responses_before = self._response_count
            if not self.down_reason:
                try:
                    async with asyncio.timeout(_CHECK_INTERVAL_S):
                        await self._needs_check.wait()
                except TimeoutError:
                    is_stalled = self._in_use and self._response_count == responses_before
                    if not is_stalled and self._pool.get_size() == self._size:
                        continue
            try:
                await self.open()
                failures = 0
            except CONNECT_ERRORS as error:
                self._mark_node_down(str(error) or f"no connection within {_CONNECT_TIMEOUT_S:g} s")
                if self._response_count == responses_before:
                    for connection in self._in_use:
                        connection.terminate()  # the node hangs, so let these requests retry on another node
                min_backoff_s, max_backoff_s = _BACKOFF_S
                backoff_s = min(min_backoff_s * 2 ** min(failures, 10), max_backoff_s)
                await asyncio.sleep(backoff_s * random.uniform(0.5, 1.0))
                failures += 1

    async def close(self) -> None:
        """Close all connections. Those in use get a short grace period."""
        if self._pool is not None:
            with contextlib.suppress(*CONNECT_ERRORS):
                async with asyncio.timeout(_RELEASE_TIMEOUT_S):
                    while self._idle:
                        await self._pool.release(self._idle.pop())
                    await self._pool.close()

    async def fetch(self, statement: str, *arguments: object, timing: RequestTiming) -> list[Any]:
        """Run a statement and return its rows. Raises NodeUnavailable, or asyncpg.PostgresError for an SQL error."""
        if self.in_flight - len(self._in_use) >= self._spec.max_waiting:
            raise PoolExhausted(f"{self.name}: the queue is full ({self._spec.max_waiting} waiting)")
        self.in_flight += 1
        try:
            connection = await self._acquire_connection(timing)
        except BaseException:
            self.in_flight -= 1
            raise
        self._in_use.add(connection)
        succeeded = False
        sent_ns = monotonic_ns()
        try:
            rows: list[Any] = await connection.fetch(statement, *arguments, timeout=self._spec.query_timeout_s)
            succeeded = True
            self._response_count += 1
            return rows
        except _RECOVERY_CONFLICT_ERRORS as error:
            raise NodeUnavailable(f"{self.name}: {error}") from error
        except _CONNECTION_LOST_ERRORS as error:
            self._needs_check.set()
            if isinstance(error, asyncpg.InternalClientError):
                connection.terminate()  # After an internal error of asyncpg, this connection is unusable.
            raise NodeUnavailable(f"{self.name}: {str(error) or 'no response in time'}") from error
        finally:
            spent_ns = monotonic_ns() - sent_ns
            timing.query_ns += spent_ns
            self._query_time(spent_ns)
            self.latency_ns = update_ewma(self.latency_ns, spent_ns)
            self._in_use.remove(connection)
            self.in_flight -= 1
            try:
                if succeeded and not self.down_reason:
                    self._idle.append(connection)
                else:
                    await self._pool.release(connection, timeout=_RELEASE_TIMEOUT_S)
            except CONNECT_ERRORS as error:  # If releasing fails, asyncpg closes the connection itself.
                logger.debug("%s: %s", self.name, error)
            finally:
                self._slots.release()

    async def _acquire_connection(self, timing: RequestTiming) -> Any:
        requested_ns = monotonic_ns()
        try:
            await self._slots.acquire()
            try:
                if self.down_reason:
                    raise asyncpg.InterfaceError(self.down_reason)
                while self._idle:
                    connection = self._idle.pop()
                    if _is_open(connection):
                        return connection
                    await self._pool.release(connection)  # asyncpg replaces the closed connection
                remaining_s = self._spec.acquire_timeout_s - (monotonic_ns() - requested_ns) / 1e9
                return await self._pool.acquire(timeout=remaining_s)
            except BaseException:
                self._slots.release()
                raise
        except TimeoutError as error:
            self._needs_check.set()
            raise PoolExhausted(f"{self.name}: no connection within {self._spec.acquire_timeout_s:g} s") from error
        except CONNECT_ERRORS as error:
            self._needs_check.set()
            raise NodeUnavailable(f"{self.name}: {error}") from error
        finally:
            spent_ns = monotonic_ns() - requested_ns
            timing.pool_ns += spent_ns
            self._acquire_time(spent_ns)

    def _mark_node_down(self, reason: str) -> None:
        if reason != self.down_reason:
            logger.warning("%s is down: %s", self.name, reason)
        while self._idle:
            connection = self._idle.pop()
            if _is_open(connection):  # The node is down, so close even the connections that appear to be open.
                connection.terminate()
        was_up, self.down_reason = not self.down_reason, reason
        if was_up:
            self._on_change()

    async def _count_opened_connection(self, _connection: Any) -> None:
        self._opened.inc()


def _is_open(connection: Any) -> bool:
    """Return whether an idle connection is still open.

    asyncpg raises InterfaceError if its pool has already taken back a closed connection.
    """
    try:
        return not connection.is_closed()
    except asyncpg.InterfaceError:
        return False


async def _skip_reset(_connection: Any) -> None:
    """Skip asyncpg's reset query on release, because reads leave no session state."""
