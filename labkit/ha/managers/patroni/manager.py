"""Takeover and restart of clusters under Patroni.

1. The embedded provider creates the cluster, and its servers are stopped.
2. The dynamic configuration is written to etcd.
3. The primary's Patroni starts and becomes the leader.
4. The other agents start, and their servers follow it.

After step 2 the cluster belongs to Patroni: if `up` is interrupted, the next one continues from there.
"""

from __future__ import annotations

from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.embedded import state
from labkit.clusters.system import account
from labkit.errors import BadInput
from labkit.ha.managers import requirements
from labkit.ha.managers.declared import PATRONI
from labkit.ha.managers.embedded_manager import EmbeddedManager
from labkit.ha.managers.managed_cluster import ManagedSpec
from labkit.ha.managers.patroni import etcd, interpreter, parts
from labkit.ha.managers.patroni.cluster import PatroniCluster
from labkit.ha.managers.patroni.parts import Parts
from labkit.ha.managers.record import ManagerRecord

_ETCD_SIZES = (1, 3)


class PatroniManager(EmbeddedManager[PatroniCluster]):
    """The Patroni HA manager. Undoing a takeover leaves the servers stopped."""

    declared = PATRONI

    def check(self) -> str:
        return requirements.everything(
            [
                lambda: f"Patroni {interpreter.find(account.choose()).version}",
                lambda: f"etcd {etcd.installed()[1]}",
            ]
        )

    def accepted(self, spec: ManagedSpec) -> ManagedSpec:
        if spec.stores not in _ETCD_SIZES:
            raise BadInput(f"stores: etcd has 1 member or 3, not {spec.stores}", subject="cluster specification")
        return self.guarded(spec)

    def planned(self, cluster: Cluster, spec: ManagedSpec) -> dict[str, object]:
        state.more_passwords(paths.clusters(), cluster.name, parts.SECRETS)  # they must exist before the record does
        ports = parts.ports([node.name for node in cluster.nodes], spec.stores, [node.port for node in cluster.nodes])
        return {"stores": spec.stores, "ports": ports}

    def managed(self, cluster: Cluster, stored: ManagerRecord) -> PatroniCluster:
        return Parts(cluster, stored).cluster

    def take_over(self, cluster: Cluster, stored: ManagerRecord) -> PatroniCluster:
        patroni = parts.begin(cluster, stored)
        patroni.take_over()
        return _start_cluster(patroni)

    def resume(self, cluster: Cluster, stored: ManagerRecord) -> PatroniCluster | None:
        patroni = parts.begin(cluster, stored)
        if stored.ready or patroni.is_told():
            return _start_cluster(patroni)
        patroni.give_back()  # the interrupted `up` may have reset settings
        return None

    def give_back(self, cluster: Cluster, stored: ManagerRecord) -> None:
        Parts(cluster, stored).give_back()


def _start_cluster(patroni: Parts) -> PatroniCluster:
    patroni.start()
    patroni.cluster.retime(patroni.known.all_timings)
    return patroni.cluster
