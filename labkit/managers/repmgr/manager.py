"""The code that puts a cluster under repmgr's control, and restarts such a cluster.

1. The embedded provider creates or starts the cluster.
2. repmgr gets its own database, and a configuration file on every node.
3. The nodes are registered, and the replicas follow the primary with repmgr's settings.
4. One repmgrd starts on each node.

Every step is idempotent, so `up` runs the same steps for a cluster that repmgr already manages.
"""

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from psycopg.conninfo import conninfo_to_dict

from labkit._internal import paths
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import ROLE_NAMES, Node
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.provider import READY_DEADLINE_S, EmbeddedProvider
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.relays import control
from labkit.clusters.system import background_agents, binaries, program_versions, server_account
from labkit.errors import BadInput
from labkit.managers import manager_record
from labkit.managers.adoption_rollback import read_newest_timeline
from labkit.managers.embedded_manager import EmbeddedManager
from labkit.managers.managed_cluster import ManagedClusterSpec
from labkit.managers.manager_metadata import REPMGR
from labkit.managers.manager_record import ManagerRecord
from labkit.managers.repmgr.cluster import RepmgrCluster
from labkit.managers.repmgr.node_control import (
    DATABASE,
    SENDER_TIMEOUT,
    RepmgrNodeControl,
    RepmgrServer,
    format_slot_name,
)

EXTENSION = "repmgr"
_MIN_VERSION = (5, 3)
_HEALTHY_TIMEOUT_S = 60.0


class RepmgrManager(EmbeddedManager[RepmgrCluster]):
    """The repmgr HA manager. If putting a cluster under it fails, the rollback leaves the servers running."""

    declaration = REPMGR
    extension = EXTENSION

    def check_installed(self) -> str:
        postgres = server_account.ensure_accessible_binaries(
            binaries.find_binaries(EXTENSION), server_account.choose_server_account()
        )
        version = program_versions.check_version(
            postgres.program_path("repmgr"), "repmgr", _MIN_VERSION, f"postgresql-{postgres.major}-repmgr"
        )
        return f"repmgr {version}, PostgreSQL {postgres.version} in {postgres.folder}"

    def validate_spec(self, spec: ManagedClusterSpec) -> ManagedClusterSpec:
        if spec.stores != 1:
            raise BadInput("stores: repmgr keeps its state in the database itself", subject="cluster specification")
        return replace(
            self.add_relays_if_needed(spec), settings=_build_server_settings(spec, manager_record.read(spec.name))
        )

    def build_managed_cluster(self, cluster: Cluster, stored: ManagerRecord) -> RepmgrCluster:
        cluster_state = manager_record.read_embedded_provider_state(cluster.name)
        user = server_account.choose_server_account()
        controls = {}
        relays = control.find_relays(cluster_state.servers) if stored.links else None
        for number, node in enumerate(cluster.nodes, 1):
            node.control = RepmgrServer(
                get_embedded_server(node).state, cluster_state.binaries, user, cluster_state.settings
            )
            controls[node.name] = RepmgrNodeControl(
                number, node.control, relays.peer_address(node.name) if relays else node._peer
            )
        return RepmgrCluster(cluster, controls, relays, stored.all_timings["monitor_interval_secs"])

    def adopt(self, cluster: Cluster, stored: ManagerRecord) -> RepmgrCluster:
        managed = self._start_relays(cluster, stored)
        _register_nodes(managed, stored.all_timings)
        managed.wait_healthy(_HEALTHY_TIMEOUT_S)
        return managed

    def start_adopted_cluster(self, cluster: Cluster, stored: ManagerRecord) -> None:
        """Start only the servers. Return None, so that `up` calls `adopt`, which is idempotent and starts repmgrd."""
        _start_servers(self._start_relays(cluster, stored))

    def roll_back_adoption(self, cluster: Cluster, stored: ManagerRecord) -> None:  # noqa: ARG002
        """Remove repmgr's processes, database and slots, and restore labkit's own replication settings."""
        background_agents.kill_all_agents(manager_record.read_embedded_provider_state(cluster.name).servers)
        unmanaged = EmbeddedProvider().find(cluster.name)
        assert unmanaged is not None
        stopped = [
            node
            for node in unmanaged.nodes
            if not node.control.running() and not get_embedded_server(node).starts_as_primary
        ]
        # Start the stopped replicas, so that they too can be repointed. They are still configured to use repmgr's slot,
        # and to connect through a TCP relay that no longer runs.
        for node in stopped:
            node.control.start()
            node._wait_ready(READY_DEADLINE_S)
        primary = unmanaged.primary()
        for replica in unmanaged.replicas():
            replica.repoint(primary)
        # Delete manager.json only after the replicas are repointed. If the rollback is interrupted earlier, the next
        # `up` needs that file to restart the TCP relays through which they still connect.
        manager_record.delete(cluster.name)
        with primary._own_session(dbname="postgres") as connection:
            connection.execute(f"DROP DATABASE IF EXISTS {DATABASE} WITH (FORCE)")
            for number in range(1, len(unmanaged.nodes) + 1):
                sql.drop_slot(connection, format_slot_name(number))

    def _start_relays(self, cluster: Cluster, stored: ManagerRecord) -> RepmgrCluster:
        """Start the cluster's TCP relays, if it has any, and return the cluster as a RepmgrCluster."""
        if stored.links:
            cluster_state = manager_record.read_embedded_provider_state(cluster.name)
            control.start_relays(cluster_state.servers, {node.name: node.port for node in cluster_state.nodes})
        return self.build_managed_cluster(cluster, stored)


