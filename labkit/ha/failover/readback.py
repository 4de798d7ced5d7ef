"""Reading rows back: which keys a server has, in which transactions they were written, and what a trial makes of it."""

from __future__ import annotations

from typing import Any

import numpy as np
from psycopg.sql import SQL, Identifier

from labkit._internal.remedies import advice
from labkit._internal.replication import Replication
from labkit.clusters import logins, sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.powers import Signalled
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.loadgen.generator import writing
from labkit.loadgen.generator.writing import WriteLoad
from labkit.loadgen.workloads.append_rows import AppendRows
from labkit.results.checkers import acknowledged, audit
from labkit.results.event_types import event
from labkit.results.layout import View
from labkit.results.schema import RowCounts
from labkit.results.schema import trial_events as happened
from labkit.results.store import Run

Keys = np.ndarray[Any, np.dtype[np.int64]]

# COPY's binary format: a header of 19 bytes, then for each row the number of fields and each field with its length.
_HEADER_BYTES = 19
_ROW = np.dtype([("fields", ">i2"), ("key_bytes", ">i4"), ("key", ">i8"), ("xid_bytes", ">i4"), ("xid", ">i8")])


def rows(connection: sql.Connection, table: str = AppendRows.table, load: str = "") -> tuple[Keys, Keys]:
    """Read the keys and transaction ids of all visible rows, or of those of one `load`, in no order."""
    query = SQL("COPY (SELECT key, xmin::text::bigint FROM {} {}) TO STDOUT (FORMAT binary)")
    condition = SQL("WHERE load = {}").format(load) if load else SQL("")
    with connection.cursor() as cursor, cursor.copy(query.format(Identifier(table), condition)) as copy:
        content = b"".join(bytes(block) for block in copy)
    count = (len(content) - _HEADER_BYTES) // _ROW.itemsize
    found = np.frombuffer(content, dtype=_ROW, count=count, offset=_HEADER_BYTES)
    return found["key"].astype(np.int64), found["xid"].astype(np.int64)


def promoted(node: Node, table: str = AppendRows.table) -> tuple[Keys, Keys]:
    """What a new primary has. Raises ClusterError while it is still in recovery: rows may be missing then."""
    with node.session() as connection, connection.transaction():
        connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        if sql.role(connection) != "primary":
            raise ClusterError(
                "it is still in recovery: what it has not replayed yet would count as lost",
                node=node.name,
                remedy=advice("promote it first"),
            )
        return rows(connection, table)


class Snapshot:
    """What a replica has at this moment, to be read later, when it has long gone on."""

    def __init__(
        self, node: Node, received: int | None, deadline_s: float = 30.0, connection: sql.Connection | None = None
    ) -> None:
        """Waits until everything received is replayed; takes `connection` over. Raises ClusterError, WaitTimeout."""
        self.node = node
        self._connection = connection or node.connect()

        def caught_up() -> bool:
            return (sql.wal_position(self._connection).replayed or 0) >= (received or 0)

        wait_until(caught_up, deadline_s, "the replay of everything received", node, interval_s=0.002)
        self._connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        self._connection.execute("SELECT 1")  # the snapshot is taken with the first query

    def read(self) -> tuple[Keys, Keys]:
        """The rows of that moment; the connection is closed then."""
        with self._connection as connection:
            return rows(connection)


def record(run: Run, block: int, view: View, node: str, keys: Keys, xids: Keys) -> None:
    """Keep what was read as a part of the run's table `survivors`."""
    with run.writer("survivors", block, view) as writer:
        writer.write(
            {
                "block": np.full(len(keys), block, np.int32),
                "node": (np.zeros(len(keys), np.int32), [node]),
                "view": (np.zeros(len(keys), np.int32), [view]),
                "key": keys,
                "xid": xids,
            }
        )


