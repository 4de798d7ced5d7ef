"""Recording of every node's WAL positions 20 times a second, from which a failover is animated afterwards.

One thread queries all nodes concurrently and never blocks on any of them. A node produces no rows while it is hung or
down.
"""

import contextlib
import functools
import select
import threading
import time
from collections.abc import Sequence
from typing import NamedTuple, Self

import psycopg
from psycopg import pq

from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.errors import BadInput, ClusterError
from labkit.results.parquet import ParquetFileWriter
from labkit.results.store import Run

INTERVAL_S = 0.05
# Drop a connection that is unresponsive for this long, because a partitioned host may never respond.
_TIMEOUT_S = 2.0
_RECONNECT_DELAY_S = 0.5  # Wait between logins, because each one costs the server as much as a hundred queries.
_ROWS_PER_WRITE = 4096
_STATEMENT_NAME = b"labkit_positions"
_PERMANENT_ERRORS = (b"42", b"0A")  # These SQLSTATE classes mean "access rule violation" and "feature not supported".
# The query checks the server's role, and then calls the LSN functions for that role. A promotion in between is
# harmless, because the pg_last_wal_*() functions also work on a primary, and a running primary never becomes a replica.
# A user without pg_read_all_stats sees NULL as the WAL receiver's `status`; any existing receiver then counts as
# streaming.
_POSITIONS_QUERY = b"""
SELECT recovers,
       CASE WHEN recovers THEN CASE WHEN status = 'streaming' THEN to_hex(received_tli) END
            ELSE left(pg_walfile_name(pg_current_wal_lsn()), 8) END,
       pg_last_wal_receive_lsn() - '0/0', pg_last_wal_replay_lsn() - '0/0',
       CASE WHEN NOT recovers THEN pg_current_wal_flush_lsn() - '0/0' END,
       CASE WHEN NOT recovers THEN pg_current_wal_insert_lsn() - '0/0' END,
       pid IS NOT NULL AND coalesce(status = 'streaming', true),
       current_setting('synchronous_standby_names'), current_setting('synchronous_commit')
FROM pg_is_in_recovery() AS recovers, pg_stat_get_wal_receiver()"""


class _WalPositionRow(NamedTuple):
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


