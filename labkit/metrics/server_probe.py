"""The probes of one server: its SQL statistics and its resource usage.

Connections come from pg_stat_activity, new sessions from pg_stat_database, replica lag from pg_stat_replication, and
the size of pg_wal from pg_ls_waldir(). The server's provider measures CPU, memory, I/O and the size of the data
directory. Without /proc/PID/io, the I/O of an embedded server comes from pg_stat_io.
"""

import asyncio
import functools
import math
import time
from collections.abc import Callable, Collection, Mapping
from typing import Any, cast

import psycopg

from labkit._internal.names import DISCONNECTED_PREFIX
from labkit.clusters import sql
from labkit.clusters.capabilities import NodeControl, ResourceUsage, SupportsOnDemandUsageMetrics, SupportsUsageMetrics
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.replication import subscriptions
from labkit.clusters.replication.replica_lag import match_replication_rows
from labkit.clusters.system import procfs
from labkit.errors import ClusterError
from labkit.metrics.lag_tracker import LagTracker, PrimarySample, ReplicaFeedback, ReplicationState
from labkit.metrics.probe import DescriptiveProbe, Probe, Reading, TimestampedReadings
from labkit.metrics.read_activity import READ_ACTIVITY_QUERY, ReadActivity
from labkit.results.checkers.server_settings import DECISIVE_SETTINGS
from labkit.results.schema.answer import STALE_LAG_S

APPLICATION_NAME = "labkit-sampler"
_CURRENT_SETTINGS = ", ".join(f"current_setting('{name}')" for name in DECISIVE_SETTINGS)

_QUERY = f"""
WITH clients AS (
    SELECT state FROM pg_stat_activity
    WHERE backend_type = 'client backend' AND application_name <> '{APPLICATION_NAME}'
), feedback AS (
    SELECT pid, application_name, host(client_addr) AS client_addr,
           coalesce(flush_lsn, replay_lsn) - '0/0' AS flush_lsn, replay_lsn - '0/0' AS replay_lsn,
           extract(epoch FROM replay_lag)::float8 AS replay_lag_s, extract(epoch FROM flush_lag)::float8 AS flush_lag_s
    FROM pg_stat_replication WHERE replay_lsn <= sent_lsn -- A diverged replica reports WAL that it was never sent.
)
SELECT count(*) AS clients,
       count(*) FILTER (WHERE state = 'active') AS active,
       count(*) FILTER (WHERE state = 'idle') AS idle,
       count(*) FILTER (WHERE state LIKE 'idle in transaction%') AS idle_in_transaction,
       ARRAY[{_CURRENT_SETTINGS}] AS settings,
       (pg_last_wal_replay_lsn() - '0/0')::bigint AS replay_lsn,
       (SELECT json_agg(feedback) FROM feedback) AS feedback,
       (SELECT json_object_agg(slot_name, restart_lsn - '0/0') FROM pg_replication_slots) AS restart_lsns,
       CASE WHEN NOT pg_is_in_recovery() THEN (pg_current_wal_flush_lsn() - '0/0')::bigint END AS flushed_lsn,
       CASE WHEN NOT pg_is_in_recovery() THEN (pg_current_wal_lsn() - '0/0')::bigint END AS written_lsn,
       CASE WHEN NOT pg_is_in_recovery() THEN left(pg_walfile_name(pg_current_wal_lsn()), 8)
            ELSE (SELECT to_hex(received_tli) FROM pg_stat_wal_receiver WHERE status = 'streaming') END AS timeline,
       -- A role without pg_read_all_stats sees the WAL receiver's row, but not its status.
       -- A disconnected replica's receiver has the status 'streaming' for a moment, each time that it is refused.
       CASE WHEN pg_is_in_recovery()
            THEN EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming' OR status IS NULL)
                 AND NOT starts_with(current_setting('primary_slot_name'), '{DISCONNECTED_PREFIX}') END AS is_streaming,
       (SELECT sessions::float8 FROM pg_stat_database WHERE datname = current_database()) AS sessions
FROM clients"""
_SET_TIMEOUT = """
SELECT set_config(name, least(nullif(setting::int, 0), 2000)::text, false) FROM pg_settings
WHERE name = 'statement_timeout'"""
_PING_CONNECT_TIMEOUT_S = 10
_NO_CONNECTION_SLOT = ("too many clients", "connection slots are reserved")  # A failed login has no SQLSTATE.
_WAL_SIZE_QUERY = "SELECT count(*), coalesce(sum(size), 0)::float8 FROM pg_ls_waldir()"
# pg_ls_waldir() calls stat() on every file, a few µs each. List a pg_wal of thousands of files less often.
_WAL_SIZE_PAUSE_PER_FILE_S = 0.001
_WAL_SIZE_RETRY_S = 10.0
# Leave out reads of WAL: replication finds new WAL in the page cache. pg_stat_io lacks temporary files.
_IO_QUERY = """
SELECT (sum(read_bytes) FILTER (WHERE object <> 'wal'))::float8,
       (sum(write_bytes) + sum(extend_bytes) + (SELECT sum(temp_bytes) FROM pg_stat_database))::float8
FROM pg_stat_io"""
_FIRST_VERSION_WITH_IO_BYTES = 180000
_STATES = ("active", "idle", "idle_in_transaction")

