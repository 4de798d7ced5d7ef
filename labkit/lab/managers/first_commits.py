"""When a primary takes writes, whatever the writers are still waiting for.

That a node is out of recovery does not prove it: its manager may keep it read-only, or its commits may wait for a
replica that does not follow yet. Nor do the writers: they hang on the old primary until their own timeouts have passed.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence

import psycopg
from psycopg import pq

from labkit.errors import ClusterError
from labkit.lab.cluster import sql
from labkit.lab.cluster.node import Node
from labkit.lab.managers.claims import Claims
from labkit.lab.managers.per_node import PerNode
from labkit.run.schema import Claim

_LOOK_S = 0.05
_CONNECT_S = 2


class FirstCommits(PerNode):
    """Within a with-block, commits once on each node whenever it begins to claim that it is primary.

    `table`: the writers'. The transaction takes its row back before it commits. So it leaves none, but has written WAL,
    and waits for replicas as the writers' do.
    """

    def __init__(self, nodes: Sequence[Node], claims: Claims, table: str, epoch_ns: int) -> None:
        self._claims, self._epoch_ns = claims, epoch_ns
        insert = f"INSERT INTO {table} (key, payload) VALUES (-1, '')"
        self._transaction = f"BEGIN; SAVEPOINT probe; {insert}; ROLLBACK TO probe; COMMIT".encode()
        self._committed: dict[tuple[str, int], int] = {}
        super().__init__(nodes, self._try, "commits")

    def found(self) -> list[Claim]:
        """All claims so far, each with the time of its commit."""
        claims = self._claims.found()
        return [claim.changed(committed_ns=self._committed.get((claim.node, claim.from_ns))) for claim in claims]

    def _try(self, node: Node) -> None:
        while not self._ending.wait(_LOOK_S):
            since_ns = self._claims.since_ns(node.name)
            if since_ns is None or (node.name, since_ns) in self._committed:
                continue
            with (
                contextlib.suppress(ClusterError, psycopg.Error),
                contextlib.closing(node.connect("app", connect_timeout=_CONNECT_S)) as connection,
            ):
                self._succeeds(connection, b"SET client_min_messages = warning")
                while not self._succeeds(connection, self._transaction):
                    self._succeeds(connection, b"ROLLBACK")
                    if self._ending.wait(2 * _LOOK_S) or self._claims.since_ns(node.name) != since_ns:
                        break
                else:
                    self._committed[node.name, since_ns] = time.monotonic_ns() - self._epoch_ns

    def _succeeds(self, connection: sql.Connection, statements: bytes) -> bool:
        """Waits as long as the server does. Raises ClusterError at the end of the with-block, psycopg.Error."""
        warnings: list[object] = []  # a commit whose wait for a replica is cancelled succeeds with one
        connection.pgconn.notice_handler = warnings.append
        connection.pgconn.send_query(statements)
        succeeded = True
        while True:
            while not sql.answered(connection, _LOOK_S):
                if self._ending.is_set():
                    connection.cancel_safe(timeout=_CONNECT_S)  # it would keep its lock on the table
                    raise ClusterError("no answer until the end")
            if (result := connection.pgconn.get_result()) is None:
                return succeeded and not warnings
            succeeded &= result.status == pq.ExecStatus.COMMAND_OK
