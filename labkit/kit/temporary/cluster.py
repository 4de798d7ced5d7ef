"""The cluster and nodes that `labkit.cluster()` gives to a test, with snapshot and reset."""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from psycopg.conninfo import conninfo_to_dict
from psycopg.sql import SQL, Identifier

from labkit._internal import frozen_time, paths
from labkit._internal.notices import log
from labkit._internal.remedies import Remedy, RemedyArgument, RemedyVerb, make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import DATABASE, ROLE_NAMES, Node, User
from labkit.clusters.providers import startup_checks
from labkit.clusters.providers.embedded import node_removal, state, wal_receiver_restart
from labkit.clusters.providers.embedded.network import PermanentRelays
from labkit.clusters.providers.embedded.provider import READY_DEADLINE_S, EmbeddedProvider
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.relays import control
from labkit.clusters.relays.relay import RelayRoute
from labkit.clusters.replication import stall_diagnosis
from labkit.clusters.replication.replica_diagnosis import explain_why_not_following_primary
from labkit.clusters.settings.reconfiguration import SettingValue
from labkit.clusters.system import local_ports, processes, server_account
from labkit.clusters.url import Url
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout
from labkit.failover import progress_journal
from labkit.failover.entry_points import build_rejoin_remedy, check_all_reachable
from labkit.kit.temporary.data_directory_snapshots import BackgroundDeletionFolder, FolderSnapshot, SnapshotStore

_PYTHON_CALLS = {"up": "node.start()", "failover": "cluster.failover()", "rejoin": "cluster.rejoin({node})"}
"""labkit command -> the equivalent Python call. Error messages suggest the call, because a test cannot use the CLI."""
HBA_ANY_ROLE = "host all all samehost scram-sha-256\n"


@dataclass(frozen=True)
class _NodeStates:
    """The nodes that are running, the replicas with a recovery_min_apply_delay, and those whose replay is paused."""

    running: Sequence[Node]
    delayed: Sequence[Node]
    paused: Sequence[Node]


@dataclass(frozen=True)
class _SavedNodes:
    """The nodes of a snapshot, their states, their relays' routes, and whether replication used them."""

    nodes: Sequence[Node]
    states: _NodeStates
    routes: Sequence[RelayRoute]
    was_rerouted: bool


class TemporaryNode(Node):
    """A node of a temporary cluster, made from `node`. Its URLs point at the TCP relay at `url_address`.

    `reroute` sends the cluster's replication through the relays.
    """

    def __init__(self, node: Node, url_address: tuple[str, int], reroute: Callable[[], None]) -> None:
        super().__init__(
            node.name, node.host, node.port, node.control, node._passwords, node._options, passfile=node._passfile
        )
        self._relay, self._socket, self._url_address = node._relay, node._socket, url_address
        self._reroute = reroute

    @property
    def _addresses(self) -> set[tuple[str, int]]:
        """The addresses of `Node._addresses` and that of the URLs, which a user may give to a replica or subscriber."""
        return super()._addresses | {self._url_address}

    def url_for(self, user: User) -> Url:
        """Return the node's URL, which points at labkit's TCP relay in front of the server.

        The server's own port would be unsafe: while the server is down, another user could listen there and collect
        passwords. The relay keeps its port all the time.
        """
        host, port = self._url_address
        return Url.from_libpq_keywords(conninfo_to_dict(super().url_for(user)) | {"host": host, "port": port})

    def _inject(self, fault: str) -> None:
        frozen_time.use_real_time()
        super()._inject(fault)

    def heal(self, fault: str) -> None:
        frozen_time.use_real_time()
        super().heal(fault)

    def start(self, deadline_s: float = 60.0, **options: Any) -> None:
        frozen_time.use_real_time()
        super().start(deadline_s, **options)

    def configure(self, settings: Mapping[str, SettingValue], *, restart: bool = False) -> None:
        # Once a replica holds a commit back, it cannot switch to the relay without replaying that commit.
        if isinstance(settings, Mapping) and settings.get("recovery_min_apply_delay") and not self.is_standalone:
            self._reroute()
        super().configure(settings, restart=restart)

    def connect(self, user: User = "admin", **kwargs: Any) -> sql.Connection:
        """Connect as `Node.connect` does, but raise ClusterError at once if the node is frozen."""
        frozen_time.use_real_time()
        if self.is_frozen():
            raise ClusterError(
                "the node is frozen", node=self.name, remedy=make_text_remedy("its `resume()` unfreezes it")
            )
        return super().connect(user, **kwargs)


