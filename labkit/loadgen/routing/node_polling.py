"""Continuous polling of nodes. Each node has its own connection and thread, so a hung node delays no other."""

import contextlib
import functools
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace

import psycopg

from labkit.clusters import sql
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.loadgen.routing.lsn_query import POSITION_SQL, DivergenceDetector

POLL_INTERVAL_S, RESPONSE_TIMEOUT_S = 0.1, 1.0
# The connect timeout is much longer than the poll interval, but a hung server's recovery is still noticed at once: the
# server accepts the pending connection as soon as it resumes.
_CONNECT_TIMEOUT_S = 2
_FIRST_POLL_TIMEOUT_S = 25.0


def poll_node(
    connect: Callable[..., sql.Connection], query: bytes, stop_event: threading.Event
) -> Iterator[str | None]:
    """Run a query repeatedly until `stop_event` is set. Yield each result, or None after an error or timeout."""
    with contextlib.ExitStack() as stack:
        connection: sql.Connection | None = None
        while not stop_event.is_set():
            try:
                if connection is None:
                    connection = stack.enter_context(contextlib.closing(connect(connect_timeout=_CONNECT_TIMEOUT_S)))
                value = sql.query_with_timeout(connection, query, RESPONSE_TIMEOUT_S)
            except ClusterError, psycopg.Error:
                stack.close()
                connection, value = None, None
            yield value
            stop_event.wait(POLL_INTERVAL_S)


@dataclass(frozen=True)
class NodeStatus:
    """The last poll result of a node: the time on the monotonic clock, whether the node is a replica, and its LSN."""

    at_s: float
    is_replica: bool
    lsn: int
    has_diverged: bool = False


class NodePoller:
    """A background poller of the nodes' roles and LSNs. `nodes` maps names to connection strings.

    Attributes:
        last_status: each node's last successful poll result, however old.
        is_responding: whether each node responded to its latest poll.
        primary_lsn: the last LSN that the newest primary reported. It is kept while there is no primary.
    """

    def __init__(self, nodes: Mapping[str, str]) -> None:
        self.last_status: dict[str, NodeStatus] = {}
        self.is_responding: dict[str, bool] = {}
        self.primary_lsn = 0
        self._stop_event = threading.Event()
        self._divergence, self._lock = DivergenceDetector(), threading.Lock()
        self._node_count = len(nodes)
        for node in nodes.items():
            threading.Thread(target=self._poll_role_and_lsn, args=node, daemon=True).start()

    def stop(self) -> None:
        """Stop polling without waiting. The thread of a hung node exits when its query times out."""
        self._stop_event.set()

    def wait_for_first_poll(self) -> None:
        """Wait until every node has been polled once, successfully or not. Raises WaitTimeout."""
        wait_until(
            lambda: len(self.is_responding) == self._node_count, _FIRST_POLL_TIMEOUT_S, "every node to be polled"
        )

    def _poll_role_and_lsn(self, name: str, conninfo: str) -> None:
        connect = functools.partial(psycopg.connect, conninfo, autocommit=True)
        for value in poll_node(connect, POSITION_SQL.encode(), self._stop_event):
            if value is not None:
                self._record_poll(name, value)
            self.is_responding[name] = value is not None

    def _record_poll(self, name: str, result: str) -> None:
        with self._lock:
            position = self._divergence.record_poll(name, result, now_s := time.monotonic())
            statuses = self.last_status | {name: NodeStatus(now_s, not position.primary_timeline, position.lsn)}
            for node, status in statuses.items():
                self.last_status[node] = replace(status, has_diverged=self._divergence.has_diverged(node))
            if position.primary_timeline and not self._divergence.has_diverged(name):
                self.primary_lsn = position.lsn
