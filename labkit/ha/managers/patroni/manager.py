"""Has Patroni take clusters over, and finds them again.

    the embedded provider makes the cluster -> its servers are stopped -> etcd is told how they are to be run -> the
    primary's Patroni starts, and leads -> the others' start, and follow

From the moment that etcd has been told, the cluster is Patroni's: if `up` is cut off, the next one goes on.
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

_STORES = (1, 3)


class PatroniManager(EmbeddedManager[PatroniCluster]):
    """A cluster that it gives back is stopped."""

    declared = PATRONI

    def check(self) -> str:
        return requirements.everything(
            [
                lambda: f"Patroni {interpreter.find(account.choose()).version}",
                lambda: f"etcd {etcd.installed()[1]}",
            ]
        )

    def accepted(self, spec: ManagedSpec) -> ManagedSpec:
        if spec.stores not in _STORES:
            raise BadInput(f"stores: etcd has 1 member or 3, not {spec.stores}", subject="cluster specification")
        return self.guarded(spec)

    def planned(self, made: Cluster, spec: ManagedSpec) -> dict[str, object]:
        state.more_passwords(paths.clusters(), made.name, parts.SECRETS)  # whoever finds the record needs them
        ports = parts.ports([node.name for node in made.nodes], spec.stores, [node.port for node in made.nodes])
        return {"stores": spec.stores, "ports": ports}

    def managed(self, found: Cluster, known: ManagerRecord) -> PatroniCluster:
        return Parts(found, known).cluster

    def take_over(self, made: Cluster, known: ManagerRecord) -> PatroniCluster:
        begun = parts.begin(made, known)
        begun.take_over()
        return _started(begun)

    def resume(self, there: Cluster, known: ManagerRecord) -> PatroniCluster | None:
        begun = parts.begin(there, known)
        if known.ready or begun.is_told():
            return _started(begun)
        begun.give_back()  # the `up` that was cut off may have reset settings
        return None

    def give_back(self, made: Cluster, known: ManagerRecord) -> None:
        Parts(made, known).give_back()


def _started(begun: Parts) -> PatroniCluster:
    begun.start()
    begun.cluster.retime(begun.known.all_timings)
    return begun.cluster
