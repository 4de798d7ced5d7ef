"""The code that puts a cluster under pg_auto_failover's control (adoption), and restarts such a cluster.

1. The embedded provider creates the cluster, and its servers are stopped.
2. A monitor is created.
3. The primary's pg_autoctl registers and starts its server.
4. The replicas' pg_autoctl processes do the same, keeping the existing data.

The adoption is complete once the monitor reports a healthy cluster.
"""

import shutil
import time

from labkit._internal import paths
from labkit._internal.remedies import make_env_variable_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import ROLE_NAMES
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.relays import control
from labkit.clusters.relays.control import Relays
from labkit.clusters.replication import sync_replication
from labkit.clusters.system import (
    background_agents,
    binaries,
    local_ports,
    program_versions,
    server_account,
    server_account_files,
)
from labkit.clusters.system.local_ports import HOST
from labkit.clusters.waiting import becomes_true_within, wait_until
from labkit.errors import BadInput, ClusterError
from labkit.managers import manager_record
from labkit.managers.adoption_rollback import restore_cluster, save_node_state
from labkit.managers.embedded_manager import EmbeddedManager
from labkit.managers.managed_cluster import ManagedClusterSpec
from labkit.managers.manager_metadata import PG_AUTO_FAILOVER
from labkit.managers.manager_record import ManagerRecord
from labkit.managers.pg_auto_failover.cluster import PgAutoFailoverCluster
from labkit.managers.pg_auto_failover.monitor import EXTENSION, NODE_USER, STARTUP_TIMINGS, Monitor
from labkit.managers.pg_auto_failover.server import (
    HEALTH_CHECK_USER,
    MAX_SOCKET_PATH_BYTES,
    PROGRAM,
    REPLICATION_USER,
    KeeperManagedServer,
    PgAutoctlKeeper,
)

MONITOR = "monitor"
_MIN_VERSION = (2, 0)
_HEALTHY_TIMEOUT_S, _FIRST_NODE_TIMEOUT_S, _REPORT_TIMEOUT_S = 120.0, 60.0, 30.0


