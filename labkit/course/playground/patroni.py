"""The playground's cluster under Patroni, which promotes and rejoins servers. The page shows the leader lease."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence

from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.analysis.animation import LeaderLease
from labkit.clusters.node import Node
from labkit.clusters.providers.provider_metadata import EMBEDDED
from labkit.clusters.replication import sync_replication
from labkit.clusters.reservation import disposable_clusters
from labkit.clusters.waiting import wait_until
from labkit.course.playground.cluster_control import SERVER_SETTINGS, ClusterControl
from labkit.errors import ClusterError
from labkit.kit.temporary import factory
from labkit.managers import manager_record
from labkit.managers.managed_cluster import ManagedClusterSpec
from labkit.managers.manager_metadata import FASTEST_PRESET
from labkit.managers.patroni import configuration
from labkit.managers.patroni.deployment import PatroniDeployment
from labkit.managers.patroni.manager import PatroniManager

_LEASE_POLL_INTERVAL_S = 0.4
_APPLY_TIMEOUT_S = 10.0


class PatroniClusterControl(ClusterControl):
    """Controls a cluster under Patroni. Every fault except `kill` also affects the node's Patroni process."""

    manager = "Patroni"

    def __init__(self, deployment: PatroniDeployment) -> None:
        assert deployment.cluster.links is not None
        super().__init__(deployment.cluster, deployment.cluster.links)
        self._deployment, self._agents = deployment, deployment.cluster.agents
        self._configured: SyncReplicationSetting | None = None
        self._lease: tuple[str | None, float] | None = None
        """The holder of the leader lease, and the earliest monotonic time at which the lease can expire."""

    def read_leader_lease(self) -> LeaderLease | None:
        if (known := self._lease) is None:
            return None
        holder, expires_at = known
        left_s = max(0.0, expires_at - time.monotonic())
        return LeaderLease(self.manager, holder, left_s, self._deployment.record.all_timings["ttl"])

    def watch_lease(self, stop: threading.Event) -> None:
        """Poll etcd for the leader lease until `stop` is set."""
        while not stop.is_set():
            try:
                polled_at = time.monotonic()
                holder, left_s = self._deployment.read_leader_lease()
                # etcd rounds the lease's remaining time down to whole seconds, so each response gives a lower bound on
                # the expiry time. Keep the highest bound seen for this holder.
                earlier = self._lease[1] if self._lease and self._lease[0] == holder else 0.0
                self._lease = holder, max(polled_at + left_s, earlier)
            except ClusterError:
                self._lease = None
            stop.wait(_LEASE_POLL_INTERVAL_S)

    def unplug(self, node: Node) -> None:
        agent = self._agents[node.name]
        # Pause Patroni first, or it would see its server die and release the lease.
        agent.pause()
        try:
            super().unplug(node)
        finally:
            agent.kill()

    def freeze(self, node: Node) -> None:
        self._agents[node.name].pause()
        try:
            super().freeze(node)
        except ClusterError:  # Patroni has just stopped the server
            self._agents[node.name].resume()
            raise

    def thaw(self, node: Node) -> None:
        try:
            super().thaw(node)
        finally:
            self._agents[node.name].resume()

    def start(self, node: Node) -> None:
        """Start the node's Patroni. PostgreSQL may start later, after a rewind or once there is a leader."""
        self.reconnect(node)
        node.control.start()

    def set_sync_replication(self, replication: SyncReplicationSetting, primaries: Sequence[Node]) -> None:
        """Store the synchronous replication setting in etcd, where it also applies to future primaries."""
        if replication == self._configured:
            return
        self._deployment.update_config_in_etcd(configuration.build_sync_config(replication))
        self._configured = replication

        def has_applied_sync_setting(node: Node) -> bool:
            with node.session() as connection:
                current = sync_replication.read_sync_setting(connection)
            return (current.mode, current.level) == (replication.mode, replication.level)

        cut = self.links.partitioned()
        reachable = [
            node for node in self.cluster.nodes if node.name not in cut and self.postmaster_status(node)[0] == "up"
        ]
        reachable_primaries = [node for node in reachable if node in primaries]
        with contextlib.suppress(ClusterError):  # during a failover, Patroni applies the setting afterwards
            wait_until(
                lambda: all(map(has_applied_sync_setting, reachable_primaries)),
                _APPLY_TIMEOUT_S,
                "Patroni to apply the synchronous replication setting",
            )
            if replication.mode != "off" and 0 < len(reachable_primaries) < len(reachable):
                # Patroni cannot fail over until it has recorded the synchronous replica in etcd, which happens one HA
                # loop after it applies the setting.
                wait_until(
                    self._deployment.has_sync_standby,
                    _APPLY_TIMEOUT_S,
                    "Patroni to name a synchronous replica",
                    interval_s=0.1,
                )


@contextlib.contextmanager
def create_patroni_cluster(on_startup_step: Callable[[str], object]) -> Iterator[ClusterControl]:
    """Create a temporary Patroni cluster with the shortest allowed lease. Raises ClusterError, ProviderUnavailable."""
    name, manager = disposable_clusters.make_temporary_cluster_name(), PatroniManager()
    manager.check_installed()
    on_startup_step("creating three servers, each with its Patroni, and etcd (20 s)")
    with disposable_clusters.reserve_temporary_cluster(EMBEDDED.name, name):
        spec = ManagedClusterSpec(
            name, preset=FASTEST_PRESET, links=True, settings=factory.DEFAULT_SETTINGS | SERVER_SETTINGS
        )
        cluster, stored = manager.up(spec), manager_record.read(name)
        assert stored is not None
        control, stop = PatroniClusterControl(PatroniDeployment(cluster, stored)), threading.Event()
        watcher = threading.Thread(target=control.watch_lease, args=(stop,), name="labkit-lease", daemon=True)
        watcher.start()
        try:
            yield control
        finally:
            stop.set()
            watcher.join()
