"""Contract tests and helpers for every cluster manager, through the CLI and the public API."""

from __future__ import annotations

import contextlib
import json
import socketserver
import struct
import threading
from collections.abc import Iterator
from pathlib import Path

import psutil
import psycopg
import pytest
from fix_cli import invoke

from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError
from labkit.ha import up_down
from labkit.ha.managers import manager_record
from labkit.ha.managers.fault_types import ManagedFault
from labkit.ha.managers.managed_cluster import ManagedCluster

SERVES_AGAIN_S = 60.0
"""With the fastest timings, recovery takes a few seconds on an idle machine."""
ROWS = 1000


@contextlib.contextmanager
def to_take_over(name: str, replicas: int = 2, *, extension: str = "") -> Iterator[Cluster]:
    """Yield a cluster with rows for a manager to take over, and assert that purging it leaves nothing behind."""
    plain = EmbeddedProvider(extension).up(ClusterSpec(name, replicas))
    with plain.primary().session() as connection:
        connection.execute(f"CREATE TABLE kept AS SELECT generate_series(1, {ROWS}) AS number")
        connection.execute("GRANT SELECT, INSERT ON kept TO PUBLIC")
    servers = folder_of(name)
    yield plain
    up_down.down(name, purge=True)
    assert left_of(servers) == []


@contextlib.contextmanager
def asking_for_passwords(port: int) -> Iterator[list[bytes]]:
    """Listen on a dead server's port, request cleartext passwords as PostgreSQL does, and yield what clients send."""
    heard: list[bytes] = []

    class Asks(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError):
                self.request.settimeout(5)
                while len(first := self.request.recv(4096)) == 8:  # the client requests encryption
                    self.request.sendall(b"N")
                heard.append(first)
                if b"HTTP/" not in first:
                    self.request.sendall(b"R" + struct.pack("!II", 8, 3))
                    heard.append(self.request.recv(4096))

    class Mock(socketserver.ThreadingTCPServer):
        allow_reuse_address = True

    with Mock(("127.0.0.1", port), Asks) as mock:
        threading.Thread(target=mock.serve_forever, args=[0.02]).start()
        try:
            yield heard
        finally:
            mock.shutdown()


def folder_of(name: str) -> Path:
    """Return the folder that holds all servers of a cluster."""
    known = state.read_cluster_state(paths.clusters_folder(), name)
    assert known is not None
    return known.servers


def working_in(folder: Path) -> list[str]:
    """Return the command lines of processes that run in a folder or mention it."""
    found = []
    for process in psutil.process_iter(["cmdline", "cwd", "status"]):
        words = " ".join(process.info["cmdline"] or [])
        if process.info["status"] != psutil.STATUS_ZOMBIE and str(folder) in f"{words} {process.info['cwd']}":
            found.append(words)
    return found


def left_of(servers: Path) -> list[str]:
    """Return the processes and files that a purged cluster has left behind."""
    home = paths.clusters_folder() / servers.parent.name
    return working_in(servers) + [str(path) for path in (servers, home) if path.exists()]


def rows(cluster: Cluster) -> int:
    with cluster.primary().session() as connection:
        found = connection.execute("SELECT count(*) FROM kept").fetchone()
    assert found is not None
    return int(found[0])


def write(cluster: Cluster) -> None:
    """Insert one row on the current primary as the application user."""
    with psycopg.connect(cluster.primary().conninfo("app"), autocommit=True) as connection:
        connection.execute("INSERT INTO kept VALUES (0)")


def put_table(node: Node) -> None:
    with node.session() as connection:
        connection.execute("CREATE TABLE seen (what text PRIMARY KEY)")
        connection.execute("INSERT INTO seen VALUES ('before')")


def put(node: Node, what: str) -> None:
    with node.session() as connection:
        connection.execute("SET synchronous_commit = on")
        connection.execute("INSERT INTO seen VALUES (%s)", (what,))


def seen(node: Node) -> set[str]:
    with node.session() as connection:
        return {row[0] for row in connection.execute("SELECT what FROM seen")}


def new_primary(cluster: ManagedCluster, old: str, deadline_s: float = 30.0) -> str:
    """Wait until a node other than `old` is primary, and return its name."""
    others = [node for node in cluster.nodes if node.name != old]
    promoted = wait_until(
        lambda: [node.name for node in others if query_role_or_none(node) == "primary"], deadline_s, "another primary"
    )
    assert len(promoted) == 1
    return promoted[0]


