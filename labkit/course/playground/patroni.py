"""The playground's servers with a Patroni on each: it promotes and rejoins, and its lease in etcd can be watched."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence

from labkit._internal.replication import Replication
from labkit.analysis.animation import Lease
from labkit.clusters import synchronize
from labkit.clusters.node import Node
from labkit.clusters.providers.declared import EMBEDDED
from labkit.clusters.waiting import wait_until
from labkit.course.playground.machines import SERVER_SETTINGS, Machines
from labkit.errors import ClusterError
from labkit.ha import leases
from labkit.ha.managers import record
from labkit.ha.managers.declared import FASTEST
from labkit.ha.managers.managed_cluster import ManagedSpec
from labkit.ha.managers.patroni import configuration
from labkit.ha.managers.patroni.manager import PatroniManager
from labkit.ha.managers.patroni.parts import Parts
from labkit.ha.temporary import making

_LOOK_S = 0.4
_OBEYS_S = 10.0


class PatroniMachines(Machines):
    """What happens to a machine happens to its Patroni too. `kill` is for PostgreSQL alone, and Patroni notices."""

    manager = "Patroni"

    def __init__(self, parts: Parts) -> None:
        assert parts.cluster.links is not None
        super().__init__(parts.cluster, parts.cluster.links)
        self._parts, self._agents = parts, parts.cluster.agents
        self._told: Replication | None = None
        self._lease: tuple[str | None, float] | None = None
        """Who holds it, and until when at least."""

    def lease(self) -> Lease | None:
        if (known := self._lease) is None:
            return None
        holder, ends = known
        return Lease(self.manager, holder, max(0.0, ends - time.monotonic()), self._parts.known.all_timings["ttl"])

    def watch_lease(self, over: threading.Event) -> None:
        """Ask etcd, again and again."""
        while not over.is_set():
            try:
                asked = time.monotonic()
                holder, left_s = self._parts.leader_lease()
                # etcd rounds down to whole seconds: of the same lease, an earlier answer may be the better one.
                earlier = self._lease[1] if self._lease and self._lease[0] == holder else 0.0
                self._lease = holder, max(asked + left_s, earlier)
            except ClusterError:
                self._lease = None
            over.wait(_LOOK_S)

    def unplug(self, node: Node) -> None:
        agent = self._agents[node.name]
        agent.pause()  # first: it would see its server die, and give the lease back
        try:
            super().unplug(node)
        finally:
            agent.kill()

    def freeze(self, node: Node) -> None:
        self._agents[node.name].pause()
        try:
            super().freeze(node)
        except ClusterError:  # Patroni has just stopped it
            self._agents[node.name].resume()
            raise

    def thaw(self, node: Node) -> None:
        try:
            super().thaw(node)
        finally:
            self._agents[node.name].resume()

    def start(self, node: Node) -> None:
        """Returns when Patroni has begun: it may rewind the server first, or wait for a leader."""
        self.reconnect(node)
        node.control.start()

    def confirm(self, replication: Replication, primaries: Sequence[Node]) -> None:
        """It stays in etcd, for whichever server is primary later."""
        if replication == self._told:
            return
        self._parts.configure(configuration.synchronous(replication))
        self._told = replication

        def obeys(node: Node) -> bool:
            with node.session() as connection:
                now = synchronize.current(connection)
            return (now.mode, now.level) == (replication.mode, replication.level)

        cut = self.links.are_cut()
        reached = [node for node in self.cluster.nodes if node.name not in cut and self.process(node)[0] == "up"]
        leading = [node for node in reached if node in primaries]
        with contextlib.suppress(ClusterError):  # Patroni may be changing the primary, and does it afterwards
            wait_until(lambda: all(map(obeys, leading)), _OBEYS_S, "Patroni to change what commits wait for")
            if replication.mode != "off" and 0 < len(leading) < len(reached):
                # It notes that a cycle later. If the primary dies before, it promotes nobody.
                wait_until(self._parts.has_synchronous, _OBEYS_S, "Patroni to name a synchronous copy", interval_s=0.1)


@contextlib.contextmanager
def managed(waiting: Callable[[str], object]) -> Iterator[Machines]:
    """A temporary cluster with the shortest lease that Patroni allows. Raises ClusterError, ProviderUnavailable."""
    name, manager = leases.unique_name(), PatroniManager()
    manager.check()
    waiting("creating three servers, each with its Patroni, and etcd (20 s)")
    with leases.temporary(EMBEDDED.name, name):
        spec = ManagedSpec(name, preset=FASTEST, links=True, settings=making.SETTINGS | SERVER_SETTINGS)
        made, known = manager.up(spec), record.read(name)
        assert known is not None
        machines, over = PatroniMachines(Parts(made, known)), threading.Event()
        watcher = threading.Thread(target=machines.watch_lease, args=(over,), name="labkit-lease", daemon=True)
        watcher.start()
        try:
            yield machines
        finally:
            over.set()
            watcher.join()
