"""Session-aware read policies, which route a read by what the session has written and read before.

This module imports no database driver.

A session carries a token: an LSN that a replica must have replayed before it may serve the session. PostgreSQL does not
send such a token, so the application queries it and stores it (in a cookie, a header or a session column):

- After a commit, it calls pg_current_wal_insert_lsn() on the primary. This must be a separate statement: inside the
  transaction, the LSN would be before the end of the COMMIT record. If that query fails, no replica is known to have
  the commit. The session then reads from the primary, until a read there returns a new LSN.
- With a read on the primary, it calls the same function, in the same statement as the read.
- With a read on a replica, it calls pg_last_wal_replay_lsn() in the same statement. A commit becomes visible just
  before the replay LSN advances past it, so the read may have seen a commit beyond this LSN. Any other replica must
  therefore have replayed beyond this LSN, not just up to it.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, assert_never

from labkit._internal import names
from labkit._internal.names import ReadPolicy

UNKNOWN_LSN = 2**64 - 1
"""Stands for a commit LSN that could not be queried. No replica reaches it, so the session reads on the primary."""
POLL_S = 0.001
"""The interval at which a replica's replay LSN is polled while a session waits for it."""


class ClusterView(Protocol):
    """The view of the cluster that a read policy needs. Nodes are identified by index."""

    @property
    def primary(self) -> int: ...

    @property
    def replicas(self) -> Sequence[int]:
        """The replicas that are believed to be up."""
        ...

    async def has_replayed(self, replica: int, lsn: int) -> bool:
        """Return whether the replica has replayed up to `lsn`. Return False if it does not respond."""
        ...

    async def wait_for_lsn(self, replica: int, lsn: int, timeout_s: float) -> bool:
        """Wait on the server for `lsn` (PostgreSQL 19: WAIT FOR LSN). Return whether it was replayed in time."""
        ...


@dataclass(slots=True)
class SessionState:
    """The routing state of one session."""

    round_robin_counter: int = 0
    """The position in the round-robin order. Sessions start at different values, to avoid picking in lockstep."""
    token: int = 0
    """The LSN up to which a replica must replay to have everything that the session wrote or saw on a primary."""
    last_write_s: float = float("-inf")
    """The time at which the session's last write was acknowledged, on the monotonic clock."""
    last_replica: int | None = None
    """The replica that the session last read from, if any. Set it to None to make the session pick another replica."""
    highest_replay_lsn: int = 0
    """The highest replay LSN that the session has seen on a replica."""

    def record_write(self, lsn: int) -> None:
        """Record an acknowledged commit.

        `lsn` is the LSN queried after the commit: UNKNOWN_LSN if that query failed, 0 if the policy uses no tokens.
        """
        self.last_write_s = time.monotonic()
        self.token = max(self.token, lsn)

    def record_read(self, node: int, lsn: int, *, on_primary: bool) -> None:
        """Record that `node` served a read. `lsn` is the node's WAL position at the time of the read."""
        if on_primary:
            self.token = lsn if self.token == UNKNOWN_LSN else max(self.token, lsn)
        else:
            self.last_replica, self.highest_replay_lsn = node, max(self.highest_replay_lsn, lsn)

    def required_lsn(self, replica: int) -> int:
        """Return the LSN that a replica must have replayed so that this session's reads stay monotonic.

        Even the replica that served the session's last read must be checked against this LSN. After a crash, it may
        accept queries before it has replayed that far again.
        """
        return max(self.token, self.highest_replay_lsn + (replica != self.last_replica))


ReadRouter = Callable[[SessionState], Awaitable[int]]
"""A coroutine function that returns the index of the node for the session's next read."""


def uses_lsn_tokens(policy: ReadPolicy) -> bool:
    """Return whether the read policy tracks each session's commit LSN, which costs an extra query after every write."""
    return policy in ("token-skip", "token-wait", "token-any", "wait-for-lsn")


