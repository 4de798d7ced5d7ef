"""Creation of embedded nodes with initdb and pg_basebackup, and the first start of a new cluster.

A new cluster has no clients yet, so its replicas are plain file copies of the stopped primary. Nodes that are added
later come from pg_basebackup.
"""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from psycopg.conninfo import make_conninfo

from labkit._internal import interrupts
from labkit._internal.notices import print_notice
from labkit._internal.remedies import Remedy, make_env_variable_remedy, make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import DATABASE, Node
from labkit.clusters.providers import server_exits
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.providers.embedded.state import ClusterState, NodeState
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.providers.startup_checks import CONNECTION_OPTIONS, check_replica_count, make_port_mismatch_error
from labkit.clusters.queries import app_privileges, connection_reuse
from labkit.clusters.system import conf_files, processes
from labkit.clusters.system.binaries import PostgresBinaries
from labkit.clusters.system.local_ports import HOST
from labkit.clusters.system.server_account import ServerAccount
from labkit.clusters.system.server_account_files import create_private_node_folder, move_data_directory, write_secret
from labkit.errors import ClusterError

DEADLINE_S = 1800.0
INITIALIZATION_SETTINGS = {"fsync": "off", "shared_buffers": "16MB", "wal_keep_size": "0", "wal_recycle": "off"}
"""The settings of a new primary while labkit creates its roles and database.

They turn fsync off for now. They also keep pg_wal small, because the data directory is copied to every replica next.
"""
CTYPE_LOCALES = ("C.UTF-8", "en_US.UTF-8", "UTF-8")
"""The candidates for LC_CTYPE, in order. Linux has C.UTF-8 without generating it, and macOS has UTF-8 (PEP 538)."""
_FSYNC_THREADS = 8  # fsync in parallel, because a file system serves concurrent calls with one disk flush


def write_passfile(node: NodeState, account: ServerAccount, user: str, password: str) -> None:
    """Write the node's password file for replication, readable only by its server, unless it has content."""
    if not node.passfile.exists() or not node.passfile.stat().st_size:
        write_secret(node.passfile, f"*:*:*:{user}:{password}", account)


def run_initdb(
    node: NodeState, binaries: PostgresBinaries, account: ServerAccount, admin: str, password: str, *, sync: bool = True
) -> None:
    """Run initdb for a node, with data checksums and SCRAM authentication. Raises ClusterError.

    Text sorts in byte order, and its case is folded for all of Unicode. With `sync`, wait until the files are
    flushed to disk.
    """
    create_private_node_folder(node.folder, account)
    password_file = node.folder / "initdb.password"
    try:
        write_secret(password_file, password, account)
        command = [
            binaries.program_path("initdb"),
            f"--pgdata={node.data_directory}",
            f"--username={admin}",
            f"--pwfile={password_file}",
            "--auth=scram-sha-256",
            "--data-checksums",
            "--encoding=UTF8",
            # The C locale sorts the same in every version and on every system, and lets LIKE 'prefix%' use a plain
            # index. The sort order of other locales depends on the operating system.
            "--locale=C",
            *([] if sync else ["--no-sync"]),
        ]
        with account.nss_wrapper_environment() as variables:

            def run_with(*options: str) -> None:
                run_programs([(node.name, [*command, *options], node.folder)], account, variables)

            for locale in CTYPE_LOCALES:
                try:
                    return run_with(f"--lc-ctype={locale}")
                except ClusterError as error:
                    if "invalid locale name" not in error.log_tail:  # initdb checks this before it creates any file
                        raise
            if binaries.major >= 17:  # the builtin provider sorts by code point, which in UTF-8 is the order of C
                return run_with("--locale-provider=builtin", "--builtin-locale=C.UTF-8")
            run_with()
            print_notice(
                f"this machine has no locale {CTYPE_LOCALES[0]}, so ILIKE, lower() and upper() will fold only "
                "ASCII letters; install the locale, and create the cluster again",
                stderr=True,
                in_hand_in=True,
            )
    finally:
        password_file.unlink(missing_ok=True)


