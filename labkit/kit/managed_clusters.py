"""All that the core needs from the HA managers, which are an extra. No other module of the core imports them."""

from collections.abc import Mapping
from pathlib import Path

from labkit import managers
from labkit._internal import names
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.interface import ClusterSpec
from labkit.managers import manager_record, startup
from labkit.managers.managed_cluster import ManagedCluster


def has_manager(name: str) -> bool:
    """Return whether an embedded cluster is under an HA manager. Raises ClusterError if its record is corrupt."""
    return manager_record.read(name) is not None


def find_managed_cluster(name: str) -> Cluster | None:
    """Return the embedded cluster, running or not; None if it has no manager."""
    return managers.find_managed_cluster(name)


def start_managed_cluster(
    requested: ClusterSpec,
    manager: names.Manager | None,
    preset: str | None,
    timings: Mapping[str, int] | None,
    stores: int | None,
) -> Cluster:
    """Start an embedded cluster under `manager`, or under the one that it has. `labkit.up` describes the options."""
    return startup.start_managed_cluster(requested, manager, preset, timings, stores)


def get_manager_title(cluster: Cluster | None) -> str:
    """Return the name of the cluster's HA manager, such as "Patroni"; empty if it has none."""
    return cluster.title if isinstance(cluster, ManagedCluster) else ""


def list_manager_log_files(cluster: Cluster) -> dict[str, Path]:
    """Return the log files of the manager's agents and DCS members, by name; none without a manager."""
    if not isinstance(cluster, ManagedCluster):
        return {}
    of_agents = {f"{name}-{agent.name}": agent.log_file for name, agent in cluster.agents.items()}
    return of_agents | {store.name: store.log_file for store in cluster.stores}
