"""What can be done to the playground's servers. A manager's cluster takes the place of the plain one here."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Literal

import psutil

from labkit._internal.progress import log
from labkit._internal.replication import Replication
from labkit.analysis.animation import Lease
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import server_of
from labkit.clusters.system import processes
from labkit.errors import ClusterError
from labkit.ha.managers.links import Relays
from labkit.ha.temporary import making
from labkit.ha.temporary.cluster import TemporaryCluster

SERVER_SETTINGS = {
    "wal_retrieve_retry_interval": "250ms",  # a copy may knock at a dead primary for an hour
    "wal_keep_size": "64MB",
    "min_wal_size": "32MB",
    "max_wal_size": "64MB",
    "max_slot_wal_keep_size": "512MB",
    "max_connections": "60",
    "log_replication_commands": "off",
}
"""For hours on a laptop."""
_LOG_BYTES = 4 * 2**20


class Machines:
    """Three embedded servers behind relays. Verbs raise ClusterError or WaitTimeout, and run one at a time."""

    manager = ""
    """Who promotes and rejoins, if not the user."""

    def __init__(self, cluster: Cluster, links: Relays) -> None:
        self.cluster, self.links = cluster, links
        self._delay_ms: dict[str, float] = {}

    # --- asked while a verb may be under way: none of them waits ----------------------------------------------------

    def process(self, node: Node) -> tuple[Literal["up", "dead", "frozen"], int | None]:
        """The state and the id of its postmaster."""
        with contextlib.suppress(psutil.NoSuchProcess):
            if found := processes.postmaster(server_of(node).data_directory):
                return "frozen" if found.status() == psutil.STATUS_STOPPED else "up", found.pid
        return "dead", None

    def is_fenced(self, node: Node) -> bool:
        """Whether an old primary cannot come back as a second one."""
        return bool(self.manager) or not server_of(node).is_primary_by_data

    def lease(self) -> Lease | None:
        return None

    def trim_logs(self) -> None:
        """Empty the logs that have grown large: a copy that cannot follow says so several times a second."""
        for path in (*self.links.folder.glob("*.log"), *self.links.folder.glob("*/*.log")):
            with contextlib.suppress(OSError), path.open("r+b") as file:
                if path.stat().st_size > _LOG_BYTES:
                    file.truncate(0)

    # --- verbs ------------------------------------------------------------------------------------------------------

    def unplug(self, node: Node) -> None:
        """The server dies, and what is on its wires with it."""
        if any(self._delay_ms.values()):  # first: the wire would empty while the processes are looked for
            self.cut(node)
            self.kill(node)
        else:  # last: meanwhile it would confirm orders that no wire has held back
            self.kill(node)
            self.cut(node)

    def kill(self, node: Node) -> None:
        node.kill()

    def freeze(self, node: Node) -> None:
        node.freeze()

    def thaw(self, node: Node) -> None:
        node.resume()

    def cut(self, node: Node) -> None:
        self.links.cut_off(node.name)

    def reconnect(self, node: Node) -> None:
        self.links.reconnect(node.name)

    def start(self, node: Node) -> None:
        """Plug it in, too."""
        self.reconnect(node)
        node.start()

    def promote(self, node: Node, old: Node, *, fence: bool, on_promoted: Callable[[Node], None]) -> None:
        del old, fence, on_promoted
        raise ClusterError(f"{self.manager} decides who takes over", node=node.name)

    def rejoin(self, node: Node) -> None:
        raise ClusterError(f"{self.manager} makes it a copy", node=node.name)

    def confirm(self, replication: Replication, primaries: Sequence[Node]) -> None:
        """Have the commits of these, which answer, wait so; also if no replica is there."""
        del primaries
        self.cluster.synchronous(replication.mode, replication.k, replication.level, wait=False)

    def spread(self, delay_ms: float, primary: str) -> None:
        """Put the copies so far away. The primary has no delay of its own, so that a rewind from it is quick."""
        for node in self.cluster.nodes:
            wanted = 0.0 if node.name == primary else delay_ms
            if self._delay_ms.get(node.name, 0.0) != wanted:
                self.links.slow(node.name, wanted)
                self._delay_ms[node.name] = wanted

    def end(self) -> None:
        """Kill every server and whatever works on one, so that a verb under way fails at once."""
        processes.end_within(self.links.folder)


class PlainMachines(Machines):
    """Nothing happens by itself."""

    cluster: TemporaryCluster

    def promote(self, node: Node, old: Node, *, fence: bool, on_promoted: Callable[[Node], None]) -> None:
        def is_news(record: logging.LogRecord) -> bool:
            return record.thread != thread

        # It warns of lost commits, confirmed or not: another number than the page tells.
        thread = threading.get_ident()
        log.addFilter(is_news)
        try:
            self.cluster.failover(node, accept_data_loss=True, old=old, fence=fence, on_promoted=on_promoted)
        finally:
            log.removeFilter(is_news)

    def rejoin(self, node: Node) -> None:
        self.links.mend(node.name)
        self._delay_ms.pop(node.name, None)
        self.cluster.rejoin(node)


Supply = Callable[[], AbstractContextManager[Machines]]


@contextlib.contextmanager
def plain() -> Iterator[Machines]:
    """A temporary cluster. Raises as `labkit.cluster()`."""
    with making.cluster(2, settings=SERVER_SETTINGS) as made:
        yield PlainMachines(made, made.relays)
