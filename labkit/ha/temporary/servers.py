"""All servers of a temporary cluster at once: copied, and put back as they were."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from labkit.clusters.cluster import Cluster
from labkit.clusters.providers import checks
from labkit.clusters.providers.embedded.provider import READY_DEADLINE_S
from labkit.clusters.providers.embedded.server import server_of
from labkit.clusters.system import account, processes
from labkit.errors import ClusterError
from labkit.ha.failover import note
from labkit.ha.temporary.snapshot import KeptFolders, Snapshots
from labkit.ha.temporary.trash import Trash


def copy(cluster: Cluster, snapshots: Snapshots) -> None:
    """Stop the servers, and copy their folders. Raises ClusterError, WaitTimeout."""
    servers = sorted(map(server_of, cluster.nodes), key=lambda server: not server.is_primary_by_data)
    for server in servers:  # the primary first: it sends its last WAL before it ends
        server.stop("fast")
        server.state.log.unlink()
    with _on_disk("copied"):
        snapshots.take([server.state.folder for server in servers], account.choose())


def end(cluster: Cluster, folder: Path) -> None:
    """End the servers and whatever of PostgreSQL works beside them, in any state. Raises WaitTimeout."""
    for server in map(server_of, cluster.nodes):
        with contextlib.suppress(ClusterError):  # it does not run
            server.kill()
    processes.end_within(folder)


def restore(cluster: Cluster, snapshot: KeptFolders, trash: Trash) -> None:
    """Give servers that have ended the files of the snapshot, forget their failovers, and start them.

    Raises ClusterError, WaitTimeout.
    """
    note.remove(cluster)
    for node in cluster.nodes:
        note.remove_return(cluster, node.name)
    with _on_disk("restored"), trash.bag() as bag:
        snapshot.restore(bag)
        start(cluster)


def start(cluster: Cluster) -> None:
    """Start all, and wait until the replicas stream. Raises ClusterError, WaitTimeout."""
    checks.start_all(cluster, READY_DEADLINE_S)
    cluster.wait_streaming(READY_DEADLINE_S)


@contextlib.contextmanager
def _on_disk(done: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ClusterError(f"the servers' files cannot be {done}: {error}", remedy=checks.FREE_DISK) from error
