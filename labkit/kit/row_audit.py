"""`labkit.audit`: check that a node has every row that a load test with the workload "insert" wrote."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

import numpy as np

from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.ha.failover import readback
from labkit.results import client_write_log
from labkit.results.checkers.audit import Keys, audit_writes
from labkit.results.run_selection import RunReference, open_run
from labkit.results.schema.events import InsertWorkloadTarget

_REPLAY_TIMEOUT_S, _TORN_RECORD_WAIT_S = 10.0, 1.0
_REPLAY_WAITS_FOR_WAL_SQL = """
SELECT FROM pg_stat_activity
WHERE backend_type = 'startup' AND wait_event IN ('RecoveryWalStream', 'RecoveryRetrieveRetryInterval')"""


@dataclass(frozen=True, eq=False)
class RowAudit:
    """The result of looking up an insert load's rows on one node. Counts are in rows; `…_keys` are sorted arrays.

    Attributes:
        node: the node's name.
        acknowledged: rows whose commit the server reported.
        lost: acknowledged rows that are not on the node.
        unknown: rows whose outcome the writer never learned, usually because the connection broke.
        recovered: rows with an unknown outcome that are on the node.
        passed: whether some rows were acknowledged, and no row is lost, duplicated or unexpected.
        reason: why the audit passed or failed.
    """

    node: str
    acknowledged: int
    lost: int
    unknown: int
    recovered: int
    passed: bool
    reason: str
    acknowledged_keys: Keys = field(repr=False)
    lost_keys: Keys = field(repr=False)
    unknown_keys: Keys = field(repr=False)
    recovered_keys: Keys = field(repr=False)

    def __bool__(self) -> bool:
        return self.passed

    def __str__(self) -> str:
        unknown = f"; the outcome of {self.unknown:,} was unknown, and {self.recovered:,} of these are present"
        rows = format_quantity(self.acknowledged, "acknowledged row")
        return f"{self.node} lacks {self.lost:,} of {rows}{unknown if self.unknown else ''}."


def audit(run: RunReference, on: Node | Cluster) -> RowAudit:
    """Look up every acknowledged row of an insert load on a node, and return the counts and the keys.

        audit = labkit.audit(writes.run, on=cluster.primary())
        assert audit.lost == 0, audit.lost_keys

    Args:
        run: a finished run of `load_test` or `background_load` with the workload "insert", or its name.
        on: the node to query, or a cluster for its primary. A replica first replays the WAL that it has received.

    Raises BadInput for a run of another workload or cluster, and ClusterError if the node does not respond.
    """
    run = open_run(run)
    node = on.primary() if isinstance(on, Cluster) else on
    insert_target = next(iter(run.events_of(InsertWorkloadTarget)), None)
    problems = (
        [] if isinstance(node, Node) else [f"on: {on!r:.60} is not a node; use one such as `cluster.node('pg2')`"]
    )
    if insert_target is None:
        problems.append(f"run: {run.id} is not a load test with the workload 'insert', which records its keys")
    elif run.state == "running":
        problems.append("run: the load is still running; audit it after its with-block")
    if problems or insert_target is None:
        raise BadInput(problems, subject="arguments")
    with node.session() as connection:
        if sql.read_system_identifier(connection) != insert_target.system_identifier:
            raise BadInput(f"on: {node.name} does not belong to the cluster that {run.id} has written to")
        _wait_for_replay(node, connection)
        present: Keys = np.empty(0, np.int64)
        if connection.execute("SELECT to_regclass(%s)", [insert_target.table]).fetchone() != (None,):
            present, _ = readback.read_rows(connection, insert_target.table, insert_target.load)
    result = audit_writes(client_write_log.read_writes(run), present)
    acknowledged, unknown = np.union1d(result.kept, result.lost), np.union1d(result.recovered, result.gone)
    keys = (acknowledged, result.lost, unknown, result.recovered)
    counts = (len(acknowledged), len(result.lost), len(unknown), len(result.recovered))
    return RowAudit(node.name, *counts, bool(result.verdict), result.reason, *keys)


def _wait_for_replay(node: Node, connection: sql.Connection) -> None:
    """Wait until a replica has replayed all received WAL: rows in that WAL survive a promotion, so are not lost."""
    if sql.read_role(connection) != "replica":
        return
    received = sql.read_wal_position(connection).received or 0
    torn_record_deadline = time.monotonic() + _TORN_RECORD_WAIT_S

    def has_replay_finished() -> bool:
        if (sql.read_wal_position(connection).replayed or 0) >= received:
            return True
        # If the primary was killed, the received WAL may end in the middle of a record, and replay never reaches that
        # LSN. Replay has then finished once the startup process waits for more WAL.
        is_overdue = time.monotonic() > torn_record_deadline
        return is_overdue and connection.execute(_REPLAY_WAITS_FOR_WAL_SQL).fetchone() is not None

    try:
        wait_until(has_replay_finished, _REPLAY_TIMEOUT_S, "replay", node)
    except WaitTimeout as error:
        reason = "the node has received WAL that it has not replayed, so rows would wrongly count as lost"
        raise ClusterError(
            reason, remedy=make_text_remedy("promote the node, or resume its WAL replay and remove any replay delay")
        ) from error
