"""A check of whether a repointed replica streams from its new upstream server, or why it never can."""

import time

from labkit._internal.lsn import format_lsn
from labkit.clusters import sql
from labkit.clusters.replication import timeline_history
from labkit.clusters.sql import Connection

_STALLED_S = 1.0
"""A replica that replays nothing for this long has used up its local WAL, and is waiting for its upstream."""


class StreamingCheck:
    """A check of one replica's streaming, over open connections to the replica and to its upstream (`source`).

    `peer` holds the addresses at which the replica reaches the upstream.
    """

    def __init__(self, name: str, replica: Connection, source: Connection, peer: set[tuple[str, int]]) -> None:
        self._name, self._replica, self._source, self._peer = name, replica, source, peer
        start = sql.read_wal_position(source)
        self._start_lsn = start.flushed or start.replayed or 0
        self._last_lsn, self._last_progress_at = -1, time.monotonic()
        self._needs_removed_wal = False

    def is_streaming(self) -> bool:
        """Return whether the replica streams, and has been sent all the WAL that existed when this check began."""
        is_connected = sql.read_upstream_address(self._replica) in self._peer
        return (
            is_connected
            and self._name in sql.list_streaming_replicas(self._source, self._start_lsn)
            and self._find_common_wal_end() != 0
        )

    def _find_common_wal_end(self) -> int | None:
        return timeline_history.find_common_wal_end(self._source, self._replica)

    def explain_failure(self, source: str) -> str:
        """Return why the replica can never stream from the upstream named `source`; empty if no reason is known."""
        # Read the LSN before the timeline, because the replica may switch timelines between the two reads. Reading the
        # timeline first could pair the old timeline with a new LSN, which looks like divergence.
        position = sql.read_wal_position(self._replica)
        if divergence := describe_divergence(position.replayed or 0, self._find_common_wal_end(), source):
            return divergence
        if position.highest_lsn != self._last_lsn:
            self._last_lsn, self._last_progress_at = position.highest_lsn, time.monotonic()
        self._needs_removed_wal = self._last_lsn < sql.read_oldest_wal_lsn(self._source)
        if self._needs_removed_wal and time.monotonic() - self._last_progress_at >= _STALLED_S:
            return describe_missing_wal(self._last_lsn, source)
        return ""

    def explain_failure_after_recheck(self, source: str) -> str:
        """Return why the replica can never stream. Unlike `explain_failure`, this detects missing WAL in one call.

        If the replica's position is older than the upstream's oldest WAL, wait _STALLED_S and check again: the replica
        may still have local WAL to replay.
        """
        problem = self.explain_failure(source)
        if not problem and self._needs_removed_wal:
            time.sleep(_STALLED_S)
            problem = self.explain_failure(source)
        return problem


def describe_missing_wal(lsn: int, source: str) -> str:
    """Return the error text for a replica that needs WAL from `lsn` on, which the node `source` has removed."""
    return f"it needs WAL from {format_lsn(lsn)} on, which {source} no longer has"


def describe_divergence(replayed: int, common_end: int | None, source: str) -> str:
    """Describe the WAL that a replica has replayed and `source` never had; empty if there is none.

    `common_end` is the LSN up to which both have the same WAL: None if they are on the same timeline, and 0 if
    `source` was never on the replica's timeline.
    """
    if common_end == 0:
        return f"it is on a timeline that {source} was never on"
    extra_bytes = replayed - common_end if common_end is not None else 0
    return f"it has replayed {extra_bytes:,} bytes of WAL that {source} never had" if extra_bytes > 0 else ""
