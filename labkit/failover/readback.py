"""The audit of a failover trial: read and store the servers' rows, and compare them with the clients' writes."""

from typing import Any

import numpy as np
from psycopg.sql import SQL, Identifier

from labkit._internal.remedies import make_text_remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.capabilities import SignalTiming
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.queries import connection_reuse
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.loadgen.generator import write_load
from labkit.loadgen.generator.write_load import WriteLoad
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.results.checkers import audit, outages
from labkit.results.event_types import build_event
from labkit.results.layout import View
from labkit.results.schema import AuditRowCounts, trial_events
from labkit.results.store import Run

Int64Array = np.ndarray[Any, np.dtype[np.int64]]

# COPY's binary format: a header of 19 bytes, then for each row the number of fields and each field with its length.
_HEADER_BYTES = 19
_ROW = np.dtype([("fields", ">i2"), ("key_bytes", ">i4"), ("key", ">i8"), ("xid_bytes", ">i4"), ("xid", ">i8")])


def read_rows(
    connection: sql.Connection, table: str = AppendRowsWorkload.table, load: str = ""
) -> tuple[Int64Array, Int64Array]:
    """Return the `key` and xmin of every visible row of `table`, as two unsorted arrays.

    If `load` is given, return only the rows that have this value in their `load` column.
    """
    query = SQL("COPY (SELECT key, xmin::text::bigint FROM {} {}) TO STDOUT (FORMAT binary)")
    condition = SQL("WHERE load = {}").format(load) if load else SQL("")
    with connection.cursor() as cursor, cursor.copy(query.format(Identifier(table), condition)) as copy:
        content = b"".join(bytes(block) for block in copy)
    count = (len(content) - _HEADER_BYTES) // _ROW.itemsize
    parsed = np.frombuffer(content, dtype=_ROW, count=count, offset=_HEADER_BYTES)
    return parsed["key"].astype(np.int64), parsed["xid"].astype(np.int64)


def read_primary_rows(node: Node, table: str = AppendRowsWorkload.table) -> tuple[Int64Array, Int64Array]:
    """Return the keys and transaction ids of the rows on a new primary.

    Raises ClusterError if the node is still in recovery, because rows may then be missing.
    """
    with node.session() as connection, connection.transaction():
        connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        if sql.read_role(connection) != "primary":
            raise ClusterError(
                "the node is still in recovery: rows that it has not replayed yet would count as lost",
                node=node.name,
                remedy=make_text_remedy("promote it first"),
            )
        return read_rows(connection, table)


class ReplicaSnapshot:
    """A REPEATABLE READ transaction on a replica, held open so that its current rows can be read later."""

    def __init__(
        self, node: Node, received: int | None, deadline_s: float = 30.0, connection: sql.Connection | None = None
    ) -> None:
        """Wait until the replica has replayed up to LSN `received`, and take the snapshot.

        Takes ownership of `connection`. Raises ClusterError, WaitTimeout.
        """
        self.node = node
        self._connection = connection or node.connect()

        def has_replayed_received_wal() -> bool:
            return (sql.read_wal_position(self._connection).replayed or 0) >= (received or 0)

        wait_until(has_replayed_received_wal, deadline_s, "the replay of all received WAL", node, interval_s=0.002)
        self._connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        self._connection.execute(sql.RESET_SEARCH_PATH)  # The first query takes the snapshot.

    def read_rows_and_close(self) -> tuple[Int64Array, Int64Array]:
        """Return the keys and transaction ids that the snapshot sees, and close the connection."""
        with self._connection as connection:
            return read_rows(connection)


def record_rows(run: Run, block: int, view: View, node: str, keys: Int64Array, xids: Int64Array) -> None:
    """Write the rows read from a node to the run's `survivors` table."""
    with run.open_table_writer("survivors", block, view) as writer:
        writer.write(
            {
                "block": np.full(len(keys), block, np.int32),
                "node": (np.zeros(len(keys), np.int32), [node]),
                "view": (np.zeros(len(keys), np.int32), [view]),
                "key": keys,
                "xid": xids,
            }
        )


