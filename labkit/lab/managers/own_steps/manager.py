"""Has labkit's own steps take clusters over, and finds them again."""

from __future__ import annotations

from pathlib import Path

from labkit import paths
from labkit.lab.cluster import sql
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.managers import links, record, requirements
from labkit.lab.managers.declared import LABKIT
from labkit.lab.managers.managed_cluster import ManagedSpec
from labkit.lab.managers.own_steps.cluster import OwnStepsCluster
from labkit.lab.managers.own_steps.watcher import server
from labkit.lab.managers.record import ManagerRecord
from labkit.lab.providers import checks
from labkit.lab.providers.embedded import state
from labkit.lab.providers.embedded.provider import EmbeddedProvider
from labkit.lab.providers.provisioning import ClusterSpec
from labkit.lab.system import binaries


class OwnStepsManager:
    """Manager for clusters of embedded servers."""

    name = LABKIT.name

    def check(self) -> str:
        """The version of PostgreSQL, which is all that it needs. Raises ProviderUnavailable if there is none."""
        return f"PostgreSQL {binaries.find().version}"

    def find(self, name: str) -> OwnStepsCluster | None:
        """The cluster in its current state, running or not; None if there is none that labkit's own steps have."""
        found, known = EmbeddedProvider().find(name), record.read(name)
        if found is None or known is None or known.manager != self.name:
            return None
        folder = _folder(name)
        return OwnStepsCluster(found, folder, links.find(folder) if known.links else None)

    def up(self, spec: ManagedSpec) -> OwnStepsCluster:
        """Bring the cluster up, or find it running; idempotent. One that labkit had made is taken over with its rows.

        Raises BadInput, ProviderUnavailable, ClusterError, WaitTimeout. A cluster that it had made is then gone again;
        one that there was keeps its rows.
        """
        LABKIT.timings(spec.preset, spec.timings)
        embedded = EmbeddedProvider()
        with checks.alone_on(paths.clusters(), f"{spec.name}.labkit", embedded.lock_deadline_s):
            there, known = embedded.find(spec.name), record.read(spec.name)
            if there is not None and known is not None:
                requirements.same(LABKIT, spec, known, there)
            else:
                embedded.up(ClusterSpec(spec.name, spec.replicas, settings=spec.settings))
                known = ManagerRecord(self.name, links=spec.links)
            wanted = known.now(preset=spec.preset, timings=dict(spec.timings))
            try:
                with checks.alone_on(paths.clusters(), spec.name, embedded.lock_deadline_s):
                    record.write(spec.name, wanted)
                    return self._run(spec.name, wanted, retimed=wanted != known)
            except BaseException:
                if there is None:
                    embedded.down(spec.name, purge=True)
                raise

    def _run(self, name: str, known: ManagerRecord, *, retimed: bool) -> OwnStepsCluster:
        """Start what does not run yet: relays, servers, the watcher."""
        found, folder = EmbeddedProvider().find(name), _folder(name)
        assert found is not None
        relays = links.up(folder, {node.name: node.port for node in found.nodes}) if known.links else None
        cluster = OwnStepsCluster(found, folder, relays)
        if not any(node.control.running() for node in cluster.nodes):
            checks.check_one_primary(cluster, [n.name for n in cluster.nodes if server(n).is_primary_by_data])
            for node in cluster.nodes:
                node.control.start()
        elif not known.ready:
            _follow_through_peers(cluster)
        if retimed:
            cluster.watcher.stop()
        cluster.start_watcher()
        cluster.wait_whole()
        record.write(name, known.now(ready=True))
        return cluster


def _follow_through_peers(cluster: Cluster) -> None:
    """Have every replica follow the primary under the address that nodes have among themselves."""
    primary = cluster.primary()
    for node in cluster.replicas():
        with node.session() as connection:
            there = sql.streaming_from(connection) in primary.addresses
        if not there:
            node.repoint(primary)


def _folder(name: str) -> Path:
    """The folder of all servers of a cluster. Raises ClusterError if its record is damaged."""
    recorded = state.read(paths.clusters(), name)
    assert recorded is not None
    return recorded.servers
