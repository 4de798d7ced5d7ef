"""The runner of `streaming-replication`. Each step acts on a running cluster and records its observations as events."""

import contextlib
import threading
import time
from collections.abc import Iterator, Mapping
from typing import Any

import psycopg
from psycopg.errors import Diagnostic
from psycopg.sql import SQL, Literal

from labkit._internal.lsn import parse_lsn
from labkit._internal.number_formatting import MIB, format_quantity
from labkit._internal.progress import show_step_in_notebook
from labkit._internal.sync_replication_setting import SyncCommitLevel
from labkit.clusters import providers, sql
from labkit.clusters.capabilities import SupportsReplicaRebuild
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.queries import table_ownership
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.experiments.streaming_replication.parameters import StreamingReplication
from labkit.kit.measuring.metrics_sampling import sample_host_cpu
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.measuring.run_setup import open_run_and_cluster
from labkit.results.schema import StreamingReplicationBlock
from labkit.results.schema.events import (
    CommitLatencies,
    CommitVisibilityDelays,
    LagSample,
    NodeSnapshot,
    RecoveryConflict,
    ReplicaRebuilt,
    ReplicationSnapshot,
    SlotLost,
    SlotSample,
    SlotSnapshot,
)
from labkit.results.store import Run

DEADLINE_S = 60.0
SAMPLE_INTERVAL_S = 0.05
MAX_WAL_SWITCHES = 400
_SLOT_SQL = """
SELECT wal_status, safe_wal_size, pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)::bigint AS retained_bytes
FROM pg_replication_slots WHERE slot_name = %s"""
_MISSING_WAL_PHRASES = ("can no longer", "been removed", "been invalidated")


def streaming_replication(parameters: StreamingReplication) -> Run:
    """Run the streaming replication experiment and return the run. Server settings that it changes are restored.

    With `run_id`, return the recorded run instead. Raises LabkitError, and then marks the run as failed.
    """
    p = parameters
    if p.run_id:
        return open_recorded_run(p)
    with open_run_and_cluster(p, controls_replication=True) as (run, cluster):
        run.update(planned=dict.fromkeys(p.levels, 1))
        with cluster.primary().session() as connection:
            table_ownership.check_replaceable(connection, "replication_lesson")
            connection.execute("DROP TABLE IF EXISTS replication_lesson")
            connection.execute("CREATE TABLE replication_lesson (id bigint PRIMARY KEY, filling text NOT NULL)")
        cluster.wait_for_catchup(DEADLINE_S)
        _record_topology(run, cluster, "before")
        with show_step_in_notebook("sampling WAL positions under write load", about_s=p.write_load_s + 1):
            _record_wal_positions(run, cluster, p.write_load_s)
        about_s = len(p.levels) * (0.5 + p.commits * p.interval_ms / 1e3)
        with (
            sample_host_cpu(run, cluster),
            show_step_in_notebook("committing rows, and reading them on the replicas", about_s=about_s),
        ):
            for number, level in enumerate(p.levels):
                _measure_row_visibility_delay(run, cluster, p, number, level)
        with show_step_in_notebook("running a long query on a replica", about_s=2):
            _provoke_recovery_conflict(run, cluster)
        with show_step_in_notebook("stopping a replica until its slot is lost, then rebuilding it", about_s=5):
            _invalidate_slot_and_rebuild_replica(run, cluster, p)
        _record_topology(run, cluster, "after")
        run.set_status("measured")
    return run


def _record_topology(run: Run, cluster: Cluster, when: str) -> None:
    """Record each node's role and WAL position, and the rows of pg_stat_replication and pg_replication_slots."""
    for node in cluster.nodes:
        position = node.lsn()
        run.record_event(NodeSnapshot(when=when, node=node.name, role=position.role, position=str(position)))
    for row in cluster._read_pg_stat_replication():
        columns = {name: row[name] for name in ("application_name", "state", "sync_state")}
        run.record_event(ReplicationSnapshot(when=when, **columns))
    with cluster.primary().session() as connection:
        rows = connection.execute(
            "SELECT slot_name, active, wal_status FROM pg_replication_slots ORDER BY 1"
        ).fetchall()
    for slot, active, status in rows:
        run.record_event(SlotSnapshot(when=when, slot=slot, active=active, wal_status=status))