class TrialRecord:
    """What one trial notes in its run: events, the rows that nodes had, and the verdict on them.

    `views`: node, keys and transaction ids of each that was read. `done` is there after `note_fault`, `writes` and
    `judged` after `facts`.
    """

    def __init__(self, run: Run, block: int, replication: Replication, fault: str, seed: int) -> None:
        self.run, self.block, self.replication, self.fault, self.seed = run, block, replication, fault, seed
        self.views: dict[View, tuple[str, Keys, Keys]] = {}
        self.done: Signalled | None = None

    def event(self, kind: str, **details: object) -> None:
        self.run.note(event(kind, block=self.block, **details))

    def note(self, moment: type[happened.StepEvent], **details: object) -> None:
        self.event(moment.named(), **details)

    @logins.shared()
    def prepare(self, cluster: Cluster, workload: AppendRows, deadline_s: float) -> None:
        """Have commits wait as this trial asks, and make the empty table. Raises ClusterError, WaitTimeout."""
        asked = self.replication
        states = cluster.synchronous(asked.mode, asked.k, asked.level, deadline_s)
        writing.prepare(cluster, workload, deadline_s)
        self.note(happened.Synchronous, mode=str(asked), level=asked.level, states=states)

    def note_fault(self, node: Node, done: Signalled) -> None:
        self.done = done
        self.note(happened.Fault, fault=self.fault, node=node.name, at_ns=self.fault_ns, signalled_ms=done.took_ms)

    @property
    def fault_ns(self) -> int:
        """When the fault came, since the run's epoch."""
        assert self.done is not None
        return self.done.first_ns - self.run.epoch_ns

    def end(self, load: WriteLoad) -> None:
        """End the writers. Raises LoadError."""
        load.stop()
        outcomes = self.run.table("writes", ["outcome"], self.block)["outcome"].value_counts()
        self.note(happened.Written, outcomes={str(outcome): int(count) for outcome, count in outcomes.items()})

    def read_primary(self, node: Node, table: str = AppendRows.table) -> None:
        """Read the rows by which the ledger is judged. Raises ClusterError."""
        keys, xids = promoted(node, table)
        self.note(happened.ReadBack, node=node.name, rows=len(keys))
        self.views.pop("promoted", None)  # of an attempt that was cut off
        self.views = {"promoted": (node.name, keys, xids), **self.views}

    @property
    def present(self) -> Keys | None:
        """The keys of the last primary; None if it was not read."""
        return self.views["promoted"][1] if "promoted" in self.views else None

    def facts(self, load: WriteLoad, old: Node, new: Node | None, read_ns: int, why_unread: str = "") -> dict[str, Any]:
        """After `end`: keep all views, and judge every row of the ledger. The fields of an `AuditedBlock`."""
        result = load.result
        assert result is not None
        assert self.done is not None
        for view, read in self.views.items():
            record(self.run, self.block, view, *read)
        self.writes, present = self.run.table("writes", block=self.block), self.present
        self.judged = judged = (
            audit.unread(why_unread) if present is None else audit.judge(self.writes, present, read_ns)
        )
        self.note(happened.Audited, verdict=judged.verdict, reason=judged.reason, **judged.counts)
        if load.serving is None:  # the writers looked for the primary themselves
            outage = acknowledged.longest_outage(self.writes, self.fault_ns, result.to_ns)
        else:
            outage = acknowledged.outage(self.writes, self.fault_ns)
        return outage.as_json() | {
            "block": self.block,
            "mode": str(self.replication),
            "level": self.replication.level,
            "fault": self.fault,
            "seed": self.seed,
            "old": old.name,
            "new": new.name if new else None,
            "fault_ns": self.fault_ns,
            "signalled_ms": self.done.took_ms,
            "from_ns": result.from_ns,
            "to_ns": result.to_ns,
            "cut_off": load.cut_off,
            "sqlstates": result.sqlstates,
            "problems": result.problems,
            "read_ns": read_ns,
            "views": list(self.views),
            "verdict": judged.verdict,
            "reason": judged.reason,
            "counts": RowCounts.model_validate(judged.counts) if judged.was_read else None,
        }