class WalPositionRecorder:
    """A recorder of the WAL positions of `nodes`, which writes to the run's `positions` table from `start` to `close`.

    It is also a context manager. `rows` counts the recorded rows, and `cpu_s` is the CPU time of its thread.
    """

    def __init__(self, nodes: Sequence[Node], run: Run, block: int) -> None:
        self._run, self._block = run, block
        self._pollers = [_NodePoller(node) for node in nodes]
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._record_until_stopped, name="labkit-positions", daemon=True)
        self._buffer: list[_WalPositionRow] = []
        self._writer: ParquetFileWriter | None = None
        self._error: Exception | None = None
        self.rows, self.cpu_s = 0, 0.0

    def start(self) -> None:
        """Start recording in the background, unless it has already started."""
        if self._thread.ident is None:
            self._thread.start()

    def close(self) -> None:
        """Stop recording, without waiting for a server, and write the remaining rows. Raises OSError."""
        self._stopping.set()
        if self._thread.ident is not None:
            self._thread.join()
        error, self._error = self._error, None
        if error is not None:
            raise error

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with contextlib.suppress(*([OSError] if kind else [])):  # do not mask the original exception
            self.close()

    def _record_until_stopped(self) -> None:
        try:
            with contextlib.ExitStack() as cleanup:
                cleanup.callback(self._flush_and_close_writer)
                for poller in self._pollers:
                    cleanup.callback(poller.stop)
                while not self._stopping.is_set():
                    self._poll_once()
                    self.cpu_s = time.thread_time()
        except Exception as error:
            self._error = error

    def _poll_once(self) -> None:
        asked_ns = self._run.now_ns()
        interval_ns = round(INTERVAL_S * 1e9)
        due_ns = (asked_ns // interval_ns + 1) * interval_ns
        for poller in self._pollers:
            poller.send_query(asked_ns)
        while (left_ms := (due_ns - self._run.now_ns()) / 1e6) > 0:
            in_flight = {poller.socket: poller for poller in self._pollers if poller.sent_ns is not None}
            poll = select.poll()
            for socket in in_flight:
                poll.register(socket, select.POLLIN)
            for socket, _ in poll.poll(left_ms):
                if (row := in_flight[socket].read(self._run)) is not None:
                    self._buffer.append(row)
                    self.rows += 1
        if len(self._buffer) >= _ROWS_PER_WRITE:
            self._write_buffered_rows()

    def _write_buffered_rows(self) -> None:
        rows, self._buffer = self._buffer, []
        if rows:
            self._writer = self._writer or self._run.open_table_writer("positions", self._block)
            columns = dict(zip(_WalPositionRow._fields, map(list, zip(*rows, strict=True)), strict=True))
            self._writer.write({"block": [self._block] * len(rows), **columns})

    def _flush_and_close_writer(self) -> None:
        try:
            self._write_buffered_rows()
        finally:
            if self._writer is not None:
                self._writer.close()


class _NodePoller:
    """A connection to one node with at most one query in flight. Logins run in separate threads."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._connection: sql.Connection | None = None
        self._login: threading.Thread | None = None
        self._stopped = threading.Event()
        self._handover_lock = threading.Lock()
        self.sent_ns: int | None = None
        self.socket = -1

    def send_query(self, now_ns: int) -> None:
        if self._connection is None:
            if not self._stopped.is_set() and (self._login is None or not self._login.is_alive()):
                self._login = threading.Thread(target=self._log_in, name="labkit-positions-login", daemon=True)
                self._login.start()
        elif self.sent_ns is None:
            try:
                self._connection.pgconn.send_query_prepared(_STATEMENT_NAME, None)
                self.sent_ns, self.socket = now_ns, self._connection.pgconn.socket
            except psycopg.Error:
                self._disconnect()
        elif now_ns - self.sent_ns > _TIMEOUT_S * 1e9:
            self._disconnect()

    def read(self, run: Run) -> _WalPositionRow | None:
        """Consume the pending input without blocking, and return the row if the response has arrived."""
        assert self._connection is not None
        assert self.sent_ns is not None
        pgconn, row = self._connection.pgconn, None
        try:
            pgconn.consume_input()
            while not pgconn.is_busy():
                if (result := pgconn.get_result()) is None:
                    self.sent_ns = None
                    break
                if self._check_query_result(result):
                    values = [result.get_value(0, column) for column in range(result.nfields)]
                    row = _parse_row(self.sent_ns, run.now_ns(), self._node.name, values)
        except psycopg.Error:
            self._disconnect()
        if self._stopped.is_set():
            self._disconnect()
        return row

    def stop(self) -> None:
        with self._handover_lock:
            self._stopped.set()
        self._disconnect()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection, self.sent_ns = None, None

    def _check_query_result(self, result: pq.abc.PGresult) -> bool:
        """Return whether a query succeeded.

        After a permanent error, stop polling: repeating the query would flood the server log.
        """
        if (result.error_field(pq.DiagnosticField.SQLSTATE) or b"").startswith(_PERMANENT_ERRORS):
            self._stopped.set()
        return result.status in (pq.ExecStatus.TUPLES_OK, pq.ExecStatus.COMMAND_OK)

    def _log_in(self) -> None:
        with contextlib.suppress(ClusterError, psycopg.Error), contextlib.ExitStack() as on_failure:
            connection = on_failure.enter_context(
                contextlib.closing(self._node._own_connection(connect_timeout=_TIMEOUT_S))
            )
            connection.pgconn.send_prepare(_STATEMENT_NAME, _POSITIONS_QUERY)
            prepared = False
            while sql.wait_for_response(connection, _TIMEOUT_S):
                if (result := connection.pgconn.get_result()) is None:
                    with self._handover_lock:
                        if prepared and not self._stopped.is_set():
                            self._connection = connection
                            on_failure.pop_all()
                    break
                prepared = self._check_query_result(result)
        self._stopped.wait(_RECONNECT_DELAY_S)


def _parse_row(asked_ns: int, t_ns: int, node: str, values: Sequence[bytes | None]) -> _WalPositionRow:
    in_recovery, timeline, *lsns, streams, names, level = values
    received, replayed, flushed, inserted = (int(lsn or -1) for lsn in lsns)
    role = "replica" if in_recovery == b"t" else "primary"
    waits_for = _count_sync_standbys(names or b"", level or b"") if role == "primary" else 0
    timeline_id, streaming = int(timeline or b"-1", 16), int(streams == b"t")
    return _WalPositionRow(
        asked_ns, t_ns, node, role, timeline_id, received, replayed, flushed, inserted, streaming, waits_for
    )


@functools.lru_cache(maxsize=16)
def _count_sync_standbys(names: bytes, level: bytes) -> int:
    try:
        return SyncReplicationSetting.from_standby_names(
            names.decode(errors="replace"), level.decode()
        ).guaranteed_replicas
    except BadInput:
        return 0
