"""What is checked before anything starts: the specification, who else is at work, the disk."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from labkit._internal import files
from labkit._internal.remedies import Remedy, advice, setting
from labkit._internal.units import MIB, count
from labkit.clusters import sql
from labkit.clusters.node import Node, named_by
from labkit.clusters.providers import names
from labkit.clusters.providers.provisioning import ClusterSpec
from labkit.errors import BadInput, ClusterError, WaitTimeout

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster
NODE_BYTES = 200 * MIB
"""A new node: 40 MB of system tables, and up to ten WAL segments before the first checkpoint recycles them."""
NODE_FACTS = (
    "port",
    "listen_addresses",
    "unix_socket_directories",
    "cluster_name",
    "config_file",
    "hba_file",
    "data_directory",
)
"""Settings that are given on each node's command line; an experiment cannot name them."""

CONNECTION_OPTIONS = {"sslmode": "disable", "gssencmode": "disable"}
"""What stays on one machine needs no encryption, and asking a server about it costs two round trips per connection."""
FREE_DISK = (advice("free some"), setting("LABKIT_DATA", "a folder on a larger disk"))


def check_spec(spec: ClusterSpec) -> None:
    """Raises BadInput naming everything in a specification that is invalid."""
    problems = [f"name: {problem}" for problem in names.problems(spec.name)]
    if not 0 <= spec.replicas <= 8:
        problems.append(f"replicas: {spec.replicas} is out of range, it must be between 0 and 8")
    if spec.base_port and not 1024 <= spec.base_port <= 65535 - 8:
        problems.append(f"base_port: {spec.base_port} is out of range, it must be 0 (any) or between 1024 and 65527")
    if found := problems + check_settings(spec.settings):
        raise BadInput(found, subject="cluster specification")


def check_settings(settings: Mapping[str, str]) -> list[str]:
    """What is wrong with an experiment's settings by their form alone, one sentence each."""
    problems = []
    for name, value in settings.items():
        if not name.replace("_", "").replace(".", "").isalnum() or not name.isascii():
            problems.append(f"settings: {name!r} is not the name of a PostgreSQL setting")
        elif name.lower() in NODE_FACTS:
            problems.append(f"settings: {name} is given by labkit to each node and cannot be set")
        if any(character in str(value) for character in "\n\r\0"):
            problems.append(f"settings: the value of {name} must be one line")
    return problems


# An experiment that changes these needs a new cluster: replicas stop replaying if they get less than the primary had.
FIXED_SETTINGS = (
    "max_connections",
    "max_worker_processes",
    "max_wal_senders",
    "max_prepared_transactions",
    "max_locks_per_transaction",
)


class MoreReplicas(ClusterError):
    """A cluster has more replicas than are asked for."""


def check_replicas(spec: ClusterSpec, nodes: int, fewer: Remedy) -> None:
    """Raises MoreReplicas if the cluster has more nodes than are asked for; `fewer` takes some away."""
    if nodes > len(spec.node_names):
        raise MoreReplicas(
            f"cluster {spec.name} has {count(nodes - 1, 'replica')}, but the request is for {spec.replicas}",
            remedy=[advice(f"ask for {nodes - 1}"), advice("take another name"), fewer],
        )


def other_ports(spec: ClusterSpec, ports: Iterable[int], recreate: Remedy, effect: str = "") -> ClusterError:
    """The error, not raised, for a cluster that does not listen from the base port that is asked for."""
    has = f"cluster {spec.name} listens on {', '.join(map(str, ports))}"
    reason = f"{has}, but the request is for base port {spec.base_port}{effect}"
    return ClusterError(reason, remedy=[advice("leave it out"), recreate])


