"""A snapshot of the playground's cluster, which determines the buttons, status text and hints. Does no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from labkit.analysis.animation import LostOrDivergedRows, ReaderStats, WriterStats
from labkit.course.playground.shop_workload import WRITERS

_MAX_ORDERS_IN_FLIGHT = 150
"""A replica counts as caught up if it lacks at most this many orders.

Even a healthy replica lacks the orders whose WAL is still in flight. The limit allows for the longest network delay.
"""


@dataclass(frozen=True)
class ServerState:
    """The state of one server.

    Attributes:
        has_primary_role: whether the server is a primary, or would start as one.
        follows: the name of the server that its primary_conninfo points to.
        needs_rejoin: whether the server must be rewound or repointed before it can follow the primary.
        has: the number of acknowledged orders that the server has.
        lacks: the number of acknowledged orders that the server is missing.
        alone: in a split brain, the number of orders that this primary has and another primary lacks.
    """

    name: str
    state: Literal["up", "dead", "frozen", "starting"] = "starting"
    is_partitioned: bool = False
    has_primary_role: bool = False
    follows: str | None = None
    streams: bool = False
    needs_rejoin: bool = False
    timeline: int | None = None
    wal_lsn: int | None = None
    replayed_lsn: int | None = None
    pid: int | None = None
    has: int = 0
    lacks: int = 0
    alone: int = 0

    @property
    def is_reachable(self) -> bool:
        """Whether the server is up and the other servers can reach it."""
        return self.state == "up" and not self.is_partitioned

    @property
    def unreachable_reason(self) -> str:
        """Why the server is unreachable, worded to follow "pg1 is". Empty if it is reachable."""
        return self.state if self.state != "up" else "partitioned" if self.is_partitioned else ""


@dataclass(frozen=True)
class AuditResult:
    """The result of an audit, which looks up every acknowledged order on the primary.

    Attributes:
        after: the event that triggered the audit: a promotion, a restart of the primary or the end of a split brain.
        switches: the UI settings that were in effect when the previous primary last accepted orders.
        old_primary_died: whether the previous primary had died. Being killed by fencing does not count.
        lost: the number of missing orders, or None while the audit is running.
    """

    after: Literal["promotion", "restart", "split"]
    primary: str
    switches: Mapping[str, str]
    old_primary_died: bool = False
    took_s: float = 0.0
    lost: int | None = None
    listings: tuple[LostOrDivergedRows, ...] = ()


@dataclass(frozen=True)
class ClusterState:
    """The state of the cluster and its clients at one moment.

    Attributes:
        primaries: the current primaries, newest last. If there is no primary, the last server that was primary.
        audit: the result of the latest check for lost orders.
        audit_is_current: false once the user has acted on a server since that check began.
        is_table_full: whether the writers are paused because the orders table has reached its size limit.
        rejoining: the name of the server that is being rejoined as a replica.
        leaderless_s: how long the HA manager's leader lease has had no holder.
    """

    time_s: float
    servers: tuple[ServerState, ...]
    primaries: tuple[ServerState, ...]
    switches: Mapping[str, str]
    writers: WriterStats
    readers: ReaderStats
    manager: str = ""
    audit: AuditResult | None = None
    audit_is_current: bool = False
    listings: tuple[LostOrDivergedRows, ...] = ()
    is_table_full: bool = False
    rejoining: str = ""
    leaderless_s: float = 0.0

    def get_server(self, name: str) -> ServerState:
        return next(server for server in self.servers if server.name == name)

    @property
    def primary(self) -> ServerState:
        """The newest reachable primary or, if none is reachable, the newest primary."""
        return self.reachable_primaries[-1] if self.reachable_primaries else self.primaries[-1]

    @property
    def reachable_primaries(self) -> list[ServerState]:
        """The primaries that replicas can reach."""
        return [server for server in self.primaries if server.has_primary_role and server.is_reachable]

    @property
    def replicas(self) -> list[ServerState]:
        return [server for server in self.servers if server not in self.primaries]

    @property
    def is_split_brain(self) -> bool:
        return len(self.primaries) > 1

    @property
    def promotion_candidates(self) -> list[ServerState]:
        """The replicas that could be promoted now, starting with the one that would lose the fewest orders."""
        if self.reachable_primaries or self.is_split_brain or self.primary.state == "starting":
            return []
        reachable = [server for server in self.replicas if server.is_reachable]
        return sorted(reachable, key=lambda server: (server.lacks, -(server.timeline or 0), -(server.wal_lsn or 0)))

    @property
    def streaming_replicas(self) -> list[ServerState]:
        if not self.reachable_primaries:
            return []
        streaming = [server for server in self.replicas if server.streams and server.follows == self.primary.name]
        return [server for server in streaming if server.is_reachable and not server.needs_rejoin]

    @property
    def is_healthy(self) -> bool:
        """Whether writes are being committed, no node is rejoining, and both replicas are caught up."""
        caught_up = [server for server in self.streaming_replicas if server.lacks <= _MAX_ORDERS_IN_FLIGHT]
        return not self.rejoining and len(caught_up) == len(self.servers) - 1 and self.writers.per_s > 0

    @property
    def is_synchronous(self) -> bool:
        return self.switches["confirm"] != "primary"

    @property
    def all_commits_blocked(self) -> bool:
        """Whether the primary is up but every commit is blocked waiting for a synchronous replica."""
        unavailable = [bool(server.unreachable_reason or server.needs_rejoin) for server in self.replicas]
        needed_replica_is_down = any(unavailable) if self.switches["confirm"] == "first" else all(unavailable)
        lacks_replica = self.primary.is_partitioned or needed_replica_is_down
        return self.is_synchronous and lacks_replica and self.primary.state == "up" and self.writers.waiting == WRITERS
