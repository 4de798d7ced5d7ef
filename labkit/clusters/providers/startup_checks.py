"""Checks and start-up steps that providers share: validating a specification, locking, disk space, starting nodes."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from labkit._internal import files
from labkit._internal.number_formatting import MIB, format_quantity
from labkit._internal.remedies import Remedy, make_env_variable_remedy, make_text_remedy
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.providers import config_files, provider_metadata, server_exits
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.queries import connection_reuse
from labkit.clusters.replication import disconnection, topology
from labkit.clusters.settings.reconfiguration import PER_NODE_SETTINGS, start_replica_after_lowered_settings
from labkit.clusters.system import local_ports, machine
from labkit.errors import BadInput, ClusterError, WaitTimeout

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster
DISK_BYTES_PER_NODE = 200 * MIB
"""Disk space for a new node: 40 MB of catalogs, and up to ten WAL segments before a checkpoint recycles them."""

CONNECTION_OPTIONS = {"sslmode": "disable", "gssencmode": "disable"}
"""libpq options that turn encryption off. Local traffic needs none, and negotiating it costs two round trips."""
DISK_FULL_REMEDIES = (
    server_exits.FREE_SPACE_REMEDY,
    make_env_variable_remedy("LABKIT_DATA", "a folder on a larger disk"),
)


def check_spec(spec: ClusterSpec) -> None:
    """Raise BadInput that lists everything invalid in a cluster specification."""
    problems = [f"name: {problem}" for problem in provider_metadata.find_cluster_name_problems(spec.name)]
    if not 0 <= spec.replicas <= 8:
        problems.append(f"replicas: {spec.replicas} is out of range, it must be between 0 and 8")
    if spec.base_port and not 1024 <= spec.base_port <= 65535 - 8:
        problems.append(f"base_port: {spec.base_port} is out of range, it must be 0 (any) or between 1024 and 65527")
    if all_problems := problems + find_settings_problems(spec.settings or {}):
        raise BadInput(all_problems, subject="cluster specification")


def find_settings_problems(settings: Mapping[str, str]) -> list[str]:
    """Return the problems of an experiment's settings that can be found without a server, one sentence each."""
    problems = []
    for name, value in settings.items():
        if not name.replace("_", "").replace(".", "").isalnum() or not name.isascii():
            problems.append(f"settings: {name!r} is not the name of a PostgreSQL setting")
        elif name.lower() in PER_NODE_SETTINGS:
            problems.append(f"settings: {name} is chosen by labkit for each node and cannot be set")
        if any(character in str(value) for character in "\n\r\0"):
            problems.append(f"settings: the value of {name} must be one line")
    return problems


# labkit does not change these settings in an existing cluster, because a replica pauses WAL replay while its own value
# is lower than the primary's.
SETTINGS_FIXED_AT_CREATION = (
    "max_connections",
    "max_worker_processes",
    "max_wal_senders",
    "max_prepared_transactions",
    "max_locks_per_transaction",
)


class TooManyReplicas(ClusterError):
    """An existing cluster has more replicas than were requested."""


def check_replica_count(spec: ClusterSpec, nodes: int, shrink: Remedy) -> None:
    """Raise TooManyReplicas if the cluster has more nodes than requested.

    `shrink` is the command that the error suggests for removing replicas.
    """
    if nodes > len(spec.node_names):
        raise TooManyReplicas(
            f"cluster {spec.name} has {format_quantity(nodes - 1, 'replica')}, but the request is for {spec.replicas}",
            remedy=[make_text_remedy(f"ask for {nodes - 1}"), make_text_remedy("choose another name"), shrink],
        )


def make_port_mismatch_error(
    spec: ClusterSpec, ports: Iterable[int], recreate: Remedy, effect: str = ""
) -> ClusterError:
    """Return (not raise) the error for an existing cluster whose ports do not match the requested base port."""
    actual = f"cluster {spec.name} listens on {', '.join(map(str, ports))}"
    reason = f"{actual}, but the request is for base port {spec.base_port}{effect}"
    return ClusterError(reason, remedy=[make_text_remedy("omit the base port"), recreate])


def check_one_primary(cluster: Cluster, primaries: Sequence[str]) -> None:
    """Raise ClusterError if more than one node would start as a primary; `primaries` names those that would."""
    if len(primaries) < 2:
        return
    running = [name for name in primaries if cluster.node(name).control.running()]
    outdated = [name for name in primaries if name not in running] if len(running) == 1 else ["NODE"]
    effect = "makes it a replica" if running else "makes NODE, the outdated one, a replica while the other runs"
    raise ClusterError(
        f"{' and '.join(primaries)} each have a primary's data: one was promoted while the other was down. "
        "Running both would split the cluster",
        remedy=[cluster._make_remedy("rejoin", effect, node=name) for name in outdated],
    )


