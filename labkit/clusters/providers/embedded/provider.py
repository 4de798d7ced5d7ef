"""The provider for servers that are plain processes on this machine, and need neither Docker nor root.

The state on disk (state.py) records which nodes should exist; the process table shows which are running. Servers
outlive the process that started them, and any other process can find them again.
"""

import contextlib
import functools
import shutil
from collections.abc import Sequence
from dataclasses import replace

from labkit._internal import interrupts, paths
from labkit._internal.files import suppress_disk_full, write_atomically
from labkit._internal.notices import log, print_notice
from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters import sql
from labkit.clusters.capabilities import StopMode
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import ROLE_NAMES, Node
from labkit.clusters.providers import config_files, server_exits, settings_change, startup_checks
from labkit.clusters.providers.embedded import (
    cpu_quota,
    creation,
    fallback_data,
    low_level_backup,
    manual_start,
    relocation,
    state,
)
from labkit.clusters.providers.embedded.network import OnDemandRelays
from labkit.clusters.providers.embedded.server import EmbeddedServer, get_embedded_server
from labkit.clusters.providers.embedded.state import ClusterState, NodeState
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.providers.provider_metadata import EMBEDDED
from labkit.clusters.relays.control import find_relays
from labkit.clusters.system import (
    background_agents,
    binaries,
    local_ports,
    private_folders,
    processes,
    server_account,
    server_account_files,
)
from labkit.errors import ClusterError, WaitTimeout

READY_DEADLINE_S = 60.0
ROLE_CREATION_SETTINGS = {"synchronous_standby_names": "", "password_encryption": "scram-sha-256"}
"""Settings for creating labkit's roles, whatever the user has set: no replica exists yet, and labkit needs SCRAM."""


