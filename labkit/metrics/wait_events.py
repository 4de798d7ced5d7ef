"""Sampling of wait events from pg_stat_activity, several times a second.

Each node has its own thread and connection, so an unresponsive node loses only its own samples.
"""

import contextlib
import math
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Sequence
from typing import Self

import psycopg

from labkit._internal.error_text import escape_control_characters
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.errors import ClusterError
from labkit.metrics.server_probe import APPLICATION_NAME
from labkit.results.parquet import SCHEMAS
from labkit.results.store import Run

INTERVAL_S = 0.25
_RECONNECT_S = 1.0
_STOP_GRACE_S = 0.1  # the time that a responsive node has to finish its last sample and disconnect cleanly
# Background processes, such as autovacuum and the startup process, are left out: they are not part of a request's
# latency. If one of them holds a session up, that shows as the session's own wait, such as Lock or SyncRep.
_QUERY = f"""
SELECT CASE WHEN state LIKE 'idle in%' THEN 'Client' ELSE coalesce(wait_event_type, 'CPU') END,
       CASE WHEN state LIKE 'idle in%' THEN 'idle in transaction' ELSE coalesce(wait_event, 'CPU') END, count(*)
FROM pg_catalog.pg_stat_activity
WHERE backend_type IN ('client backend', 'parallel worker') AND state NOT IN ('idle', 'disabled', 'starting')
  AND application_name NOT IN ('{APPLICATION_NAME}', 'labkit-watch') AND pid <> pg_backend_pid()
GROUP BY 1, 2"""
_VISIBILITY_QUERY = "SELECT current_setting('track_activities')::bool, pg_has_role('pg_read_all_stats', 'USAGE')"
_NO_SESSIONS = [("CPU", "CPU", 0)]  # distinguishes a sample without active sessions from a missed sample
_Counts = Sequence[tuple[str, str, int]]


class WaitEventSampler:
    """A context manager that counts the active sessions of `nodes` by wait event, into the run's table `waits`.

    If several blocks run concurrently, each on its own cluster, `block` names the one that the samples belong to.
    Samples are written every `flush_interval_s`, and on exit.
    """

    def __init__(
        self, nodes: Sequence[Node], run: Run, *, block: int | None = None, flush_interval_s: float = math.inf
    ) -> None:
        self._run, self._block, self._flush_interval_s = run, block, flush_interval_s
        self._stop = threading.Event()
        self._flushed_at = start = time.monotonic()
        self._pollers = [_NodePoller(node, start, self._stop, self._store_sample) for node in nodes]
        self._rows: list[tuple[int, int, str, str, str, int]] = []
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        for poller in self._pollers:
            poller.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._stop.set()
        deadline = time.monotonic() + _STOP_GRACE_S
        for poller in self._pollers:
            poller.join(max(0.0, deadline - time.monotonic()))
            poller.abort_query()
        try:
            with self._lock:
                self._write_rows()
            self._run.record_blocks()  # Store the file's digest now: a resumed run would treat it as damage otherwise.
            for poller in self._pollers:
                if poller.error is not None:
                    raise poller.error
        except OSError:
            if error is None:  # On a full disk, keep the load's own error.
                raise

    def add_limitations(self, not_measured: dict[str, dict[str, str]]) -> dict[str, dict[str, str]]:
        """Return a run's `not_measured`, plus the reason for each node whose wait events are missing or incomplete."""
        reasons = {poller.node.name: poller.limitation for poller in self._pollers if poller.limitation}
        return not_measured | {node: not_measured.get(node, {}) | {"waits": why} for node, why in reasons.items()}

    def _store_sample(self, node: str, counts: _Counts) -> None:
        t_ns, block = self._run.now_ns(), -1 if self._block is None else self._block
        with self._lock:
            if self._stop.is_set():
                return
            self._rows += [(block, t_ns, node, *row) for row in counts or _NO_SESSIONS]
            if time.monotonic() - self._flushed_at >= self._flush_interval_s:
                self._write_rows()

    def _write_rows(self) -> None:
        rows, self._rows, self._flushed_at = self._rows, [], time.monotonic()
        if rows:
            with self._run.open_table_writer("waits", self._block) as writer:
                writer.write(dict(zip(SCHEMAS["waits"].names, map(list, zip(*rows, strict=True)), strict=True)))


class _NodePoller(threading.Thread):
    """The thread that samples one node until `stop` is set, and reconnects after a failure."""

    def __init__(self, node: Node, start: float, stop: threading.Event, store: Callable[[str, _Counts], None]) -> None:
        super().__init__(name=f"labkit-waits-{node.name}", daemon=True)
        self.node, self._stop_event, self._store = node, stop, store
        self.limitation = "the server did not respond"
        self.error: Exception | None = None
        self._has_samples = False
        self._due, self._jitter = start, random.Random(start)  # the same seed gives all nodes the same schedule
        self._socket: socket.socket | None = None

    def run(self) -> None:
        while not self._stop_event.is_set():
            try:
                self._sample_until_stopped()
            except (ClusterError, psycopg.Error) as error:
                if not self._has_samples and not self._stop_event.is_set():
                    reason = escape_control_characters(str(error).partition("\n")[0], "")
                    self.limitation = f"pg_stat_activity could not be read: {reason}"
                self._stop_event.wait(_RECONNECT_S)
            except Exception as error:
                self.error = error
                return

    def abort_query(self) -> None:
        """Interrupt a query that is waiting for an unresponsive server."""
        if (duplicate := self._socket) is not None:
            with contextlib.suppress(OSError):
                duplicate.shutdown(socket.SHUT_RDWR)

    def _sample_until_stopped(self) -> None:
        conninfo = self.node._own_conninfo(
            application_name=APPLICATION_NAME, connect_timeout=2, tcp_user_timeout=5000, target_session_attrs="any"
        )
        with (
            contextlib.closing(psycopg.connect(conninfo, autocommit=True, client_encoding="UTF8")) as connection,
            socket.socket(fileno=os.dup(connection.fileno())) as self._socket,
        ):
            cursor = connection.execute(sql.PIN_SEARCH_PATH)
            ((is_tracking, sees_all_roles),) = cursor.execute(_VISIBILITY_QUERY).fetchall()
            if not is_tracking:
                self.limitation = "track_activities is off"
                self._stop_event.wait()
                return
            hidden = "the sessions of other roles are missing, because the login lacks the role pg_monitor"
            while not self._stop_event.is_set():
                self._store(self.node.name, cursor.execute(_QUERY, prepare=True).fetchall())
                self._has_samples, self.limitation = True, "" if sees_all_roles else hidden
                # Vary the interval, or a periodic load would always be sampled in the same phase.
                while self._due <= (now := time.monotonic()):
                    self._due += INTERVAL_S * self._jitter.uniform(0.7, 1.3)
                self._stop_event.wait(self._due - now)
