"""The service's set of connection pools: picks the node for each read, and avoids nodes that are down or lagging."""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import asyncpg
from psycopg.conninfo import conninfo_to_dict

from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import make_text_remedy
from labkit.errors import ClusterError
from labkit.loadgen.routing.lsn_query import POSITION_SQL, DivergenceDetector
from labkit.loadgen.routing.policies import NodePicker, make_node_picker
from labkit.loadgen.service.asyncpg_connect import connect
from labkit.loadgen.service.metrics import ServiceMetrics
from labkit.loadgen.service.pool import CONNECT_ERRORS, AsyncpgNodePool, NodeUnavailable, PoolExhausted
from labkit.loadgen.service.spec import BackendNode, ServiceSpec
from labkit.loadgen.service.timing import RequestTiming

_TRANSIENT_ERRORS = (
    asyncpg.CannotConnectNowError,  # the server is starting up or shutting down
    asyncpg.PostgresConnectionError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,  # the server's role does not match `target_session_attrs`
    OSError,
)
_DNS_RETRY_S = 1.0  # A host name that does not resolve yet is retried at this interval.
_LSN_POLL_INTERVAL_S, _LSN_TIMEOUT_S = 0.3, 3.0


class NodePools:
    """One connection pool per node, and the policy that picks among the available nodes."""

    def __init__(self, spec: ServiceSpec, statements: Sequence[str], metrics: ServiceMetrics) -> None:
        self._spec, self._statements, self._metrics = spec, statements, metrics
        self.pools: list[AsyncpgNodePool] = []
        self._available: list[AsyncpgNodePool] = []
        self._lsns: dict[AsyncpgNodePool, int] = {}
        self._divergence = DivergenceDetector()
        self._pick: NodePicker = int
        self._monitor_tasks: list[asyncio.Task[None]] = []

    async def open(self) -> None:
        """Open every pool. Nodes that are down are retried in the background, provided that one node responds.

        Raises ClusterError if no node responds, or if a node fails with an error that is not transient.
        """
        self.pools = [self._create_pool(node) for node in self._spec.nodes]
        outcomes = await asyncio.gather(*(pool.open() for pool in self.pools), return_exceptions=True)
        errors = {}
        for pool, error in zip(self.pools, outcomes, strict=True):
            if isinstance(error, BaseException):
                if not isinstance(error, CONNECT_ERRORS):
                    raise error
                errors[pool] = error
        permanent = {pool: error for pool, error in errors.items() if not isinstance(error, _TRANSIENT_ERRORS)}
        if permanent or len(errors) == len(self.pools):
            await self.close()
            raise _combine_connection_errors(permanent or errors)
        self._monitor_tasks = [asyncio.create_task(self._monitor_pool(pool)) for pool in self.pools]

    def open_in_background(self) -> None:
        """Open each pool as soon as its node responds, so that the service can start together with its servers.

        A node whose host name does not resolve yet gets its pool once the name resolves.
        """
        self._monitor_tasks = [asyncio.create_task(self._monitor_once_resolved(node)) for node in self._spec.nodes]

    async def close(self) -> None:
        for task in self._monitor_tasks:
            task.cancel()
        await asyncio.gather(*self._monitor_tasks, return_exceptions=True)
        await asyncio.gather(*(pool.close() for pool in self.pools))

    async def fetch_rows(self, statement: str, *arguments: object, timing: RequestTiming) -> list[Any]:
        """Run a statement on the node that the policy picks, and return the rows.

        If that node is unavailable, retry once, on another node if there is one. Raises NodeUnavailable.
        """
        first = self._pick_pool()
        try:
            return await first.fetch(statement, *arguments, timing=timing)
        except NodeUnavailable as error:
            second = self._pick_pool(first)
            if second is first and isinstance(error, PoolExhausted):
                raise
            return await second.fetch(statement, *arguments, timing=timing)

    async def _monitor_once_resolved(self, node: BackendNode) -> None:
        host = str(conninfo_to_dict(node.conninfo).get("host") or "localhost")
        while not await _is_host_resolvable(host):
            await asyncio.sleep(_DNS_RETRY_S)
        pool = self._create_pool(node)
        self.pools.append(pool)
        self.pools.sort(key=lambda other: other.name)
        await self._monitor_pool(pool)

    async def _monitor_pool(self, pool: AsyncpgNodePool) -> None:
        """Monitor a pool and, if `max_lag_bytes` is set, its node's LSN."""
        monitors = [pool.monitor()]
        if self._spec.max_lag_bytes is not None:
            monitors.append(_poll_lsn(pool.dsn, partial(self._update_lag, pool)))
        await asyncio.gather(*monitors)

    def _update_lag(self, pool: AsyncpgNodePool, position: str) -> None:
        """Record a node's LSN, and exclude the nodes that lag too far behind the most advanced available node."""
        assert self._spec.max_lag_bytes is not None
        self._lsns[pool] = self._divergence.record_poll(pool.name, position, asyncio.get_running_loop().time()).lsn
        lsns = {other: lsn for other, lsn in self._lsns.items() if not other.down_reason}
        highest = max((lsn for other, lsn in lsns.items() if not self._divergence.has_diverged(other.name)), default=0)
        lagging_before = [other for other in self.pools if other.lag_reason]
        for other, lsn in lsns.items():
            lag = highest - lsn
            other.lag_reason = f"{format_quantity(lag, 'byte')} behind" if lag > self._spec.max_lag_bytes else ""
            if self._divergence.has_diverged(other.name):
                other.lag_reason = "diverged"
        if lagging_before != [other for other in self.pools if other.lag_reason]:
            self._refresh_available_pools()

    def _create_pool(self, node: BackendNode) -> AsyncpgNodePool:
        return AsyncpgNodePool(node, self._statements, self._spec, self._metrics, self._refresh_available_pools)

    def _pick_pool(self, avoid: AsyncpgNodePool | None = None) -> AsyncpgNodePool:
        available = self._available
        if not available:
            raise NodeUnavailable("no node responds")
        picked = available[self._pick()]
        if picked is avoid and len(available) > 1:
            return available[available.index(picked) - 1]
        return picked

    def _refresh_available_pools(self) -> None:
        responsive = [pool for pool in self.pools if not pool.down_reason]
        self._available = [pool for pool in responsive if not pool.lag_reason] or responsive
        if self._available:
            self._pick = make_node_picker(self._spec.policy, self._available)


