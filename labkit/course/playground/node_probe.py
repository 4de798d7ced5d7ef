"""Polls one server over a persistent connection for its role, WAL position and orders."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import psycopg

from labkit.clusters import sql
from labkit.clusters.node import Node, find_upstream
from labkit.course.playground.orders import TABLE
from labkit.errors import ClusterError
from labkit.ha.failover.liveness import enforce_timeout
from labkit.results.ledger import Keys

_QUERY_TIMEOUT_S = 3.0
_REPLAY_TIMEOUT_S = 0.05
_RETRY_INTERVAL_S = 0.2
# Uses SQL-level PREPARE: only the `sql` module's plain-text query function can time out on a frozen server.
_PREPARE_SQL = f"""
PREPARE place (bigint) AS
SELECT concat_ws('|', pg_is_in_recovery(), EXISTS (SELECT FROM {TABLE} WHERE key = $1),
    CASE WHEN pg_is_in_recovery()
    THEN concat(pg_last_wal_receive_lsn() - '0/0', '|', pg_last_wal_replay_lsn() - '0/0', '|',
        (SELECT to_hex(received_tli) FROM pg_stat_wal_receiver WHERE status = 'streaming'))
    ELSE concat(pg_current_wal_flush_lsn() - '0/0', '||', left(pg_walfile_name(pg_current_wal_insert_lsn()), 8)) END,
    current_setting('primary_conninfo'));
PREPARE keys (bigint, bigint[]) AS
SELECT string_agg(key::text, ' ')
FROM (SELECT key FROM {TABLE} WHERE key >= $1 UNION ALL SELECT key FROM {TABLE} WHERE key = ANY ($2)) AS found;
SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET enable_bitmapscan = off; SET jit = off
"""


@dataclass(frozen=True)
class ProbeResult:
    """The result of one poll. `keys` has all orders on the server if `complete`, else only the requested ones."""

    role: sql.Role
    timeline: int
    wal_lsn: int
    replayed_lsn: int | None
    follows: str | None
    streams: bool
    sees_newest: bool
    keys: Keys
    complete: bool


class NodeProbe:
    """A poller for one server. Not thread-safe."""

    def __init__(self, node: Node, nodes: Sequence[Node]) -> None:
        self._node, self._nodes = node, nodes
        self._connection: sql.Connection | None = None
        self._retry_at = 0.0
        self._timeline = self._torn_lsn = 0
        self._upstream: tuple[str, str | None] = ("", None)
        """The last primary_conninfo that was seen, and the name of the server that it points to."""

    def poll(self, newest: int | None, floor: int, first: int, earlier: Sequence[int]) -> ProbeResult | None:
        """Poll the server. Return None if it does not respond.

        First look up the order `newest`, as a reader would. Then fetch the keys from `first` on and those in `earlier`.
        On a new connection fetch all keys from `floor` on, because the server may have lost orders in the meantime.
        """
        if time.monotonic() < self._retry_at:
            return None
        try:
            complete = self._connection is None
            if self._connection is None:
                self._connection = self._node.connect(connect_timeout=1.9)
                with enforce_timeout(_QUERY_TIMEOUT_S, {self._node.name: self._connection}):
                    self._connection.execute(_PREPARE_SQL)
                    self._timeline = sql.newest_timeline(self._connection)
            return self._run_queries(
                newest, floor if complete else first, () if complete else earlier, complete=complete
            )
        except (ClusterError, psycopg.Error):
            self.close()
            self._retry_at = time.monotonic() + _RETRY_INTERVAL_S
            return None

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _run_queries(self, newest: int | None, first: int, earlier: Sequence[int], *, complete: bool) -> ProbeResult:
        status_query = f"EXECUTE place({-1 if newest is None else newest})"
        in_recovery, sees_newest, wal, replayed, timeline, conninfo = self._query(status_query).split("|", 5)
        # A promotion replays all received WAL, so wait for replay to catch up before counting the orders.
        received, deadline = int(wal or 0), time.monotonic() + _REPLAY_TIMEOUT_S
        while replayed and int(replayed) < received != self._torn_lsn:
            if time.monotonic() > deadline:
                self._torn_lsn = received  # a partial WAL record, which may never be completed
                break
            time.sleep(0.002)
            replayed = self._query(status_query).split("|", 5)[3]
        keys = self._query(f"EXECUTE keys({first}, '{{{','.join(map(str, earlier))}}}')")
        self._timeline = int(timeline or "0", 16) or self._timeline
        if conninfo != self._upstream[0]:
            source = find_upstream(conninfo, self._nodes)
            self._upstream = conninfo, source.name if source else None
        is_replica = in_recovery == "t"
        return ProbeResult(
            "replica" if is_replica else "primary",
            self._timeline,
            max(received, int(replayed or 0)),
            int(replayed) if replayed else None,
            self._upstream[1] if is_replica else None,
            streams=is_replica and bool(timeline),
            sees_newest=newest is None or sees_newest == "t",
            keys=np.array(keys.split(), np.int64),
            complete=complete,
        )

    def _query(self, statement: str) -> str:
        assert self._connection is not None
        return sql.query_with_timeout(self._connection, statement.encode(), _QUERY_TIMEOUT_S)