def another_than(cluster: ManagedCluster, old: str) -> Node:
    """Wait for a node other than `old` that both the manager and the node itself report as primary."""

    def other() -> str | None:
        with contextlib.suppress(ClusterError):
            leader = cluster.leader()
            return (
                leader if leader and leader != old and query_role_or_none(cluster.node(leader)) == "primary" else None
            )
        return None

    return cluster.node(wait_until(other, SERVES_AGAIN_S, f"another primary than {old}", interval_s=0.1) or "")


class ManagedContract:
    """Tests that each manager's test file inherits and runs on its `cluster` fixture.

    The cluster comes from `to_take_over` and is healthy at the start of each test. A test may change the primary.
    """

    def test_manager_and_nodes_agree_on_one_primary_and_logins_need_a_password(self, cluster: ManagedCluster) -> None:
        assert [member.node for member in cluster.members() if member.role == "primary"] == [cluster.primary().name]
        assert {lag.state for lag in cluster.lag()} == {"streaming"}
        known = manager_record.read(cluster.name)
        assert known is not None
        assert known.ready, "`labkit up` need not take it over again"
        if cluster.manager in ("repmgr", "pg_auto_failover") and cluster.version.startswith("15."):
            assert cluster.links is not None, "its libpq would give passwords to whoever takes a port"
        shown = invoke("status", "--name", cluster.name).output
        assert f"says: {cluster.primary().name} is primary" in shown
        assert "!" not in shown
        before = rows(cluster)
        assert before >= ROWS, "rows from before the takeover are kept"
        write(cluster)
        assert rows(cluster) == before + 1
        for node in cluster.nodes:
            for wrong in ("", "wrong"):
                with pytest.raises(psycopg.OperationalError, match=r"password"):
                    psycopg.connect(node.conninfo("app"), password=wrong, passfile="/dev/null")

    def test_commands_that_conflict_with_the_manager_are_refused_with_a_remedy(self, cluster: ManagedCluster) -> None:
        name = cluster.name
        helps = {
            "failover": f"`labkit switchover --name {name}`",
            "replicas rebuild": f"`labkit rejoin NODE --name {name}`",
            "replicas stop": f"`labkit down --name {name}`",
            "replicas clean --purge": f"`labkit down --purge --name {name}`",
        }
        for command, step in helps.items():
            done = invoke(*command.split(), "--name", name)
            assert done.exit_code == 2, command
            assert step in done.output
        with pytest.raises(ClusterError, match="has a manager already"):
            up_down.up(name, manager="repmgr" if cluster.manager == "patroni" else "patroni")
        with pytest.raises(BadInput, match="a manager keeps the ports"):
            up_down.up(name, base_port=20_000)

    def test_a_switchover_moves_the_primary_and_keeps_rows(self, cluster: ManagedCluster) -> None:
        old, before, wanted = cluster.primary().name, rows(cluster), cluster.replicas()[-1].name
        as_json = cluster.manager == "labkit"  # --json is the same for every manager, so test it once
        done = invoke("switchover", "--name", cluster.name, "--to", wanted, *(["--json"] if as_json else []))
        assert done.exit_code == 0, done.output
        if as_json:
            told = json.loads(done.stdout)
            assert told.pop("took_s") > 0
            assert told == {"primary": wanted, "old": old, "manager": cluster.manager}
        else:
            assert done.output.startswith(f"{wanted} is the primary, in place of {old}")
        cluster.wait_healthy(SERVES_AGAIN_S)
        assert cluster.leader() == cluster.primary().name == wanted
        assert rows(cluster) == before

    def test_writes_resume_after_the_primary_is_killed(self, cluster: ManagedCluster) -> None:
        """The manager recovers without help from the test."""
        before = rows(cluster)
        cluster.inject_fault(ManagedFault.parse("postgres-killed"), cluster.primary())

        def written() -> bool:
            try:
                write(cluster)
                return rows(cluster) > before  # the primary may still be replaced
            except (ClusterError, psycopg.Error):
                return False

        wait_until(written, SERVES_AGAIN_S, "a write that is acknowledged, and there", interval_s=0.1)

    def test_down_stops_all_processes_and_up_restores_the_managed_cluster(self, cluster: ManagedCluster) -> None:
        before, primary, servers = rows(cluster), cluster.primary().name, folder_of(cluster.name)
        up_down.down(cluster.name)
        assert working_in(servers) == []
        assert "stopped" in invoke("status", "--name", cluster.name).output
        again = up_down.up(cluster.name, len(cluster.nodes) - 1)
        assert isinstance(again, ManagedCluster)
        assert again.manager == cluster.manager
        again.wait_healthy(SERVES_AGAIN_S)
        assert (again.primary().name, rows(again)) == (primary, before)