class TemporaryCluster(Cluster):
    """A primary and its replicas for tests, from `labkit.cluster()` or the fixture `postgres_cluster`.

    There is no automatic failover: the test kills, freezes or partitions a node, and then calls
    `failover` and `rejoin`.
    """

    def __init__(self, made: Cluster, folder: Path, port: int, trash: BackgroundDeletionFolder) -> None:
        self._folder, self._port, self._trash, self._data = folder, port, trash, paths.data_folder()
        self._links = control.start_relays(folder, {node.name: node.port for node in made.nodes}, primary=port)
        self._port_claims = contextlib.ExitStack()
        self._saved_nodes: WeakKeyDictionary[FolderSnapshot, _SavedNodes] = WeakKeyDictionary()
        self._snapshots = SnapshotStore(folder / "snapshots", trash)
        nodes: list[Node] = [self._wrap_node(node) for node in made.nodes]
        self._relayed_network = network = PermanentRelays(self._links, nodes)
        super().__init__(made.name, made.provider, nodes, binaries=made.binaries, version=made.version, network=network)

    def __repr__(self) -> str:
        return f"TemporaryCluster({self.name!r}, {self.nodes!r})"

    @property
    def url(self) -> Url:
        """Return the application's URL for the cluster. Each new connection goes to the current primary."""
        return self._build_primary_url("app")

    @property
    def admin_url(self) -> Url:
        """Return a URL like `url`, but for a superuser."""
        return self._build_primary_url("admin")

    def wait_for_catchup(self, deadline_s: float = 60.0) -> None:
        """Wait as `Cluster.wait_for_catchup` does. Also raises ClusterError if a replica needs a rejoin."""
        with self._operation_context():
            super().wait_for_catchup(deadline_s)

    def _check_catches_up(self, node: Node, connection: sql.Connection, target: int, deadline_s: float) -> None:
        if reason := explain_why_not_following_primary(node, self._without(self.primary().name).nodes):
            # The node does not follow the primary directly, but may get its WAL through another replica. So check
            # whether its replay reaches the LSN `target`. Do not rely on pg_stat_wal_receiver, because a replica is
            # slow to notice that its WAL sender is gone.
            try:
                wait_until(
                    lambda: (sql.read_wal_position(connection).replayed or 0) >= target,
                    min(deadline_s, stall_diagnosis.GRACE_PERIOD_S),
                    "replay",
                )
            except WaitTimeout:
                raise ClusterError(reason, node=node.name, remedy=build_rejoin_remedy(self, node)) from None

    # --- nodes built by hand ----------------------------------------------------------------------------------------

    def add_node(self, name: str, *, initdb: bool = False) -> Node:
        """Add a node as `Cluster.add_node` does. `reset` removes the node, unless the snapshot includes it."""
        with self._operation_context():
            node = super().add_node(name)
            if not isinstance(node, TemporaryNode):
                local_ports.claim_port(node.port, self._port_claims)  # for as long as parallel tests could take it
                get_embedded_server(node).add_hba_lines(HBA_ANY_ROLE)
                self._links.add_server(name, node.port)
                self.nodes[self.nodes.index(node)] = node = self._wrap_node(node)
                node._cluster_nodes = self.nodes
            if initdb:
                give_database_to_app(super().add_node(name, initdb=True))
            return node

    # --- snapshot and reset ---------------------------------------------------------------------------------------

    def snapshot(self) -> None:
        """Save the cluster's nodes, tables, roles, settings and directories for `reset`. This restarts the servers.

        A replica whose replay is paused or delayed stays so, but the restart replays the WAL that it has received.
        Raises ClusterError, and changes nothing, unless every replica follows the primary, directly or in a cascade.
        """
        primary = self.primary()
        check_all_reachable(self, "no snapshot can be taken")
        following = [primary]
        for upstream in following:  # the list grows by each node's replicas
            with upstream._own_session() as connection:
                names = sql.list_streaming_replicas(connection, 0)
            following += [node for node in self.replicas() if node.name in names and node not in following]
        for node in self._member_nodes:
            if node not in following:
                reason = f"the node does not follow {primary.name}, so no snapshot can be taken"
                raise ClusterError(reason, node=node.name, remedy=build_rejoin_remedy(self, node))
        log.info("taking a snapshot of cluster %s", self.name)
        states = _read_node_states(self)
        try:
            snapshot = _snapshot_servers(self, self._snapshots, self._folder / state.SHARED_DIRECTORIES)
            self._saved_nodes[snapshot] = _SavedNodes(
                list(self.nodes), states, self._links.routes, self._relayed_network.is_rerouted
            )
        finally:
            _start_servers(self, states)

    def reset(self) -> None:
        """Restore the cluster to the last `snapshot`, from any state. URLs stay valid, but connections are closed.

        Nodes and directories that were added since are removed, and removed nodes come back. Delays and partitions end,
        and each replica's replay is paused or delayed as it was at the snapshot.
        """
        if (snapshot := self._snapshots.last) is None:
            raise ClusterError(
                "there is no snapshot to restore", remedy=make_text_remedy("`cluster.snapshot()` takes one")
            )
        saved = self._saved_nodes[snapshot]
        with self._operation_context():
            _kill_servers(self, self._folder)
            progress_journal.remove_failover_progress(self)
            for node in self.nodes:
                progress_journal.remove_rejoin_state(self, node.name)
            _restore_node_list(self, saved.nodes)
            with _translate_disk_errors("restored"), self._trash.create_trash_subfolder() as discarded:
                snapshot.restore(discarded)
                self._relayed_network.restore(saved.routes, was_rerouted=saved.was_rerouted)
                self._protect_replication_password()
                if saved.states.delayed:
                    self._reroute()
                _start_servers(self, saved.states)
        self.lost_commits = self.unreplicated_commits = 0

    # --- helpers ----------------------------------------------------------------------------------------------------

    def _wrap_node(self, node: Node) -> TemporaryNode:
        return TemporaryNode(node, self._links.peer_address(node.name), self._reroute)

    def _reroute(self) -> None:
        with self._operation_context():
            self._relayed_network.reroute()

    def _make_remedy(self, verb: RemedyVerb, effect: str = "", **arguments: RemedyArgument) -> Remedy:
        """Build an error's hint that suggests a Python call, because the CLI refuses to act on a test's cluster."""
        call = _PYTHON_CALLS.get(verb, "cluster.reset()").format(node=repr(arguments.get("node")))
        return make_text_remedy(f"`{call}` {effect}".strip())

    def _protect_replication_password(self) -> None:
        """Reroute replication if a direct stream could give its password to a program on a dead server's port.

        A replica avoids that with require_auth or, before PostgreSQL 16, with its upstream's Unix socket. A server has
        no socket if its path would be too long.
        """
        has_require_auth = int(self.version.split(".")[0]) >= 16
        if not has_require_auth and not all(node._socket for node in self._member_nodes):
            self._relayed_network.reroute()

    def _build_primary_url(self, user: User) -> Url:
        return Url.from_libpq_keywords(
            conninfo_to_dict(self.nodes[0].url_for(user)) | {"host": self.nodes[0].host, "port": self._port}
        )

    @contextlib.contextmanager
    def _operation_context(self) -> Iterator[None]:
        """Run the with-block with the real clock, and with the labkit data folder in which the cluster was created.

        The test may have frozen the time, or changed its working directory or environment.
        """
        if not self._folder.exists():
            raise ClusterError(f"cluster {self.name} is gone: its with-block has ended")
        frozen_time.use_real_time()
        with paths.override_data_folder(self._data):
            yield


