"""`labkit.up` and `labkit.down`: start and stop the user's clusters, with or without an HA manager."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Protocol, runtime_checkable

from labkit._internal import names, paths
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import providers
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers import startup_checks
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.providers.provider_metadata import COMPOSE, DOCKER, EMBEDDED, ProviderName
from labkit.clusters.queries import app_privileges
from labkit.clusters.reservation.cluster_locks import reserve_cluster
from labkit.clusters.reservation.kept_clusters import claim_lab_cluster
from labkit.clusters.reservation.marker_files import (
    mark_as_user_owned,
    read_run_id_marker,
    remove_markers,
    was_started_by_user,
)
from labkit.clusters.reservation.teardown_guard import cancel_teardown
from labkit.clusters.system import private_folders
from labkit.errors import BadInput, Declined
from labkit.kit import managed_clusters


def up(
    name: str = "lab",
    replicas: int | None = None,
    *,
    provider: str = EMBEDDED.name,
    base_port: int = 0,
    settings: Mapping[str, str | float] | None = None,
    manager: names.Manager | None = None,
    preset: str | None = None,
    timings: Mapping[str, int] | None = None,
    stores: int | None = None,
    makes_tables: bool = True,
    seeds: bool | None = None,
    node_memory: str | None = None,
) -> Cluster:
    """Start a cluster of one primary `pg1` and its replicas `pg2` …, or return it if it is already running.

        cluster = labkit.up("mine", replicas=2)

    Without `replicas`, an existing cluster keeps its nodes, and a new one gets two replicas. A higher number adds
    replicas, and a lower one is refused.

    In an existing cluster, stopped nodes are started, and network delays and partitions are removed. The servers run
    until `labkit.down`, even after this process exits. `provider` is embedded (processes on this machine), docker
    (containers) or attach (the servers named in $LABKIT_ATTACH). `base_port` 0 picks free ports. `settings` are
    PostgreSQL settings that override configs/postgresql/. Without `settings`, an existing cluster keeps its own. With
    them, they replace all its earlier ones, so `settings={}` clears them. If the servers cannot start with the new
    settings, the cluster goes back to the old ones.

    `manager` (labkit, patroni, pg_auto_failover, repmgr) puts the cluster under that HA manager, which monitors it and
    fails over. An existing cluster keeps its data. `preset` selects the manager's timings (default, fastest), `timings`
    overrides single values in the manager's own units, and `stores` is the number of members of its DCS. Later calls
    keep the cluster's manager. They also keep `preset`, `timings`, `stores` and `settings` unless given again, except
    that a new `preset` resets `timings`.

    In Docker, `node_memory`, such as "1g", limits each server's memory, and must leave room beside shared_buffers. It
    overrides $LABKIT_NODE_MEMORY. An existing cluster keeps its limit, and `node_memory=""` removes it. A change
    recreates the containers with their data.

    On attached servers, `makes_tables` checks the privilege to create labkit's tables, and `seeds` checks the privilege
    to fill the users table. By default, a database with its own `users` table is accepted, and only `labkit.seed`
    refuses it.

    Raises BadInput for invalid arguments, ClusterError if the cluster cannot be started, or ProviderUnavailable if this
    machine cannot run servers or lacks the manager.
    """
    cluster_provider = providers.get_provider(provider)
    node_memory = _check_node_memory(node_memory, provider)
    requested = ClusterSpec(name, _count_replicas(replicas), base_port, settings, makes_tables, seeds, node_memory)
    requested = replace(requested, keeps_nodes=replicas is None)
    if cluster_provider.declaration.owns_servers:
        startup_checks.check_spec(requested)
        private_folders.create_private_folder(cluster_provider.declaration.root())
        cancel_teardown(cluster_provider.declaration.name, name)
        claim_lab_cluster(cluster_provider.declaration.name, name)
    relocate_if_moved(name, provider)
    if manager is not None or (provider == EMBEDDED.name and managed_clusters.has_manager(name)):
        if provider != EMBEDDED.name:
            raise BadInput(
                f"manager: {manager} can manage only clusters of provider {EMBEDDED.name}, not of {provider}"
            )
        return managed_clusters.start_managed_cluster(requested, manager, preset, timings, stores)
    _check_no_manager_options(preset=preset, timings=timings, stores=stores)
    cluster = cluster_provider.up(requested)
    mark_as_user_owned(cluster.provider, name)
    if cluster_provider.declaration.owns_servers:
        app_privileges.upgrade_older_cluster(cluster)
    return cluster


def _check_no_manager_options(**options: object) -> None:
    problems = [f"{option}: this option requires a manager" for option, value in options.items() if value is not None]
    if problems:
        raise BadInput(problems, remedy=make_text_remedy("specify one with `manager`"))


def _count_replicas(given: int | None) -> int:
    """Return the number of replicas that a new cluster gets."""
    return ClusterSpec.replicas if given is None else given


def _check_node_memory(node_memory: object, provider: str) -> str | None:
    """Return a memory limit as text. Raises BadInput if the provider cannot limit memory."""
    if node_memory and provider != DOCKER.name:
        raise BadInput(f"node_memory: only the provider {DOCKER.name} can limit memory, not {provider}")
    return None if node_memory is None else str(node_memory or "")


def relocate_if_moved(name: str, provider: str) -> None:
    """Prepare an embedded cluster for a start in the folder to which it was moved or copied. Raises ClusterError."""
    # An unusable data folder lists no cluster, and the start then reports its cause.
    if provider == EMBEDDED.name and name in EmbeddedProvider().list_cluster_names():
        EmbeddedProvider().relocate_if_moved(name, may_stop_servers=True)


def find_cluster(name: str = "lab", *, provider: str = EMBEDDED.name) -> Cluster | None:
    """Return the cluster, running or not, or None if it does not exist. With a manager, it is a ManagedCluster.

    Raises BadInput, ClusterError.
    """
    existing = providers.get_provider(provider).find(name)
    if existing is None or provider != EMBEDDED.name:
        return existing
    return managed_clusters.find_managed_cluster(name) or existing


def down(name: str = "lab", *, provider: str = EMBEDDED.name, purge: bool = False) -> None:
    """Stop a cluster and its manager. With `purge`, delete their data too. Does nothing if there is no such cluster.

        labkit.down("mine", purge=True)

    Raises ClusterError while an experiment is using the cluster, and for a purge of another folder's Docker cluster.
    """
    if provider == COMPOSE.name or getattr(name, "provider", None) == COMPOSE.name:
        remedy = make_text_remedy(
            "run `docker compose down` in its folder, or `docker rm` for containers of `docker run`"
        )
        raise Declined("labkit never takes down or deletes your Compose project", remedy=remedy)
    cluster_provider = providers.get_provider(provider)
    provider_name = cluster_provider.declaration.name
    with reserve_cluster(provider_name, name, even_if_disk_full=True):
        if not purge and read_run_id_marker(provider_name, name, "own") and was_started_by_user(name, provider_name):
            mark_as_user_owned(provider_name, name)
        cluster_provider.down(name, purge=purge)
        remove_markers(provider_name, name, "run", "kept")
        if purge:
            remove_markers(provider_name, name, "claimed")
            mark_as_user_owned(provider_name, name)


@runtime_checkable
class _HasExitTime(Protocol):
    def read_exit_time(self) -> float: ...

    def read_clock_offset_s(self) -> float: ...


def read_last_use_time(name: str, provider: ProviderName) -> float:
    """Return when a stopped cluster was last used, in seconds since the epoch. Raises OSError, ClusterError.

    labkit writes to the cluster's lock file at every start and stop. If a reboot stopped the servers, only the
    modification times of their own files show the last use.
    """
    cluster_provider = providers.get_provider(provider)
    activity_files = [cluster_provider.declaration.root() / f".{name}.lock"]
    if provider == EMBEDDED.name and (cluster_state := state.read_cluster_state(paths.clusters_folder(), name)):
        for node in (node for node in cluster_state.nodes if node.has_data):
            activity_files += [
                node.data_directory / "global" / "pg_control",
                *(node.data_directory / "pg_wal").iterdir(),
            ]
    existing = cluster_provider.find(name)
    nodes = existing.nodes if existing else []
    controls = [node.control for node in nodes if isinstance(node.control, _HasExitTime)]
    exit_times = [control.read_exit_time() - control.read_clock_offset_s() for control in controls]
    return max([*exit_times, *(file.stat().st_mtime for file in activity_files)])
