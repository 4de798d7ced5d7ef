"""Clients that keep committing on any node that accepts writes, and the write log of their acknowledged commits."""

import contextlib
import itertools
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass

import psycopg
from psycopg import pq

from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.errors import ClusterError

PATIENCE_S = 1.0
PAUSE_S = 0.004
LOOK_AGAIN_S = 0.05
TABLE = "CREATE TABLE commits (key bigint PRIMARY KEY)"


@dataclass(frozen=True)
class Commit:
    """An acknowledged commit, with the times of its request and response on the monotonic clock."""

    key: int
    node: str
    sent: float
    answered: float


class Writers:
    """One writer per node, unaware of failovers, so an old primary that returns receives writes at once.

    A context manager.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.acknowledged: list[Commit] = []
        self._keys = itertools.count(1)
        self._over, self._busy = threading.Event(), threading.Event()
        self._threads = [threading.Thread(target=self._serve, args=(node,), daemon=True) for node in cluster.nodes]
        self._working: list[threading.Thread] = []

    def __enter__(self) -> Writers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._busy.set()
        self._over.set()
        for thread in (*self._threads, *self._working):
            thread.join(5.0)

    def add(self, node: Node) -> None:
        """Start a writer for a node that has been added."""
        self._threads.append(threading.Thread(target=self._serve, args=(node,), daemon=True))
        self._threads[-1].start()

    @property
    def resting(self) -> bool:
        return not self._busy.is_set()

    def rest(self) -> None:
        self._busy.clear()

    def write(self) -> None:
        self._busy.set()

    def commit(self, node: Node, patience_s: float = PATIENCE_S) -> str:
        """Insert a row over a new connection. Return why it was not acknowledged, or "" if it was."""
        try:
            with contextlib.closing(node.connect("app", connect_timeout=2)) as connection:
                return "" if self._insert(node, connection, "", patience_s) else "its wait for replicas was cancelled"
        except (ClusterError, psycopg.Error) as error:
            return str(error).strip().splitlines()[0]

    @contextlib.contextmanager
    def transaction(self, node: Node) -> Iterator[None]:
        """Insert a row on entry and commit it on exit."""
        with contextlib.closing(node.connect("app")) as connection:
            key, sent = next(self._keys), time.monotonic()
            connection.execute("BEGIN")
            connection.execute("INSERT INTO commits VALUES (%s)", [key])
            yield
            connection.pgconn.send_query(b"COMMIT")
            if sql.wait_for_response(connection, PATIENCE_S):
                result = connection.pgconn.get_result()
                if result is not None and result.status == pq.ExecStatus.COMMAND_OK:
                    self.acknowledged.append(Commit(key, node.name, sent, time.monotonic()))

    def work(self, node: Node) -> None:
        """Start a statement that keeps a backend busy for two seconds and then commits."""

        def run() -> None:
            # Use a busy loop: a sleeping backend would notice that its postmaster is gone.
            counting = "FROM (SELECT generate_series(1, 1000000000)) AS counted"
            until = "WHERE clock_timestamp() > statement_timestamp() + interval '2 s' LIMIT 1"
            with (
                contextlib.suppress(ClusterError, psycopg.Error),
                contextlib.closing(node.connect("app")) as connection,
            ):
                self._insert(node, connection, f"{counting} {until}", 20.0)

        self._working.append(threading.Thread(target=run, daemon=True))
        self._working[-1].start()

    def _serve(self, node: Node) -> None:
        while not self._over.is_set():
            with (
                contextlib.suppress(ClusterError, psycopg.Error),
                contextlib.closing(node.connect("app", connect_timeout=2)) as connection,
            ):
                self._write(node, connection)
            self._over.wait(LOOK_AGAIN_S)

    def _write(self, node: Node, connection: sql.Connection) -> None:
        """Insert rows until the connection fails. On a replica, poll pg_is_in_recovery() until it is promoted."""
        while not self._over.is_set():
            self._busy.wait()
            if sql.query_with_timeout(connection, b"SELECT pg_is_in_recovery()", PATIENCE_S) == "f":
                while self._busy.is_set() and not self._over.wait(PAUSE_S):
                    self._insert(node, connection)
            self._over.wait(LOOK_AGAIN_S)

    def _insert(self, node: Node, connection: sql.Connection, source: str = "", patience_s: float = PATIENCE_S) -> bool:
        """Insert a row and return whether it was acknowledged. A cancelled wait for replicas is unacknowledged."""
        warnings: list[object] = []
        connection.add_notice_handler(warnings.append)
        key, sent = next(self._keys), time.monotonic()
        sql.query_with_timeout(
            connection, f"INSERT INTO commits SELECT {key} {source} RETURNING key".encode(), patience_s
        )
        connection.remove_notice_handler(warnings.append)
        if not warnings:
            self.acknowledged.append(Commit(key, node.name, sent, time.monotonic()))
        return not warnings