USAGE_METRICS = {
    "cpu_s": "cpu_seconds_total",
    "memory_bytes": "memory_bytes",
    "cached_bytes": "cached_bytes",
    "read_bytes": "read_bytes_total",
    "written_bytes": "written_bytes_total",
    "received_bytes": "received_bytes_total",
    "sent_bytes": "sent_bytes_total",
    "throttled_s": "throttled_seconds_total",
    "cpu_limit": "cpu_limit_cores",
}
_PERIOD_METRICS = {"quota_periods": "quota_periods_total", "throttled_periods": "throttled_periods_total"}
"""Only a container with a CPU quota has these counters, so their absence needs no reason."""
DISK_METRICS = ("data_directory_bytes",)
LAG_METRICS = ("lag_bytes", "lag_s")
_FIGURES_OF_FIELDS = {
    "cpu_s": "CPU use",
    "memory_bytes": "memory use",
    "read_bytes": "disk reads",
    "written_bytes": "disk writes",
}


class ResourceUsageProbe(DescriptiveProbe):
    """A probe of a node's CPU, memory, storage and network use. Unmeasurable metrics are absent, never zero."""

    name = "usage"
    figure, metrics = "resource usage", tuple(USAGE_METRICS.values())

    def __init__(self, node: str, control: SupportsUsageMetrics, *, fresh: bool = False) -> None:
        self.node, self._control = node, control
        self._on_demand = control if fresh and isinstance(control, SupportsOnDemandUsageMetrics) else None
        self.not_measured = {
            USAGE_METRICS.get(name, name): reason for name, reason in control.unmeasured_metrics.items()
        }

    async def is_subject_gone(self, error: Exception) -> bool:
        if not isinstance(error, ClusterError):
            return False
        if error.__cause__ is None:  # the controller's own finding, rather than an error of the Docker engine
            return True
        return not await asyncio.to_thread(cast(NodeControl, self._control).running)

    async def _read_usage(self) -> ResourceUsage:
        if self._on_demand is None:
            return self._control.read_resource_usage()
        # Use a thread, so that a slow Docker call does not block the other probes.
        return await asyncio.to_thread(self._on_demand.read_fresh_resource_usage)

    async def read(self) -> list[Reading]:
        usage = await self._read_usage()
        for name, reason in usage.failures.items():
            if USAGE_METRICS[name] not in self.not_measured:
                self.add_failure(_FIGURES_OF_FIELDS[name], [USAGE_METRICS[name]], reason)
        values = ((metric, getattr(usage, name)) for name, metric in (USAGE_METRICS | _PERIOD_METRICS).items())
        readings: list[Reading] = [(self.node, metric, float(value)) for metric, value in values if value is not None]
        return readings if usage.read_at_ns is None else TimestampedReadings(readings, usage.read_at_ns)