class PgAutoFailoverManager(EmbeddedManager[PgAutoFailoverCluster]):
    """The pg_auto_failover HA manager. If putting a cluster under it fails, the rollback leaves the servers stopped."""

    declaration = PG_AUTO_FAILOVER
    extension = EXTENSION

    def check_installed(self) -> str:
        return program_versions.check_all_programs([_check_pg_autoctl, _check_postgresql])

    def validate_spec(self, spec: ManagedClusterSpec) -> ManagedClusterSpec:
        if spec.stores != 1:
            reason = f"stores: pg_auto_failover has one monitor, not {spec.stores}"
            raise BadInput(reason, subject="cluster specification")
        spec = self.add_relays_if_needed(spec)
        _check_socket_path(spec)
        return spec

    def build_manager_record_fields(self, cluster: Cluster, spec: ManagedClusterSpec) -> dict[str, object]:  # noqa: ARG002
        return {
            "ports": {MONITOR: local_ports.find_free_ports(1, 0, [MONITOR], [node.port for node in cluster.nodes])[0]}
        }

    def build_managed_cluster(self, cluster: Cluster, stored: ManagerRecord) -> PgAutoFailoverCluster:
        cluster_state = manager_record.read_embedded_provider_state(cluster.name)
        user = server_account.choose_server_account()
        relays = control.find_relays(cluster_state.servers) if stored.links else None
        program = shutil.which(PROGRAM) or PROGRAM
        for node in cluster.nodes:
            keeper = PgAutoctlKeeper(program, get_embedded_server(node).state, cluster_state.binaries, user)
            node.control = KeeperManagedServer(keeper, cluster_state.settings)
            node._application_name = keeper.slot_name
        password = state.read_passwords(paths.clusters_folder(), cluster.name)[ROLE_NAMES["admin"]]
        return PgAutoFailoverCluster(cluster, Monitor(cluster_state.servers, stored.ports[MONITOR], password), relays)

    def adopt(self, cluster: Cluster, stored: ManagerRecord) -> PgAutoFailoverCluster:
        """Create a monitor and register every node with it, keeping the synchronous replication setting.

        Raises BadInput if pg_auto_failover does not support that setting, and ClusterError or WaitTimeout if it cannot
        be applied.
        """
        cluster_state, user = (
            manager_record.read_embedded_provider_state(cluster.name),
            server_account.choose_server_account(),
        )
        primary = cluster.primary()
        replicas = [node for node in cluster.nodes if node is not primary]
        with primary._own_session() as connection:
            replication = sync_replication.read_sync_setting(connection)
        if problem := PG_AUTO_FAILOVER.why_sync_unsupported(replication, len(replicas)):
            raise BadInput(f"commits of cluster {cluster.name} wait for {replication}: {problem}", subject="cluster")
        relays = _start_relays(cluster, stored) if stored.links else None
        passwords = state.add_passwords(paths.clusters_folder(), cluster.name, [NODE_USER, REPLICATION_USER])
        with primary._own_session() as connection:
            sql.ensure_login_role(connection, REPLICATION_USER, passwords[REPLICATION_USER], "SUPERUSER REPLICATION")
            # Create the health check role here, without LOGIN, which it does not need. If pg_autoctl created it, the
            # role could log in with a well-known password.
            connection.execute(
                f"DO $$ BEGIN CREATE ROLE {HEALTH_CHECK_USER}; EXCEPTION WHEN duplicate_object THEN NULL; END $$"
            )
        cluster.wait_for_catchup()
        for node in cluster.nodes:
            save_node_state(node, stored.manager)
            # Values set by ALTER SYSTEM would override pg_autoctl's.
            node.configure({"synchronous_standby_names": None, "primary_conninfo": None, "primary_slot_name": None})
        for node in [primary, *replicas]:
            node.control.stop()
        managed = self.build_managed_cluster(cluster, stored)
        monitor = managed.monitor
        postgres = binaries.PostgresBinaries(cluster_state.binaries, cluster_state.version, "")
        monitor.create(postgres, user, passwords[NODE_USER], STARTUP_TIMINGS)
        logins = {name: passwords[name] for name in (ROLE_NAMES["admin"], REPLICATION_USER, NODE_USER)}
        for node in [primary, *replicas]:
            server = managed.get_keeper_server(node.name)
            server.prepare_adoption(logins)
            monitor_address = relays.dcs_address(node.name) if relays else (HOST, monitor.port)
            server.keeper.register_and_start(monitor_address, relays.peer_address(node.name)[0] if relays else HOST)
            if node is primary:
                server.wait_started()
                description = f"{node.name} to be the monitor's first node"
                wait_until(
                    lambda: [row["reported"] for row in monitor.query_nodes()] == ["single"],
                    _FIRST_NODE_TIMEOUT_S,
                    description,
                    node,
                )
        managed.wait_healthy(_HEALTHY_TIMEOUT_S)
        for row in monitor.query_nodes():
            managed.get_keeper_server(row["name"]).keeper.save_slot_name(row["slot"])
            managed.node(row["name"])._application_name = row["slot"]
        with primary._own_session() as connection:
            for node in replicas:
                sql.drop_slot(connection, node.name)
        if replication.mode != "off":
            managed.synchronous(replication.mode, replication.k, replication.level)
        managed.set_timings(stored.all_timings)
        return managed

    def start_adopted_cluster(self, cluster: Cluster, stored: ManagerRecord) -> PgAutoFailoverCluster | None:
        if not stored.ready:
            self.roll_back_adoption(cluster, stored)
            return None
        if stored.links:
            _start_relays(cluster, stored)
        managed = self.build_managed_cluster(cluster, stored)
        try:
            if not all(agent.running() for agent in [*managed.stores, *managed.agents.values()]):
                _start_cluster(managed)
            managed.wait_healthy(_HEALTHY_TIMEOUT_S)
        finally:
            managed.set_timings(stored.all_timings)
        return managed

    def roll_back_adoption(self, cluster: Cluster, stored: ManagerRecord) -> None:
        """Remove pg_autoctl and the monitor, and leave the servers stopped and ready for the embedded provider."""
        background_agents.kill_all_agents(get_embedded_server(cluster.nodes[0]).state.folder.parent)
        managed = self.build_managed_cluster(cluster, stored)
        for node in cluster.nodes:
            server = managed.get_keeper_server(node.name)
            server.stop()
            server.remove_keeper_files()
        server_account_files.kill_processes_and_delete_folder(managed.monitor.state.folder)
        restore_cluster(cluster.name, stored.manager)


