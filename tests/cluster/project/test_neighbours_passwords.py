"""A neighbour listens on the port of a dead primary and asks for passwords in clear text."""

import asyncio
import subprocess
import sys
from pathlib import Path

import asyncpg
import pytest
from fixtures.clusters import MakeCluster
from fixtures.command_line import invoke
from fixtures.os_users import User
from psycopg.conninfo import conninfo_to_dict

from labkit.clusters import fault_injection
from labkit.clusters.node import ROLE_NAMES
from labkit.clusters.providers import startup_checks
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.system import processes
from labkit.clusters.waiting import wait_until
from labkit.course.exercises.live_cluster import connection_strings
from labkit.errors import ClusterError
from labkit.loadgen.service.asyncpg_connect import connect, conninfo_to_dsn

LISTENER = r"""
import socket, sys
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
print("listens", flush=True)
while True:
    client, _ = server.accept()
    with client:
        try:
            client.settimeout(5)
            while len(client.recv(1000)) == 8:  # asks for encryption
                client.sendall(b"N")
            client.sendall(b"R\0\0\0\x08\0\0\0\x03")  # AuthenticationCleartextPassword
            print(client.recv(1000), flush=True)
        except OSError:
            pass
"""
BEFORE_16 = Path("/usr/lib/postgresql/15/bin")


@pytest.mark.parametrize(
    "libpq", ["the usual one", pytest.param("without require_auth", marks=pytest.mark.before_release)]
)
def test_listener_on_the_port_of_a_dead_server_receives_no_password(
    libpq: str, neighbour: User, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_old = libpq == "without require_auth"
    if is_old:
        if not (BEFORE_16 / "initdb").exists():
            pytest.skip("no PostgreSQL 15")
        monkeypatch.setenv("LABKIT_PG_BIN", str(BEFORE_16))
    make: MakeCluster = request.getfixturevalue("initdb_cluster" if is_old else "make_cluster")
    cluster = make(replicas=1)
    dead, replica = cluster.nodes
    # As earlier releases have left it: the port, and nothing else.
    conninfo = (
        f"host=127.0.0.1 port={dead.port} user=labkit_replication passfile={replica._passfile} application_name=pg2"
    )
    replica.configure({"primary_conninfo": f"{conninfo} sslmode=disable gssencmode=disable"})
    wait_until(lambda: conninfo in replica.settings(["primary_conninfo"])["primary_conninfo"], 30, "the setting")
    startup_checks.start_all_nodes(cluster, 30)
    cluster.wait_streaming(30)
    fault_injection.inject_fault(dead, "kill")
    passwords = [str(conninfo_to_dict(dead.conninfo(user))["password"]) for user in ROLE_NAMES]
    command = [sys.executable, "-c", LISTENER, str(dead.port)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, **neighbour.options()) as listener:
        try:
            assert listener.stdout.readline() == "listens\n"
            tried = replica.control.log_tail(10_000).count("could not connect")
            invoke("status", "--name", cluster.name)
            invoke("failover", "--name", cluster.name)
            assert "not running" in invoke("psql", "pg1", "--name", cluster.name).stderr
            with monkeypatch.context() as patched:  # as if the server died just after the check
                patched.setattr(type(dead.control), "running", lambda _: True)
                invoke("psql", "pg1", "--name", cluster.name, "-Xc", "SELECT 1")
            answer = f"host=127.0.0.1 port={dead.port} sslmode=disable gssencmode=disable"
            with pytest.raises(ClusterError, match=f"pg1: port {dead.port} is taken"):
                connection_strings._reached_port(cluster, answer)
            assert not connection_strings._can_connect(cluster, answer)
            with pytest.raises(asyncpg.PostgresConnectionError, match="scram"):
                asyncio.run(connect(conninfo_to_dsn(dead._own_conninfo("app"))))
            host, port = dead._replication_address
            with pytest.raises(ClusterError, match="pg_basebackup failed"):
                replica.control.run_program(
                    "pg_basebackup",
                    "-D",
                    "copy",
                    "-U",
                    "any",
                    "-d",
                    f"host={host} port={port} sslmode=disable",
                    password=passwords[2],
                )
            wait_until(lambda: replica.control.log_tail(10_000).count("could not connect") > tried + 1, 30, "retries")
            with pytest.raises(ClusterError):
                dead.connect(password="a test of the listener", require_auth="password")
        finally:
            listener.kill()
        heard = listener.stdout.read()
    assert "a test of the listener" in heard
    assert not [password for password in passwords if password in heard]


def test_up_advises_restarting_a_server_started_by_an_earlier_release(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = make_cluster(replicas=1)
    if int(cluster.version.split(".")[0]) < 16:
        pytest.skip("before PostgreSQL 16, replicas connect through the Unix socket")
    replica = cluster.replicas()[0]
    replica.control.stop()
    with monkeypatch.context() as patch:
        patch.setattr(processes, "build_server_environment", lambda _=None: {"LC_ALL": "C"})
        replica.control.start()
    EmbeddedProvider().up(ClusterSpec(cluster.name, 1))
    assert capsys.readouterr().err.startswith(f"{replica.name}: started by")