class DiskUsageProbe(DescriptiveProbe):
    """A probe of the size of a node's data directory, including pg_wal."""

    name = "disk"
    figure, metrics = "disk space", DISK_METRICS

    def __init__(self, node: str, control: SupportsUsageMetrics) -> None:
        self.node, self._control = node, control

    async def read(self) -> list[Reading]:
        # For a container this starts a process inside it, which must not block the other probes.
        sizes = await asyncio.to_thread(self._control.disk_usage)
        return [(self.node, metric, float(value)) for metric, value in sizes.items() if metric in DISK_METRICS]

    async def is_subject_gone(self, error: Exception) -> bool:
        return isinstance(error, ClusterError)  # `du` cannot run in a container that is stopped or paused


def explain_unmeasurable_metrics(node: Node) -> dict[str, str]:
    """Return the metrics that cannot be measured on a server that labkit did not start, each with the reason."""
    reason = "labkit did not start this server: labkit can query it, but cannot see its processes and files"
    reasons = dict.fromkeys((*USAGE_METRICS.values(), *DISK_METRICS), reason)
    if node._application_name is None:
        unnamed = "several replicas have the same application_name, so the primary cannot distinguish them"
        reasons |= dict.fromkeys(LAG_METRICS, unnamed)
    return reasons


class ServerStatisticsProbe(Probe):
    """A probe of a server's role, client connections by state (without the sampler's), pg_wal and replicas' lag.

    lag_bytes is the WAL that the primary has written and the replica has not replayed. A standalone node has no
    in_recovery, which marks the cluster's primary, and has lag only if it is a logical subscriber.

    lag_s is pg_stat_replication.replay_lag on the primary, or the age of the oldest WAL that the replica lacks if that
    is higher; see `LagTracker`, which the probes of one cluster share. The common alternative,
    now() - pg_last_xact_replay_timestamp() on the replica, would keep growing while the primary is idle.

    `on_settings` is called at each reading with the node's name, its role and its decisive settings.
    """

    name = "server"

    def __init__(
        self,
        node: Node,
        others: Collection[Node],
        *,
        lags: LagTracker | None = None,
        on_settings: Callable[[str, str, Mapping[str, str]], None] = lambda *_: None,
    ) -> None:
        self.node, self._lags, self._on_settings = node.name, lags or LagTracker(), on_settings
        # A replica without an application_name of its own is recognized by its address, if it has one.
        self._replicas = [other for other in others if other._application_name or other._list_client_addresses()]
        self._replica_by_pid: dict[int, str | None] = {}
        self._server, self._others = node, others
        if node.is_standalone:  # in case it is down from the start
            self._lags.record_subscriber(node.name, subscriptions.StoredSlotNames(node))
        # Set client-side timeouts, because statement_timeout has no effect if the server is frozen.
        self._build_conninfo = functools.partial(
            node._own_conninfo,
            application_name=APPLICATION_NAME,
            connect_timeout=2,
            tcp_user_timeout=5000,
            target_session_attrs="any",
            client_encoding="UTF8",
        )
        self._conninfo = self._build_conninfo()
        self._connection: psycopg.AsyncConnection[Any] | None = None
        self._ping_connections: set[psycopg.AsyncConnection[Any]] = set()
        self._wal_bytes: float | None = None
        self._wal_size_due_s = 0.0
        self._read_activity: ReadActivity | None = None  # from the previous sample, if the replica was stale then
        self._needs_io_statistics = isinstance(node.control, EmbeddedServer) and not procfs.has_io_counters()

    async def read(self) -> list[Reading]:
        try:
            row = await self._query_statistics()
        except psycopg.errors.IdleSessionTimeout:
            row = await self._query_statistics()
        assert row is not None
        sampled_s = time.monotonic()
        *columns, timeline, is_streaming, sessions = row
        clients, *counts, settings, replay_lsn, senders, restart_lsns, flushed_lsn, written_lsn = columns
        readings = self._list_connection_readings(clients, counts, sessions)
        if self._wal_bytes is not None:
            readings.append((self.node, "pg_wal_bytes", self._wal_bytes))
        if self._needs_io_statistics:
            readings += await self._read_io_statistics()
        if self._server.is_standalone:
            await self._record_subscriptions()
            return readings
        role = "replica" if written_lsn is None else "primary"
        self._on_settings(self.node, role, dict(zip(DECISIVE_SETTINGS, settings, strict=True)))
        readings.append((self.node, "in_recovery", float(role == "replica")))
        state = await self._read_replication_state(senders or [], restart_lsns or {})
        if role == "replica":
            if timeline is None and self._wal_bytes is not None:  # It does not stream, and pg_wal may be listed.
                timeline = next((name for (name,) in await self._fetch_rows(sql.REPLICA_TIMELINE_QUERY)), None)
            self._lags.record_replica(self.node, replay_lsn, state, int(timeline, 16) if timeline else None)
            return readings + await self._read_staleness(is_streaming=bool(is_streaming))
        sample = PrimarySample(sampled_s, written_lsn, flushed_lsn, int(timeline, 16), replay_lsn)
        return readings + self._lags.record_primary(self.node, sample, state, [n.name for n in self._list_members()])

    def _list_connection_readings(self, clients: int, counts: list[int], sessions: float | None) -> list[Reading]:
        """List the open connections by state, and pg_stat_database.sessions if the server has that counter."""
        readings: list[Reading] = [
            (self.node, f"connections_{state}", float(count)) for state, count in zip(_STATES, counts, strict=True)
        ]
        # `connections_other` counts backends that are starting, in a fast-path call, or have track_activities off.
        readings.append((self.node, "connections_other", float(clients - sum(counts))))
        if sessions is not None:
            readings.append((self.node, "sessions_total", sessions))
        return readings

    async def ping(self) -> bool:
        """Return whether the server runs a query on a new connection, or refuses that for lack of a slot.

        A mere login may reach only a pooler.
        """
        try:
            conninfo = await asyncio.to_thread(self._build_conninfo, connect_timeout=_PING_CONNECT_TIMEOUT_S)
            connection = await psycopg.AsyncConnection.connect(conninfo, autocommit=True)
            self._ping_connections.add(connection)
            try:
                await connection.execute("SELECT")
            finally:
                self._ping_connections.remove(connection)
                connection.pgconn.finish()
        except (ClusterError, psycopg.Error, OSError) as error:
            return any(refusal in str(error) for refusal in _NO_CONNECTION_SLOT)
        return True

    async def _read_staleness(self, *, is_streaming: bool) -> list[Reading]:
        """Return whether the replica streams, and whether it has served reads while stale since the previous sample."""
        is_stale = not is_streaming or self._lags.latest_lags_s.get(self.node, 0.0) > STALE_LAG_S
        # The query's cost grows with the number of tables, so skip it on a healthy replica.
        rows = await self._fetch_rows(READ_ACTIVITY_QUERY) if is_stale else []
        previous, current = self._read_activity, ReadActivity(*rows[0]) if rows else None
        self._read_activity = current
        has_served = current.has_reads_since(previous) if current and previous else False
        return [(self.node, "streaming", float(is_streaming)), (self.node, "served_stale_reads", float(has_served))]

    async def _read_io_statistics(self) -> list[Reading]:
        """Read the bytes read and written from pg_stat_io, if the server's version counts bytes and WAL there."""
        if self._connection is None or self._connection.info.server_version < _FIRST_VERSION_WITH_IO_BYTES:
            return []
        ((read_bytes, written_bytes),) = await self._fetch_rows(_IO_QUERY)
        return [(self.node, "read_bytes_total", read_bytes), (self.node, "written_bytes_total", written_bytes)]

    async def _record_subscriptions(self) -> None:
        """Record the slots of a standalone node's subscriptions, and whether an initial table copy is unfinished."""
        rows = await self._fetch_rows(subscriptions.SUBSCRIPTIONS_QUERY)
        slots, tables = subscriptions.select_cluster_slots(rows, self._others), list[str]()
        for database, is_current in await self._fetch_rows(subscriptions.SUBSCRIBED_DATABASES_QUERY) if slots else ():
            if is_current:
                rows = await self._fetch_rows(subscriptions.UNCOPIED_TABLES_QUERY)
            else:
                rows = await asyncio.to_thread(subscriptions.read_uncopied_tables, self._server, database)
            tables += [table for slot, table in rows if slot in slots]
        self._lags.record_subscriber(self.node, slots, is_copying=bool(tables))
        if tables:
            reason = subscriptions.describe_unfinished_copy(tables)
            self.not_measured = {**self.not_measured, **dict.fromkeys(LAG_METRICS, reason)}

    def _list_members(self) -> list[Node]:
        return [node for node in self._replicas if not node.is_standalone]

    async def _identify_replicas(self, rows: list[dict[str, Any]]) -> None:
        """Find the node behind each new WAL sender. Looking up a container's address must not block other probes."""
        if any(row["pid"] not in self._replica_by_pid for row in rows):
            matched = await asyncio.to_thread(match_replication_rows, self._replicas, rows)
            names = {row["pid"]: name for name, row in matched.items()}
            self._replica_by_pid = {row["pid"]: names.get(row["pid"]) for row in rows}

    async def _read_replication_state(
        self, senders: list[dict[str, Any]], restart_lsns: Mapping[str, int | None]
    ) -> ReplicationState:
        await self._identify_replicas(senders)
        members = {node.name for node in self._list_members()}
        feedback = {
            replica: ReplicaFeedback(*(row[name] for name in ReplicaFeedback._fields))
            for row in senders
            # Skip other clients, such as pg_basebackup, or a subscription that is named after its node.
            if (replica := self._replica_by_pid[row["pid"]] or "") in members
        }
        is_publisher = restart_lsns.keys() - members  # labkit names a replica's slot after the replica
        slots = await self._fetch_rows(subscriptions.LOGICAL_SLOTS_QUERY) if is_publisher else []
        return ReplicationState(feedback, restart_lsns, [subscriptions.LogicalSlot(*slot) for slot in slots])

    async def _fetch_rows(self, query: str) -> list[tuple[Any, ...]]:
        """Run a further query on the open connection. If that is broken, the next reading reconnects."""
        return await (await self._connection.execute(query)).fetchall() if self._connection else []

    async def _query_statistics(self) -> tuple[Any, ...] | None:
        try:
            if (connection := self._connection) is None:
                conninfo = self._conninfo or await asyncio.to_thread(self._build_conninfo)
                self._conninfo = ""  # A container may have another address by the time of the next connection.
                connection = await psycopg.AsyncConnection.connect(conninfo, autocommit=True, prepare_threshold=0)
                self._replica_by_pid = {}  # A restarted server may reuse process IDs.
                self._connection = connection
                await connection.execute(sql.PIN_SEARCH_PATH)
                await connection.execute(_SET_TIMEOUT)
            await self._refresh_wal_size(connection)
            return await (await connection.execute(_QUERY)).fetchone()
        except psycopg.Error:
            self._lags.record_failure(self.node)
            self._disconnect()
            raise

    async def _refresh_wal_size(self, connection: psycopg.AsyncConnection[Any]) -> None:
        """Read the size of pg_wal if that is due. If the server refuses, record the reason and keep the connection."""
        if time.monotonic() < self._wal_size_due_s:
            return
        try:
            ((files, self._wal_bytes),) = await (await connection.execute(_WAL_SIZE_QUERY)).fetchall()
            self._wal_size_due_s = time.monotonic() + files * _WAL_SIZE_PAUSE_PER_FILE_S
        except psycopg.Error as error:
            if error.diag.severity_nonlocalized != "ERROR":  # The connection is lost.
                raise
            self._wal_bytes, self._wal_size_due_s = None, time.monotonic() + _WAL_SIZE_RETRY_S
            reason = f"pg_ls_waldir() failed with SQLSTATE {error.sqlstate}"
            if isinstance(error, psycopg.errors.InsufficientPrivilege):
                # Do not try again: every attempt would add an error to the server's log.
                reason, self._wal_size_due_s = "pg_ls_waldir() needs the role pg_monitor", math.inf
            self.not_measured = {**self.not_measured, "pg_wal_bytes": reason}

    def close(self) -> None:
        self._disconnect()
        for connection in self._ping_connections:
            connection.pgconn.finish()

    def _disconnect(self) -> None:
        if self._connection is not None:
            # AsyncConnection.close() would have to be awaited in the event loop. finish() also aborts a read that is
            # waiting for an unresponsive server.
            self._connection.pgconn.finish()
            self._connection = None
