"""The code that puts a cluster under Patroni's control, and restarts such a cluster.

1. The embedded provider creates the cluster, and its servers are stopped.
2. The dynamic configuration is written to etcd.
3. The primary's Patroni starts and becomes the leader.
4. The other agents start, and their servers follow it.

After step 2 the cluster belongs to Patroni: if `up` is interrupted, the next one continues from there.
"""

from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.embedded import state
from labkit.clusters.system import program_versions, server_account
from labkit.errors import BadInput
from labkit.managers.embedded_manager import EmbeddedManager
from labkit.managers.managed_cluster import ManagedClusterSpec
from labkit.managers.manager_metadata import PATRONI
from labkit.managers.manager_record import ManagerRecord
from labkit.managers.patroni import deployment, etcd, python_interpreter
from labkit.managers.patroni.cluster import PatroniCluster
from labkit.managers.patroni.deployment import PatroniDeployment

_ETCD_SIZES = (1, 3)


class PatroniManager(EmbeddedManager[PatroniCluster]):
    """The Patroni HA manager. If putting a cluster under it fails, the rollback leaves the servers stopped."""

    declaration = PATRONI

    def check_installed(self) -> str:
        return program_versions.check_all_programs(
            [
                lambda: (
                    f"Patroni {python_interpreter.find_interpreter(server_account.choose_server_account()).version}"
                ),
                lambda: f"etcd {etcd.find_etcd()[1]}",
            ]
        )

    def validate_spec(self, spec: ManagedClusterSpec) -> ManagedClusterSpec:
        if spec.stores not in _ETCD_SIZES:
            raise BadInput(f"stores: etcd has 1 member or 3, not {spec.stores}", subject="cluster specification")
        return self.add_relays_if_needed(spec)

    def build_manager_record_fields(self, cluster: Cluster, spec: ManagedClusterSpec) -> dict[str, object]:
        # Create the passwords now: once manager.json exists, opening the cluster requires them.
        state.add_passwords(paths.clusters_folder(), cluster.name, deployment.PASSWORD_NAMES)
        ports = deployment.allocate_ports(
            [node.name for node in cluster.nodes], spec.stores, [node.port for node in cluster.nodes]
        )
        return {"stores": spec.stores, "ports": ports}

    def build_managed_cluster(self, cluster: Cluster, stored: ManagerRecord) -> PatroniCluster:
        return PatroniDeployment(cluster, stored).cluster

    def adopt(self, cluster: Cluster, stored: ManagerRecord) -> PatroniCluster:
        patroni = deployment.start_etcd_and_relays(cluster, stored)
        patroni.adopt()
        return _start_cluster(patroni)

    def start_adopted_cluster(self, cluster: Cluster, stored: ManagerRecord) -> PatroniCluster | None:
        patroni = deployment.start_etcd_and_relays(cluster, stored)
        if stored.ready or patroni.has_config_in_etcd():
            return _start_cluster(patroni)
        # An earlier `up` was interrupted before Patroni had control, and may have reset server settings. Undo that.
        patroni.roll_back_adoption()
        return None

    def roll_back_adoption(self, cluster: Cluster, stored: ManagerRecord) -> None:
        PatroniDeployment(cluster, stored).roll_back_adoption()


def _start_cluster(patroni: PatroniDeployment) -> PatroniCluster:
    patroni.start()
    patroni.cluster.set_timings(patroni.record.all_timings)
    return patroni.cluster
