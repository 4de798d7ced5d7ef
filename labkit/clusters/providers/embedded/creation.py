"""Making nodes: initdb for the first, pg_basebackup for later ones; and whether those that are there will do."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from psycopg.conninfo import make_conninfo

from labkit._internal.remedies import Remedy, advice, setting
from labkit.clusters.providers.checks import CONNECTION_OPTIONS, check_replicas, other_ports
from labkit.clusters.providers.embedded.state import ClusterState, NodeState
from labkit.clusters.providers.provisioning import ClusterSpec
from labkit.clusters.system import processes
from labkit.clusters.system.account import Account
from labkit.clusters.system.binaries import Binaries
from labkit.clusters.system.local_ports import HOST
from labkit.clusters.system.owned_files import make_folder, write_secret
from labkit.errors import ClusterError

DEADLINE_S = 1800.0


def write_passfile(node: NodeState, account: Account, user: str, password: str) -> None:
    """Write, where only the node's server reads it, what it needs to follow another node; nothing if it is there."""
    if not node.passfile.exists():
        write_secret(node.passfile, f"*:*:*:{user}:{password}", account)


def initdb(
    node: NodeState, binaries: Binaries, account: Account, admin: str, password: str, *, sync: bool = True
) -> None:
    """An empty database cluster with data checksums and SCRAM for every role. Raises ClusterError.

    `sync`: wait until its files are on the disk.
    """
    make_folder(node.folder, account)
    secret = node.folder / "initdb.password"
    try:
        write_secret(secret, password, account)
        command = [
            binaries.program("initdb"),
            f"--pgdata={node.data}",
            f"--username={admin}",
            f"--pwfile={secret}",
            "--auth=scram-sha-256",
            "--data-checksums",
            "--encoding=UTF8",
            # Bytes decide the order: the same in every version and on every system, and LIKE 'prefix%' can use a
            # plain index. Other locales depend on what the operating system has.
            "--locale=C",
            *([] if sync else ["--no-sync"]),
        ]
        with account.named() as variables:
            finish([(node.name, begin(command, account, node.folder, variables))])
    finally:
        secret.unlink(missing_ok=True)


def base_backup(
    nodes: Sequence[NodeState],
    source_port: int,
    user: str,
    password: str,
    binaries: Binaries,
    account: Account,
    source_host: str = HOST,
    *,
    sync: bool = True,
) -> None:
    """Copy a running server into each node, at the same time; each through its own slot. Raises ClusterError."""
    running = []
    for node in nodes:
        make_folder(node.folder, account)
        write_passfile(node, account, user, password)
        # -R writes these into primary_conninfo.
        source = make_conninfo(
            host=source_host,
            port=source_port,
            user=user,
            passfile=str(node.passfile),
            application_name=node.name,
            **CONNECTION_OPTIONS,
        )
        command = [
            binaries.program("pg_basebackup"),
            f"--pgdata={node.data}",
            f"--dbname={source}",
            "--write-recovery-conf",
            f"--slot={node.name}",
            "--wal-method=stream",
            "--checkpoint=fast",
            "--no-password",
            *([] if sync else ["--no-sync"]),
        ]
        running.append((node.name, begin(command, account, node.folder)))
    finish(running)


def begin(
    command: Sequence[str], account: Account, folder: Path, variables: Mapping[str, str] | None = None
) -> subprocess.Popen[str]:
    """Start one of PostgreSQL's programs as the servers' user, inside `folder`."""
    return subprocess.Popen(
        command,
        cwd=folder,
        env=processes.environment(variables),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        **account.process_options,
    )


def finish(running: Sequence[tuple[str, subprocess.Popen[str]]]) -> None:
    """Wait for every program; on any failure or interruption end the others. Raises ClusterError with its output."""
    try:
        for node, process in running:
            try:
                output, _ = process.communicate(timeout=DEADLINE_S)
            except subprocess.TimeoutExpired as error:
                raise ClusterError(f"{_name(process)} did not end within {DEADLINE_S:g} s", node=node) from error
            if process.returncode:
                raise ClusterError(f"{_name(process)} failed (exit {process.returncode})", node=node, log_tail=output)
    finally:
        for _, process in running:
            if process.poll() is None:
                process.kill()
            process.wait()


def check_same(recorded: ClusterState, spec: ClusterSpec, chosen: Binaries) -> None:
    """Raises ClusterError if the cluster on disk cannot become what is asked for."""
    recreate = Remedy("recreate", "starts over without its rows", name=recorded.name)
    ready = [node for node in recorded.nodes if node.ready]
    if ready and not any(node.has_data for node in ready):
        raise ClusterError("its data directory is gone or damaged", node=ready[0].name, remedy=recreate)
    for node in (node for node in ready if node.has_data):
        major = (node.data / "PG_VERSION").read_text(encoding="utf-8").strip()
        if major != str(chosen.major):
            helps = [setting("LABKIT_PG_BIN", f"the folder of PostgreSQL {major}'s programs"), recreate]
            having = ""
            if recorded.extension:
                having = f" with the extension {recorded.extension}"
                deleted = Remedy("down", "deletes it first", name=recorded.name, purge=True)
                helps = [advice("take another name"), deleted]
            raise ClusterError(
                f"its data directory is of PostgreSQL {major}, the binaries{having} ({chosen.source}) are "
                f"{chosen.version}",
                node=node.name,
                remedy=helps,
            )
    check_replicas(spec, len(ready), recreate)
    if spec.base_port and spec.base_port != recorded.base_port:
        raise other_ports(spec, [node.port for node in ready], recreate)


def _name(process: subprocess.Popen[str]) -> str:
    assert isinstance(process.args, list)
    return Path(str(process.args[0])).name