def _record_wal_positions(run: Run, cluster: Cluster, load_s: float) -> None:
    """Write for `load_s`, and record every 50 ms how far each replica's WAL positions are behind the primary."""
    primary = cluster.primary()
    stop = threading.Event()
    writer = threading.Thread(target=_write_until_stopped, args=(primary, stop), daemon=True)
    begun = time.monotonic()
    with primary.session() as connection:
        writer.start()
        # Keep sampling for one second after the load, to show how the replicas catch up.
        while (elapsed := time.monotonic() - begun) < load_s + 1:
            if elapsed >= load_s:
                stop.set()
            position = sql.read_wal_position(connection)
            primary_lsn = position.written or 0
            for row in sql.read_pg_stat_replication(connection):
                behind: dict[str, Any] = {
                    f"{name}_behind_bytes": primary_lsn - parse_lsn(row[f"{name}_lsn"])
                    for name in ("sent", "write", "flush", "replay")
                    if row[f"{name}_lsn"]
                }
                lags = {name: row[name] for name in ("write_lag_s", "flush_lag_s", "replay_lag_s")}
                node, loaded = row["application_name"], not stop.is_set()
                run.record_event(
                    LagSample(second=elapsed, node=node, wal_bytes=primary_lsn, loaded=loaded, **behind, **lags)
                )
            time.sleep(SAMPLE_INTERVAL_S)
    writer.join(DEADLINE_S)
    cluster.wait_for_catchup(DEADLINE_S)


def _write_until_stopped(primary: Node, stop: threading.Event) -> None:
    with primary.connect() as connection:
        # Do not wait for the disk, so that the primary can get ahead of its replicas.
        connection.execute("SET synchronous_commit = off")
        first = 1
        while not stop.is_set():
            connection.execute(
                "INSERT INTO replication_lesson SELECT i, repeat('x', 500) FROM generate_series(%s::bigint, %s) i",
                (first, first + 499),
            )
            first += 500


def _measure_row_visibility_delay(
    run: Run, cluster: Cluster, p: StreamingReplication, number: int, level: SyncCommitLevel
) -> None:
    """Commit rows one by one, and record how long after its acknowledgement each row appears on each replica."""
    primary = cluster.primary()
    replicas = [node for node in cluster.nodes if node is not primary]
    names = ", ".join(node.name for node in replicas)
    with (
        _apply_temporary_settings(primary, {"synchronous_standby_names": f"FIRST 1 ({names})"}),
        primary.session() as connection,
    ):
        _wait_until_replica_is_synchronous(cluster, replicas[0])
        connection.execute("TRUNCATE replication_lesson")
        cluster.wait_for_catchup(DEADLINE_S)
        pollers = [_VisibilityPoller(node, p.commits) for node in replicas]
        connection.execute(SQL("SET synchronous_commit = {}").format(Literal(level)))
        sent_ns, acknowledged_ns = [], []
        from_ns = run.now_ns()
        for i in range(1, p.commits + 1):
            sent_ns.append(time.monotonic_ns())
            connection.execute("INSERT INTO replication_lesson VALUES (%s, 'x')", (i,))
            acknowledged_ns.append(time.monotonic_ns())
            time.sleep(p.interval_ms / 1000)
        to_ns = run.now_ns()
        for poller in pollers:
            poller.join()
    latency_ms = [(done - begun) / 1e6 for begun, done in zip(sent_ns, acknowledged_ns, strict=True)]
    seconds = (to_ns - from_ns) / 1e9
    run.record_event(CommitLatencies(level=level, synchronous=replicas[0].name, latency_ms=latency_ms, seconds=seconds))
    for poller in pollers:
        run.record_event(
            CommitVisibilityDelays(
                level=level,
                node=poller.node.name,
                stale_ms=[(poller.first_seen_ns[i] - done) / 1e6 for i, done in enumerate(acknowledged_ns, start=1)],
                missed_ms=[(poller.last_missed_ns[i] - done) / 1e6 for i, done in enumerate(acknowledged_ns, start=1)],
                resolution_ms=poller.resolution_ms,
            )
        )
    run.record_blocks(
        StreamingReplicationBlock(
            block=number,
            workload="commit",
            arm=level,
            round=0,
            from_ns=from_ns,
            warm_until_ns=from_ns,
            to_ns=to_ns,
            nodes=[primary.name],
        )
    )