class EmbeddedProvider:
    """The provider that runs servers as local processes, and keeps its clusters below data/clusters/.

    With `extension`, new clusters use a PostgreSQL installation that has this extension. Each cluster records the
    requirement in its cluster.json.
    """

    declaration = EMBEDDED
    name = EMBEDDED.name
    lock_deadline_s = 120.0
    """The time that `up` and `down` wait for another process that is working on the same cluster."""

    def __init__(self, extension: str = "") -> None:
        self.extension = extension

    def up(self, spec: ClusterSpec) -> Cluster:
        """Create the cluster, or start an existing one and add its missing nodes; idempotent.

        Raises BadInput, ProviderUnavailable or ClusterError. On failure, a cluster that this call created is removed.
        In an existing cluster, the servers that were running keep running.
        """
        startup_checks.check_spec(spec)
        private_folders.check_permissions_can_be_set(paths.clusters_folder())
        with startup_checks.guard_startup(paths.clusters_folder(), spec.name, self.lock_deadline_s):
            recorded = self.relocate_if_moved(spec.name, may_stop_servers=True)
            if recorded is not None and recorded.phase == "creating":
                self._remove_cluster(recorded)
                recorded = None
            return self._create(spec) if recorded is None else self._resume(recorded, spec)

    def find(self, name: str) -> Cluster | None:
        """Return the cluster, running or not; None if it does not exist or its creation was interrupted."""
        recorded = self.relocate_if_moved(name)
        if recorded is None or recorded.phase == "creating":
            return None
        return self.build_cluster(recorded, [node for node in recorded.nodes if node.ready])

    def relocate_if_moved(self, name: str, *, may_stop_servers: bool = False) -> ClusterState | None:
        """Return a cluster's state, after updating the files of a moved or copied one. Raises ClusterWasMoved."""
        startup_checks.check_spec(ClusterSpec(name))
        return relocation.relocate_if_moved(name, self.build_cluster, may_stop_servers=may_stop_servers)

    def list_cluster_names(self) -> list[str]:
        """Return the sorted names of the existing clusters."""
        return sorted(file.parent.name for file in paths.clusters_folder().glob("*/cluster.json"))

    def down(self, name: str, *, purge: bool = False) -> None:
        """Stop every server; with `purge`, delete their data too. Do nothing if the cluster does not exist."""
        startup_checks.check_spec(ClusterSpec(name))
        with startup_checks.lock_cluster(paths.clusters_folder(), name, self.lock_deadline_s):
            try:
                recorded = state.read_cluster_state(paths.clusters_folder(), name)
            except ClusterError:
                if not purge:
                    raise
                recorded = None
            for node in recorded.nodes if recorded else ():
                cpu_quota.remove_quota(node.data_directory)
            if recorded is None:
                if purge:
                    self._remove_unrecorded_cluster(name)
            elif recorded.previous_servers:
                relocation.take_down(recorded, purge=purge or recorded.phase == "creating")
            elif purge or recorded.phase == "creating":
                _mark_incomplete(recorded)
                self._stop_servers(recorded, "immediate")  # skip the clean shutdown: the data is deleted next
                self._remove_cluster(recorded)
            else:
                self._stop_servers(recorded)

    # --- replicas -------------------------------------------------------------------------------------------------

    def rebuild_replica(self, name: str, node: str) -> None:
        """Rebuild a node as a replica, replacing its data by a base backup of the current primary.

        Raises ClusterError if the node is the only primary, or if there is no primary that can be backed up.
        """
        with startup_checks.lock_cluster(paths.clusters_folder(), name, self.lock_deadline_s):
            recorded = self.read_state(name)
            cluster = self.build_cluster(recorded, recorded.nodes)
            target = get_embedded_server(cluster.node(node))
            primary = cluster._find_rebuild_source(node)
            account = server_account.choose_server_account()
            postgres = server_account.ensure_accessible_binaries(binaries.find_binaries(recorded.extension), account)
            with primary._own_session() as connection:
                target.check_base_backup(connection)
            target.stop("immediate")
            # Delete the node's data, but keep its `ready` flag set in cluster.json, because `up` deletes nodes without
            # that flag. After an interrupted rebuild, the node may already be streaming and hold the only copy of a
            # commit.
            target.delete_data_directory()
            pair = self.build_cluster(recorded, [get_embedded_server(primary).state, target.state])
            target.record_membership()
            self._add_replicas(recorded, pair, [target.state], postgres, account)
            state.write_cluster_state(paths.clusters_folder(), recorded)

    def remove_replicas(self, name: str) -> list[str]:
        """Remove every member except the primary, with its data and replication slot; return their names."""
        with startup_checks.lock_cluster(paths.clusters_folder(), name, self.lock_deadline_s):
            recorded = self.read_state(name)
            cluster = self.build_cluster(recorded, recorded.nodes)
            primary = cluster.primary()
            replicas = [node for node in recorded.nodes if node.name != primary.name and not node.is_standalone]
            for node in replicas:
                node.ready = False
            with suppress_disk_full():  # deleting the replicas makes room for the second write
                state.write_cluster_state(paths.clusters_folder(), recorded)
            for node in replicas:
                server_account_files.kill_processes_and_delete_folder(node.folder)
            with primary._own_session() as connection:
                for node in replicas:
                    sql.drop_slot(connection, node.name)
            recorded.nodes = [node for node in recorded.nodes if node not in replicas]
            state.write_cluster_state(paths.clusters_folder(), recorded)
            return [node.name for node in replicas]

    def read_state(self, name: str) -> ClusterState:
        """Return the content of a cluster's cluster.json. Raises ClusterError if there is no such cluster."""
        recorded = self.relocate_if_moved(name)
        if recorded is None or recorded.phase == "creating":
            raise ClusterError(f"there is no cluster {name}", remedy=Remedy("up", "creates it", name=name))
        return recorded

    # --- creating -------------------------------------------------------------------------------------------------

    def _create(self, spec: ClusterSpec) -> Cluster:
        settings = {key: str(value) for key, value in (spec.settings or {}).items()}
        config_files.check_files(settings, spec.replicas)
        account = server_account.choose_server_account()
        postgres = server_account.ensure_accessible_binaries(binaries.find_binaries(self.extension), account)
        ports = local_ports.find_free_ports(len(spec.node_names), spec.base_port, spec.node_names, cluster=spec.name)
        clusters = paths.clusters_folder()
        servers, creating_folder = fallback_data.choose_unused_folder(state.get_cluster_folder(clusters, spec.name))
        recorded = ClusterState(
            name=spec.name,
            phase="creating",
            servers=servers,
            binaries=postgres.folder,
            version=postgres.version,
            base_port=spec.base_port,
            extension=self.extension,
            settings=settings,
            nodes=[NodeState(name, port, servers / name) for name, port in zip(spec.node_names, ports, strict=True)],
        )
        try:
            needed_bytes = startup_checks.DISK_BYTES_PER_NODE * len(recorded.nodes)
            startup_checks.check_disk_space(servers, needed_bytes, format_quantity(len(recorded.nodes), "server"))
            if fallback_data.is_named_after(servers, creating_folder):
                fallback_data.record_creating_folder(creating_folder)
            state.write_cluster_state(clusters, recorded)
            # Remove any earlier cluster of this name that has lost its cluster.json.
            server_account_files.kill_processes_and_delete_folder(servers)
            passwords = state.generate_and_save_passwords(clusters, spec.name, list(ROLE_NAMES.values()))
            admin = ROLE_NAMES["admin"]
            creation.run_initdb(recorded.nodes[0], postgres, account, admin, passwords[admin], sync=False)
            initial_state = replace(
                recorded, settings=settings | creation.INITIALIZATION_SETTINGS | ROLE_CREATION_SETTINGS
            )
            primary = self.build_cluster(initial_state, recorded.nodes[:1]).nodes[0]
            creation.initialize_primary(primary, passwords, READY_DEADLINE_S)
            creation.copy_data_directory(recorded.nodes[0], recorded.nodes[1:], account)
            cluster = self.build_cluster(recorded, recorded.nodes)
            creation.configure_replicas(cluster)
            with creation.fsync_in_background(recorded.nodes if recorded.uses_fsync else []):
                creation.start_new_cluster(cluster, READY_DEADLINE_S)
            for node in recorded.nodes:
                node.ready = True
            recorded.phase = "created"
            state.write_cluster_state(clusters, recorded)
        except BaseException:
            self._remove_cluster(recorded)
            raise
        return cluster

    def _add_replicas(
        self,
        recorded: ClusterState,
        cluster: Cluster,
        nodes: Sequence[NodeState],
        postgres: binaries.PostgresBinaries,
        account: server_account.ServerAccount,
    ) -> None:
        """Take a base backup of the primary into each of `nodes`, start them, and wait until all of them stream."""
        primary = cluster.primary()
        if nodes:
            with primary._own_session() as connection:
                for node in nodes:
                    sql.drop_slot(connection, node.name)
                    # Create all slots first: one backup's checkpoint may recycle WAL that another needs.
                    sql.create_slot(connection, node.name)
            user = ROLE_NAMES["replication"]
            login = user, state.read_passwords(paths.clusters_folder(), recorded.name)[user]
            if "pg_basebackup" in postgres.missing_programs:
                for node in nodes:
                    server_account_files.create_private_node_folder(node.folder, account)
                    creation.write_passfile(node, account, *login)
                    with primary._own_session() as connection:
                        replica = cluster.node(node.name)
                        get_embedded_server(replica).take_base_backup(
                            connection, replica._build_replication_settings(primary)
                        )
            else:
                host, port = primary._replication_address
                creation.run_pg_basebackup(nodes, port, *login, postgres, account, host, sync=recorded.uses_fsync)
            for node in nodes:
                get_embedded_server(cluster.node(node.name)).reset_recovery_target()
                cluster.node(node.name).control.start()
        for node in nodes:
            cluster.node(node.name)._wait_ready(READY_DEADLINE_S)
        server_exits.wait_streaming_or_exit(cluster, READY_DEADLINE_S)
        for node in recorded.nodes:
            node.ready = node.ready or node in nodes or node.name == primary.name

    # --- resuming -------------------------------------------------------------------------------------------------

    def _resume(self, recorded: ClusterState, spec: ClusterSpec) -> Cluster:
        """Start an existing cluster with the settings of `spec`, and add the replicas that it lacks."""
        account = server_account.choose_server_account()
        recorded.extension = self.extension or recorded.extension
        postgres = server_account.ensure_accessible_binaries(binaries.find_binaries(recorded.extension), account)
        clusters = paths.clusters_folder()
        spec = spec.adapt_to_existing_nodes(recorded.ready_member_names)
        creation.check_matches_spec(recorded, spec, postgres)

        # Clean up after earlier processes.
        without_data = [node.name for node in recorded.members if node.ready and not node.has_data]
        _remove_unfinished_nodes(recorded)
        recorded.binaries, recorded.version = postgres.folder, postgres.version
        OnDemandRelays(recorded.servers, self.build_cluster(recorded, recorded.nodes).nodes).remove()
        # If another process has taken a node's port, give the node a new one. Do this before `check_one_primary`: if it
        # finds two primaries, the user must rejoin the old one, which needs a free port to start. Under an HA manager
        # the ports cannot change, because they are stored in its DCS.
        has_ha_manager = (state.get_cluster_folder(clusters, recorded.name) / "manager.json").exists()
        if not has_ha_manager:
            self.reassign_taken_ports(recorded, spec)

        # Configure and start the existing members.
        if spec.settings is None:
            settings = recorded.settings
            set_or_cleared: set[str] = set()
        else:
            settings = {name: str(value) for name, value in spec.settings.items()}
            set_or_cleared = {*settings, *recorded.settings}
        self._prepare_members_for_start(recorded, spec, settings, without_data)
        self._apply_changed_settings(recorded, settings, without_data)
        cluster = self.build_cluster(recorded, recorded.nodes)
        startup_checks.start_all_nodes(cluster._without_standalone_nodes(), READY_DEADLINE_S, without_data)
        if postgres.major >= 16:
            _warn_about_servers_without_require_auth(recorded)

        # Add the missing replicas.
        missing = _list_missing_node_names(recorded, spec)
        if missing:
            _check_replicas_can_be_added(recorded, cluster, missing)
            added = _record_new_nodes(recorded, missing, _choose_new_ports(recorded, spec, missing))
            cluster = self.build_cluster(recorded, recorded.nodes)
            self._add_replicas(recorded, cluster, added, postgres, account)
        else:
            server_exits.wait_streaming_or_exit(cluster, READY_DEADLINE_S)

        state.write_cluster_state(clusters, recorded)
        settings_change.warn_about_overrides(cluster._without_standalone_nodes(), set_or_cleared)
        _resume_standalone_nodes(cluster)
        return cluster

    def _prepare_members_for_start(
        self, recorded: ClusterState, spec: ClusterSpec, settings: dict[str, str], without_data: Sequence[str]
    ) -> None:
        """Check the members' roles and the configuration files, then recover from a killed `Node.configure`."""
        cluster = self.build_cluster(recorded, recorded.nodes)._without_standalone_nodes()
        with_data = [node for node in cluster.nodes if node.name not in without_data]
        primaries = [node.name for node in with_data if get_embedded_server(node).starts_as_primary]
        startup_checks.check_one_primary(cluster, primaries)
        running = [node for node in cluster.nodes if node.control.running()]
        will_read_config_files = settings != recorded.settings or len(running) < len(spec.node_names)
        if will_read_config_files:
            config_files.check_files(settings, spec.replicas)
        for member in with_data:
            manual_start.recover_from_killed_configure(member, READY_DEADLINE_S)

    def _apply_changed_settings(
        self, recorded: ClusterState, settings: dict[str, str], without_data: Sequence[str]
    ) -> None:
        """Apply `settings` if they differ from those in use, unless a member has lost its data."""
        differing = {name for name, _ in recorded.settings.items() ^ settings.items()}
        # After a kill, servers may run with settings that cluster.json lacks. This file names those settings.
        pending = state.get_cluster_folder(paths.clusters_folder(), recorded.name) / "pending_settings"
        if pending.exists():
            differing.update(pending.read_text(encoding="utf-8").split())
        if not differing or without_data:
            return
        write_atomically(pending, "\n".join(differing), durable=False)
        try:
            self._apply_settings(recorded, settings, differing)
        finally:
            pending.unlink()

    def reassign_taken_ports(self, recorded: ClusterState, spec: ClusterSpec) -> None:
        """Give a free port to each stopped node whose port is taken.

        If the user chose the ports with `spec.base_port`, raise ClusterError for a taken port instead.
        """
        servers = [get_embedded_server(node) for node in self.build_cluster(recorded, recorded.nodes).nodes]
        for node in [server.state for server in servers if not server.running()]:
            try:
                local_ports.claim_port(node.port)
                local_ports.check_port_free(node.name, node.port)
            except ClusterError as error:
                if spec.base_port:
                    error.remedies = (
                        make_text_remedy("stop that process"),
                        make_text_remedy("omit the base port to get a free one"),
                    )
                    raise
                [port] = local_ports.find_free_ports(1, 0, [], [other.port for other in recorded.nodes])
                with interrupts.defer_sigterm():
                    for server in servers:
                        server.change_upstream_port(node.port, port)
                    node.port, recorded.base_port = port, 0
                    state.write_cluster_state(paths.clusters_folder(), recorded)
                print_notice(f"{node.name}: {error.reason}; it listens on {port} from now on", stderr=True)

    def _apply_settings(self, recorded: ClusterState, settings: dict[str, str], differing: set[str]) -> None:
        """Start every node with `settings`, and record them. Raises ClusterError; the old ones then stay in effect."""
        cluster, before = self.build_cluster(recorded, recorded.members), recorded.settings
        servers = [get_embedded_server(node) for node in cluster.nodes]
        relays = find_relays(recorded.servers)  # under an HA manager, the replicas need them to stream again

        def write_new() -> None:
            for server in servers:
                server.settings = settings
                server.write_settings()

        def write_old() -> None:
            for server in servers:
                server.settings = before
                server.write_experiment_settings()

        settings_change.apply_and_start(
            cluster,
            differing,
            write_new=write_new,
            write_old=write_old,
            stop_servers=lambda: self._stop_servers(
                replace(recorded, nodes=recorded.members), spare_agent=relays.agent.name if relays else ""
            ),
            deadline_s=READY_DEADLINE_S,
        )
        recorded.settings = settings
        state.write_cluster_state(paths.clusters_folder(), recorded)
        for node in self.build_cluster(recorded, recorded.nodes).nodes:
            if node.is_standalone and node.control.running():
                node.control.resume()
                get_embedded_server(node).write_experiment_settings()
                if startup_checks.reload_and_find_pending_restart([node], {name.lower() for name in differing}):
                    node.control.stop()  # `_resume_standalone_nodes` starts it again

    def build_cluster(self, recorded: ClusterState, nodes: Sequence[NodeState]) -> Cluster:
        """Return a Cluster object for some or all of the recorded nodes."""
        account = server_account.choose_server_account()
        passwords = state.read_passwords(paths.clusters_folder(), recorded.name)
        for node in nodes:
            if node.folder.exists():  # a new node gets its password file when its folder is created
                creation.write_passfile(node, account, ROLE_NAMES["replication"], passwords[ROLE_NAMES["replication"]])
        members = [
            Node(
                node.name,
                local_ports.HOST,
                node.port,
                server := EmbeddedServer(node, recorded.binaries, account, recorded.settings, recorded.name),
                passwords,
                startup_checks.CONNECTION_OPTIONS,
                passfile=str(node.passfile),
                socket=server.socket_folder if int(recorded.version.split(".")[0]) < 16 else None,
            )
            for node in nodes
        ]
        network = OnDemandRelays(recorded.servers, members)
        for member in members:
            member._relay = functools.partial(network.relay_address, member.name)
        return Cluster(
            recorded.name,
            self.name,
            members,
            binaries=str(recorded.binaries),
            version=recorded.version,
            network=network,
        )

    # --- removing -------------------------------------------------------------------------------------------------

    def _stop_servers(self, recorded: ClusterState, mode: StopMode = "fast", spare_agent: str = "") -> None:
        """Stop every server, primaries first: in mode `fast` they send their last WAL before they end."""
        # Kill the agents first: an HA manager would restart the servers, or promote one.
        background_agents.kill_all_agents(recorded.servers, spare_agent)
        account = server_account.choose_server_account()
        servers = [EmbeddedServer(node, recorded.binaries, account, recorded.settings) for node in recorded.nodes]
        if mode != "immediate":  # a frozen replica would delay the primary's clean shutdown by wal_sender_timeout
            for server in servers:
                with contextlib.suppress(ClusterError):  # the server is not running
                    server.resume()
        for server in sorted(servers, key=lambda server: not server.starts_as_primary):
            try:
                server.stop(mode)
            except WaitTimeout:  # the server is unresponsive; crash recovery will restore its commits
                server.kill()
            server.kill_orphaned_backends()

    def _remove_cluster(self, recorded: ClusterState) -> None:
        if recorded.previous_servers:
            relocation.take_down(recorded, purge=True)
            return
        server_account_files.kill_processes_and_delete_folder(recorded.servers)
        shutil.rmtree(state.get_cluster_folder(paths.clusters_folder(), recorded.name), ignore_errors=True)

    def _remove_unrecorded_cluster(self, name: str) -> None:
        """Remove a cluster whose cluster.json is missing or unreadable. Look for its files in the default folder."""
        folder = state.get_cluster_folder(paths.clusters_folder(), name)
        if folder.exists():
            creator = state.read_creating_folder(folder) or folder
            # For a moved or empty folder, the data below /var/tmp may be another folder's.
            if creator.resolve() == folder.resolve() and any(folder.iterdir()):
                account = server_account.choose_server_account()
                servers = server_account.choose_server_folder(creator / "servers", account)
                server_account_files.kill_processes_and_delete_folder(servers)
            server_account_files.kill_processes_and_delete_folder(folder)