def run_pg_basebackup(
    nodes: Sequence[NodeState],
    source_port: int,
    user: str,
    password: str,
    binaries: PostgresBinaries,
    account: ServerAccount,
    source_host: str = HOST,
    *,
    sync: bool = True,
) -> None:
    """Run pg_basebackup for all `nodes` in parallel, each through its own replication slot. Raises ClusterError."""
    backups, staged = [], []
    for node in nodes:
        target = node.data_directory
        if any(target.glob("*")):  # pg_basebackup refuses a folder that contains a mount point, such as pg_wal
            target = target.with_suffix(".new")
            shutil.rmtree(target, ignore_errors=True)  # remove the remains of an interrupted backup
            staged.append((target, node.data_directory))
        create_private_node_folder(node.folder, account)
        write_passfile(node, account, user, password)
        # pg_basebackup --write-recovery-conf stores this connection string as primary_conninfo.
        source = make_conninfo(
            host=source_host,
            port=source_port,
            user=user,
            dbname=DATABASE,  # slot synchronization connects to a database
            passfile=str(node.passfile),
            application_name=node.name,
            **CONNECTION_OPTIONS,
        )
        command = [
            binaries.program_path("pg_basebackup"),
            f"--pgdata={target}",
            f"--dbname={source}",
            "--write-recovery-conf",
            f"--slot={node.name}",
            "--wal-method=stream",
            "--checkpoint=fast",
            "--no-password",
            *([] if sync else ["--no-sync"]),
        ]
        backups.append((node.name, command, node.folder))
    run_programs(backups, account)
    for source_folder, target in staged:
        move_data_directory(source_folder, target, account)


def run_programs(
    programs: Sequence[tuple[str, Sequence[str], Path]],
    account: ServerAccount,
    variables: Mapping[str, str] | None = None,
) -> None:
    """Run programs in parallel, and kill the rest on a failure or interrupt. Raises ClusterError with the output.

    Each program is given by its node's name, its command and its working directory.
    """
    running: list[tuple[str, subprocess.Popen[str]]] = []
    try:
        for node, command, folder in programs:
            with interrupts.defer_interrupts():
                running.append((node, start_program(command, account, folder, variables)))
        wait_for_programs(running)
    finally:
        _kill_programs(running)


def start_program(
    command: Sequence[str], account: ServerAccount, folder: Path, variables: Mapping[str, str] | None = None
) -> subprocess.Popen[str]:
    """Start one of PostgreSQL's programs as the servers' user, inside `folder`."""
    return subprocess.Popen(
        command,
        cwd=folder,
        env=processes.build_server_environment(variables),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        **account.subprocess_user_options,
    )


def wait_for_programs(running: Sequence[tuple[str, subprocess.Popen[str]]]) -> None:
    """Wait for every program, and kill the rest on a failure or interrupt. Raises ClusterError with the output."""
    try:
        for node, process in running:
            assert isinstance(process.args, list)
            program = Path(str(process.args[0])).name
            try:
                output, _ = process.communicate(timeout=DEADLINE_S)
            except subprocess.TimeoutExpired as error:
                raise ClusterError(f"{program} did not finish within {DEADLINE_S:g} s", node=node) from error
            if process.returncode:
                raise ClusterError(f"{program} failed (exit {process.returncode})", node=node, log_tail=output)
    finally:
        _kill_programs(running)


def _kill_programs(running: Sequence[tuple[str, subprocess.Popen[str]]]) -> None:
    for _, process in running:
        process.kill()  # does nothing if the program has exited
        process.wait()


def check_matches_spec(recorded: ClusterState, spec: ClusterSpec, binaries: PostgresBinaries) -> None:
    """Raise ClusterError if the cluster on disk is incompatible with the specification or the chosen binaries."""
    recreate = Remedy("recreate", "recreates the cluster and deletes its data", name=recorded.name)
    ready = [node for node in recorded.members if node.ready]
    if ready and not any(node.has_data for node in ready):
        raise ClusterError("its data directory is gone or damaged", node=ready[0].name, remedy=recreate)
    for node in (node for node in ready if node.has_data):
        major = (node.data_directory / "PG_VERSION").read_text(encoding="utf-8").strip()
        if major != str(binaries.major):
            remedies = [
                make_env_variable_remedy("LABKIT_PG_BIN", f"the folder of PostgreSQL {major}'s programs"),
                recreate,
            ]
            with_extension = ""
            if recorded.extension:
                with_extension = f" with the extension {recorded.extension}"
                delete = Remedy("down", "deletes it first", name=recorded.name, purge=True)
                remedies = [make_text_remedy("choose another name"), delete]
            raise ClusterError(
                f"its data directory is of PostgreSQL {major}, but the binaries{with_extension} ({binaries.source}) "
                f"are {binaries.version}",
                node=node.name,
                remedy=remedies,
            )
    check_replica_count(spec, sum(not node.added for node in ready), recreate)
    if spec.base_port and spec.base_port != recorded.base_port:
        raise make_port_mismatch_error(spec, [node.port for node in ready], recreate)


