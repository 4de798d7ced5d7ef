"""Liveness checks and client-side timeouts. A server that responds at all, even with an error, counts as alive."""

import contextlib
import os
import socket
import struct
import threading
from collections.abc import Iterator, Mapping

import psycopg

from labkit.clusters.node import Node
from labkit.clusters.sql import Connection
from labkit.errors import ClusterError, WaitTimeout
from labkit.failover.partitioned_nodes import PartitionedNode
from labkit.loadgen.generator.query_cancellation import is_query_in_flight

# The server replies to an SSLRequest with one byte, before it checks authentication or max_connections
# (ProcessStartupPacket in backend_startup.c).
_SSL_REQUEST = struct.pack("!ii", 8, 80877103)
_RESPONSE_TIMEOUT_S = 0.25
# How often `enforce_timeout` checks the connections within one timeout period.
_POLLS_PER_TIMEOUT = 20
STATEMENT_TIMEOUT_S = 5.0
"""The time allowed for a few short SQL statements, after which the server counts as hung."""


def is_responding(node: Node, timeout_s: float = _RESPONSE_TIMEOUT_S) -> bool:
    """Return whether a server responds, even if it refuses connections because it is starting or is full."""
    if isinstance(node, PartitionedNode):
        return False
    try:
        with socket.create_connection((node.host, node.port), timeout_s) as connection:
            connection.sendall(_SSL_REQUEST)
            return connection.recv(1) != b""
    except OSError:
        return False


@contextlib.contextmanager
def enforce_timeout(timeout_s: float, sessions: Mapping[str, Connection]) -> Iterator[None]:
    """Time out statements on the client side during the with-block, because a hung server ignores statement_timeout.

    `sessions` maps node names to connections. A connection is shut down once it has been continuously busy with a query
    for `timeout_s`. Idle connections are left alone, however long the block takes. Raises WaitTimeout after a timeout,
    and ClusterError for any other error of a statement.
    """
    ended = threading.Event()
    timed_out: list[str] = []
    broken_before = {name for name, session in sessions.items() if session.broken}

    def shut_down_hung_connections() -> None:
        busy_polls: dict[str, int] = {}
        while not ended.wait(timeout_s / _POLLS_PER_TIMEOUT):
            busy = {name: conn for name, conn in list(sessions.items()) if is_query_in_flight(conn.pgconn)}
            busy_polls = {name: busy_polls.get(name, 0) + 1 for name in busy}
            for name in (name for name, polls in busy_polls.items() if polls > _POLLS_PER_TIMEOUT):
                timed_out.append(name)
                _shut_down_socket(busy[name])

    threading.Thread(target=shut_down_hung_connections, daemon=True).start()
    try:
        yield
    except (psycopg.Error, ClusterError) as error:
        if timed_out:
            raise WaitTimeout(
                f"timed out after {timeout_s:.0f} s waiting for a response", node=timed_out[-1]
            ) from error
        if isinstance(error, ClusterError):
            raise
        node = next((name for name, session in sessions.items() if session.broken and name not in broken_before), None)
        raise ClusterError(str(error).strip().partition("\n")[0], node=node) from error
    finally:
        ended.set()


def _shut_down_socket(session: Connection) -> None:
    with contextlib.suppress(psycopg.Error, OSError), socket.socket(fileno=os.dup(session.fileno())) as duplicate:
        duplicate.shutdown(socket.SHUT_RDWR)