def _mark_incomplete(recorded: ClusterState) -> None:
    """Mark a cluster incomplete, so that the next up or down finishes an interrupted purge.

    On a full disk, delete each PG_VERSION instead, so that no server starts on partly deleted data.
    """
    recorded.phase = "creating"
    with suppress_disk_full():
        state.write_cluster_state(paths.clusters_folder(), recorded)
        return
    for node in recorded.nodes:
        if not any(path.is_symlink() for path in (node.folder, node.data_directory)):  # a purge follows no link
            (node.data_directory / "PG_VERSION").unlink(missing_ok=True)


def _remove_unfinished_nodes(recorded: ClusterState) -> None:
    """Remove the remains of each interrupted attempt to add a node."""
    unfinished = [node for node in recorded.nodes if not node.ready]
    for node in unfinished:
        server_account_files.kill_processes_and_delete_folder(node.folder)
        recorded.nodes.remove(node)


def _warn_about_servers_without_require_auth(recorded: ClusterState) -> None:
    outdated = [node.name for node in recorded.nodes if processes.was_started_without_require_auth(node.data_directory)]
    if outdated:
        print_notice(
            f"{', '.join(outdated)}: started by an earlier labkit. As replicas they give their password to "
            "any process that binds the port of a dead primary; take the cluster down and bring it up again",
            stderr=True,
        )