class _VisibilityPoller:
    """A thread that polls one replica as fast as possible, to find out when each row became visible.

    Row i became visible between `last_missed_ns[i]`, when the last query that missed it was sent, and
    `first_seen_ns[i]`, when the first response that contained it arrived.
    """

    def __init__(self, node: Node, row_count: int) -> None:
        self.node, self.first_seen_ns, self.last_missed_ns = node, dict[int, int](), dict[int, int]()
        self.resolution_ms = 0.0
        self._row_count = row_count
        self._error: Exception | None = None
        self._ready = threading.Event()
        self._thread = threading.Thread(target=self._poll, daemon=True)
        self._thread.start()
        self._ready.wait(DEADLINE_S)

    def _poll(self) -> None:
        try:
            with self.node.connect() as connection, connection.cursor() as cursor:
                queries, began = 0, time.monotonic()
                before_ns = time.monotonic_ns()
                deadline = began + DEADLINE_S + self._row_count
                while len(self.first_seen_ns) < self._row_count and time.monotonic() < deadline:
                    sent_ns = time.monotonic_ns()
                    row = cursor.execute("SELECT coalesce(max(id), 0) FROM replication_lesson", prepare=True).fetchone()
                    received_ns = time.monotonic_ns()
                    self._ready.set()
                    queries += 1
                    for i in range(len(self.first_seen_ns) + 1, (row[0] if row else 0) + 1):
                        self.first_seen_ns[i], self.last_missed_ns[i] = received_ns, before_ns
                    before_ns = sent_ns
                self.resolution_ms = (time.monotonic() - began) / queries * 1e3
        except (ClusterError, psycopg.Error) as error:
            self._error = error
            self._ready.set()

    def join(self) -> None:
        """Wait until every row has been seen. Raises ClusterError if a row never appears."""
        self._thread.join(2 * DEADLINE_S)
        if self._error is not None or len(self.first_seen_ns) < self._row_count:
            raise ClusterError(
                f"only {len(self.first_seen_ns)} of {format_quantity(self._row_count, 'commit')} became visible: "
                f"{self._error or 'the replica is lagging'}",
                node=self.node.name,
                log_tail=self.node.control.log_tail(),
            )


def _provoke_recovery_conflict(run: Run, cluster: Cluster) -> None:
    """Cause a recovery conflict: VACUUM on the primary during a long replica read, with hot_standby_feedback off."""
    primary = cluster.primary()
    replica = next(node for node in cluster.nodes if node is not primary)
    conflict_settings = {"hot_standby_feedback": "off", "max_standby_streaming_delay": "200ms"}
    with (
        _apply_temporary_settings(replica, conflict_settings),
        contextlib.closing(replica.connect()) as reader,
        primary.session() as writer,
    ):
        wait_until(
            lambda: replica.settings(list(conflict_settings)) == conflict_settings,
            DEADLINE_S,
            "the settings to take effect",
            replica,
        )
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        reader.execute("SELECT count(*) FROM replication_lesson")
        # Keep a statement running, so that the conflict cancels only that statement. If the transaction were idle, the
        # server would close the connection instead, and the client's next write to the socket could discard the
        # server's error message.
        reader.pgconn.send_query(f"SELECT pg_sleep({DEADLINE_S})".encode())
        writer.execute("DELETE FROM replication_lesson")
        begun = time.monotonic()

        def vacuum_and_check_read_ended() -> bool:
            # The last xmin that the replica sent as hot standby feedback may still keep VACUUM from removing the
            # deleted rows. So repeat VACUUM until they are gone.
            writer.execute("VACUUM replication_lesson")
            reader.pgconn.consume_input()
            return not reader.pgconn.is_busy()

        wait_until(vacuum_and_check_read_ended, DEADLINE_S, "the read to be cancelled", replica, interval_s=0.05)
        error = Diagnostic(reader.pgconn.get_result())
        if not error.message_primary:
            raise ClusterError("replay did not cancel the long read", node=replica.name)
        run.record_event(
            RecoveryConflict(
                node=replica.name,
                after_s=time.monotonic() - begun,
                sqlstate=error.sqlstate,
                message=error.message_primary,
                detail=error.message_detail or "",
                hot_standby_feedback=conflict_settings["hot_standby_feedback"],
                max_standby_streaming_delay=conflict_settings["max_standby_streaming_delay"],
            )
        )


