"""Read policies with a memory: where a session reads next, given what it wrote and read before. Imports no server.

The memory is a token: an LSN that a replica must have replayed before it may answer. PostgreSQL says nothing of the
kind by itself, so the application asks for it and carries it along (a cookie, a header, a column of its session):

    after a commit              pg_current_wal_insert_lsn() on the primary, as a statement of its own: asked within the
                                transaction, it would lie before the end of the COMMIT record. Where the answer is lost,
                                as the primary dies in between, no replica is known to have the commit: only the
                                primary may answer, until it has given an LSN again
    with a read on the primary  the same function, in the same statement
    with a read on a replica    pg_last_wal_replay_lsn(), in the same statement. A commit can be seen a moment before
                                the replay counts it as done: other replicas must have come further than that
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, assert_never

from labkit._internal import names
from labkit._internal.names import ReadPolicy

UNKNOWN = 2**64 - 1
"""The token of a session that does not know how far a replica must have come: no replica reaches it."""
POLL_S = 0.001
"""The interval between two polls of a replica that is waited for."""


class Servers(Protocol):
    """The nodes, as far as a policy looks at them; each is known by its number."""

    @property
    def primary(self) -> int: ...

    @property
    def replicas(self) -> Sequence[int]:
        """Those that answer, as far as it is known."""
        ...

    async def has_replayed(self, replica: int, lsn: int) -> bool:
        """Whether its replay has reached this LSN; False also if it does not answer."""
        ...

    async def wait_for_lsn(self, replica: int, lsn: int, timeout_s: float) -> bool:
        """Have the server itself wait for that (PostgreSQL 19: WAIT FOR LSN); whether it got there in time."""
        ...


@dataclass(slots=True)
class Memory:
    """What a session remembers. `turn` is where its rounds begin, so that sessions do not walk in step."""

    turn: int = 0
    token: int = 0
    """The LSN that covers what it wrote, and what it read on a primary."""
    wrote_s: float = float("-inf")
    """When its last write was acknowledged, on the monotonic clock."""
    home: int | None = None
    """The replica that it read from last."""
    seen: int = 0
    """How far the replicas that it read from had come, an LSN."""

    def wrote(self, lsn: int) -> None:
        """A commit was acknowledged; `lsn` as asked for afterwards, UNKNOWN if that was not answered, 0 if the policy
        has no use for it."""
        self.wrote_s = time.monotonic()
        self.token = max(self.token, lsn)

    def read(self, node: int, lsn: int, *, on_primary: bool) -> None:
        """Note that a node has answered, and how far it had come."""
        if on_primary:
            self.token = lsn if self.token == UNKNOWN else max(self.token, lsn)
        else:
            self.home, self.seen = node, max(self.seen, lsn)

    def needs(self, replica: int) -> int:
        """How far a replica must have replayed to show this session nothing older than it knows.

        The one that it read from last has come so far, unless it crashed: then it may answer before it is there again.
        """
        return max(self.token, self.seen + (replica != self.home))


Route = Callable[[Memory], Awaitable[int]]
"""Gives the number of the node that answers the session's next read."""


def carries_tokens(policy: ReadPolicy) -> bool:
    """Whether sessions have to ask for LSNs, which costs a question after every write."""
    return policy in ("token-skip", "token-wait", "token-any", "wait-for-lsn")


def route(
    policy: ReadPolicy, servers: Servers, *, after_write_s: float = 1.0, wait_s: float = 0.1, poll_s: float = POLL_S
) -> Route:
    """How that policy picks the node for a read.

    after_write_s: of `primary-after-write`: how long a session reads from the primary after a write of its own.
    wait_s: of `token-wait` and `wait-for-lsn`: how long a replica is waited for, before the primary is asked.
    poll_s: of `token-wait`: the pause between two polls.
    """
    routes = _Routes(servers, after_write_s, wait_s, poll_s)
    match policy:
        case names.PRIMARY_ONLY:
            return routes.primary
        case "round-robin" | "remote-apply":
            return routes.all_in_turn
        case "sticky-replica":
            return routes.sticky
        case "primary-after-write":
            return routes.primary_after_write
        case "token-skip":
            return routes.skip
        case "token-wait":
            return routes.wait
        case "wait-for-lsn":
            return routes.server_waits
        case "token-any":
            return routes.any_replica
        case _:
            assert_never(policy)


class _Routes:
    def __init__(self, servers: Servers, after_write_s: float, wait_s: float, poll_s: float) -> None:
        self._servers, self._after_write_s, self._wait_s, self._poll_s = servers, after_write_s, wait_s, poll_s

    async def primary(self, memory: Memory) -> int:
        del memory
        return self._servers.primary

    async def all_in_turn(self, memory: Memory) -> int:
        return self._next(memory, (self._servers.primary, *self._servers.replicas))

    async def sticky(self, memory: Memory) -> int:
        """Its replica; another one from the moment that this one does not answer."""
        if memory.home is None or memory.home not in self._servers.replicas:
            return self._next(memory, self._servers.replicas)
        return memory.home

    async def primary_after_write(self, memory: Memory) -> int:
        if time.monotonic() - memory.wrote_s < self._after_write_s:
            return self._servers.primary
        return self._next(memory, self._servers.replicas)

    async def skip(self, memory: Memory) -> int:
        """Its replica, or the next one that has replayed the token; the primary if none has.

        To change replicas without need would cost a question each time: what the last one showed, the next may lack.
        """
        replicas = self._servers.replicas
        for replica in (await self.sticky(memory), *(self._next(memory, replicas) for _ in replicas)):
            if replica in replicas and await self._servers.has_replayed(replica, memory.needs(replica)):
                return replica
        return self._servers.primary

    async def wait(self, memory: Memory) -> int:
        """Its replica, once that has replayed the token. If it takes too long, the primary; then another replica."""
        replica, give_up = await self.sticky(memory), time.monotonic() + self._wait_s
        while replica in self._servers.replicas:
            if await self._servers.has_replayed(replica, memory.needs(replica)):
                return replica
            if time.monotonic() >= give_up:
                break
            await asyncio.sleep(self._poll_s)
        memory.home = None
        return self._servers.primary

    async def server_waits(self, memory: Memory) -> int:
        """Wait for its replica with one query instead of many."""
        replica = await self.sticky(memory)
        if replica in self._servers.replicas and await self._servers.wait_for_lsn(
            replica, memory.needs(replica), self._wait_s
        ):
            return replica
        memory.home = None
        return self._servers.primary

    async def any_replica(self, memory: Memory) -> int:
        """The mistake: one replica has replayed the token, and with that it is forgotten for all of them.

        GitLab's load balancing did so once (gitlab-org/gitlab, issue 413203).
        """
        replicas = self._servers.replicas
        if memory.token:
            for replica in replicas:
                if await self._servers.has_replayed(replica, memory.token):
                    memory.token = 0
                    break
            else:
                return self._servers.primary
        return self._next(memory, replicas)

    def _next(self, memory: Memory, nodes: Sequence[int]) -> int:
        """The session's next node in turn; the primary if there is none."""
        if not nodes:
            return self._servers.primary
        memory.turn += 1
        return nodes[memory.turn % len(nodes)]
