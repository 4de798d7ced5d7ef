"""Names the sessions that block a statement or its replay, and ends the backend's idle transactions among them."""

import contextlib
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from labkit._internal.notices import print_notice
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.kit.backend import sessions

# On a replica, the startup process takes the statement's locks again. pg_blocking_pids does not know that process.
_BLOCKERS = f"""
SELECT pid, concat_ws(', ', coalesce(state, backend_type), 'role ' || usename,
        'application ' || nullif(application_name, ''), 'from ' || host(client_addr)), {sessions.CLIENT}
FROM pg_stat_activity WHERE pid IN (
    SELECT unnest(pg_blocking_pids(%s)) WHERE NOT pg_is_in_recovery()
    UNION
    SELECT held.pid FROM pg_locks held JOIN pg_locks awaited USING (database, relation)
    WHERE pg_is_in_recovery() AND held.granted AND NOT awaited.granted AND awaited.mode = 'AccessExclusiveLock'
        AND held.pid <> awaited.pid)"""
_END_IDLE_READER = f"{sessions.END_READERS} AND pid = %s AND state LIKE 'idle in transaction%%'"
_POLL_INTERVAL_S = 1.5  # longer than deadlock_timeout, after which autovacuum gives up its lock


class Blocker(NamedTuple):
    """A session that holds a lock, or waits for it ahead of labkit."""

    node: str
    pid: int
    details: str

    def __str__(self) -> str:
        return f"session {self.pid} on {self.node} ({self.details})"


class LockWatch:
    """Watches the lock waits of one session on the primary.

    Attributes:
        blockers: the sessions that blocked it at the last poll which found any.
        ended_sessions: how many of the backend's sessions were ended.
    """

    def __init__(self, stack: Cluster, backend_clients: sessions.ClientsByNode) -> None:
        self._stack, self._backend_clients = stack, backend_clients
        self._named: set[Blocker] = set()
        self.blockers: list[Blocker] = []
        self.ended_sessions = 0

    @contextlib.contextmanager
    def watch(self, connection: sql.Connection, activity: str) -> Iterator[None]:
        """Poll pg_blocking_pids for `connection` in a thread during the with-block. Notices begin with `activity`."""
        pid, has_ended = sql.fetch_row(connection, "SELECT pg_backend_pid()")[0], threading.Event()

        def poll_until_end(connections: Mapping[str, sql.Connection]) -> None:
            while not has_ended.wait(_POLL_INTERVAL_S):
                self._poll(connections, pid, activity)

        with sessions.open_sessions(self._stack) as connections, ThreadPoolExecutor(1) as executor:
            polling = executor.submit(poll_until_end, connections)
            try:
                yield
            finally:
                has_ended.set()
            polling.result()

    def _poll(self, connections: Mapping[str, sql.Connection], waiting_pid: int, activity: str) -> None:
        remaining = []
        for node, connection in connections.items():
            for pid, details, client in connection.execute(_BLOCKERS, [waiting_pid]).fetchall():
                blocker, is_backend = Blocker(node, pid, details), client in self._backend_clients.get(node, ())
                if is_backend and connection.execute(_END_IDLE_READER, [pid]).rowcount:
                    self.ended_sessions += 1
                    print_notice(
                        f"{activity} waited for the backend's {blocker}. It had not written, so labkit ended it."
                    )
                else:
                    remaining.append(blocker)
        for blocker in remaining:
            if blocker not in self._named:
                print_notice(f"{activity} waits for {blocker}.")
        self._named.update(remaining)
        self.blockers = remaining or self.blockers