def _list_missing_node_names(recorded: ClusterState, spec: ClusterSpec) -> list[str]:
    """Return names for the replicas that the cluster needs to reach the size of `spec`."""
    existing_names = {node.name for node in recorded.nodes}
    unused_names = [name for name in spec.node_names if name not in existing_names]
    # Go by the number of nodes: after a removal or a failover, the remaining nodes need not be the first ones.
    present = [node for node in recorded.nodes if not node.added or node.name in spec.node_names]
    missing_count = max(0, len(spec.node_names) - len(present))
    return unused_names[:missing_count]


def _check_replicas_can_be_added(recorded: ClusterState, cluster: Cluster, names: Sequence[str]) -> None:
    """Refuse to add replicas if the primary has tablespaces, or if the disk has no room for their base backups."""
    with cluster.primary()._own_session() as connection:
        low_level_backup.check_no_tablespaces(connection, names[0])
    size = max(get_embedded_server(node).disk_usage()["data_directory_bytes"] for node in cluster._member_nodes)
    needed = len(names) * (size + startup_checks.DISK_BYTES_PER_NODE)
    startup_checks.check_disk_space(recorded.servers, needed, format_quantity(len(names), "more replica"))


def _choose_new_ports(recorded: ClusterState, spec: ClusterSpec, names: Sequence[str]) -> list[int]:
    """Return a port for each new node. With `spec.base_port`, raise ClusterError if a node's own port is taken."""
    if not spec.base_port:
        taken = [node.port for node in recorded.nodes]
        return local_ports.find_free_ports(len(names), 0, names, taken)
    ports = [spec.base_port + spec.node_names.index(name) for name in names]
    for name, port in zip(names, ports, strict=True):
        local_ports.check_port_free(name, port, spec.name)
    return ports


def _record_new_nodes(recorded: ClusterState, names: Sequence[str], ports: Sequence[int]) -> list[NodeState]:
    """Add nodes that are not yet ready to cluster.json, then delete any leftovers in their folders."""
    added = [NodeState(name, port, recorded.servers / name) for name, port in zip(names, ports, strict=True)]
    recorded.nodes = sorted([*recorded.nodes, *added], key=lambda node: (node.added, node.name))
    state.write_cluster_state(paths.clusters_folder(), recorded)
    for node in added:
        server_account_files.kill_processes_and_delete_folder(node.folder)
    return added


def _resume_standalone_nodes(cluster: Cluster) -> None:
    """Start the standalone nodes that have run before. The cluster works without them, so a failure is a warning.

    A base backup that has never been started stays stopped: a start would end its chance of a point-in-time recovery.
    """
    for node in cluster.nodes:
        if node.is_standalone and get_embedded_server(node).has_run:
            try:
                manual_start.start_node(node, READY_DEADLINE_S, None, None)
            except ClusterError as error:
                log.warning("%s", error)
