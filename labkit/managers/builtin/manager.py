"""The code that puts a cluster under labkit's built-in HA manager, and restarts such a cluster."""

from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers import startup_checks
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.relays import control
from labkit.clusters.system import binaries
from labkit.managers import manager_record
from labkit.managers.builtin.cluster import BuiltinCluster
from labkit.managers.embedded_manager import EmbeddedManager
from labkit.managers.managed_cluster import ManagedClusterSpec
from labkit.managers.manager_metadata import BUILTIN
from labkit.managers.manager_record import ManagerRecord


class BuiltinManager(EmbeddedManager[BuiltinCluster]):
    """The built-in HA manager.

    If putting a cluster under this manager fails, nothing is rolled back: the next `up` continues from that point.
    """

    declaration = BUILTIN

    def check_installed(self) -> str:
        return f"PostgreSQL {binaries.find_binaries().version}"

    def validate_spec(self, spec: ManagedClusterSpec) -> ManagedClusterSpec:
        return spec

    def build_managed_cluster(self, cluster: Cluster, stored: ManagerRecord) -> BuiltinCluster:
        folder = manager_record.read_embedded_provider_state(cluster.name).servers
        return BuiltinCluster(cluster, folder, control.find_relays(folder) if stored.links else None)

    def roll_back_adoption(self, cluster: Cluster, stored: ManagerRecord) -> None:
        pass

    def adopt(self, cluster: Cluster, stored: ManagerRecord) -> BuiltinCluster:
        return self.start_adopted_cluster(cluster, stored)

    def start_adopted_cluster(self, cluster: Cluster, stored: ManagerRecord) -> BuiltinCluster:
        """Start the cluster's TCP relays, its servers and the failover watcher, unless they are already running."""
        record_changed = stored != manager_record.read(cluster.name)
        manager_record.write(cluster.name, stored)  # the watcher reads its timings from this record
        cluster_state, embedded = manager_record.read_embedded_provider_state(cluster.name), EmbeddedProvider()
        embedded.reassign_taken_ports(cluster_state, ClusterSpec(cluster.name))
        ports = {node.name: node.port for node in cluster_state.nodes}
        if ports_changed := any(ports[node.name] != node.port for node in cluster.nodes):
            cluster = embedded.find(cluster.name) or cluster
        if stored.links:
            control.start_relays(cluster_state.servers, {node.name: node.port for node in cluster.nodes})
        managed = self.build_managed_cluster(cluster, stored)
        if not any(node.control.running() for node in managed.nodes):
            startup_checks.check_one_primary(
                managed, [n.name for n in managed.nodes if get_embedded_server(n).starts_as_primary]
            )
            for node in managed.nodes:
                node.control.start()
        elif not stored.ready:
            _repoint_to_peer_address(managed)
        if record_changed or ports_changed:
            managed.watcher.stop()
        managed.start_watcher()
        managed.wait_healthy()
        return managed


def _repoint_to_peer_address(cluster: Cluster) -> None:
    """Point every replica at the primary, through the primary's TCP relay if the cluster has relays."""
    primary = cluster.primary()
    for node in cluster.replicas():
        with node._own_session() as connection:
            is_following = sql.read_upstream_address(connection) in primary._addresses
        if not is_following:
            node.repoint(primary)
