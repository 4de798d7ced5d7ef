"""The part of `labkit.up` that starts a cluster under an HA manager."""

import contextlib
from collections.abc import Mapping
from dataclasses import replace

from labkit import managers
from labkit._internal import names, paths
from labkit._internal.numpy_values import unwrap_numpy
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.state import ClusterState
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.providers.provider_metadata import EMBEDDED
from labkit.clusters.reservation.cluster_locks import reserve_cluster
from labkit.clusters.reservation.marker_files import mark_as_user_owned
from labkit.clusters.system import background_agents, local_ports
from labkit.errors import BadInput, ClusterError, Declined
from labkit.managers import manager_record
from labkit.managers.managed_cluster import ManagedClusterSpec
from labkit.managers.manager_metadata import DEFAULT_PRESET, MANAGER_DECLARATIONS
from labkit.managers.manager_record import ManagerRecord


def start_managed_cluster(
    requested: ClusterSpec,
    manager: names.Manager | None,
    preset: str | None,
    timings: Mapping[str, int] | None,
    stores: int | None,
) -> Cluster:
    """Start an embedded cluster under `manager`, or under the one that it has. An option of None stays as it is."""
    name = requested.name
    if requested.base_port:
        remedy = make_text_remedy("start the cluster on that port without a manager first, then add the manager")
        raise BadInput("base_port: a manager keeps the ports that a cluster has", remedy=remedy)
    record = manager_record.read(name)
    _check_no_other_manager(name, record, manager)
    chosen_manager = managers.get_manager(record.manager if record else str(manager))
    cluster_state = state.read_cluster_state(paths.clusters_folder(), name)
    if cluster_state:
        _check_no_added_nodes(name, cluster_state)

    spec = _build_current_cluster_spec(requested, record, cluster_state)
    if preset is not None:
        spec = replace(spec, preset=preset, timings={})
    if timings is not None:
        spec = replace(spec, timings={key: unwrap_numpy(value) for key, value in dict(timings).items()})
    if stores is not None:
        spec = replace(spec, stores=unwrap_numpy(stores))
    if requested.settings is not None:
        spec = replace(spec, settings={key: unwrap_numpy(value) for key, value in dict(requested.settings).items()})

    if cluster_state:
        # Resume the HA manager's paused processes. They count as running, so `up` would wait for them in vain.
        for agent in background_agents.find_agents(cluster_state.servers):
            agent.resume()
    # Putting a cluster under an HA manager restarts its servers, so reserve the cluster: an experiment may be using it.
    # A cluster that already has its manager needs no reservation.
    reservation = contextlib.nullcontext() if record else reserve_cluster(EMBEDDED.name, name)
    with reservation, local_ports.hold_chosen_ports():
        mark_as_user_owned(EMBEDDED.name, name)
        return chosen_manager.up(spec)


def _check_no_other_manager(name: str, record: ManagerRecord | None, manager: names.Manager | None) -> None:
    if record and manager not in (None, record.manager):
        raise ClusterError(
            f"cluster {name} has a manager already: {MANAGER_DECLARATIONS[record.manager].title}",
            remedy=[
                make_text_remedy("choose another name"),
                Remedy("recreate", "deletes its data", name=name, manager=manager),
            ],
        )


def _check_no_added_nodes(name: str, cluster_state: ClusterState) -> None:
    added = [node.name for node in cluster_state.nodes if node.added]
    if added:
        raise Declined(
            f"cluster {name} has added nodes ({', '.join(added)}), which an HA manager cannot take over",
            remedy=[
                make_text_remedy("remove them with `cluster.remove_node`"),
                make_text_remedy("choose another name"),
            ],
        )


def _build_current_cluster_spec(
    requested: ClusterSpec, record: ManagerRecord | None, cluster_state: ClusterState | None
) -> ManagedClusterSpec:
    """Return a cluster's current specification, but with the requested number of replicas."""
    spec = ManagedClusterSpec(requested.name, requested.replicas, preset=DEFAULT_PRESET)
    if cluster_state:
        replicas = requested.adapt_to_existing_nodes(cluster_state.ready_member_names).replicas
        spec = replace(spec, replicas=replicas, settings=cluster_state.settings)
    if record is None:
        return spec
    return replace(
        spec,
        preset=record.preset,
        timings=record.timings,
        stores=record.stores,
        links=record.links,
    )
