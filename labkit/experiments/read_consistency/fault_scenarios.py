"""The faults that read-consistency injects while sessions read, and the repair of the cluster afterwards."""

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import assert_never

import psycopg

from labkit._internal.faults import READ_SCENARIOS
from labkit._internal.names import ReadScenario
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import fault_injection, sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.operation_events import time_effect
from labkit.clusters.waiting import wait_until
from labkit.failover import FailoverSteps, Policy, rejoining
from labkit.managers.failure_detector import FailureDetector
from labkit.results.schema import FaultInterval

DEADLINE_S = 60.0
_CONFLICT_TABLE = "labkit_held"
_STANDBY_DELAY_SETTING = "max_standby_streaming_delay"


@dataclass
class FaultScenario:
    """Injects one kind of fault into a cluster while the sessions are running, and repairs the cluster afterwards.

    `now_ns()` returns the time on the run's clock. After a failover, `on_new_primary(node)` is called to redirect the
    sessions to the new primary.
    """

    kind: ReadScenario
    cluster: Cluster
    now_ns: Callable[[], int]
    on_new_primary: Callable[[Node], None]
    disturbances: list[FaultInterval] = field(default_factory=list)
    promoted: Node | None = None
    promoted_ns: int | None = None
    """The time at which the sessions were redirected to the promoted node, on the run's clock."""
    _failed_primary: Node | None = None
    _replication: SyncReplicationSetting | None = None

    def run(self, duration_s: float) -> None:
        """Block for `duration_s` seconds, with the fault active from 25 % to 75 % of that time.

        Raises ClusterError, WaitTimeout.
        """
        if self.kind == "steady":
            time.sleep(duration_s)  # No fault is injected: just let the sessions run for the block's duration.
            return
        # Looking up the roles is slow, so do it before the timed part begins.
        primary, replica = self.cluster.primary(), self.cluster.replicas()[-1]
        time.sleep(duration_s / 4)
        ends = time.monotonic() + duration_s / 2
        fault = READ_SCENARIOS[self.kind].does
        match self.kind:
            case "replica-behind":
                self._pause_wal_receiver(replica, primary, duration_s / 2)
            case "replay-held":
                self._block_replay(replica, primary, duration_s / 2)
            case "replica-dies":
                with self._record_disturbance("replica killed", replica), fault_injection.hold_fault(replica, fault):
                    time.sleep(duration_s / 2)
            case "failover":
                self._fail_over(primary, fault)
            case _:
                assert_never(self.kind)
        time.sleep(max(0.0, ends - time.monotonic()) + duration_s / 4)

    def repair(self) -> None:
        """Rejoin a failed primary and wait until all replicas have caught up. Call this after the sessions have ended.

        Raises ClusterError, WaitTimeout.
        """
        if self._failed_primary is not None and self.promoted is not None:
            rejoining.rejoin(self.cluster, self._failed_primary, self.promoted, self._replication, DEADLINE_S)
        if self.kind != "steady":
            self.cluster.wait_streaming(DEADLINE_S)
            self.cluster.wait_for_catchup(DEADLINE_S)

    @contextlib.contextmanager
    def _record_disturbance(self, cause: str, node: Node) -> Iterator[None]:
        with time_effect() as effect:
            epoch_ns = effect.at_ns - self.now_ns()  # Until a mark is set, `at_ns` is the block's beginning.
            yield
        from_ns = effect.at_ns - epoch_ns
        self.disturbances.append(FaultInterval(cause=cause, node=node.name, from_ns=from_ns, to_ns=self.now_ns()))

    def _pause_wal_receiver(self, replica: Node, primary: Node, duration_s: float) -> None:
        """Stop the replica from receiving WAL for `duration_s` seconds, while it keeps serving reads."""
        with self._record_disturbance("no WAL received", replica):
            try:
                fault_injection.stop_wal_receiver(replica, DEADLINE_S)
                time.sleep(duration_s)
            finally:
                with replica.session() as connection:
                    replica._repoint_without_waiting(primary, connection)
                    replica._wait_following(primary, connection, DEADLINE_S)

    def _block_replay(self, replica: Node, primary: Node, duration_s: float) -> None:
        """Block WAL replay on the replica with a lock conflict.

        A query on the replica reads a table that the primary then locks. Replay waits for that query until
        max_standby_streaming_delay cancels it.
        """
        with primary.session() as writer:
            writer.execute("SET synchronous_commit = local")
            writer.execute(f"CREATE TABLE IF NOT EXISTS {_CONFLICT_TABLE} ()")
        replica.configure({_STANDBY_DELAY_SETTING: f"{round(duration_s * 1000)}ms"})
        try:
            with replica.connect(autocommit=False) as reader, primary.session() as writer:
                wait_until(lambda: _has_conflict_table(replica), DEADLINE_S, f"the table {_CONFLICT_TABLE}", replica)
                reader.execute(f"SELECT FROM {_CONFLICT_TABLE}")
                with self._record_disturbance("replay held by a query", replica):
                    writer.execute("SET synchronous_commit = local")
                    with writer.transaction():
                        writer.execute(f"LOCK TABLE {_CONFLICT_TABLE} IN ACCESS EXCLUSIVE MODE")
                    wait_until(
                        lambda: _is_cancelled(reader), duration_s + DEADLINE_S, "the query to be cancelled", replica
                    )
        finally:
            replica.configure({_STANDBY_DELAY_SETTING: None})
            with primary.session() as writer:
                writer.execute("SET synchronous_commit = local")
                writer.execute(f"DROP TABLE IF EXISTS {_CONFLICT_TABLE}")

    def _fail_over(self, old_primary: Node, fault: str) -> None:
        """Fail the primary, and promote a replica with the built-in failover."""
        self._failed_primary = old_primary
        with (
            self._record_disturbance("primary killed", old_primary),
            FailureDetector(old_primary, self.cluster.replicas()) as detector,
        ):
            self._replication = detector.replication
            fault_injection.inject_fault(old_primary, fault)
            detector.wait_for_failure(DEADLINE_S)
            steps = FailoverSteps(
                self.cluster, old_primary, Policy(accept_data_loss=True), quiet=True, **detector.take_last_state()
            )
            with contextlib.closing(steps):
                self.promoted = steps.run(self._redirect_sessions)

    def _redirect_sessions(self, new: Node) -> None:
        self.promoted_ns = self.now_ns()
        self.on_new_primary(new)


def _has_conflict_table(replica: Node) -> bool:
    with replica.session() as connection:
        return connection.execute("SELECT to_regclass(%s)", [_CONFLICT_TABLE]).fetchone() != (None,)


def _is_cancelled(reader: sql.Connection) -> bool:
    """Return whether the server has cancelled the reader's open transaction or terminated its session."""
    try:
        reader.execute("SELECT 1")
    except psycopg.Error:
        return True
    return False
