"""The nodes behind the service: which of them a read goes to, and what becomes of it when one is away."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from functools import partial
from typing import Any

import asyncpg
from psycopg.conninfo import conninfo_to_dict

from labkit._internal.remedies import advice
from labkit._internal.units import count
from labkit.errors import ClusterError
from labkit.loadgen.routing.policies import Pick, policy
from labkit.loadgen.service import positions
from labkit.loadgen.service.metrics import Metrics
from labkit.loadgen.service.pool import CANNOT_CONNECT, Away, Full, Pool
from labkit.loadgen.service.spec import ServedNode, ServiceSpec
from labkit.loadgen.service.timing import Timing

_TIME_CURES = (
    asyncpg.CannotConnectNowError,  # it starts, or stops
    asyncpg.PostgresConnectionError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,  # its role is not the one that `target_session_attrs` asks for
    OSError,
)
_LOOK_S = 1.0  # how often a name that does not resolve is looked up again


class NodePools:
    """A pool for each node, and the policy that picks among those that are there."""

    def __init__(self, spec: ServiceSpec, statements: Sequence[str], metrics: Metrics) -> None:
        self._spec, self._statements, self._metrics = spec, statements, metrics
        self.pools: list[Pool] = []
        self._there: list[Pool] = []
        self._positions: dict[Pool, int] = {}
        self._pick: Pick = int
        self._tending: list[asyncio.Task[None]] = []

    async def open(self) -> None:
        """Open every pool. A node that is away is tried again and again, if another one answers.

        Raises ClusterError if none answers, or if one refuses for a reason that time does not cure.
        """
        self.pools = [self._pool(node) for node in self._spec.nodes]
        said = await asyncio.gather(*(pool.open() for pool in self.pools), return_exceptions=True)
        refused = {}
        for pool, error in zip(self.pools, said, strict=True):
            if isinstance(error, BaseException):
                if not isinstance(error, CANNOT_CONNECT):
                    raise error
                refused[pool] = error
        lasting = {pool: error for pool, error in refused.items() if not isinstance(error, _TIME_CURES)}
        if lasting or len(refused) == len(self.pools):
            await self.close()
            raise _refusal(lasting or refused)
        self._tending = [asyncio.create_task(self._tend(pool)) for pool in self.pools]

    def open_as_they_come(self) -> None:
        """Serve from every node that answers, now or later: servers and their service may start together.

        A node whose name does not resolve does not exist yet, and gets its pool when it does.
        """
        self._tending = [asyncio.create_task(self._tend_once_there(node)) for node in self._spec.nodes]

    async def close(self) -> None:
        for task in self._tending:
            task.cancel()
        await asyncio.gather(*self._tending, return_exceptions=True)
        await asyncio.gather(*(pool.close() for pool in self.pools))

    async def read(self, statement: str, *arguments: object, timing: Timing) -> list[Any]:
        """The rows of a statement, from the node whose turn it is; asked once more, of another node if there is one, if
        that gives no answer. Raises Away."""
        first = self._next()
        try:
            return await first.ask(statement, *arguments, timing=timing)
        except Away as error:
            second = self._next(first)
            if second is first and isinstance(error, Full):
                raise
            return await second.ask(statement, *arguments, timing=timing)

    async def _tend_once_there(self, node: ServedNode) -> None:
        host = str(conninfo_to_dict(node.conninfo).get("host") or "localhost")
        while not await _resolves(host):
            await asyncio.sleep(_LOOK_S)
        pool = self._pool(node)
        self.pools.append(pool)
        self.pools.sort(key=lambda each: each.name)
        await self._tend(pool)

    async def _tend(self, pool: Pool) -> None:
        """Keep checking a pool and, where lag counts, its node's position."""
        looks = [pool.tend()]
        if self._spec.max_lag_bytes is not None:
            looks.append(positions.follow(pool.dsn, partial(self._compare, pool)))
        await asyncio.gather(*looks)

    def _compare(self, pool: Pool, position: int) -> None:
        """Leave out the nodes that are too far behind those that answer."""
        assert self._spec.max_lag_bytes is not None
        self._positions[pool] = position
        known = {each: at for each, at in self._positions.items() if not each.away}
        newest, before = max(known.values(), default=0), [each for each in self.pools if each.behind]
        for each, at in known.items():
            each.behind = f"{count(newest - at, 'byte')} behind" if newest - at > self._spec.max_lag_bytes else ""
        if before != [each for each in self.pools if each.behind]:
            self._see_who_is_there()

    def _pool(self, node: ServedNode) -> Pool:
        return Pool(node, self._statements, self._spec, self._metrics, self._see_who_is_there)

    def _next(self, but: Pool | None = None) -> Pool:
        there = self._there
        if not there:
            raise Away("no node answers")
        picked = there[self._pick()]
        if picked is but and len(there) > 1:
            return there[there.index(picked) - 1]
        return picked

    def _see_who_is_there(self) -> None:
        answering = [pool for pool in self.pools if not pool.away]
        self._there = [pool for pool in answering if not pool.behind] or answering
        if self._there:
            self._pick = policy(self._spec.policy, self._there)


async def _resolves(host: str) -> bool:
    try:
        await asyncio.get_running_loop().getaddrinfo(host, None)
    except socket.gaierror:
        return False
    return True


def _refusal(errors: dict[Pool, BaseException]) -> ClusterError:
    """What the nodes said, in one message."""
    helps = []
    if any(isinstance(error, asyncpg.UndefinedTableError) for error in errors.values()):
        helps.append(advice("seed the users first"))
    if any(isinstance(error, asyncpg.TooManyConnectionsError) for error in errors.values()):
        helps += [advice("set a higher max_connections there"), advice("use fewer connections")]
    said = {pool.name: str(error) or type(error).__name__ for pool, error in errors.items()}
    if len(said) == 1:
        [(node, reason)] = said.items()
        return ClusterError(reason, node=node, remedy=helps)
    listed = "".join(f"\n  - {node}: {reason}" for node, reason in said.items())
    return ClusterError(f"no connection to {len(said)} nodes:{listed}", remedy=helps)