def initialize_primary(primary: Node, passwords: Mapping[str, str], deadline_s: float) -> None:
    """Start a new primary, create labkit's roles and database, and stop it. Raises ClusterError, WaitTimeout."""
    primary.control.start()
    primary._wait_ready(deadline_s, database="postgres")
    with primary._own_session(dbname="postgres") as connection:
        sql.create_database_and_roles(connection, DATABASE, passwords)
    with primary._own_session() as connection:
        sql.grant_default_privileges(connection)
        app_privileges.grant_create(connection)
        app_privileges.grant_replication_connect(connection)
        # Start a new WAL segment. A replica streams the current segment from its beginning, so it would otherwise
        # receive WAL that its copy of the data directory already contains.
        connection.execute("SELECT pg_switch_wal()")
    primary.control.stop("fast")
    get_embedded_server(primary).state.log_file.unlink()  # a new cluster's log should not show this shutdown


def copy_data_directory(stopped: NodeState, nodes: Sequence[NodeState], account: ServerAccount) -> None:
    """Copy the data directory of a stopped server into all `nodes` in parallel. Raises ClusterError."""
    for node in nodes:
        create_private_node_folder(node.folder, account)
    copy = [*processes.COPY_COMMAND, f"{stopped.data_directory}/."]
    run_programs([(node.name, [*copy, str(node.data_directory)], node.folder) for node in nodes], account)


def configure_replicas(cluster: Cluster) -> None:
    """Configure all other nodes to start as replicas of the first node. Raises ClusterError."""
    primary, *replicas = cluster.nodes
    for node in replicas:
        server = get_embedded_server(node)
        server.write_file("standby.signal", "")
        server.write_file(
            "postgresql.auto.conf", conf_files.render_settings(node._build_replication_settings(primary)), append=True
        )


@connection_reuse.reuse_connections()
def start_new_cluster(cluster: Cluster, deadline_s: float) -> None:
    """Start every node, and wait until the replicas have caught up. Raises ClusterError, WaitTimeout."""
    primary, *replicas = cluster.nodes
    primary.start(deadline_s)
    # Create the slots first: a replica that finds no primary or no slot logs an error and waits before retrying.
    with primary._own_session() as connection:
        for node in replicas:
            sql.create_slot(connection, node.name)
    for node in replicas:
        node.control.start()
    for node in replicas:
        node._wait_ready(deadline_s)
    server_exits.wait_streaming_or_exit(cluster, deadline_s)
    cluster.wait_for_catchup(deadline_s)  # otherwise a replica that is promoted now could be behind the others


@contextlib.contextmanager
def fsync_in_background(nodes: Sequence[NodeState]) -> Iterator[None]:
    """Fsync the nodes' current files in the background during the with-block. Raises ClusterError at its end.

    The files were created without fsync, and PostgreSQL syncs only those that it changes. The kernel would otherwise
    write the rest to disk later, during the first measurement.
    """
    paths = [
        path
        for node in nodes
        for path in (*node.data_directory.rglob("*"), node.data_directory, node.folder, node.folder.parent)
    ]
    pool = ThreadPoolExecutor(_FSYNC_THREADS, "labkit-sync")
    try:
        futures = [pool.submit(fsync_paths, paths[i : i + 64]) for i in range(0, len(paths), 64)]
        yield
        for future in futures:
            future.result()
    finally:
        pool.shutdown(cancel_futures=True)


def fsync_paths(paths: Sequence[Path]) -> None:
    for path in paths:
        try:
            # The servers' user could have put a symlink or a FIFO here, so do not follow links or block on open.
            descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        except FileNotFoundError:  # a starting server removes some files
            continue
        try:
            os.fsync(descriptor)
        except OSError as error:
            if not path.is_dir():  # some file systems cannot fsync a folder; PostgreSQL tolerates that too
                raise ClusterError(f"{path} cannot be written to the disk ({error.strerror})") from error
        finally:
            os.close(descriptor)