def give_database_to_app(node: Node) -> None:
    """Make the `app` role own its database on a writable node, and let every role use that database."""
    app = Identifier(ROLE_NAMES["app"])
    with node._own_session() as connection:
        connection.execute("SET synchronous_commit = local")
        connection.execute(SQL("ALTER ROLE {} CREATEDB").format(app))
        connection.execute(SQL("ALTER DATABASE {} OWNER TO {}").format(Identifier(DATABASE), app))
        connection.execute(SQL("GRANT CONNECT, TEMPORARY ON DATABASE {} TO PUBLIC").format(Identifier(DATABASE)))
        connection.execute(SQL("ALTER SCHEMA public OWNER TO {}").format(app))
        connection.execute("GRANT USAGE ON SCHEMA public TO PUBLIC")


def _snapshot_servers(cluster: Cluster, snapshots: SnapshotStore, shared: Path) -> FolderSnapshot:
    """Stop the servers, and take a snapshot of their folders and of `shared`. Raises ClusterError, WaitTimeout."""
    servers = sorted(map(get_embedded_server, cluster.nodes), key=lambda server: not server.starts_as_primary)
    # Stop the primary first, so that it sends its last WAL to the replicas.
    for server in servers:
        server.stop("fast")
        server.state.log_file.unlink(missing_ok=True)
    with _translate_disk_errors("copied"):
        shared.mkdir(exist_ok=True)
        shared.chmod(0o711)
        folders = [shared, *(server.state.folder for server in servers)]
        return snapshots.take(folders, server_account.choose_server_account())


