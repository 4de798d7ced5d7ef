"""From initdb's files to a new cluster. Nobody uses it yet, so its replicas are plain copies of the stopped primary."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from labkit.clusters import logins, sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import DATABASE, Node
from labkit.clusters.providers.embedded import creation
from labkit.clusters.providers.embedded.server import server_of
from labkit.clusters.providers.embedded.state import NodeState
from labkit.clusters.system import conf_files, processes
from labkit.clusters.system.account import Account
from labkit.clusters.system.owned_files import make_folder
from labkit.errors import ClusterError

SETTINGS = {"fsync": "off", "shared_buffers": "16MB", "wal_keep_size": "0", "wal_recycle": "off"}
"""What the primary has during `fill`: its files are synced later, and it keeps no WAL that would only be copied."""
_SYNCS_AT_ONCE = 8  # a file system serves those that wait together with one flush


def fill(primary: Node, passwords: Mapping[str, str], deadline_s: float) -> None:
    """Start it, give it the roles and the database, and stop it. Raises ClusterError, WaitTimeout."""
    primary.control.start()
    primary.wait_ready(deadline_s, database="postgres")
    with primary.session(dbname="postgres") as connection:
        sql.create_roles(connection, DATABASE, passwords)
    with primary.session() as connection:
        sql.grant_rows(connection)
        connection.execute("SELECT pg_switch_wal()")  # a replica asks for its last segment again, from the beginning
    primary.control.stop("fast")
    server_of(primary).state.log.unlink()  # its shutdown would read like one of the cluster


def copy(stopped: NodeState, nodes: Sequence[NodeState], account: Account) -> None:
    """Copy the data of a stopped server into each node, at the same time. Raises ClusterError."""
    for node in nodes:
        make_folder(node.folder, account)
    commands = [(node, [*processes.COPY, str(stopped.data), str(node.data)]) for node in nodes]
    creation.finish([(node.name, creation.begin(command, account, node.folder)) for node, command in commands])


def make_replicas(cluster: Cluster) -> None:
    """Have the copies follow the first node once they start. Raises ClusterError."""
    primary, *replicas = cluster.nodes
    for node in replicas:
        server_of(node).put("standby.signal", "")
        server_of(node).put("postgresql.auto.conf", conf_files.text(node.following(primary)), append=True)


@logins.shared()
def start(cluster: Cluster, deadline_s: float) -> None:
    """Start every node, and wait until the replicas have all that the first has. Raises ClusterError, WaitTimeout."""
    primary, *replicas = cluster.nodes
    primary.start(deadline_s)
    # Before a replica starts: one that finds no primary or no slot logs an error, and pauses before its next try.
    with primary.session() as connection:
        for node in replicas:
            sql.create_slot(connection, node.name)
    for node in replicas:
        node.control.start()
    for node in replicas:
        node.wait_ready(deadline_s)
    cluster.wait_streaming(deadline_s)
    cluster.wait_for_catchup(deadline_s)  # or one that is promoted now has less than the others


@contextlib.contextmanager
def syncing(nodes: Sequence[NodeState]) -> Iterator[None]:
    """Meanwhile, have the files that the nodes have now written to the disk. Raises ClusterError at the end.

    PostgreSQL syncs only what it changes. Left to the kernel, the rest would be written during the first measurement.
    """
    found = [path for node in nodes for path in (*node.data.rglob("*"), node.data, node.folder, node.folder.parent)]
    pool = ThreadPoolExecutor(_SYNCS_AT_ONCE, "labkit-sync")
    try:
        synced = [pool.submit(_sync, found[i : i + 64]) for i in range(0, len(found), 64)]
        yield
        for each in synced:
            each.result()
    finally:
        pool.shutdown(cancel_futures=True)


def _sync(paths: Sequence[Path]) -> None:
    for path in paths:
        try:
            # The folders are another user's: neither a link nor a pipe in them is followed or waited for.
            descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        except FileNotFoundError:  # a server that starts removes some
            continue
        try:
            os.fsync(descriptor)
        except OSError as error:
            if not path.is_dir():  # some file systems sync no folder, and PostgreSQL accepts that too
                raise ClusterError(f"{path} cannot be written to the disk ({error.strerror})") from error
        finally:
            os.close(descriptor)