def start_all_nodes(cluster: Cluster, deadline_s: float, without_data: Collection[str] = ()) -> None:
    """Start all nodes and wait until they are ready. If some fail, start the rest anyway, then raise the first error.

    Nodes in `without_data` have lost their data directory, and count as failed. If a primary is running, the error
    suggests `labkit rejoin`. If only replicas are running, it suggests `labkit failover`. It suggests neither if the
    configuration or a full disk is at fault. Raises ClusterError, WaitTimeout.
    """
    problems = {name: ClusterError("its data is gone or damaged", node=name) for name in without_data}
    steps: Sequence[Callable[[Node], None]] = (
        lambda node: node.control.start(),
        lambda node: node._wait_ready(deadline_s),
    )
    for step in steps:
        for node in cluster.nodes:
            if node.name not in problems:
                try:
                    step(node)
                except ClusterError as error:
                    problems[node.name] = error
    for node in [node for node in cluster.nodes if node.name in problems and node.name not in without_data]:
        with contextlib.suppress(ClusterError):  # the first error is the one to report
            if start_replica_after_lowered_settings(node, deadline_s):
                del problems[node.name]
    if not problems:
        with server_exits.report_exited_server(cluster), connection_reuse.reuse_connections():
            _upgrade_primary_conninfo(cluster)
            topology.drop_abandoned_slots(cluster._member_nodes, cluster._member_nodes)
            disconnection.release_held_slots(cluster._member_nodes, cluster._member_nodes)
        return
    name, problem = next(iter(problems.items()))
    _explain_failed_start(cluster, name, problem)
    raise problem


def _explain_failed_start(cluster: Cluster, name: str, problem: ClusterError) -> None:
    """Add the cause and a remedy to the error of the node `name`."""
    if not config_files.explain_startup_error(problem) and not problem.remedies:
        server_exits.explain_exit(problem, cluster.node(name))
    if not problem.remedies:
        other_roles = cluster._without(name).roles().values()
        if "primary" in other_roles:
            problem.remedies = (cluster._make_remedy("rejoin", "copies the primary's data to it", node=name),)
        elif "replica" in other_roles:
            problem.remedies = (cluster._make_remedy("failover", "promotes a replica", old=name),)


def _upgrade_primary_conninfo(cluster: Cluster) -> None:
    """Rewrite a primary_conninfo that an older labkit release wrote.

    It may use TCP where `Node._replication_address` names a Unix socket. It may also lack the dbname that slot
    synchronization needs, which exists since PostgreSQL 17.
    """
    for node in cluster.nodes:
        with node._own_session() as connection:
            conninfo = sql.read_settings(connection, ["primary_conninfo"])["primary_conninfo"]
            source = topology.find_upstream(conninfo, cluster.nodes)
            # Change only a primary_conninfo that names labkit's passfile: any other was set by an HA manager.
            if source is None or str(node._passfile) not in conninfo:
                continue
            avoids_socket = node._replication_address != node._peer and source._replication_address[0] not in conninfo
            if avoids_socket or (connection.info.server_version >= 170000 and "dbname=" not in conninfo):
                sql.alter_system_and_reload(connection, {"primary_conninfo": node.source(source)})


def check_settings_can_be_changed(cluster: Cluster, differing: Collection[str]) -> None:
    """Raise ClusterError if any of the `differing` settings cannot be changed in an existing cluster."""
    if fixed := sorted(set(differing) & set(SETTINGS_FIXED_AT_CREATION)):
        raise ClusterError(
            f"{', '.join(fixed)} cannot change in cluster {cluster.name}, because its replicas depend on the value",
            remedy=cluster._make_remedy("recreate", "with the new value"),
        )


def reload_and_find_pending_restart(nodes: Sequence[Node], differing: Collection[str]) -> list[Node]:
    """Reload the configuration of `nodes`, and return the nodes that still need a restart.

    `differing` names the settings that were changed.
    """
    pending = []
    for node in nodes:
        with node._own_session() as connection:
            sql.reload_configuration(connection)
            pending += [node] if sql.needs_restart(connection, differing) else []
    return pending


@contextlib.contextmanager
def guard_startup(folder: Path, cluster: str, deadline_s: float) -> Iterator[None]:
    """Lock the cluster and hold its new ports during `up`. Add the cause to an error that the configuration causes."""
    try:
        with lock_cluster(folder, cluster, deadline_s, even_if_disk_full=False), local_ports.hold_chosen_ports():
            yield
    except ClusterError as error:
        if not error.remedies:
            config_files.explain_startup_error(error)
        raise
    except OSError as error:
        if not files.is_disk_full(error):
            raise
        reason = f"the files of cluster {cluster} cannot be written ({error.strerror})"
        raise ClusterError(reason, remedy=DISK_FULL_REMEDIES) from error


def lock_cluster(
    folder: Path, cluster: str, deadline_s: float, *, even_if_disk_full: bool = True
) -> contextlib.AbstractContextManager[None]:
    """Return the lock that serializes `up` and `down` of a cluster. Its file is in `folder`, next to the cluster.

    Raises WaitTimeout, which names the process that still holds the lock at the deadline.
    """
    return files.hold_lock(
        folder / f".{cluster}.lock",
        lambda holder: WaitTimeout(
            f"timed out after {deadline_s:g} s waiting for another labkit (process {holder}) that is working on "
            f"cluster {cluster}",
            remedy=make_text_remedy("try again when that process has ended"),
        ),
        deadline_s,
        even_if_disk_full=even_if_disk_full,
    )


def check_disk_space(folder: Path, needed_bytes: int, purpose: str) -> None:
    """Raise ClusterError if the file system of `folder` has less than `needed_bytes` free."""
    while not folder.exists():
        folder = folder.parent
    free = machine.read_free_disk_bytes(folder)
    if free is not None and free < needed_bytes:
        raise ClusterError(
            f"not enough disk for {purpose}: about {needed_bytes / MIB:,.0f} MB needed, {free / MIB:,.0f} MB free at "
            f"{folder}",
            remedy=DISK_FULL_REMEDIES,
        )