class FailoverTrialRecorder:
    """The recorder of one failover trial: its events, the rows read from the nodes, and the audit's verdict.

    `views` maps a node's role to the rows read from that node, as (node name, row keys, transaction ids). The roles are
    `promoted` (the new primary), `other` (another replica) and `old` (the old primary).

    `record_fault` sets `fault_timing`, the time of the fault. `audit_trial` sets `writes`, the clients' write log, and
    `audited`, the result of comparing that log with the surviving rows.
    """

    def __init__(self, run: Run, block: int, replication: SyncReplicationSetting, fault: str, seed: int) -> None:
        self.run, self.block, self.replication, self.fault, self.seed = run, block, replication, fault, seed
        self.views: dict[View, tuple[str, Int64Array, Int64Array]] = {}
        self.fault_timing: SignalTiming | None = None

    def record_event(self, kind: str, **details: object) -> None:
        self.run.record_event(build_event(kind, block=self.block, **details))

    def record_step(self, event_class: type[trial_events.StepEvent], **details: object) -> None:
        self.record_event(event_class.default_kind(), **details)

    @connection_reuse.reuse_connections()
    def prepare_cluster(self, cluster: Cluster, workload: AppendRowsWorkload, deadline_s: float) -> None:
        """Set synchronous replication for this trial, and create the empty table. Raises ClusterError, WaitTimeout."""
        setting = self.replication
        states = cluster.synchronous(setting.mode, setting.k, setting.level, deadline_s)
        write_load.recreate_append_table(cluster, workload, deadline_s)
        self.record_step(trial_events.SyncReplicationConfigured, mode=str(setting), level=setting.level, states=states)

    def record_fault(self, node: Node, timing: SignalTiming) -> None:
        self.fault_timing = timing
        self.record_step(
            trial_events.FaultInjected,
            fault=self.fault,
            node=node.name,
            at_ns=self.fault_ns,
            signalled_ms=timing.took_ms,
        )

    @property
    def fault_ns(self) -> int:
        """Return the time of the fault, in nanoseconds since the run's epoch."""
        assert self.fault_timing is not None
        return self.fault_timing.first_ns - self.run.epoch_ns

    def stop_writers(self, load: WriteLoad) -> None:
        """Stop the writers, and record how many writes had each outcome. Raises LoadError."""
        load.stop()
        outcomes = self.run.table("writes", ["outcome"], self.block)["outcome"].value_counts()
        self.record_step(
            trial_events.WritersStopped, outcomes={str(outcome): int(count) for outcome, count in outcomes.items()}
        )

    def read_rows_on_primary(self, node: Node, table: str = AppendRowsWorkload.table) -> None:
        """Read the primary's rows, to check later which of the clients' writes survived. Raises ClusterError."""
        keys, xids = read_primary_rows(node, table)
        self.record_step(trial_events.RowsReadBack, node=node.name, rows=len(keys))
        # If this method has run before, as in an interrupted attempt, replace the rows that it read then.
        self.views.pop("promoted", None)
        self.views = {"promoted": (node.name, keys, xids), **self.views}

    @property
    def keys_on_primary(self) -> Int64Array | None:
        """The keys of the rows that `read_rows_on_primary` has read, or None if it has not run."""
        return self.views["promoted"][1] if "promoted" in self.views else None

    def audit_trial(
        self, load: WriteLoad, old: Node, new: Node | None, read_ns: int, why_not_read: str = ""
    ) -> dict[str, Any]:
        """Store the rows read from each node, check which writes survived, and return the trial's results.

        The results are the fields of an `FailoverBlockBase`. Call `stop_writers` first.
        """
        result = load.result
        assert result is not None
        assert self.fault_timing is not None
        for view, view_rows in self.views.items():
            record_rows(self.run, self.block, view, *view_rows)
        self.writes, present_keys = self.run.table("writes", block=self.block), self.keys_on_primary
        self.audited = audited = (
            audit.make_unknown_audit(why_not_read)
            if present_keys is None
            else audit.audit_writes(self.writes, present_keys, read_ns)
        )
        self.record_step(trial_events.WritesAudited, verdict=audited.verdict, reason=audited.reason, **audited.counts)
        # `load.serving` names the node to which labkit redirected the writers. It is None if they had to find the new
        # primary themselves.
        if load.serving is None:
            outage = outages.compute_longest_outage(self.writes, self.fault_ns, result.to_ns)
        else:
            outage = outages.compute_outage(self.writes, self.fault_ns)
        return outage.as_json() | {
            "block": self.block,
            "mode": str(self.replication),
            "level": self.replication.level,
            "fault": self.fault,
            "seed": self.seed,
            "old": old.name,
            "new": new.name if new else None,
            "fault_ns": self.fault_ns,
            "signalled_ms": self.fault_timing.took_ms,
            "from_ns": result.from_ns,
            "to_ns": result.to_ns,
            "cut_off": load.unfinished_transactions,
            "sqlstates": result.sqlstates,
            "problems": result.problems,
            "read_ns": read_ns,
            "views": list(self.views),
            "verdict": audited.verdict,
            "reason": audited.reason,
            "counts": AuditRowCounts.model_validate(audited.counts) if audited.was_read else None,
        }
