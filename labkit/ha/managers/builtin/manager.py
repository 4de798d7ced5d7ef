"""Takeover and restart of clusters under the built-in manager."""

from __future__ import annotations

from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers import checks
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.server import server_of
from labkit.clusters.providers.provisioning import ClusterSpec
from labkit.clusters.system import binaries
from labkit.ha.managers import links, record
from labkit.ha.managers.builtin.cluster import OwnStepsCluster
from labkit.ha.managers.declared import LABKIT
from labkit.ha.managers.embedded_manager import EmbeddedManager
from labkit.ha.managers.managed_cluster import ManagedSpec
from labkit.ha.managers.record import ManagerRecord


class BuiltinManager(EmbeddedManager[OwnStepsCluster]):
    """The built-in HA manager.

    Its takeover changes nothing on the servers that would need undoing: after a failed `up`, the next one continues.
    """

    declared = LABKIT

    def check(self) -> str:
        return f"PostgreSQL {binaries.find().version}"

    def accepted(self, spec: ManagedSpec) -> ManagedSpec:
        return spec

    def managed(self, cluster: Cluster, stored: ManagerRecord) -> OwnStepsCluster:
        folder = record.servers(cluster.name).servers
        return OwnStepsCluster(cluster, folder, links.find(folder) if stored.links else None)

    def give_back(self, cluster: Cluster, stored: ManagerRecord) -> None:
        pass

    def take_over(self, cluster: Cluster, stored: ManagerRecord) -> OwnStepsCluster:
        return self.resume(cluster, stored)

    def resume(self, cluster: Cluster, stored: ManagerRecord) -> OwnStepsCluster:
        """Start whichever of the relays, the servers and the watcher are not running yet."""
        record_changed = stored != record.read(cluster.name)
        record.write(cluster.name, stored)  # the watcher reads its timings from this record
        cluster_state, embedded = record.servers(cluster.name), EmbeddedProvider()
        embedded.leave_taken_ports(cluster_state, ClusterSpec(cluster.name))
        ports = {node.name: node.port for node in cluster_state.nodes}
        if ports_changed := any(ports[node.name] != node.port for node in cluster.nodes):
            cluster = embedded.find(cluster.name) or cluster
        if stored.links:
            links.up(cluster_state.servers, {node.name: node.port for node in cluster.nodes})
        managed = self.managed(cluster, stored)
        if not any(node.control.running() for node in managed.nodes):
            checks.check_one_primary(managed, [n.name for n in managed.nodes if server_of(n).is_primary_by_data])
            for node in managed.nodes:
                node.control.start()
        elif not stored.ready:
            _repoint_to_peer_address(managed)
        if record_changed or ports_changed:
            managed.watcher.stop()
        managed.start_watcher()
        managed.wait_whole()
        return managed


def _repoint_to_peer_address(cluster: Cluster) -> None:
    """Point every replica at the primary's peer address, which is its relay if the cluster has relays."""
    primary = cluster.primary()
    for node in cluster.replicas():
        with node.session() as connection:
            is_following = sql.streaming_from(connection) in primary.addresses
        if not is_following:
            node.repoint(primary)
