"""Fault injection and repair for the playground's servers. The `patroni` module has the variant with Patroni."""

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Literal

import psutil

from labkit._internal.notices import log
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.analysis.animation import LeaderLease
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.relays.control import Relays
from labkit.clusters.system import processes
from labkit.errors import ClusterError
from labkit.kit.temporary import factory
from labkit.kit.temporary.cluster import TemporaryCluster

SERVER_SETTINGS = {
    "fsync": "off",
    # A shorter interval would flood the log: a replica logs each attempt to reach a dead primary, possibly for an hour.
    "wal_retrieve_retry_interval": "250ms",
    "wal_keep_size": "64MB",
    "min_wal_size": "32MB",
    "max_wal_size": "64MB",
    "max_slot_wal_keep_size": "512MB",
    "max_connections": "60",
    "log_replication_commands": "off",
}
"""Settings that limit resource use, so that the playground can run for hours on a laptop."""
_MAX_LOG_BYTES = 4 * 2**20


class ClusterControl:
    """Controls three embedded servers that replicate through TCP relays.

    Actions run one at a time, and raise ClusterError or WaitTimeout.
    """

    manager = ""
    """The name of the HA manager that promotes and rejoins servers; empty if the user does this by hand."""

    def __init__(self, cluster: Cluster, links: Relays) -> None:
        self.cluster, self.links = cluster, links
        self._delay_ms: dict[str, float] = {}

    # --- non-blocking methods, safe to call while an action runs ----------------------------------------------------

    def postmaster_status(self, node: Node) -> tuple[Literal["up", "dead", "frozen"], int | None]:
        """Return the state and the PID of the node's postmaster."""
        with contextlib.suppress(psutil.NoSuchProcess):
            if postmaster := processes.find_postmaster(get_embedded_server(node).data_directory):
                return "frozen" if postmaster.status() == psutil.STATUS_STOPPED else "up", postmaster.pid
        return "dead", None

    def is_fenced(self, node: Node) -> bool:
        """Return whether a former primary is prevented from restarting as a second primary."""
        return bool(self.manager) or not get_embedded_server(node).starts_as_primary

    def read_leader_lease(self) -> LeaderLease | None:
        """Return the HA manager's leader lease, or None without a manager."""
        return None

    def trim_logs(self) -> None:
        """Truncate large log files. A replica that cannot follow its primary logs several errors a second."""
        for path in (*self.links.folder.glob("*.log"), *self.links.folder.glob("*/*.log")):
            with contextlib.suppress(OSError), path.open("r+b") as file:
                if path.stat().st_size > _MAX_LOG_BYTES:
                    file.truncate(0)

    # --- actions ----------------------------------------------------------------------------------------------------

    def unplug(self, node: Node) -> None:
        """Simulate a power failure: kill the server and drop the WAL that is in flight on its links."""
        # With a network delay, some WAL is still in flight. Partition first, or that WAL would reach the replicas while
        # the server is being killed.
        if any(self._delay_ms.values()):
            self.cut(node)
            self.kill(node)
        else:  # Without a delay, kill first. A partitioned server would acknowledge orders that no replica gets.
            self.kill(node)
            self.cut(node)

    def kill(self, node: Node) -> None:
        node.kill()

    def freeze(self, node: Node) -> None:
        node.freeze()

    def thaw(self, node: Node) -> None:
        node.resume()

    def cut(self, node: Node) -> None:
        self.links.partition(node.name)

    def reconnect(self, node: Node) -> None:
        self.links.end_partition(node.name)

    def start(self, node: Node) -> None:
        """Reconnect the server to the network and start it."""
        self.reconnect(node)
        node.start()

    def promote(self, node: Node, old: Node, *, fence: bool, on_promoted: Callable[[Node], None]) -> None:
        del old, fence, on_promoted
        raise ClusterError(f"{self.manager} decides who takes over", node=node.name)

    def rejoin(self, node: Node) -> None:
        raise ClusterError(f"{self.manager} rejoins it as a replica", node=node.name)

    def set_sync_replication(self, replication: SyncReplicationSetting, primaries: Sequence[Node]) -> None:
        """Apply the synchronous replication setting, without waiting for a replica to connect.

        Only the override in `PatroniClusterControl` uses `primaries`: it waits until they have applied the setting.
        """
        del primaries
        self.cluster.synchronous(replication.mode, replication.k, replication.level, wait=False)

    def set_replica_delay(self, delay_ms: float, primary: str) -> None:
        """Add a network delay to every server except `primary`, which is exempt so that pg_rewind from it is fast."""
        for node in self.cluster.nodes:
            wanted = 0.0 if node.name == primary else delay_ms
            if self._delay_ms.get(node.name, 0.0) != wanted:
                self.links.delay(node.name, wanted)
                self._delay_ms[node.name] = wanted

    def kill_all(self) -> None:
        """Kill all servers and their helper processes, so that a running action fails immediately."""
        processes.kill_processes_in_folder(self.links.folder)


class UnmanagedClusterControl(ClusterControl):
    """Controls a cluster without an HA manager, where the user promotes and rejoins servers."""

    cluster: TemporaryCluster

    def promote(self, node: Node, old: Node, *, fence: bool, on_promoted: Callable[[Node], None]) -> None:
        def is_from_other_thread(record: logging.LogRecord) -> bool:
            return record.thread != thread

        # Suppress the failover's warning about lost commits. The warning includes commits that were never acknowledged,
        # so it would contradict the playground's count of lost orders.
        thread = threading.get_ident()
        log.addFilter(is_from_other_thread)
        try:
            self.cluster.failover(node, accept_data_loss=True, old=old, fence=fence, on_promoted=on_promoted)
        finally:
            log.removeFilter(is_from_other_thread)

    def rejoin(self, node: Node) -> None:
        self.links.heal(node.name)
        self._delay_ms.pop(node.name, None)
        self.cluster.rejoin(node)


ControlFactory = Callable[[], AbstractContextManager[ClusterControl]]


@contextlib.contextmanager
def create_unmanaged_cluster() -> Iterator[ClusterControl]:
    """Create a temporary cluster without an HA manager. Raises the same errors as `labkit.cluster()`."""
    with factory.cluster(2, settings=SERVER_SETTINGS) as cluster:
        # Reroute at once, so that the first fault is immediate and interrupts no other replica's stream.
        yield UnmanagedClusterControl(cluster, cluster._relayed_network.reroute())
