"""Has labkit's own steps take clusters over, and finds them again."""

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


class OwnStepsManager(EmbeddedManager[OwnStepsCluster]):
    """It changes nothing on the servers that would have to be undone: after a failed `up`, the next one goes on."""

    declared = LABKIT

    def check(self) -> str:
        return f"PostgreSQL {binaries.find().version}"

    def accepted(self, spec: ManagedSpec) -> ManagedSpec:
        return spec

    def managed(self, found: Cluster, known: ManagerRecord) -> OwnStepsCluster:
        folder = record.servers(found.name).servers
        return OwnStepsCluster(found, folder, links.find(folder) if known.links else None)

    def give_back(self, made: Cluster, known: ManagerRecord) -> None:
        pass

    def take_over(self, made: Cluster, known: ManagerRecord) -> OwnStepsCluster:
        return self.resume(made, known)

    def resume(self, there: Cluster, known: ManagerRecord) -> OwnStepsCluster:
        """Start what does not run yet: relays, servers, the watcher."""
        retimed = known != record.read(there.name)
        record.write(there.name, known)  # the watcher reads its timings there
        recorded, embedded = record.servers(there.name), EmbeddedProvider()
        embedded.leave_taken_ports(recorded, ClusterSpec(there.name))
        ports = {node.name: node.port for node in recorded.nodes}
        if moved := any(ports[node.name] != node.port for node in there.nodes):
            there = embedded.find(there.name) or there
        if known.links:
            links.up(recorded.servers, {node.name: node.port for node in there.nodes})
        cluster = self.managed(there, known)
        if not any(node.control.running() for node in cluster.nodes):
            checks.check_one_primary(cluster, [n.name for n in cluster.nodes if server_of(n).is_primary_by_data])
            for node in cluster.nodes:
                node.control.start()
        elif not known.ready:
            _follow_through_peers(cluster)
        if retimed or moved:
            cluster.watcher.stop()
        cluster.start_watcher()
        cluster.wait_whole()
        return cluster


def _follow_through_peers(cluster: Cluster) -> None:
    """Have every replica follow the primary under the address that nodes have among themselves."""
    primary = cluster.primary()
    for node in cluster.replicas():
        with node.session() as connection:
            there = sql.streaming_from(connection) in primary.addresses
        if not there:
            node.repoint(primary)