def make_read_router(
    policy: ReadPolicy, servers: ClusterView, *, after_write_s: float = 1.0, wait_s: float = 0.1, poll_s: float = POLL_S
) -> ReadRouter:
    """Return the router that implements a read policy.

    after_write_s: for `primary-after-write`, how long a session reads from the primary after its own write.
    wait_s: for `token-wait` and `wait-for-lsn`, how long to wait for a replica before falling back to the primary.
    poll_s: for `token-wait`, the interval between polls.
    """
    routers = _ReadPolicyRouters(servers, after_write_s, wait_s, poll_s)
    match policy:
        case names.PRIMARY_ONLY:
            return routers.pick_primary
        case "round-robin" | "remote-apply":
            return routers.pick_round_robin
        case "sticky-replica":
            return routers.pick_sticky_replica
        case "primary-after-write":
            return routers.pick_primary_after_write
        case "token-skip":
            return routers.pick_caught_up_replica
        case "token-wait":
            return routers.poll_for_token
        case "wait-for-lsn":
            return routers.wait_for_token_on_server
        case "token-any":
            return routers.pick_after_any_replica_replayed
        case _:
            assert_never(policy)


class _ReadPolicyRouters:
    def __init__(self, servers: ClusterView, after_write_s: float, wait_s: float, poll_s: float) -> None:
        self._servers, self._after_write_s, self._wait_s, self._poll_s = servers, after_write_s, wait_s, poll_s

    async def pick_primary(self, _session: SessionState) -> int:
        return self._servers.primary

    async def pick_round_robin(self, session: SessionState) -> int:
        return self._pick_next_node(session, (self._servers.primary, *self._servers.replicas))

    async def pick_sticky_replica(self, session: SessionState) -> int:
        """Keep the session on its replica, and switch only when that replica is down."""
        if session.last_replica is None or session.last_replica not in self._servers.replicas:
            return self._pick_next_node(session, self._servers.replicas)
        return session.last_replica

    async def pick_primary_after_write(self, session: SessionState) -> int:
        if time.monotonic() - session.last_write_s < self._after_write_s:
            return self._servers.primary
        return self._pick_next_node(session, self._servers.replicas)

    async def pick_caught_up_replica(self, session: SessionState) -> int:
        """Pick a replica that has replayed up to the LSN that the session requires, or else the primary.

        The session's current replica is tried first. Switching costs a query for the other replica's replay LSN,
        because that replica may lack rows that the session has already read.
        """
        replicas = self._servers.replicas
        for replica in (
            await self.pick_sticky_replica(session),
            *(self._pick_next_node(session, replicas) for _ in replicas),
        ):
            if replica in replicas and await self._servers.has_replayed(replica, session.required_lsn(replica)):
                return replica
        return self._servers.primary

    async def poll_for_token(self, session: SessionState) -> int:
        """Poll the session's replica until it has replayed up to the LSN that the session requires.

        After a timeout, use the primary for this read and another replica for the next.
        """
        replica, deadline = await self.pick_sticky_replica(session), time.monotonic() + self._wait_s
        while replica in self._servers.replicas:
            if await self._servers.has_replayed(replica, session.required_lsn(replica)):
                return replica
            if time.monotonic() >= deadline:
                break
            await asyncio.sleep(self._poll_s)
        session.last_replica = None
        return self._servers.primary

    async def wait_for_token_on_server(self, session: SessionState) -> int:
        """Wait for the session's replica with a single WAIT FOR LSN instead of polling."""
        replica = await self.pick_sticky_replica(session)
        if replica in self._servers.replicas and await self._servers.wait_for_lsn(
            replica, session.required_lsn(replica), self._wait_s
        ):
            return replica
        session.last_replica = None
        return self._servers.primary

    async def pick_after_any_replica_replayed(self, session: SessionState) -> int:
        """Pick any replica once one of them has replayed the session's write. Deliberately wrong: others may lag.

        GitLab's load balancer once had this bug (gitlab-org/gitlab, issue 413203).
        """
        replicas = self._servers.replicas
        if session.token:
            for replica in replicas:
                if await self._servers.has_replayed(replica, session.token):
                    session.token = 0
                    break
            else:
                return self._servers.primary
        return self._pick_next_node(session, replicas)

    def _pick_next_node(self, session: SessionState, nodes: Sequence[int]) -> int:
        """Return the session's next node in round-robin order, or the primary if `nodes` is empty."""
        if not nodes:
            return self._servers.primary
        session.round_robin_counter += 1
        return nodes[session.round_robin_counter % len(nodes)]
