"""How far the WAL of every node has come, 20 times a second: what a replay of a failover is made from.

One thread asks all nodes at once and waits for none of them. A node that hangs or is gone has no rows meanwhile.
"""

from __future__ import annotations

import contextlib
import functools
import select
import threading
import time
from collections.abc import Sequence
from typing import NamedTuple, Self

import psycopg
from psycopg import pq

from labkit._internal.replication import Replication
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.errors import BadInput, ClusterError
from labkit.results.parts import PartWriter
from labkit.results.store import Run

INTERVAL_S = 0.05
_PATIENCE_S = 2.0  # then the connection is given up: that of a host that was cut off may never answer again
_AGAIN_S = 0.5  # between logins: each costs a server as much as a hundred questions
_ROWS_AT_ONCE = 4096
_NAME = b"labkit_positions"
_NEVER = (b"42", b"0A")  # classes of SQLSTATE: this user may not ask, or this server cannot answer
# A server can leave recovery within the statement but not enter it, and a replica's functions work on a primary too.
# Who is not in pg_read_all_stats sees of the WAL receiver only that there is one.
_QUESTION = b"""
SELECT recovers,
       CASE WHEN recovers THEN CASE WHEN status = 'streaming' THEN to_hex(received_tli) END
            ELSE left(pg_walfile_name(pg_current_wal_lsn()), 8) END,
       pg_last_wal_receive_lsn() - '0/0', pg_last_wal_replay_lsn() - '0/0',
       CASE WHEN NOT recovers THEN pg_current_wal_flush_lsn() - '0/0' END,
       CASE WHEN NOT recovers THEN pg_current_wal_insert_lsn() - '0/0' END,
       pid IS NOT NULL AND coalesce(status = 'streaming', true),
       current_setting('synchronous_standby_names'), current_setting('synchronous_commit')
FROM pg_is_in_recovery() AS recovers, pg_stat_get_wal_receiver()"""


class _Row(NamedTuple):
    asked_ns: int
    t_ns: int
    node: str
    role: str
    timeline: int
    received: int
    replayed: int
    flushed: int
    inserted: int
    streams: int
    waits_for: int


