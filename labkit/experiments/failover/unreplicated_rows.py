"""Rows that were committed on the old primary but had reached no replica before the failover."""

import re
from dataclasses import dataclass

import numpy as np

from labkit._internal.lsn import parse_lsn
from labkit.clusters import sql
from labkit.clusters.base_backup_capability import SupportsBaseBackup
from labkit.clusters.capabilities import Isolatable, SupportsOfflineFileAccess
from labkit.clusters.node import Node
from labkit.errors import ClusterError
from labkit.failover import readback
from labkit.failover.offline_state import run_waldump
from labkit.failover.readback import Int64Array
from labkit.results.store import Run

_COMMIT = re.compile(r"tx:\s+(\d+), lsn: ([0-9A-F]+/[0-9A-F]+),.* COMMIT (\S+ \S+ UTC)")


@dataclass(frozen=True)
class UnreplicatedRows:
    """Rows that only the failed primary has, as parallel arrays. A commit LSN is -1 if the commit is not in its WAL."""

    keys: Int64Array
    xids: Int64Array
    commit_lsns: Int64Array
    commit_utc: list[str]


def read_old_primary_rows(old: Node, deadline_s: float = 60.0) -> tuple[Int64Array, Int64Array, int, int]:
    """Start the fenced old primary, and return the keys and transaction ids of its rows, its last LSN and its timeline.

    The server runs as a replica without an upstream: it replays its own WAL to the end, and accepts no writes.
    Afterwards it is stopped cleanly, as pg_rewind requires. Raises ClusterError if the node was not fenced, or
    WaitTimeout if it takes too long.
    """
    old.control.start()
    if isinstance(old.control, Isolatable):
        # If the node is partitioned, reconnect it to the network. That is safe: a fenced node starts as a replica.
        old.control.rejoin_network()
    try:
        old._wait_ready(deadline_s)
        with old.session() as connection:
            if sql.read_role(connection) == "primary":
                raise ClusterError("the node restarted as a primary: it was not fenced", node=old.name)
            keys, xids = readback.read_rows(connection)
            last_lsn = sql.read_wal_position(connection).replayed or 0
            return keys, xids, last_lsn, sql.read_newest_timeline(connection)
    finally:
        old.control.stop("fast")


def find_unreplicated_rows(
    old: Node, old_rows: tuple[Int64Array, Int64Array, int, int], surviving: Int64Array, forked_at: int
) -> UnreplicatedRows:
    """Return the rows of `old` that are not in `surviving`, with their commit records from pg_waldump.

    `old_rows` comes from `read_old_primary_rows`. `forked_at` is the LSN up to which the new primary had received WAL.
    Raises ClusterError.
    """
    keys, xids, last_lsn, timeline = old_rows
    is_unreplicated = ~np.isin(keys, surviving)
    keys, xids = keys[is_unreplicated], xids[is_unreplicated]
    commits = _read_commit_records(old, forked_at, last_lsn, timeline) if len(keys) and last_lsn > forked_at else {}
    row_commits = [commits.get(xid, (-1, "")) for xid in xids.tolist()]
    return UnreplicatedRows(
        keys, xids, np.array([lsn for lsn, _ in row_commits], np.int64), [utc for _, utc in row_commits]
    )


def _read_commit_records(old: Node, start: int, end: int, timeline: int) -> dict[int, tuple[int, str]]:
    assert isinstance(old.control, SupportsOfflineFileAccess)
    if isinstance(old.control, SupportsBaseBackup) and not old.control.has_program("pg_waldump"):
        return {}
    text = run_waldump(old.control, timeline, start, end, "--rmgr=Transaction")
    return {int(xid): (parse_lsn(lsn), utc) for xid, lsn, utc in _COMMIT.findall(text)}


def record_unreplicated_rows(run: Run, block: int, unreplicated: UnreplicatedRows) -> None:
    """Write the rows that only the failed primary has to the run's `ghosts` table."""
    timestamps, codes = np.unique(np.array(unreplicated.commit_utc, dtype=str), return_inverse=True)
    with run.open_table_writer("ghosts", block) as writer:
        writer.write(
            {
                "block": np.full(len(unreplicated.keys), block, np.int32),
                "key": unreplicated.keys,
                "xid": unreplicated.xids,
                "commit_lsn": unreplicated.commit_lsns,
                "commit_utc": (codes.astype(np.int32), [str(timestamp) for timestamp in timestamps]),
            }
        )
