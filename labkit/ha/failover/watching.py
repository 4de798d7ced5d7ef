"""Noticing that a primary is gone, as a failover manager does: ask it all the time, and believe a second silence."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from typing import Self

import psycopg

from labkit._internal.lsn import parse_lsn
from labkit._internal.replication import Replication
from labkit.clusters import sql, synchronize
from labkit.clusters.node import Node
from labkit.errors import ClusterError, WaitTimeout
from labkit.ha.failover.answering import answers

_QUESTION = b"""
SELECT concat_ws(' ', pg_current_wal_flush_lsn(), current_setting('synchronous_commit'),
                 current_setting('synchronous_standby_names'))
"""
_BUSY_S = 2.0
"""For the login to a server that gives a sign of life: on a busy machine it takes longer than a query."""
_STREAMING = b"SELECT string_agg(application_name, ' ') FROM pg_stat_replication WHERE state = 'streaming'"


class Watch:
    """Asks a primary for its LSN over one open connection; a context manager.

    Every `interval_s`; an answer that takes longer than `patience_s` counts as none. `primary_lsn` and `replication`,
    what its commits wait for, are of the last answer, `timeline` is its own. A broken connection is not enough: a new
    one must get no answer either, within the same time. A server that refuses it, because it starts or has too
    many clients, is there. It also holds a connection to each of `others`, the replicas, so that a failover need not
    begin by connecting: `take_sessions` hands them over.
    """

    def __init__(
        self, node: Node, others: Sequence[Node] = (), interval_s: float = 0.02, patience_s: float = 1.0
    ) -> None:
        self.node, self.interval_s, self.patience_s = node, interval_s, patience_s
        self._connection = node.connect()
        self._others = {other.name: other.connect() for other in others}
        self.replication = synchronize.current(self._connection)
        self.timeline = sql.timeline(self._connection)
        self._told = ""
        self.primary_lsn: int | None = None
        self.probe()

    def probe(self) -> str:
        """Ask once; empty if it answered, else what went wrong."""
        try:
            lsn, told = sql.answer(self._connection, _QUESTION, self.patience_s).split(" ", 1)
        except (psycopg.Error, ClusterError) as error:
            return str(error).strip().splitlines()[0]
        self.primary_lsn = parse_lsn(lsn)
        if told != self._told:
            level, _, names = told.partition(" ")
            self.replication, self._told = Replication.from_setting(names, level), told
        return ""

    def streaming(self) -> set[str] | None:
        """The application_name of every replica that streams from it; None if it does not answer."""
        try:
            return set(sql.answer(self._connection, _STREAMING, self.patience_s).split())
        except (psycopg.Error, ClusterError):
            return None

    def failed(self) -> str:
        """Ask once, and again over a new connection if it does not answer; why it failed, empty if it has not."""
        problem = self.probe()
        refusal = self._refused(self.patience_s) if problem else ""
        return f"{problem}; {refusal}" if refusal else ""

    def wait_for_failure(self, deadline_s: float = 30.0) -> str:
        """Wait until the primary neither answers nor accepts connections; returns why. Raises WaitTimeout if it keeps
        answering.
        """
        give_up = time.monotonic() + deadline_s
        while time.monotonic() < give_up:
            if problem := self.failed():
                return problem
            time.sleep(self.interval_s)
        raise WaitTimeout(f"timed out after {deadline_s:g} s waiting for it to fail: it answers", node=self.node.name)

    def _refused(self, patience_s: float) -> str:
        """Why a new connection gets no answer; empty if it does. One that can be made takes the old one's place."""
        try:
            fresh = self.node.connect(connect_timeout=patience_s)
        except ClusterError as error:
            hangs = isinstance(error.__cause__, psycopg.errors.ConnectionTimeout)
            if hangs and patience_s < _BUSY_S and answers(self.node):
                return self._refused(_BUSY_S)
            return error.reason if hangs or not answers(self.node) else ""
        with contextlib.suppress(psycopg.Error):
            self._connection.close()
        self._connection = fresh
        return ""

    def hold(self, others: Sequence[Node]) -> None:
        """Have connections to these replicas from now on, as far as they answer."""
        wanted = {other.name: other for other in others}
        for name in self._others.keys() - wanted.keys():
            self._others.pop(name).close()
        for name in wanted.keys() - self._others.keys():
            with contextlib.suppress(ClusterError):
                self._others[name] = wanted[name].connect(connect_timeout=2)

    def take_sessions(self) -> dict[str, sql.Connection]:
        """The connections to the others, by node; the caller closes them."""
        taken, self._others = self._others, {}
        return taken

    def close(self) -> None:
        """Close what is not handed over."""
        for other in self._others.values():
            other.close()
        with contextlib.suppress(psycopg.Error):
            self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
