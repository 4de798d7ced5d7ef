"""What happens to a cluster while sessions read from it, and how it is whole again afterwards."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import assert_never

import psycopg

from labkit._internal.names import ReadScenario
from labkit._internal.replication import Replication
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.ha.failover import FailoverSteps, Policy, faults, rejoining
from labkit.ha.failover.watching import Watch
from labkit.results.schema import Disturbance

DEADLINE_S = 60.0
_HELD = "labkit_held"
_EXPOSED = "max_standby_streaming_delay"


@dataclass
class Scenario:
    """One scenario on a cluster. `now_ns` is the run's clock, `follow` sends the sessions to a new primary.

    `play` takes so many seconds, the middle half of them disturbed; `repair` makes the cluster whole again, once the
    sessions have ended.
    """

    kind: ReadScenario
    cluster: Cluster
    now_ns: Callable[[], int]
    follow: Callable[[Node], None]
    disturbances: list[Disturbance] = field(default_factory=list)
    promoted: Node | None = None
    promoted_ns: int | None = None
    """When the sessions were sent there, on the run's clock."""
    _lost: Node | None = None
    _replication: Replication | None = None

    def play(self, duration_s: float) -> None:
        """Raises ClusterError, WaitTimeout."""
        if self.kind == "steady":
            time.sleep(duration_s)  # how long is a parameter, not a guess
            return
        primary, replica = self.cluster.primary(), self.cluster.replicas()[-1]  # to ask them takes a while
        time.sleep(duration_s / 4)
        ends = time.monotonic() + duration_s / 2
        match self.kind:
            case "replica-behind":
                self._hold_back(replica, primary, duration_s / 2)
            case "replay-held":
                self._hold_replay(replica, primary, duration_s / 2)
            case "replica-dies":
                self._kill(replica, duration_s / 2)
            case "failover":
                self._fail_over(primary)
            case _:
                assert_never(self.kind)
        time.sleep(max(0.0, ends - time.monotonic()) + duration_s / 4)

    def repair(self) -> None:
        """Raises ClusterError, WaitTimeout."""
        if self._lost is not None and self.promoted is not None:
            rejoining.rejoin(self.cluster, self._lost, self.promoted, self._replication, DEADLINE_S)
        if self.kind != "steady":
            self.cluster.wait_streaming(DEADLINE_S)
            self.cluster.wait_for_catchup(DEADLINE_S)

    @contextlib.contextmanager
    def _noted(self, cause: str, node: Node) -> Iterator[None]:
        from_ns = self.now_ns()
        yield
        self.disturbances.append(Disturbance(cause=cause, node=node.name, from_ns=from_ns, to_ns=self.now_ns()))

    def _hold_back(self, replica: Node, primary: Node, held_s: float) -> None:
        """It receives nothing, and goes on answering with what it has."""
        with self._noted("no WAL received", replica):
            try:
                faults.stop_receiving(replica, DEADLINE_S)
                time.sleep(held_s)
            finally:
                with replica.session() as connection:
                    replica.follow(primary, connection)
                    replica.wait_following(primary, connection, DEADLINE_S)

    def _hold_replay(self, replica: Node, primary: Node, held_s: float) -> None:
        """A query reads a table that the primary then locks: replay waits for it, no longer than the setting says."""
        with primary.session() as writer:
            writer.execute("SET synchronous_commit = local")
            writer.execute(f"CREATE TABLE IF NOT EXISTS {_HELD} ()")
        replica.configure({_EXPOSED: f"{round(held_s * 1000)}ms"})
        try:
            with replica.connect(autocommit=False) as reader, primary.session() as writer:
                wait_until(lambda: _there(replica), DEADLINE_S, f"the table {_HELD}", replica)
                reader.execute(f"SELECT FROM {_HELD}")
                with self._noted("replay held by a query", replica):
                    writer.execute("SET synchronous_commit = local")
                    with writer.transaction():
                        writer.execute(f"LOCK TABLE {_HELD} IN ACCESS EXCLUSIVE MODE")
                    wait_until(lambda: _is_ended(reader), held_s + DEADLINE_S, "the query to be cancelled", replica)
        finally:
            replica.configure({_EXPOSED: None})
            with primary.session() as writer:
                writer.execute("SET synchronous_commit = local")
                writer.execute(f"DROP TABLE IF EXISTS {_HELD}")

    def _kill(self, replica: Node, away_s: float) -> None:
        with self._noted("replica killed", replica):
            try:
                faults.inject(replica, "kill")
                time.sleep(away_s)
            finally:
                replica.control.start()
                replica.wait_ready(DEADLINE_S)

    def _fail_over(self, old: Node) -> None:
        """The primary is killed, and a replica promoted by labkit's own steps."""
        self._lost = old
        with self._noted("primary killed", old), Watch(old, self.cluster.replicas()) as watch:
            self._replication = watch.replication
            faults.inject(old, "kill")
            watch.wait_for_failure(DEADLINE_S)
            steps = FailoverSteps(
                self.cluster,
                old,
                Policy(accept_data_loss=True),
                primary_lsn=watch.primary_lsn,
                replication=watch.replication,
                timeline=watch.timeline,
                sessions=watch.take_sessions(),
            )
            with contextlib.closing(steps):
                self.promoted = steps.run(self._follow)

    def _follow(self, new: Node) -> None:
        self.promoted_ns = self.now_ns()
        self.follow(new)


def _there(replica: Node) -> bool:
    with replica.session() as connection:
        return connection.execute("SELECT to_regclass(%s)", [_HELD]).fetchone() != (None,)


def _is_ended(reader: sql.Connection) -> bool:
    """Whether the server has ended the transaction, or the whole session, that it keeps open."""
    try:
        reader.execute("SELECT 1")
    except psycopg.Error:
        return True
    return False