class PositionRecorder:
    """Record the positions of `nodes` as a block's part of the run's table `positions`, from `start` until `close`.

    Also a context manager. `rows` counts what was recorded, `cpu_s` is what its thread has used.
    """

    def __init__(self, nodes: Sequence[Node], run: Run, block: int) -> None:
        self._run, self._block = run, block
        self._lines = [_AskedNode(node) for node in nodes]
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._work, name="labkit-positions", daemon=True)
        self._buffer: list[_Row] = []
        self._writer: PartWriter | None = None
        self._error: Exception | None = None
        self.rows, self.cpu_s = 0, 0.0

    def start(self) -> None:
        """Returns at once; nothing if it was started before."""
        if self._thread.ident is None:
            self._thread.start()

    def close(self) -> None:
        """The part is whole afterwards. Waits for no server. Raises OSError if the part could not be written."""
        self._ending.set()
        if self._thread.ident is not None:
            self._thread.join()
        error, self._error = self._error, None
        if error is not None:
            raise error

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with contextlib.suppress(*([OSError] if kind else [])):  # what went wrong first is what is told
            self.close()

    def _work(self) -> None:
        try:
            with contextlib.ExitStack() as ends:
                ends.callback(self._finish)
                for line in self._lines:
                    ends.callback(line.end)
                while not self._ending.is_set():
                    self._round()
                    self.cpu_s = time.thread_time()
        except Exception as error:
            self._error = error

    def _round(self) -> None:
        asked_ns = self._run.now_ns()
        interval_ns = round(INTERVAL_S * 1e9)
        due_ns = (asked_ns // interval_ns + 1) * interval_ns
        for line in self._lines:
            line.ask(asked_ns)
        while (left_ms := (due_ns - self._run.now_ns()) / 1e6) > 0:
            asked = {line.socket: line for line in self._lines if line.asked_ns is not None}
            waiting = select.poll()
            for socket in asked:
                waiting.register(socket, select.POLLIN)
            for socket, _ in waiting.poll(left_ms):
                if (row := asked[socket].read(self._run)) is not None:
                    self._buffer.append(row)
                    self.rows += 1
        if len(self._buffer) >= _ROWS_AT_ONCE:
            self._write()

    def _write(self) -> None:
        rows, self._buffer = self._buffer, []
        if rows:
            self._writer = self._writer or self._run.writer("positions", self._block)
            columns = dict(zip(_Row._fields, map(list, zip(*rows, strict=True)), strict=True))
            self._writer.write({"block": [self._block] * len(rows), **columns})

    def _finish(self) -> None:
        try:
            self._write()
        finally:
            if self._writer is not None:
                self._writer.close()


class _AskedNode:
    """The connection to one node, with at most one question under way. Logins wait in threads of their own."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._connection: sql.Connection | None = None
        self._login: threading.Thread | None = None
        self._ended = threading.Event()
        self._handing = threading.Lock()
        self.asked_ns: int | None = None
        self.socket = -1

    def ask(self, now_ns: int) -> None:
        if self._connection is None:
            if not self._ended.is_set() and (self._login is None or not self._login.is_alive()):
                self._login = threading.Thread(target=self._log_in, name="labkit-positions-login", daemon=True)
                self._login.start()
        elif self.asked_ns is None:
            try:
                self._connection.pgconn.send_query_prepared(_NAME, None)
                self.asked_ns, self.socket = now_ns, self._connection.pgconn.socket
            except psycopg.Error:
                self._drop()
        elif now_ns - self.asked_ns > _PATIENCE_S * 1e9:
            self._drop()

    def read(self, run: Run) -> _Row | None:
        """Take what has arrived; the answer, if it is among that."""
        assert self._connection is not None
        assert self.asked_ns is not None
        pgconn, row = self._connection.pgconn, None
        try:
            pgconn.consume_input()
            while not pgconn.is_busy():
                if (result := pgconn.get_result()) is None:
                    self.asked_ns = None
                    break
                if self._succeeded(result):
                    values = [result.get_value(0, column) for column in range(result.nfields)]
                    row = _row(self.asked_ns, run.now_ns(), self._node.name, values)
        except psycopg.Error:
            self._drop()
        if self._ended.is_set():
            self._drop()
        return row

    def end(self) -> None:
        with self._handing:
            self._ended.set()
        self._drop()

    def _drop(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection, self.asked_ns = None, None

    def _succeeded(self, result: pq.abc.PGresult) -> bool:
        """A server that will never answer is not asked again: it would log every attempt."""
        if (result.error_field(pq.DiagnosticField.SQLSTATE) or b"").startswith(_NEVER):
            self._ended.set()
        return result.status in (pq.ExecStatus.TUPLES_OK, pq.ExecStatus.COMMAND_OK)

    def _log_in(self) -> None:
        with contextlib.suppress(ClusterError, psycopg.Error), contextlib.ExitStack() as failed:
            connection = failed.enter_context(contextlib.closing(self._node.connect(connect_timeout=_PATIENCE_S)))
            connection.pgconn.send_prepare(_NAME, _QUESTION)
            prepared = False
            while sql.answered(connection, _PATIENCE_S):
                if (result := connection.pgconn.get_result()) is None:
                    with self._handing:
                        if prepared and not self._ended.is_set():
                            self._connection = connection
                            failed.pop_all()
                    break
                prepared = self._succeeded(result)
        self._ended.wait(_AGAIN_S)


def _row(asked_ns: int, t_ns: int, node: str, values: Sequence[bytes | None]) -> _Row:
    recovers, timeline, *lsns, streams, names, level = values
    received, replayed, flushed, inserted = (int(lsn or -1) for lsn in lsns)
    role, waits_for = ("replica", 0) if recovers == b"t" else ("primary", _waits_for(names or b"", level or b""))
    line, streaming = int(timeline or b"-1", 16), int(streams == b"t")
    return _Row(asked_ns, t_ns, node, role, line, received, replayed, flushed, inserted, streaming, waits_for)


@functools.lru_cache(maxsize=16)
def _waits_for(names: bytes, level: bytes) -> int:
    try:
        return Replication.from_setting(names.decode(errors="replace"), level.decode()).promises
    except BadInput:
        return 0