def check_one_primary(cluster: Cluster, primaries: Sequence[str]) -> None:
    """Raises ClusterError if more than one node would be primary; `primaries` are those that would, by their data."""
    if len(primaries) < 2:
        return
    running = [name for name in primaries if cluster.node(name).control.running()]
    outdated = [name for name in primaries if name not in running] if len(running) == 1 else ["NODE"]
    effect = "makes it a replica" if running else "makes NODE, the outdated one, a replica while the other runs"
    raise ClusterError(
        f"{' and '.join(primaries)} each have a primary's data: one was promoted while the other was down. "
        "Running both would split the cluster",
        remedy=[cluster.remedy("rejoin", effect, node=name) for name in outdated],
    )


def start_all(cluster: Cluster, deadline_s: float, without_data: Collection[str] = ()) -> None:
    """Start every node that can be started, until it answers, before reporting why another cannot.

    Those `without_data` are not tried. What helps a node depends on the others: the primary is copied, or a replica
    takes the place of one that is lost. Raises ClusterError, WaitTimeout.
    """
    problems = {name: ClusterError("its data is gone or damaged", node=name) for name in without_data}
    starts: Sequence[Callable[[Node], None]] = (
        lambda node: node.control.start(),
        lambda node: node.wait_ready(deadline_s),
    )
    for start in starts:
        for node in cluster.nodes:
            if node.name not in problems:
                try:
                    start(node)
                except ClusterError as error:
                    problems[node.name] = error
    if not problems:
        _follow_by_socket(cluster)
        return
    name, problem = next(iter(problems.items()))
    if not problem.remedies:
        others = cluster.without(name).roles().values()
        if "primary" in others:
            problem.remedies = (cluster.remedy("rejoin", "copies the primary's data to it", node=name),)
        elif "replica" in others:
            problem.remedies = (cluster.remedy("failover", "promotes a replica", old=name),)
    raise problem


def _follow_by_socket(cluster: Cluster) -> None:
    """Replicas that an earlier release has told a port are told the socket, where that is the safe way."""
    for node in cluster.nodes:
        if node.upstream != node.peer:
            with node.session() as connection:
                told = sql.settings(connection, ["primary_conninfo"])["primary_conninfo"]
                source = named_by(told, cluster.nodes)
                if source and source.upstream[0] not in told and str(node.passfile) in told:  # else a manager's
                    sql.configure(connection, {"primary_conninfo": node.source(source)})


def check_fixed(cluster: Cluster, differing: Collection[str]) -> None:
    """Raises ClusterError if a setting that a cluster cannot change is to change."""
    if fixed := sorted(set(differing) & set(FIXED_SETTINGS)):
        raise ClusterError(
            f"{', '.join(fixed)} cannot change in cluster {cluster.name}, whose replicas depend on it",
            remedy=cluster.remedy("recreate", "with the new value"),
        )


def need_restart(nodes: Sequence[Node], differing: Collection[str]) -> list[Node]:
    """Have running servers read their settings again; returns those that use the changed ones only after a restart."""
    found = []
    for node in nodes:
        with node.session() as connection:
            sql.reload(connection)
            found += [node] if sql.needs_restart(connection, differing) else []
    return found


def alone_on(folder: Path, cluster: str, deadline_s: float) -> contextlib.AbstractContextManager[None]:
    """One `up` or `down` of a cluster at a time; the lock is in `folder`, beside the cluster's own.

    Raises WaitTimeout naming the process that still works on the cluster at the deadline.
    """
    return files.locked(
        folder / f".{cluster}.lock",
        lambda holder: WaitTimeout(
            f"timed out after {deadline_s:g} s waiting for another labkit (process {holder}) that is working on "
            f"cluster {cluster}",
            remedy=advice("try again when it has ended"),
        ),
        deadline_s,
    )


def check_disk(folder: Path, needed_bytes: int, what: str) -> None:
    """Raises ClusterError if the file system of `folder` has less than `needed_bytes` free."""
    while not folder.exists():
        folder = folder.parent
    free = psutil.disk_usage(str(folder)).free
    if free < needed_bytes:
        raise ClusterError(
            f"not enough disk for {what}: about {needed_bytes / MIB:,.0f} MB needed, {free / MIB:,.0f} MB free at "
            f"{folder}",
            remedy=FREE_DISK,
        )
