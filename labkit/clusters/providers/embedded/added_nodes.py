"""Adding a node to an embedded cluster, starting its standalone nodes again, and folders that its servers share."""

import contextlib
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from labkit._internal import interrupts, paths
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import ROLE_NAMES, Node
from labkit.clusters.providers import startup_checks
from labkit.clusters.providers.embedded import creation, manual_start, state
from labkit.clusters.providers.embedded.network import OnDemandRelays
from labkit.clusters.providers.embedded.provider import READY_DEADLINE_S, ROLE_CREATION_SETTINGS, EmbeddedProvider
from labkit.clusters.providers.embedded.server import get_embedded_server, require_embedded_server
from labkit.clusters.providers.embedded.state import SHARED_DIRECTORIES, ClusterState, NodeState
from labkit.clusters.system import binaries, local_ports, server_account, server_account_files
from labkit.errors import BadInput, ClusterError

_RESERVED_NAMES = ("primary", "replica", "replicas", "all", "any", "first", "host", "client", "labkit")
"""Names that mean something else as a load test's target, in a run's samples, or in synchronous_standby_names."""


def add_node(cluster: Cluster, name: str, *, initdb: bool) -> Node:
    """Add a node, or return the one that was added under this name. Raises BadInput, ClusterError."""
    # The name also names the node's replication slot, which allows only these characters.
    if not isinstance(name, str) or not re.fullmatch(r"[a-z][a-z0-9_]{0,62}", name):
        rule = "use up to 63 lowercase letters, digits and underscores, and begin with a letter"
        raise BadInput(f"name: {name!r} cannot name a node; {rule}")
    if name in _RESERVED_NAMES:
        raise BadInput(f"name: {name!r} cannot name a node; these names are reserved: {', '.join(_RESERVED_NAMES)}")
    with lock_nodes(cluster, "add_node()") as recorded, local_ports.hold_chosen_ports():
        existing = next((node for node in recorded.nodes if node.name == name and node.ready), None)
        if existing and not existing.added:
            raise BadInput(f"name: cluster {cluster.name} was created with a node {name}; choose another name")
        if existing is None:
            _create_empty_node(recorded, name)
            refresh_nodes(cluster, recorded)
            if isinstance(cluster._network, OnDemandRelays):
                cluster._network.add_missing_relays()
        node = cluster.node(name)
        if initdb:
            _ensure_initialized(recorded, node)
        return node


@contextlib.contextmanager
def lock_nodes(cluster: Cluster, operation: str) -> Iterator[ClusterState]:
    """Lock a cluster whose nodes may be added and removed, bring `cluster.nodes` up to date, and yield its state."""
    require_embedded_server(cluster.nodes[0], operation)
    clusters, provider = paths.clusters_folder(), EmbeddedProvider()
    is_managed = (state.get_cluster_folder(clusters, cluster.name) / "manager.json").exists()
    if is_managed or cluster._network is None:
        raise ClusterError(
            f"{operation} is not available: a cluster with an HA manager has a fixed set of nodes",
            remedy=make_text_remedy("use a cluster from `labkit.up(NAME)` without a manager"),
        )
    with startup_checks.lock_cluster(clusters, cluster.name, provider.lock_deadline_s):
        recorded = provider.read_state(cluster.name)
        refresh_nodes(cluster, recorded)
        yield recorded


def refresh_nodes(cluster: Cluster, recorded: ClusterState) -> None:
    """Make `cluster.nodes` match `recorded`. Change the list in place: the nodes and the relays share it."""
    known = {(node.name, node.port): node for node in cluster.nodes if not get_embedded_server(node).is_removed}
    current = EmbeddedProvider().build_cluster(recorded, [node for node in recorded.nodes if node.ready]).nodes
    cluster.nodes[:] = [known.get((node.name, node.port), node) for node in current]
    for node in cluster.nodes:
        node._cluster_nodes = cluster.nodes


def _create_empty_node(recorded: ClusterState, name: str) -> None:
    account = server_account.choose_server_account()
    startup_checks.check_disk_space(recorded.servers, startup_checks.DISK_BYTES_PER_NODE, "another server")
    [port] = local_ports.find_free_ports(1, 0, [name], [node.port for node in recorded.nodes])
    node = NodeState(name, port, recorded.servers / name, ready=True, added=True)
    server_account_files.kill_processes_and_delete_folder(node.folder)  # the remains of an interrupted removal
    for folder in (node.folder, node.data_directory):
        server_account_files.create_private_node_folder(folder, account)
    node.standalone_file.touch()
    recorded.nodes = [*(other for other in recorded.nodes if other.name != name), node]
    state.write_cluster_state(paths.clusters_folder(), recorded)


def _ensure_initialized(recorded: ClusterState, node: Node) -> None:
    """Run initdb for an empty node, create labkit's roles and database, and start the server."""
    server = get_embedded_server(node)
    if not node.is_standalone or (server.state.has_data and not (server.state.folder / "initdb.done").exists()):
        remedy = make_text_remedy(f"run `cluster.remove_node({node.name!r})` first, or choose another name")
        raise ClusterError("the node already has other data, so initdb cannot run", node=node.name, remedy=remedy)
    if not server.state.has_data:
        postgres = binaries.PostgresBinaries(recorded.binaries, recorded.version, "the cluster")
        passwords, admin = node._passwords, ROLE_NAMES["admin"]
        initial = replace(
            recorded, settings=recorded.settings | creation.INITIALIZATION_SETTINGS | ROLE_CREATION_SETTINGS
        )
        try:
            creation.run_initdb(server.state, postgres, server.account, admin, passwords[admin], sync=False)
            server.update_auto_conf(manual_start.INDEPENDENT_SETTINGS)
            initializing = EmbeddedProvider().build_cluster(initial, [server.state]).nodes[0]
            creation.initialize_primary(initializing, passwords, READY_DEADLINE_S)
            with creation.fsync_in_background([server.state] if recorded.uses_fsync else []):
                (server.state.folder / "initdb.done").touch()
        except BaseException:
            with interrupts.defer_sigterm():
                server.stop("immediate")
                server.delete_data_directory()
                server_account_files.create_private_node_folder(server.data_directory, server.account)
            raise
    node.start(READY_DEADLINE_S)


def ensure_directory(cluster: Cluster, name: str) -> Path:
    """Return a folder that the cluster's servers may write to, and create it on first use. Raises BadInput."""
    server = require_embedded_server(cluster.nodes[0], "directory()")
    if not isinstance(name, str) or not re.fullmatch(r"\w[\w.-]{0,62}", name, re.ASCII):
        rule = "use up to 63 letters, digits, underscores, dots and hyphens, and begin with a letter or a digit"
        raise BadInput(f"name: {name!r} cannot name a directory; {rule}")
    server.check_exists()
    folder = server.state.folder.parent / SHARED_DIRECTORIES / name
    server_account_files.create_private_node_folder(folder, server.account)
    return folder
