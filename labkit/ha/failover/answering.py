"""Whether a server is alive: one that answers, even with a refusal, is not dead."""

from __future__ import annotations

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
from labkit.loadgen.generator.given_up import is_under_way

# "Do you speak TLS?" is answered with one letter before the server looks at who asks, and at how many are there already
# (ProcessStartupPacket in backend_startup.c).
_QUESTION = struct.pack("!ii", 8, 80877103)
_PATIENCE_S = 0.25
_LOOKS = 20  # at a connection, in the time that it may be busy
STATEMENTS_S = 5.0
"""How long to wait for a few short statements."""


def answers(node: Node, patience_s: float = _PATIENCE_S) -> bool:
    """Whether a server answers, even if it refuses connections: it is starting, or has too many clients."""
    try:
        with socket.create_connection((node.host, node.port), patience_s) as connection:
            connection.sendall(_QUESTION)
            return connection.recv(1) != b""
    except OSError:
        return False


@contextlib.contextmanager
def within(patience_s: float, sessions: Mapping[str, Connection]) -> Iterator[None]:
    """Statements on these connections, by node, end in time: a server that hangs knows no statement_timeout.

    A connection that is busy for so long without a pause is cut; one that is idle is not, however long the block takes.
    Raises WaitTimeout then, and ClusterError for what else a statement raises.
    """
    ended = threading.Event()
    late: list[str] = []
    broken_before = {name for name, session in sessions.items() if session.broken}

    def look_on() -> None:
        waits: dict[str, int] = {}
        while not ended.wait(patience_s / _LOOKS):
            busy = {name: each for name, each in list(sessions.items()) if is_under_way(each.pgconn)}
            waits = {name: waits.get(name, 0) + 1 for name in busy}
            for name in (name for name, looks in waits.items() if looks > _LOOKS):
                late.append(name)
                _hang_up(busy[name])

    threading.Thread(target=look_on, daemon=True).start()
    try:
        yield
    except (psycopg.Error, ClusterError) as error:
        if late:
            raise WaitTimeout(f"timed out after {patience_s:.0f} s waiting for an answer", node=late[-1]) from error
        if isinstance(error, ClusterError):
            raise
        node = next((name for name, session in sessions.items() if session.broken and name not in broken_before), None)
        raise ClusterError(str(error).strip().partition("\n")[0], node=node) from error
    finally:
        ended.set()


def _hang_up(session: Connection) -> None:
    with contextlib.suppress(psycopg.Error, OSError), socket.socket(fileno=os.dup(session.fileno())) as line:
        line.shutdown(socket.SHUT_RDWR)