def _start_relays(cluster: Cluster, stored: ManagerRecord) -> Relays:
    """Start labkit's TCP relays between the nodes, unless they are running.

    pg_auto_failover has a single port number per node, so each relay must listen on its node's port, at another
    loopback address. Raises ClusterError if it cannot.
    """
    servers = {node.name: node.port for node in cluster.nodes}
    relays = control.start_relays(
        get_embedded_server(cluster.nodes[0]).state.folder.parent, servers, [stored.ports[MONITOR]]
    )
    if any(relays.peer_address(name)[1] != port for name, port in servers.items()):
        raise ClusterError("pg_auto_failover needs a loopback address for each node, and this system has only one")
    return relays


def _start_cluster(cluster: PgAutoFailoverCluster) -> None:
    """Start the stopped components. The primary starts before the replicas, or the monitor would promote one of them.

    Raises ClusterError before starting anything if a port is taken.
    """
    if not cluster.monitor.background_process.running():
        local_ports.check_port_free(MONITOR, cluster.monitor.port, cluster.name)
    for node in cluster.nodes:
        if not node.control.running():
            local_ports.check_port_free(node.name, node.port, cluster.name)
    cluster.monitor.set_timings(STARTUP_TIMINGS)
    cluster.start_dcs()
    began_s, primary = time.time(), cluster.leader()
    others = [node.name for node in cluster.nodes if node.name != primary]
    for group in ([primary] if primary else [], others):
        for name in group:
            cluster.start_agent(name)

        def have_nodes_reported_running(group: list[str] = group) -> bool:
            reported = {
                row["name"]
                for row in cluster.monitor.query_nodes()
                if row["is_running"] and row["last_report_s"] > began_s
            }
            return reported.issuperset(group)

        # Continue after a timeout: the monitor deals with nodes that stay down.
        becomes_true_within(have_nodes_reported_running, _REPORT_TIMEOUT_S, interval_s=0.05)


def _check_socket_path(spec: ManagedClusterSpec) -> None:
    """Raise BadInput if the path of a server's Unix socket, which pg_autoctl uses, would be too long."""
    servers = server_account.choose_server_folder(
        state.get_cluster_folder(paths.clusters_folder(), spec.name) / "servers", server_account.choose_server_account()
    )
    socket = f"{servers}/pg{spec.replicas + 1}/.s.PGSQL.65535"
    if len(socket.encode()) > MAX_SOCKET_PATH_BYTES:
        raise BadInput(
            "the cluster's folder is too deep: the path of a Unix socket has at most "
            f"{MAX_SOCKET_PATH_BYTES} bytes, {socket} has {len(socket.encode())}",
            subject="cluster specification",
            remedy=make_env_variable_remedy("LABKIT_DATA", "a folder with a shorter path"),
        )


def _check_pg_autoctl() -> str:
    """Return the version of pg_autoctl. Raises ProviderUnavailable if it is missing or too old."""
    version = program_versions.check_version(shutil.which(PROGRAM), PROGRAM, _MIN_VERSION, "pg-auto-failover-cli")
    return f"pg_auto_failover {version}"


def _check_postgresql() -> str:
    """Describe the PostgreSQL installation that has the extension. Raises ProviderUnavailable if there is none."""
    postgres = binaries.find_binaries(EXTENSION)
    return f"PostgreSQL {postgres.version} in {postgres.folder}"