def _invalidate_slot_and_rebuild_replica(run: Run, cluster: Cluster, p: StreamingReplication) -> None:
    """Stop a replica and write WAL until its slot is lost. Then start it, record its error, and rebuild it."""
    primary = cluster.primary()
    replica = cluster.nodes[-1] if cluster.nodes[-1] is not primary else cluster.nodes[0]
    provider = providers.get_provider(p.provider)
    assert isinstance(provider, SupportsReplicaRebuild)
    replica.control.stop()
    limits = {"max_slot_wal_keep_size": f"{p.slot_keep_mb}MB", "wal_keep_size": "0"}
    with _apply_temporary_settings(primary, limits), primary.session() as connection:
        for _ in range(MAX_WAL_SWITCHES):
            status, safe, retained = connection.execute(_SLOT_SQL, (replica.name,)).fetchone() or (None, None, None)
            run.record_event(
                SlotSample(node=replica.name, wal_status=status, safe_wal_bytes=safe, retained_bytes=retained)
            )
            if status in ("lost", None):
                break
            connection.execute("SELECT pg_logical_emit_message(true, 'labkit', repeat('x', %s))", (8 * MIB,))
            connection.execute("SELECT pg_switch_wal()")
            connection.execute("CHECKPOINT")
        replica.control.start()
        replica._wait_ready(DEADLINE_S)
        line = wait_until(lambda: _find_missing_wal_error(replica), DEADLINE_S, "a missing-WAL error", replica)
        assert line is not None
        run.record_event(SlotLost(node=replica.name, line=line, role=replica.role()))
    begun = time.monotonic()
    provider.rebuild_replica(cluster.name, replica.name)
    run.record_event(ReplicaRebuilt(node=replica.name, seconds=time.monotonic() - begun))
    cluster.wait_for_catchup(DEADLINE_S)


def _find_missing_wal_error(replica: Node) -> str | None:
    """Return the replica's latest log line about missing WAL or an invalidated slot, if any."""
    lines = replica.control.log_tail(50).splitlines()
    errors = [line for line in lines if "ERROR:" in line or "FATAL:" in line]
    return next((line for line in reversed(errors) if any(phrase in line for phrase in _MISSING_WAL_PHRASES)), None)


def _wait_until_replica_is_synchronous(cluster: Cluster, replica: Node) -> None:
    def is_synchronous() -> bool:
        states: list[dict[str, Any]] = cluster._read_pg_stat_replication()
        return any(row["application_name"] == replica.name and row["sync_state"] == "sync" for row in states)

    wait_until(is_synchronous, DEADLINE_S, "the first replica to be synchronous", replica)


@contextlib.contextmanager
def _apply_temporary_settings(node: Node, settings: Mapping[str, str]) -> Iterator[None]:
    """Apply settings for the duration of the with-block, then reset them."""
    node.configure(settings)
    try:
        yield
    finally:
        node.configure(dict.fromkeys(settings))