def _kill_servers(cluster: Cluster, folder: Path) -> None:
    """Kill the servers, whatever their state, and any PostgreSQL tools working in `folder`. Raises WaitTimeout."""
    for server in map(get_embedded_server, cluster.nodes):
        with contextlib.suppress(ClusterError):  # raised if the server is not running
            server.kill()
    processes.kill_processes_in_folder(folder)


def _restore_node_list(cluster: Cluster, nodes: Sequence[Node]) -> None:
    """Make `nodes` the nodes of a stopped cluster, and delete all others."""
    if cluster.nodes == nodes:
        return
    for node in cluster.nodes:
        if node not in nodes:
            node_removal.delete_node_files(cluster, get_embedded_server(node).state)
    servers = [get_embedded_server(node) for node in nodes]
    for server in servers:
        server.earlier_removals = server.state.count_removals()  # a removed node's object is valid again
    recorded = EmbeddedProvider().read_state(cluster.name)
    recorded.nodes = [server.state for server in servers]
    state.write_cluster_state(paths.clusters_folder(), recorded)
    cluster.nodes[:] = nodes


def _read_node_states(cluster: Cluster) -> _NodeStates:
    delayed, paused = [], []
    for replica in cluster.replicas():
        with replica._own_session() as connection:
            if stall_diagnosis.read_apply_delay_s(connection):
                delayed.append(replica)
            if sql.is_replay_paused(connection):
                paused.append(replica)
    return _NodeStates([node for node in cluster.nodes if node.control.running()], delayed, paused)


def _start_servers(cluster: Cluster, states: _NodeStates) -> None:
    """Start all members, wait until the replicas stream, and restore the pauses and the running standalone nodes."""
    startup_checks.start_all_nodes(cluster._without_standalone_nodes(), READY_DEADLINE_S)
    for replica in states.delayed:
        wal_receiver_restart.start_receiver(replica)
    cluster.wait_streaming(READY_DEADLINE_S)
    for replica in states.paused:
        with replica._own_session() as connection:
            connection.execute("SELECT pg_wal_replay_pause()")
    for node in states.running:
        if node.is_standalone:
            node.start(READY_DEADLINE_S)


@contextlib.contextmanager
def _translate_disk_errors(action: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ClusterError(
            f"the servers' files cannot be {action}: {error}", remedy=startup_checks.DISK_FULL_REMEDIES
        ) from error
