"""A replica that was told to follow another server: whether it keeps following, or why it never will."""

from __future__ import annotations

import time

from labkit._internal.lsn import lsn_text
from labkit.clusters import history, sql
from labkit.clusters.sql import Connection

_STANDS_STILL_S = 1.0
"""A replica that replays nothing for this long has used up its own WAL, and asks for more five times a second."""


class Following:
    """Watches a replica over connections to it and to its source; `peer` says where the replica reaches that."""

    def __init__(self, name: str, replica: Connection, source: Connection, peer: set[tuple[str, int]]) -> None:
        self._name, self._replica, self._source, self._peer = name, replica, source, peer
        begun = sql.wal_position(source)
        self._since = begun.flushed or begun.replayed or 0
        self._has, self._stands_since = -1, time.monotonic()
        self._starves = False

    def lasts(self) -> bool:
        """Whether it streams, and has been sent all that its source had at the beginning."""
        there = sql.streaming_from(self._replica) in self._peer
        return there and self._name in sql.followers(self._source, self._since) and self._shared() != 0

    def _shared(self) -> int | None:
        return history.shared_until(self._source, self._replica)

    def never(self, source: str) -> str:
        """Why it will never follow its source, which is called `source`; empty if no reason is known."""
        position = sql.wal_position(self._replica)  # before its timeline, which may change meanwhile
        if words := beyond(position.replayed or 0, self._shared(), source):
            return words
        if position.furthest != self._has:
            self._has, self._stands_since = position.furthest, time.monotonic()
        self._starves = self._has < sql.oldest_wal(self._source)
        if self._starves and time.monotonic() - self._stands_since >= _STANDS_STILL_S:
            return starved(self._has, source)
        return ""

    def never_for_sure(self, source: str) -> str:
        """Why it will never follow, checked a second time: the replica may only be busy with WAL of its own."""
        problem = self.never(source)
        if not problem and self._starves:
            time.sleep(_STANDS_STILL_S)
            problem = self.never(source)
        return problem


def starved(has: int, source: str) -> str:
    return f"it needs WAL from {lsn_text(has)} on, which {source} no longer has"


def beyond(replayed: int, shared: int | None, source: str) -> str:
    """What a replica has replayed that its source never had, in words; `shared` is of History.shared_until."""
    if shared == 0:
        return f"it is on a timeline that {source} was never on"
    own = replayed - shared if shared is not None else 0
    return f"it has replayed {own:,} bytes of WAL that {source} never had" if own > 0 else ""