def _build_server_settings(spec: ManagedClusterSpec, stored: ManagerRecord | None) -> dict[str, str]:
    """Return `spec.settings` plus the PostgreSQL settings that repmgr needs.

    These are its entry in shared_preload_libraries, and wal_sender_timeout if the preset has fencing. A
    wal_sender_timeout that came from the cluster's previous preset is removed.
    """
    settings = {**spec.settings, "shared_preload_libraries": ", ".join(_list_preload_libraries(spec.settings))}
    old_timeout = stored.all_timings.get(SENDER_TIMEOUT) if stored else None
    if old_timeout and settings.get(SENDER_TIMEOUT) == f"{old_timeout}ms":
        del settings[SENDER_TIMEOUT]
    if new_timeout := REPMGR.resolve_timings(spec.preset, spec.timings).get(SENDER_TIMEOUT):
        settings[SENDER_TIMEOUT] = f"{new_timeout}ms"
    return settings


def _list_preload_libraries(settings: Mapping[str, str]) -> list[str]:
    requested = [name.strip() for name in settings.get("shared_preload_libraries", "").split(",") if name.strip()]
    return [*requested, *({EXTENSION} - set(requested))]


def _start_servers(cluster: RepmgrCluster) -> None:
    """Start the stopped servers, and rejoin old primaries as replicas: repmgr would let them run as primaries."""
    old_primaries = _find_old_primaries(cluster)
    for node in cluster.nodes:
        if node.name not in old_primaries:
            node.control.start()
    for node in cluster.nodes:
        if node.name not in old_primaries:
            node._wait_ready(READY_DEADLINE_S)
    for name in [*old_primaries, *cluster.find_diverged_replicas()]:
        cluster.rejoin(name)
    registered = _read_registered_nodes(cluster.primary())
    for node in cluster.replicas():
        if node.name in registered:
            _follow_primary(cluster, node)  # the node may have stopped before repmgrd repointed it


def _find_old_primaries(cluster: RepmgrCluster) -> list[str]:
    """Return the nodes whose data directory is a primary's, although another primary has a newer timeline."""
    timelines = {
        name: read_newest_timeline(node_control.server)
        for name, node_control in cluster.controls.items()
        if node_control.server.starts_as_primary
    }
    newest = max(timelines.values(), default=0)
    return [name for name, timeline in timelines.items() if timeline < newest]


def _register_nodes(managed: RepmgrCluster, timings: Mapping[str, int]) -> None:
    """Configure and register every node with repmgr, and start its repmgrd."""
    passwords = state.read_passwords(paths.clusters_folder(), managed.name)
    logins = {name: passwords[name] for name in (ROLE_NAMES["admin"], ROLE_NAMES["replication"])}
    for node_control in managed.controls.values():
        node_control.configure(timings, logins)
    primary = managed.primary()
    if not _has_repmgr_database(primary):
        with primary._own_session(dbname="postgres") as connection:
            connection.execute(f"CREATE DATABASE {DATABASE}")
            connection.execute(f"REVOKE ALL ON DATABASE {DATABASE} FROM PUBLIC")
    registered = _read_registered_nodes(primary)
    unregistered = [
        name for name, node_control in managed.controls.items() if registered.get(name) != node_control.conninfo
    ]
    if primary.name in unregistered:
        managed.controls[primary.name].run_repmgr("primary", "register", "--force")

    def register_and_repoint_replica(replica: Node) -> None:
        if replica.name in unregistered:
            managed.controls[replica.name].run_repmgr("standby", "register", "--force", "--wait-sync=60")
        _follow_primary(managed, replica)

    # Register the replicas in parallel, because repmgr polls for completion only once a second.
    with ThreadPoolExecutor() as pool:
        list(pool.map(register_and_repoint_replica, managed.replicas()))
    with primary._own_session() as connection:
        for node in managed.nodes:  # drop labkit's slots, because the replicas now use repmgr's
            sql.drop_slot(connection, node.name)
    for node_control in managed.controls.values():
        node_control.start_repmgrd()


def _has_repmgr_database(primary: Node) -> bool:
    with primary._own_session(dbname="postgres") as connection:
        return bool(connection.execute("SELECT 1 FROM pg_database WHERE datname = %s", (DATABASE,)).fetchone())


def _read_registered_nodes(primary: Node) -> dict[str, str]:
    """Return node -> conninfo from repmgr.nodes; empty before any node is registered."""
    if not _has_repmgr_database(primary):
        return {}
    with primary.session(dbname=DATABASE) as connection:
        if connection.execute("SELECT to_regclass('repmgr.nodes')").fetchone() == (None,):
            return {}
        return dict(connection.execute("SELECT node_name, conninfo FROM repmgr.nodes").fetchall())


def _follow_primary(managed: RepmgrCluster, replica: Node) -> None:
    """Run `repmgr standby follow` unless the replica already follows the primary through repmgr's slot."""
    node_control, (host, port) = managed.controls[replica.name], managed.primary()._peer
    settings = replica.settings(["primary_conninfo", "primary_slot_name"])
    source = conninfo_to_dict(settings["primary_conninfo"])
    if (source.get("host"), source.get("port"), settings["primary_slot_name"]) != (
        host,
        str(port),
        node_control.slot_name,
    ):
        node_control.run_repmgr("standby", "follow")