async def _poll_lsn(dsn: str, on_position: Callable[[str], None]) -> None:
    """Poll a node's LSN over a dedicated connection and pass each result to `on_position`, until cancelled."""
    while True:
        with contextlib.suppress(*CONNECT_ERRORS):
            async with asyncio.timeout(_LSN_TIMEOUT_S):
                connection = await connect(dsn)
            try:
                while True:
                    async with asyncio.timeout(_LSN_TIMEOUT_S):
                        position = await connection.fetchval(POSITION_SQL)
                    on_position(position)
                    await asyncio.sleep(_LSN_POLL_INTERVAL_S)
            finally:
                connection.terminate()
        await asyncio.sleep(_LSN_POLL_INTERVAL_S)


async def _is_host_resolvable(host: str) -> bool:
    try:
        await asyncio.get_running_loop().getaddrinfo(host, None)
    except socket.gaierror:
        return False
    return True


def _combine_connection_errors(errors: dict[AsyncpgNodePool, BaseException]) -> ClusterError:
    remedies = []
    if any(isinstance(error, asyncpg.UndefinedTableError) for error in errors.values()):
        remedies.append(make_text_remedy("seed the users first"))
    if any(isinstance(error, asyncpg.TooManyConnectionsError) for error in errors.values()):
        remedies += [make_text_remedy("set a higher max_connections there"), make_text_remedy("use fewer connections")]
    reasons = {pool.name: str(error) or type(error).__name__ for pool, error in errors.items()}
    if len(reasons) == 1:
        [(node, reason)] = reasons.items()
        return ClusterError(reason, node=node, remedy=remedies)
    listed = "".join(f"\n  - {node}: {reason}" for node, reason in reasons.items())
    return ClusterError(f"no connection to {len(reasons)} nodes:{listed}", remedy=remedies)
