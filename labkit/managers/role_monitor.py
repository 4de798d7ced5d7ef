"""A monitor that records when each node reports itself as primary, and when it first accepts a commit.

Leaving recovery does not prove that a node accepts writes: its manager may keep it read-only, or its commits may wait
for a replica that does not follow yet. The load generator's clients cannot show when writes become possible either,
because they hang on the old primary until their own timeouts expire.
"""

import contextlib
import threading
import time
from collections.abc import Sequence
from typing import Self

import psycopg
from psycopg import pq

from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.errors import ClusterError
from labkit.loadgen.routing.node_polling import poll_node
from labkit.results.schema import ReportedPrimaryPeriod

_POLL_INTERVAL_S = 0.05
_CONNECT_TIMEOUT_S = 2


class RoleMonitor:
    """Polls pg_is_in_recovery() on every node during a with-block. Each node has its own threads, in case it hangs.

    Whenever a node begins to report itself as primary, a probe transaction is retried there until it commits. The probe
    inserts a row into `table`, rolls back to a savepoint, and commits. So it leaves no data, but writes WAL and waits
    for synchronous replicas like any other write. Times are relative to `epoch_ns`, the run's time origin.
    """

    def __init__(self, nodes: Sequence[Node], table: str, epoch_ns: int) -> None:
        self._epoch_ns = epoch_ns
        self._claims: dict[str, list[list[int]]] = {node.name: [] for node in nodes}
        self._is_primary: dict[str, bool] = dict.fromkeys(self._claims, False)
        insert = f"INSERT INTO {table} (key, payload) VALUES (-1, '')"
        self._probe_sql = f"BEGIN; SAVEPOINT probe; {insert}; ROLLBACK TO probe; COMMIT".encode()
        self._commit_times_ns: dict[tuple[str, int], int] = {}
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=work, args=[node], name=f"claims-{node.name}")
            for work in (self._poll_role, self._commit_probe_transactions)
            for node in nodes
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def current_primaries(self) -> list[str]:
        """Return the nodes whose latest response says that they are primary."""
        return [name for name, is_primary in self._is_primary.items() if is_primary]

    def list_primary_periods(self) -> list[ReportedPrimaryPeriod]:
        """Return, in order, each period in which a node reported itself as primary, and when it first could commit."""
        claims = [(begin, end, name) for name, node_claims in self._claims.items() for begin, end in node_claims]
        return [
            ReportedPrimaryPeriod(
                node=name, from_ns=begin, to_ns=end, committed_ns=self._commit_times_ns.get((name, begin))
            )
            for begin, end, name in sorted(claims)
        ]

    def _get_primary_since_ns(self, node: str) -> int | None:
        """Return the time since which the node has reported itself as primary; None if it does not do so now."""
        return self._claims[node][-1][0] if self._is_primary[node] else None

    def _poll_role(self, node: Node) -> None:
        claims = self._claims[node.name]
        for in_recovery in poll_node(node.connect, b"SELECT pg_is_in_recovery()", self._stopping):
            is_primary, at_ns = in_recovery == "f", time.monotonic_ns() - self._epoch_ns
            if is_primary and self._is_primary[node.name]:
                claims[-1][1] = at_ns
            elif is_primary:
                claims.append([at_ns, at_ns])
            self._is_primary[node.name] = is_primary

    def _commit_probe_transactions(self, node: Node) -> None:
        while not self._stopping.wait(_POLL_INTERVAL_S):
            since_ns = self._get_primary_since_ns(node.name)
            if since_ns is None or (node.name, since_ns) in self._commit_times_ns:
                continue
            with (
                contextlib.suppress(ClusterError, psycopg.Error),
                contextlib.closing(node.connect("app", connect_timeout=_CONNECT_TIMEOUT_S)) as connection,
            ):
                self._try_execute(connection, b"SET client_min_messages = warning")
                while not self._try_execute(connection, self._probe_sql):
                    self._try_execute(connection, b"ROLLBACK")
                    if self._stopping.wait(2 * _POLL_INTERVAL_S) or self._get_primary_since_ns(node.name) != since_ns:
                        break
                else:
                    self._commit_times_ns[node.name, since_ns] = time.monotonic_ns() - self._epoch_ns

    def _try_execute(self, connection: sql.Connection, statements: bytes) -> bool:
        """Execute statements without a timeout, and return whether they succeeded without a warning.

        Raises ClusterError if the monitor is stopped meanwhile, and psycopg.Error if the server does not respond.
        """
        warnings: list[object] = []  # if its wait for a replica is cancelled, a commit succeeds with a warning
        connection.pgconn.notice_handler = warnings.append
        connection.pgconn.send_query(statements)
        succeeded = True
        while True:
            while not sql.wait_for_response(connection, _POLL_INTERVAL_S):
                if self._stopping.is_set():
                    # Cancel the probe, which would otherwise keep its lock on the table.
                    connection.cancel_safe(timeout=_CONNECT_TIMEOUT_S)
                    raise ClusterError("no response before the monitor stopped")
            if (result := connection.pgconn.get_result()) is None:
                return succeeded and not warnings
            succeeded &= result.status == pq.ExecStatus.COMMAND_OK
