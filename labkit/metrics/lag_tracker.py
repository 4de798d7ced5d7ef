"""Replica lag from successive samples of WAL positions, which also covers replicas that send no feedback.

pg_stat_replication.replay_lag changes only when a replica reports its position. For a partitioned, frozen or stopped
replica it keeps its last value, and after wal_sender_timeout the row disappears. The primary's earlier samples still
show how long the WAL that the replica lacks has existed.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from labkit.clusters.wal import PAGE_BYTES
from labkit.metrics.probe import Reading


class ReplicaFeedback(NamedTuple):
    """A replica's row of pg_stat_replication."""

    flush_lsn: int
    replay_lsn: int
    replay_lag_s: float | None


class PrimarySample(NamedTuple):
    """A primary's WAL positions at the monotonic time `at_s`."""

    at_s: float
    written_lsn: int
    flushed_lsn: int


class LagTracker:
    """The WAL positions that the probes of one cluster have sampled, from which it computes each replica's lag."""

    def __init__(self) -> None:
        self._histories: dict[str, list[PrimarySample]] = {}  # for each primary, the first sample of each flushed LSN
        self._responsive_primaries: set[str] = set()
        self._replay_lsns: dict[str, int] = {}
        # For each replica that was replaying when it last responded: how many more samples of the primary assume so.
        self._advancing: dict[str, int] = {}

    def record_replica(self, node: str, replay_lsn: int) -> None:
        """Record a replica's own pg_last_wal_replay_lsn()."""
        self._histories.pop(node, None)
        self._responsive_primaries.discard(node)
        self._advancing[node] = 0 if self._replay_lsns.get(node) == replay_lsn else 2
        self._replay_lsns[node] = replay_lsn

    def record_failure(self, node: str) -> None:
        """Record that a node could not be queried."""
        self._responsive_primaries.discard(node)

    def record_primary(
        self,
        node: str,
        sample: PrimarySample,
        feedback: Mapping[str, ReplicaFeedback],
        slot_lsns: Mapping[str, int | None],
    ) -> list[Reading]:
        """Record a sample of a primary, and return the lag_bytes and lag_s of its replicas.

        `feedback` has the replicas in pg_stat_replication. `slot_lsns` has all other nodes, each with the restart_lsn
        of its replication slot, if any.
        """
        self._responsive_primaries.add(node)
        if node not in self._histories:  # A promoted replica continues the WAL of the old primary.
            inherited = next(reversed(self._histories.values()), [])
            self._histories[node] = [earlier for earlier in inherited if earlier.flushed_lsn <= sample.flushed_lsn]
        history = self._histories[node]
        if is_writing := not history or sample.flushed_lsn > history[-1].flushed_lsn:
            history.append(sample)
        readings: list[Reading] = []
        for replica, row in (*feedback.items(), *self._find_stalled_replicas(slot_lsns)):
            self._replay_lsns[replica] = row.replay_lsn
            lag_bytes = max(0, sample.written_lsn - row.replay_lsn)
            # On an idle primary, replay_lag keeps the value of the last write for a while.
            reported_s = (row.replay_lag_s or 0.0) if lag_bytes or is_writing else 0.0
            lag_s = max(reported_s, _compute_missing_wal_age_s(history, row, sample.at_s))
            readings += [(replica, "lag_bytes", float(lag_bytes)), (replica, "lag_s", lag_s)]
        return readings

    def _find_stalled_replicas(self, slot_lsns: Mapping[str, int | None]) -> Iterator[tuple[str, ReplicaFeedback]]:
        """Yield the last known position of each replica that is not connected to the primary and is not replaying.

        A replica that is replaying has another source of WAL, and its last sampled position is out of date.
        """
        for replica, slot_lsn in slot_lsns.items():
            lsn = self._replay_lsns.get(replica, slot_lsn)
            if self._advancing.get(replica):
                self._advancing[replica] -= 1
            elif lsn is not None and replica not in self._histories and len(self._responsive_primaries) == 1:
                yield replica, ReplicaFeedback(lsn, lsn, None)


def _compute_missing_wal_age_s(history: list[PrimarySample], replica: ReplicaFeedback, now_s: float) -> float:
    """Return the seconds since the first sample with WAL that the replica has not replayed; 0 if there is none.

    The true age is higher by up to one sampling interval, or more if that WAL is older than the first sample.
    """
    index = bisect.bisect_right(history, replica.replay_lsn, key=lambda sample: sample.flushed_lsn)
    if index == len(history):
        return 0.0
    # The WAL writer flushes whole pages, so flushed WAL may end inside a record, which no replica can replay yet.
    lsn = history[index].flushed_lsn
    ends_inside_record = lsn == history[-1].flushed_lsn == replica.flush_lsn and lsn % PAGE_BYTES == 0
    return 0.0 if ends_inside_record else now_s - history[index].at_s
