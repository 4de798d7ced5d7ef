"""Which nodes claim to be primary, and from when they take writes, whatever the writers are still waiting for.

That a node is out of recovery does not prove it: its manager may keep it read-only, or its commits may wait for a
replica that does not follow yet. Nor do the writers: they hang on the old primary until their own timeouts have passed.
"""

from __future__ import annotations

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
from labkit.loadgen.routing.asking import answers
from labkit.results.schema import Claim

_LOOK_S = 0.05
_CONNECT_S = 2


class Claims:
    """Within a with-block every node is asked all the time, in threads of its own: one that hangs holds up no other.

    A node claims to be primary from an answer that says so until the last one before it answers otherwise, or not.
    Whenever it begins to, one commit is made there, on the writers' `table`. That transaction takes its row back. So it
    leaves none, but has written WAL, and waits for replicas as the writers' do. `epoch_ns`: the run's.
    """

    def __init__(self, nodes: Sequence[Node], table: str, epoch_ns: int) -> None:
        self._epoch_ns = epoch_ns
        self._found: dict[str, list[list[int]]] = {node.name: [] for node in nodes}
        self._now: dict[str, bool] = dict.fromkeys(self._found, False)
        insert = f"INSERT INTO {table} (key, payload) VALUES (-1, '')"
        self._transaction = f"BEGIN; SAVEPOINT probe; {insert}; ROLLBACK TO probe; COMMIT".encode()
        self._committed: dict[tuple[str, int], int] = {}
        self._ending = threading.Event()
        self._threads = [
            threading.Thread(target=work, args=[node], name=f"claims-{node.name}")
            for work in (self._ask, self._commit)
            for node in nodes
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.set()
        for thread in self._threads:
            thread.join()

    def now(self) -> list[str]:
        """The nodes whose last answer says that they are primary."""
        return [name for name, claims in self._now.items() if claims]

    def found(self) -> list[Claim]:
        """All spans so far, in order of time, each with the time of its commit."""
        spans = [(begin, end, name) for name, mine in self._found.items() for begin, end in mine]
        return [
            Claim(node=name, from_ns=begin, to_ns=end, committed_ns=self._committed.get((name, begin)))
            for begin, end, name in sorted(spans)
        ]

    def _since_ns(self, node: str) -> int | None:
        """When the claim began that a node makes now; None if it makes none."""
        return self._found[node][-1][0] if self._now[node] else None

    def _ask(self, node: Node) -> None:
        spans = self._found[node.name]
        for in_recovery in answers(node.connect, b"SELECT pg_is_in_recovery()", self._ending):
            claims, at_ns = in_recovery == "f", time.monotonic_ns() - self._epoch_ns
            if claims and self._now[node.name]:
                spans[-1][1] = at_ns
            elif claims:
                spans.append([at_ns, at_ns])
            self._now[node.name] = claims

    def _commit(self, node: Node) -> None:
        while not self._ending.wait(_LOOK_S):
            since_ns = self._since_ns(node.name)
            if since_ns is None or (node.name, since_ns) in self._committed:
                continue
            with (
                contextlib.suppress(ClusterError, psycopg.Error),
                contextlib.closing(node.connect("app", connect_timeout=_CONNECT_S)) as connection,
            ):
                self._succeeds(connection, b"SET client_min_messages = warning")
                while not self._succeeds(connection, self._transaction):
                    self._succeeds(connection, b"ROLLBACK")
                    if self._ending.wait(2 * _LOOK_S) or self._since_ns(node.name) != since_ns:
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
