"""How replicas are while routes to them are compared: one has half of its CPU time, or data that is too old."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from collections.abc import Iterator

from labkit._internal.names import Condition
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.system import procfs
from labkit.errors import ClusterError

_PERIOD_S = 0.02
_CATCHUP_S = 60.0


@contextlib.contextmanager
def condition(name: Condition, cluster: Cluster, node: Node, max_lag_bytes: int) -> Iterator[None]:
    """Keep a replica in that condition within the with-block. Raises ClusterError."""
    if name == "slowed":
        with slowed(node):
            yield
    elif name == "behind":
        with behind(cluster, node, 2 * max_lag_bytes):
            yield
    else:
        yield


@contextlib.contextmanager
def slowed(node: Node) -> Iterator[None]:
    """Its server stands still for 10 of every 20 ms, as the kernel does to a container that has used up its share."""
    pid = node.control.describe().get("pid")
    if not isinstance(pid, int):
        raise ClusterError("it does not run, so it cannot be slowed", node=node.name)
    ending = threading.Event()

    def take_turns() -> None:
        try:
            while not ending.is_set():
                members = _signal(pid, signal.SIGSTOP)
                time.sleep(_PERIOD_S / 2)
                _signal(pid, signal.SIGCONT, members)
                time.sleep(_PERIOD_S / 2)
        finally:
            _signal(pid, signal.SIGCONT)

    thread = threading.Thread(target=take_turns, name="labkit-slow", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ending.set()
        thread.join()


def _signal(pid: int, number: signal.Signals, also: list[int] | None = None) -> list[int]:
    """Send it to a server's processes, and to those that it had before."""
    members = [pid]
    with contextlib.suppress(OSError):
        members += procfs.children(pid)
    for member in dict.fromkeys([*members, *(also or ())]):
        with contextlib.suppress(ProcessLookupError):
            os.kill(member, number)
    return members


@contextlib.contextmanager
def behind(cluster: Cluster, node: Node, lag_bytes: int) -> Iterator[None]:
    """It goes on answering, from data that so much WAL has changed since; afterwards it catches up."""
    with node.session() as connection:
        connection.execute("SELECT pg_wal_replay_pause()")
    try:
        with cluster.primary().session() as connection:
            message = "pg_logical_emit_message(true, 'filler', repeat('x', 1000))"
            connection.execute(f"SELECT count({message}) FROM generate_series(1, {lag_bytes // 1000 + 1})")
        yield
    finally:
        with node.session() as connection:
            connection.execute("SELECT pg_wal_replay_resume()")
    cluster.wait_for_catchup(_CATCHUP_S)
