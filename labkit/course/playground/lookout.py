"""One look at one server, over a connection that stays open: its role, its WAL and its orders."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import psycopg

from labkit.clusters import sql
from labkit.clusters.node import Node, named_by
from labkit.course.playground.orders import TABLE
from labkit.errors import ClusterError
from labkit.ha.failover.answering import within
from labkit.results.ledger import Keys

_PATIENCE_S = 3.0
_REPLAY_S = 0.05
_AGAIN_S = 0.2
# Prepared by name: `sql.answer`, which alone gives up on a frozen server, sends plain text.
_PREPARED = f"""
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
class Glimpse:
    """What a server said. `keys` are all its orders if `complete`, else those among the ones that were asked for."""

    role: sql.Role
    timeline: int
    wal_lsn: int
    replayed_lsn: int | None
    follows: str | None
    streams: bool
    sees_newest: bool
    keys: Keys
    complete: bool


class Lookout:
    """For one thread at a time."""

    def __init__(self, node: Node, nodes: Sequence[Node]) -> None:
        self._node, self._nodes = node, nodes
        self._connection: sql.Connection | None = None
        self._not_before = 0.0
        self._timeline = self._torn_lsn = 0
        self._told: tuple[str, str | None] = ("", None)

    def look(self, newest: int | None, floor: int, first: int, earlier: Sequence[int]) -> Glimpse | None:
        """Ask for the order `newest` as a reader does, then for the keys from `first` on and the `earlier` ones.

        A new connection asks for all from `floor` on: the server may have lost some. None if it does not answer.
        """
        if time.monotonic() < self._not_before:
            return None
        try:
            complete = self._connection is None
            if self._connection is None:
                self._connection = self._node.connect(connect_timeout=1.9)
                with within(_PATIENCE_S, {self._node.name: self._connection}):
                    self._connection.execute(_PREPARED)
                    self._timeline = sql.timeline(self._connection)
            return self._look(newest, floor if complete else first, () if complete else earlier, complete=complete)
        except (ClusterError, psycopg.Error):
            self.close()
            self._not_before = time.monotonic() + _AGAIN_S
            return None

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _look(self, newest: int | None, first: int, earlier: Sequence[int], *, complete: bool) -> Glimpse:
        place = f"EXECUTE place({-1 if newest is None else newest})"
        recovers, sees, wal, replayed, timeline, told = self._ask(place).split("|", 5)
        # A promotion replays all that was received, so the orders are counted when that is done.
        received, give_up = int(wal or 0), time.monotonic() + _REPLAY_S
        while replayed and int(replayed) < received != self._torn_lsn:
            if time.monotonic() > give_up:
                self._torn_lsn = received  # half a record, whose rest may never come
                break
            time.sleep(0.002)
            replayed = self._ask(place).split("|", 5)[3]
        keys = self._ask(f"EXECUTE keys({first}, '{{{','.join(map(str, earlier))}}}')")
        self._timeline = int(timeline or "0", 16) or self._timeline
        if told != self._told[0]:
            source = named_by(told, self._nodes)
            self._told = told, source.name if source else None
        is_replica = recovers == "t"
        return Glimpse(
            "replica" if is_replica else "primary",
            self._timeline,
            max(received, int(replayed or 0)),
            int(replayed) if replayed else None,
            self._told[1] if is_replica else None,
            streams=is_replica and bool(timeline),
            sees_newest=newest is None or sees == "t",
            keys=np.array(keys.split(), np.int64),
            complete=complete,
        )

    def _ask(self, question: str) -> str:
        assert self._connection is not None
        return sql.answer(self._connection, question.encode(), _PATIENCE_S)
