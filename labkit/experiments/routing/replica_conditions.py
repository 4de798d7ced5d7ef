"""The conditions imposed on one replica while routes are compared: throttled to half its CPU time, or lagging."""

import contextlib
import os
import signal
import threading
import time
from collections.abc import Iterator

from labkit._internal.names import ReplicaCondition
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.system import procfs
from labkit.errors import ClusterError

_THROTTLE_PERIOD_S = 0.02
_CATCHUP_TIMEOUT_S = 60.0


@contextlib.contextmanager
def apply_replica_condition(name: ReplicaCondition, cluster: Cluster, node: Node, max_lag_bytes: int) -> Iterator[None]:
    """Apply the condition `name` to a replica during the with-block. Raises ClusterError.

    `slowed` throttles the replica's CPU, `behind` makes it lag, and `alike` leaves it unchanged.
    """
    if name == "slowed":
        with throttle_replica(node):
            yield
    elif name == "behind":
        with lag_replica(cluster, node, 2 * max_lag_bytes):
            yield
    else:
        yield


@contextlib.contextmanager
def throttle_replica(node: Node) -> Iterator[None]:
    """Pause the node's server for 10 of every 20 ms, as the kernel throttles a container that exceeds its CPU quota."""
    pid = node.control.pid() if isinstance(node.control, EmbeddedServer) else None
    if pid is None:
        raise ClusterError("the server is not running, so it cannot be slowed", node=node.name)
    stop_event = threading.Event()

    def alternate_sigstop_and_sigcont() -> None:
        try:
            while not stop_event.is_set():
                pids = _signal_server(pid, signal.SIGSTOP)
                time.sleep(_THROTTLE_PERIOD_S / 2)
                _signal_server(pid, signal.SIGCONT, pids)
                time.sleep(_THROTTLE_PERIOD_S / 2)
        finally:
            _signal_server(pid, signal.SIGCONT)

    thread = threading.Thread(target=alternate_sigstop_and_sigcont, name="labkit-slow", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop_event.set()
        thread.join()


def _signal_server(pid: int, signal_number: signal.Signals, extra_pids: list[int] | None = None) -> list[int]:
    """Signal the postmaster, its children and the PIDs in `extra_pids`. Return the postmaster's and children's PIDs."""
    pids = [pid]
    with contextlib.suppress(OSError):
        pids += procfs.list_children(pid)
    for target in dict.fromkeys([*pids, *(extra_pids or ())]):
        with contextlib.suppress(ProcessLookupError):
            os.kill(target, signal_number)
    return pids


@contextlib.contextmanager
def lag_replica(cluster: Cluster, node: Node, lag_bytes: int) -> Iterator[None]:
    """Pause replay on a replica and write `lag_bytes` of WAL, so that its reads are stale. It catches up on exit."""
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
    cluster.wait_for_catchup(_CATCHUP_TIMEOUT_S)
