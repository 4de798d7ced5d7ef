"""Writers behind a pooler, a proxy or a virtual IP, where each transaction may reach a different server.

These writers use no prepared statements and no session settings. Each INSERT returns pg_postmaster_start_time(). This
function needs no privilege. It also distinguishes servers that all report the same address and port, as they do if a
pooler runs on each server's machine.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import psycopg
from psycopg import pq

from labkit.loadgen.generator import records
from labkit.loadgen.generator.connections import RequestFailure
from labkit.loadgen.generator.postgres import BINARY_FORMAT, HostSelector, PostgresConnection
from labkit.loadgen.generator.targets import Target
from labkit.loadgen.workloads.base import Workload

UNKNOWN_SERVER = Target("unknown", "", 0)
"""A placeholder target for writes whose server could not be identified. It must be last in a load's targets."""
START_TIME_SQL = "timestamptz_send(pg_postmaster_start_time())"
# Enable warnings for the transaction: only a WARNING shows that the commit's wait for a replica was cancelled.
_RETURNING = f" RETURNING {START_TIME_SQL}, set_config('client_min_messages', 'warning', true)"
_PRE_COMMIT_ERROR_CLASSES = ("25", "42")
"""SQLSTATE classes of errors that precede the commit: a read-only server, a missing table or a missing privilege."""
_LOOKUP_TIMEOUT_S = 3.0


class ServerIdentifier:
    """Finds out which server behind a proxy has responded, from the pg_postmaster_start_time() in the response.

    When it sees an unknown start time, it connects to every server directly and reads their start times.
    """

    def __init__(self, targets: Sequence[Target]) -> None:
        self._targets = targets[:-1]
        self.unknown = len(self._targets)
        self._index_by_start_time: dict[bytes, int] = {}
        self._waiting: list[tuple[bytes, Callable[[int], None]]] = []
        self._lock = threading.Lock()
        self._lookup_thread: threading.Thread | None = None

    def get_cached_target_index(self, start_time: bytes) -> int:
        """Return the target index of the server with this start time if cached, otherwise that of UNKNOWN_SERVER."""
        return self._index_by_start_time.get(start_time, self.unknown)

    def identify(self, start_time: bytes, callback: Callable[[int], None]) -> None:
        """Pass the index of the server with this start time to `callback`, at once if cached, or else from a thread."""
        with self._lock:
            if start_time in self._index_by_start_time:
                callback(self._index_by_start_time[start_time])
                return
            self._waiting.append((start_time, callback))
            if self._lookup_thread is None:
                self._lookup_thread = threading.Thread(
                    target=self._resolve_pending_start_times, name="labkit-start-times", daemon=True
                )
                self._lookup_thread.start()

    def close(self) -> None:
        """Wait for the pending lookups. No callback is called afterwards."""
        if (thread := self._lookup_thread) is not None:
            thread.join()

    def _resolve_pending_start_times(self) -> None:
        while True:
            with self._lock:
                if not (pending := {start_time for start_time, _ in self._waiting}):
                    self._lookup_thread = None
                    return
            barrier = threading.Barrier(len(self._targets) + 1)
            for index in range(len(self._targets)):
                threading.Thread(target=self._query_start_time, args=[index, barrier], daemon=True).start()
            with contextlib.suppress(threading.BrokenBarrierError):  # the barrier times out if a server is unresponsive
                barrier.wait(_LOOKUP_TIMEOUT_S)
            with self._lock:
                for start_time in pending:
                    self._run_callbacks(start_time, self.unknown)
            # Pause, because responses from an unknown server would otherwise trigger lookups continuously.
            time.sleep(0.1)

    def _query_start_time(self, index: int, barrier: threading.Barrier) -> None:
        with contextlib.suppress(psycopg.Error), psycopg.connect(self._targets[index].conninfo) as connection:
            for (start_time,) in connection.execute(f"SELECT {START_TIME_SQL}"):
                with self._lock:
                    self._index_by_start_time[start_time] = index
                    self._run_callbacks(start_time, index)
        with contextlib.suppress(threading.BrokenBarrierError):
            barrier.wait()

    def _run_callbacks(self, start_time: bytes, index: int) -> None:
        for callback in [callback for entry, callback in self._waiting if entry == start_time]:
            callback(index)
        self._waiting = [entry for entry in self._waiting if entry[0] != start_time]


class ProxiedConnection(PostgresConnection):
    """A writer's connection to a pooler or proxy. `server_start_time` identifies the server that responded last."""

    __slots__ = ("server_start_time", "servers")

    def __init__(self, hosts: HostSelector, workload: Workload, servers: ServerIdentifier) -> None:
        super().__init__(hosts, workload)
        self._statement += _RETURNING.encode()
        self.servers, self.server_start_time = servers, b""

    def _connect(self, conninfo: str) -> None:
        self.node = self.servers.unknown
        super()._connect(conninfo)

    def _prepare_statement(self) -> int:
        self.send, self.get = self._send_unprepared, self._get_result_and_identify_server
        return 0

    def _send_unprepared(self, _request: Sequence[Any]) -> int:
        assert self._pgconn is not None
        values = self.workload_parameters
        self._pgconn.send_query_params(
            self._statement, values, self._types, [BINARY_FORMAT] * len(values), BINARY_FORMAT
        )
        return self.flush()

    def _get_result_and_identify_server(self) -> pq.abc.PGresult | None:
        assert self._pgconn is not None
        result = self._pgconn.get_result()
        if result is not None and result.ntuples:
            self.server_start_time = bytes(result.get_value(0, 0) or b"")
            self.node = self.servers.get_cached_target_index(self.server_start_time)
        return result

    def classify_failure(self, result: pq.abc.PGresult | None, now: int) -> RequestFailure | None:
        """Treat an error as an unknown outcome, unless it must have preceded the commit.

        A pooler that loses its server returns an error of its own, although the commit may have succeeded.
        """
        failure = super().classify_failure(result, now)
        if failure is None or failure.connection_lost or failure.sqlstate.startswith(_PRE_COMMIT_ERROR_CLASSES):
            return failure
        return failure._replace(outcome=records.UNKNOWN)
