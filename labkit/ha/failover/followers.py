"""The other replicas once one is promoted: who can follow it, and who is left behind so that no commit waits for it.

Why a replica is left behind, and what helps, is a ClusterError that is not raised.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence

from labkit._internal.remedies import Remedy
from labkit.clusters import conflicts, history, sql, standstill
from labkit.clusters.cluster import Cluster
from labkit.clusters.following import beyond, starved
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout
from labkit.ha.failover import strays
from labkit.ha.failover.answering import STATEMENTS_S, within
from labkit.ha.failover.rules import SurveyedReplica
from labkit.ha.failover.survivors import DELAY, is_delayed

_SHORT_QUERY_S = 1.0
"""A replica is not left behind for a recovery conflict that ends within this time."""


class Followers:
    """Over the failover's `sessions`. A replica may die or hang at any moment: it is then left behind."""

    def __init__(self, cluster: Cluster, sessions: Mapping[str, sql.Connection]) -> None:
        self._cluster, self._sessions = cluster, sessions
        self._all: list[str] = []
        self._unable: set[str] = set()
        """Those that only a rejoin brings back."""
        self.left_behind: dict[str, ClusterError] = {}

    @property
    def counted(self) -> list[str]:
        """The replicas that commits can wait for."""
        return [name for name in self._all if name not in self.left_behind]

    def reasons(self) -> dict[str, str]:
        return {name: str(error) for name, error in self.left_behind.items()}

    def sort_out(self, survivors: Sequence[SurveyedReplica], new: Node) -> None:
        """Leave behind the replicas that cannot follow `new` as they are."""
        there = [s for s in survivors if s.answers and s.name != new.name]
        self._all, source = [s.name for s in there], self._sessions[new.name]
        self.left_behind.clear()
        self._unable.clear()
        for survivor in there:
            with self._asking(survivor.name, new) as (node, session):
                if why := never(self._cluster, survivor, session, new, source):
                    self._unable.add(survivor.name)
                    raise why
                if why := held_up(node, session, new, source):
                    raise why
                if (survivor.replayed or 0) < survivor.has and (why := _lasting_conflict(node, session)):
                    raise why

    def repoint(self, new: Node, deadline_s: float) -> None:
        """Tell all that can to follow `new`, and wait for those that are counted until they stream."""
        source = self._sessions[new.name]
        # One with other WAL would report how far its own goes, and so confirm commits that it never gets.
        apart = {*strays.noted(self._cluster), *self._unable}
        for name in [*self.counted, *(name for name in self._all if name in self.left_behind.keys() - apart)]:
            with self._asking(name, new) as (node, session):
                node.follow(new, session, source)
        give_up = time.monotonic() + deadline_s
        for name in self.counted:
            left_s = max(1.0, give_up - time.monotonic())  # also if another has used up the time
            with self._asking(name, new, left_s) as (node, session):
                node.wait_following(new, session, left_s, source)

    @contextlib.contextmanager
    def _asking(self, name: str, new: Node, wait_s: float = 0.0) -> Iterator[tuple[Node, sql.Connection]]:
        """What goes wrong leaves this replica behind, unless it is `new` that has failed."""
        session = self._sessions[name]
        try:
            with within(wait_s + STATEMENTS_S, {name: session}):
                yield self._cluster.node(name), session
        except ClusterError as error:
            if self._sessions[new.name].broken:
                error.node = new.name
                raise
            error.node = name
            error.remedies = error.remedies or (self._cluster.remedy("rejoin", "brings it back", node=name),)
            self.left_behind.setdefault(name, error)


def never(
    cluster: Cluster, replica: SurveyedReplica, session: sql.Connection, new: Node, source: sql.Connection
) -> ClusterError | None:
    """Why it needs a rejoin to follow `new`: it has other WAL, or too little; `source` is a connection to `new`."""
    shared = 0 if replica.name in strays.noted(cluster) else history.shared_until(source, session)
    if problem := beyond(replica.replayed or 0, shared, new.name):
        helps = cluster.remedy("rejoin", "takes them back", node=replica.name)
        return ClusterError(problem, node=replica.name, remedy=helps)
    if not replica.may_have_more and replica.has < sql.oldest_wal(source):
        return ClusterError(starved(replica.has, new.name), node=replica.name)
    return None


def held_up(node: Node, session: sql.Connection, new: Node, source: sql.Connection) -> ClusterError | None:
    """Why it will not apply at once what `new` sends; None if it will."""
    paused, lacks = sql.replay_paused(session), standstill.lower_than(source, session)
    if paused or lacks:
        lacks = standstill.too_low(node.control, session) | lacks
        helps = standstill.ends_with(lacks, f"lets it follow {new.name}", node.name)
        return ClusterError(standstill.why(lacks), node=node.name, remedy=helps)
    if is_delayed(session):
        told = f"ALTER SYSTEM SET {DELAY} = 0; SELECT pg_reload_conf()"
        return ClusterError(
            f"it applies commits later than it receives them ({DELAY}), and follows once it has applied what it has",
            node=node.name,
            remedy=Remedy("sql", "has it follow at once", statement=told),
        )
    return None


def _lasting_conflict(node: Node, session: sql.Connection) -> ClusterError | None:
    """Name the sessions that keep blocking replay: until they end, the replica starts no WAL receiver."""
    with contextlib.suppress(WaitTimeout):
        wait_until(lambda: conflicts.blocked_replay(session, node.name) is None, _SHORT_QUERY_S, "replay to continue")
        return None
    return conflicts.blocked_replay(session, node.name)
