"""What only the old primary has after a failover: rows that were committed there and reached no survivor."""

from __future__ import annotations

import re
from dataclasses import dataclass

import numpy as np

from labkit._internal.lsn import parse_lsn
from labkit.clusters import sql
from labkit.clusters.copyable import Copyable
from labkit.clusters.node import Node
from labkit.clusters.powers import Isolatable, Repairable
from labkit.errors import ClusterError
from labkit.ha.failover import readback
from labkit.ha.failover.offline_state import waldump
from labkit.ha.failover.readback import Keys
from labkit.results.store import Run

_COMMIT = re.compile(r"tx:\s+(\d+), lsn: ([0-9A-F]+/[0-9A-F]+),.* COMMIT (\S+ \S+ UTC)")


@dataclass(frozen=True)
class Ghosts:
    """Rows that only the dead primary has: parallel arrays; commit_lsn is -1 where its WAL shows no such commit."""

    keys: Keys
    xids: Keys
    commit_lsns: Keys
    commit_utc: list[str]


def own_rows(old: Node, deadline_s: float = 60.0) -> tuple[Keys, Keys, int, int]:
    """Start the fenced old primary, following no primary, and read what it has: keys, xids, last LSN, timeline.

    It replays its own WAL to the end and accepts no write. It is stopped again afterwards, cleanly, which is what
    pg_rewind asks for. Raises ClusterError if it is not fenced, WaitTimeout.
    """
    old.control.start()
    if isinstance(old.control, Isolatable):
        old.control.rejoin_network()  # fenced, it may be reached again
    try:
        old.wait_ready(deadline_s)
        with old.session() as connection:
            if sql.role(connection) == "primary":
                raise ClusterError("it came back as a primary: it was not fenced", node=old.name)
            keys, xids = readback.rows(connection)
            last = sql.wal_position(connection).replayed or 0
            return keys, xids, last, sql.timeline(connection)
    finally:
        old.control.stop("fast")


def find(old: Node, own: tuple[Keys, Keys, int, int], surviving: Keys, forked_at: int) -> Ghosts:
    """Rows that `old` has and the survivors have not, each with the commit that pg_waldump finds beyond the fork.

    `own` comes from `own_rows`, `forked_at` is the LSN up to which the new primary had received. Raises ClusterError.
    """
    keys, xids, last, timeline = own
    only_here = ~np.isin(keys, surviving)
    keys, xids = keys[only_here], xids[only_here]
    commits = _commits(old, forked_at, last, timeline) if len(keys) and last > forked_at else {}
    found = [commits.get(xid, (-1, "")) for xid in xids.tolist()]
    return Ghosts(keys, xids, np.array([lsn for lsn, _ in found], np.int64), [utc for _, utc in found])


def _commits(old: Node, start: int, end: int, timeline: int) -> dict[int, tuple[int, str]]:
    assert isinstance(old.control, Repairable)
    if isinstance(old.control, Copyable) and not old.control.has("pg_waldump"):
        return {}
    text = waldump(old.control, timeline, start, end, "--rmgr=Transaction")
    return {int(xid): (parse_lsn(lsn), utc) for xid, lsn, utc in _COMMIT.findall(text)}


def record(run: Run, block: int, found: Ghosts) -> None:
    """Keep the ghosts in the run's table of that name."""
    words, codes = np.unique(np.array(found.commit_utc, dtype=str), return_inverse=True)
    with run.writer("ghosts", block) as writer:
        writer.write(
            {
                "block": np.full(len(found.keys), block, np.int32),
                "key": found.keys,
                "xid": found.xids,
                "commit_lsn": found.commit_lsns,
                "commit_utc": (codes.astype(np.int32), [str(word) for word in words]),
            }
        )
