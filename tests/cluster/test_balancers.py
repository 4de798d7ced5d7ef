"""Balancers in front of a real cluster, all of them at once: who gets reads and writes, in peace and in trouble.

Each test leaves the cluster whole; which node is primary may change. The last one ends what is in front of it.
"""

from __future__ import annotations

import http.server
import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
import psycopg
import pytest
from fix_cli import invoke
from fix_cluster import taken_port, write_wal
from fix_driven import command
from fix_managers import asking_for_passwords
from fix_neighbours import User
from fix_programs import needs
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal import paths
from labkit.clusters.capabilities import Killable
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.attach.provider import AttachProvider
from labkit.clusters.providers.embedded.cluster_template import ClusterTemplate
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.system import program_versions
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, ProviderUnavailable
from labkit.ha.failover import FailoverSteps, rejoining
from labkit.loadgen.routing.balancers import balancer, workdir
from labkit.loadgen.routing.balancers.known import BALANCERS, haproxy
from labkit.loadgen.routing.balancers.runner import RunningBalancer
from labkit.loadgen.routing.balancers.spec import ADMIN_SOCKET

NAMES = tuple(BALANCERS)
pytestmark = needs(*NAMES)
KNOW_ROLES = tuple(name for name, declared in BALANCERS.items() if declared.health_checks != "none")
NEAR_BYTES = 100_000
CLIENTS = 20


@pytest.fixture(scope="module")
def fronted(lab_data: Path, prepared: ClusterTemplate) -> Iterator[Cluster]:
    assert paths.clusters().is_relative_to(lab_data)
    prepared.copy(paths.clusters(), "fronted")
    yield EmbeddedProvider().up(ClusterSpec("fronted"))
    EmbeddedProvider().down("fronted", purge=True)


@pytest.fixture(scope="module")
def fronts(fronted: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mapping[str, RunningBalancer]]:
    """One of each in its first mode, which takes no reads to a replica that is far behind, where it can tell."""
    logs = tmp_path_factory.mktemp("logs")
    with ExitStack() as running:
        yield {
            name: running.enter_context(
                balancer(name).start(
                    fronted, logs, max_lag_bytes=NEAR_BYTES if name in KNOW_ROLES else None, connections=CLIENTS
                )
            )
            for name in NAMES
        }


def node_behind(cluster: Cluster, conninfo: str) -> str:
    """The node that a new connection leads to; empty if it leads to none."""
    try:
        with psycopg.connect(conninfo, connect_timeout=5) as connection:
            row = connection.execute("SELECT current_setting('port')::int").fetchone()
    except psycopg.OperationalError:
        return ""
    assert row is not None
    return next(node.name for node in cluster.nodes if node.port == row[0])


def wait_leads_to(cluster: Cluster, conninfo: str, *wanted: str) -> None:
    """Until new connections lead to these nodes and to no other."""

    def leads() -> bool:
        return {node_behind(cluster, conninfo) for _ in range(12)} == set(wanted)

    wait_until(leads, 40, f"connections to lead to {' and '.join(wanted)}")


@pytest.mark.parametrize("name", NAMES)
def test_reads_are_spread_over_the_replicas(fronted: Cluster, fronts: Mapping[str, RunningBalancer], name: str) -> None:
    running = fronts[name]
    wait_leads_to(fronted, running.read(), "pg2", "pg3")
    held = running.connections()
    assert held.keys() >= {"pg2", "pg3"}
    assert psutil.pid_exists(running.pids[0])
    assert running.log.stat().st_size
    with pytest.raises(psycopg.OperationalError, match="authentication failed"):
        psycopg.connect(make_conninfo(running.read(), password="guessed"))


def test_haproxy_takes_replicas_in_turn(fronted: Cluster, fronts: Mapping[str, RunningBalancer]) -> None:
    """Envoy does so in each of its threads."""
    found = Counter(node_behind(fronted, fronts["haproxy"].read()) for _ in range(10))
    assert found == {"pg2": 5, "pg3": 5}


@pytest.mark.parametrize("name", KNOW_ROLES)
def test_both_endpoints_serve_as_many_clients_as_was_said(fronts: Mapping[str, RunningBalancer], name: str) -> None:
    both = [fronts[name].read(), fronts[name].write()]
    with ExitStack() as held:
        for conninfo in both * CLIENTS:
            held.enter_context(psycopg.connect(conninfo, connect_timeout=5))


def listening(process: psutil.Process) -> set[int]:
    return {each.laddr.port for each in process.net_connections("tcp") if each.status == psutil.CONN_LISTEN}


def health_port() -> int:
    beside = [each for each in psutil.Process().children() if "labkit.loadgen.routing.balancers" in each.cmdline()]
    return min(port for each in beside for port in listening(each))


def test_a_neighbour_reaches_only_their_endpoints(fronts: Mapping[str, RunningBalancer], neighbour: User) -> None:
    for name, running in fronts.items():
        assert len(listening(psutil.Process(running.pids[0]))) == (2 if name in ("haproxy", "envoy") else 1), name
    for name in ("haproxy", "envoy"):
        admin = Path(psutil.Process(fronts[name].pids[0]).cwd(), ADMIN_SOCKET)
        assert admin.stat().st_mode & 0o777 == 0o600
        assert neighbour.run("test", "-w", admin).returncode == 1


SILENT = """
import socket, sys
held = [socket.create_connection(("127.0.0.1", sys.argv[1])) for _ in range(8)]
input("connected\\n")
"""


def test_silent_connections_of_a_neighbour_hold_up_no_health_check(
    fronts: Mapping[str, RunningBalancer], neighbour: User
) -> None:
    assert fronts
    port = health_port()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-uc", SILENT, str(port)], **neighbour.options() | pipes) as silent:
        assert silent.stdout.readline()
        with socket.create_connection(("127.0.0.1", port), 5) as asks:  # one after another, they would take 8 s
            asks.sendall(b"GET /nothing HTTP/1.0\r\n\r\n")
            assert b" 503 " in asks.recv(100)
        silent.communicate("\n")


def test_slow_callers_hold_up_no_health_check_and_are_dropped(fronts: Mapping[str, RunningBalancer]) -> None:
    port = health_port()
    with ExitStack() as held:
        oldest, *_, slow, asks = (
            held.enter_context(socket.create_connection(("127.0.0.1", port), 8)) for _ in range(100)
        )
        asks.sendall(b"GET /nothing HTTP/1.0\r\n\r\n")
        assert b" 503 " in asks.recv(100)
        oldest.setblocking(False)
        assert oldest.recv(1) == b""
        with pytest.raises(ConnectionError):
            wait_until(lambda: not slow.send(b"G"), 30, "a caller that never finishes to be dropped")
    assert fronts


def test_one_bad_answer_takes_no_node_from_envoy(
    fronted: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers: list[int] = []

    class Check(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(answers.pop(0) if answers and self.server is mocks[0] else 200)
            self.end_headers()

    @contextmanager
    def attended(_: object, health: Mapping[int, str]) -> Iterator[None]:
        with ExitStack() as opened:
            for port in health:
                mocks.append(opened.enter_context(http.server.HTTPServer(("127.0.0.1", port), Check)))
                threading.Thread(target=mocks[-1].serve_forever, args=[0.02]).start()
                opened.callback(mocks[-1].shutdown)
            yield

    mocks: list[http.server.HTTPServer] = []
    monkeypatch.setattr(workdir, "run_sidecar", attended)
    with balancer("envoy").start(fronted, tmp_path, "leastconn") as running:
        whole = {endpoint: ["pg1", "pg2", "pg3"] for endpoint in ("read", "write")}
        wait_until(lambda: running.active_backends() == whole, 20, "Envoy to lead to all")
        answers += [503, 200, 200, 200]

        def answered() -> bool:
            assert running.active_backends() == whole
            return not answers

        wait_until(answered, 20, "four checks", interval_s=0.05)


def test_pgbouncer_knows_no_primary(fronts: Mapping[str, RunningBalancer]) -> None:
    with pytest.raises(ClusterError, match=r"not know.*primary"):
        fronts["pgbouncer"].write()


def test_servers_are_not_attached_through_a_pool(
    fronts: Mapping[str, RunningBalancer], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What labkit sets for its own connections would reach those of others."""
    (file := tmp_path / "servers.yaml").write_text(json.dumps([fronts["pgbouncer"].read()]))
    monkeypatch.setenv("LABKIT_ATTACH", str(file))
    with pytest.raises(BadInput, match=r"pg1: .*connection pool"):
        AttachProvider().up(ClusterSpec("others", 0, makes_tables=False))


def test_a_killed_replica_is_left_out_until_it_is_back(fronted: Cluster, fronts: Mapping[str, RunningBalancer]) -> None:
    """PgBouncer goes on to lead to it, and says so to whoever is led there. Who takes its port gets no password."""
    stays, goes = fronted.replicas()
    assert isinstance(goes.control, Killable)
    goes.control.kill()
    with asking_for_passwords(goes.port) as heard:
        for name, running in fronts.items():
            careful = make_conninfo(running.read(), require_auth="scram-sha-256")
            wait_leads_to(fronted, careful, stays.name, *([] if name in KNOW_ROLES else [""]))
    assert heard, "the health checks call"
    for user in ("app", "admin"):
        assert str(conninfo_to_dict(goes.conninfo(user))["password"]).encode() not in b"".join(heard)
    goes.control.start()
    goes.wait_ready()
    for running in fronts.values():
        wait_leads_to(fronted, running.read(), stays.name, goes.name)


def test_a_replica_that_is_far_behind_gets_no_reads(fronted: Cluster, fronts: Mapping[str, RunningBalancer]) -> None:
    """Pgpool-II then reads from the primary."""
    primary, (near, far) = fronted.primary(), fronted.replicas()
    with far.session() as connection:
        connection.execute("SELECT pg_wal_replay_pause()")
        write_wal(primary, 2 * NEAR_BYTES // 1000)
        for name in ("haproxy", "envoy"):
            wait_leads_to(fronted, fronts[name].read(), near.name)
        wait_until(lambda: node_behind(fronted, fronts["pgpool"].read()) == primary.name, 20, "a read from the primary")
        connection.execute("SELECT pg_wal_replay_resume()")
    wait_leads_to(fronted, fronts["haproxy"].read(), near.name, far.name)


def test_those_that_know_roles_follow_a_failover(fronted: Cluster, fronts: Mapping[str, RunningBalancer]) -> None:
    old = fronted.primary()
    with psycopg.connect(fronts["haproxy"].write(), autocommit=True) as stays:
        old.control.stop("fast")
        steps = FailoverSteps(fronted, old)
        new = steps.run()
        steps.close()
        with pytest.raises(psycopg.OperationalError):
            stays.execute("SELECT 1")
    for name in KNOW_ROLES:
        wait_leads_to(fronted, fronts[name].write(), new.name)
    rejoining.rejoin(fronted, old, new)
    for name in KNOW_ROLES:
        wait_leads_to(fronted, fronts[name].read(), *(node.name for node in fronted.replicas()))
        with psycopg.connect(fronts[name].write("admin")) as connection:
            connection.execute("CREATE TABLE written ()")
            connection.rollback()


def test_what_cannot_be_started_is_said_at_once(
    fronted: Cluster, fronts: Mapping[str, RunningBalancer], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert fronts
    with pytest.raises(BadInput, match=r"'traefik'.*haproxy.*pgpool"):
        balancer("traefik")
    with pytest.raises(BadInput, match=r"'least'.*roundrobin, leastconn"):
        balancer("haproxy").start(fronted, tmp_path, "least")
    with pytest.raises(ClusterError, match=rf"roundrobin \(process {os.getpid()}\)"):
        balancer("haproxy").start(fronted, tmp_path)
    for name in NAMES:
        with taken_port() as port, pytest.raises(ClusterError, match=f"port {port} is taken"):
            balancer(name).start(fronted, tmp_path, balancer(name).modes[-1], base_port=port)
    with monkeypatch.context() as wrong:
        wrong.setattr(haproxy, "_CONFIG_TEMPLATE", f"{haproxy._CONFIG_TEMPLATE}    retriez 2\n")
        with pytest.raises(ClusterError, match=r"(?s)haproxy has ended.*unknown keyword 'retriez'"):
            balancer("haproxy").start(fronted, tmp_path, "leastconn")
    with monkeypatch.context() as old:
        (program := tmp_path / "pgbouncer").write_text("#!/bin/sh\necho PgBouncer 1.15.0\n")
        program.chmod(0o755)
        old.setattr(workdir, "find_executable", lambda _: str(program))
        with pytest.raises(ProviderUnavailable, match=r"too old, 1\.16 or later"):
            balancer("pgbouncer").check()
        old.setattr(program_versions, "check_version", lambda *_, **__: "1.18.0")
        with pytest.raises(ProviderUnavailable, match=r"1\.18\.0.*prepared statements"):
            balancer("pgbouncer").check("transaction")
    monkeypatch.setattr(workdir, "find_executable", lambda _: None)
    for name in NAMES:
        with pytest.raises(ProviderUnavailable, match=rf"is not installed.*{name}"):
            balancer(name).check()


def test_the_command_leads_to_the_cluster_until_ctrl_c(fronted: Cluster) -> None:
    """In another mode than the balancers of this file, beside which it runs."""
    words = ["balancer", "pgpool", "--mode", "statement", "--name", fronted.name]
    with subprocess.Popen(command(*words), stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        said = [process.stdout.readline() for _ in range(3)]
        for text, is_replica in zip(said[1:], (True, False), strict=True):
            shown = re.search(r"psql '(.+)'", text)
            assert shown, said
            with psycopg.connect(shown[1]) as connection:
                (port,) = connection.execute("SELECT current_setting('port')::int").fetchone() or (None,)
            assert (port != fronted.primary().port) == is_replica
        process.send_signal(signal.SIGINT)
        assert "has ended" in process.stdout.read()
    assert process.returncode == 0
    assert not Path(str(conninfo_to_dict(shown[1])["passfile"])).exists(), "whoever takes its port gets no password"
    assert invoke("balancer", "pgbouncer", "--name", fronted.name, "--mode", "leastconn").exit_code == 2


LAB = """
import sys, time
from pathlib import Path
from labkit.ha.up_down import find
from labkit.loadgen.routing.balancers import balancer
cluster = find("fronted")
logs, *names = sys.argv[1:]
running = [balancer(name).start(cluster, Path(logs), balancer(name).modes[-1], connections=5) for name in names]
print(*(pid for each in running for pid in each.pids), flush=True)
time.sleep(600)
"""


def killed_lab(logs: Path, *balancers: str, with_what_is_beside: bool = False) -> list[psutil.Process]:
    """What runs of a lab that has started balancers, each in its last mode, and then was killed."""
    with subprocess.Popen([sys.executable, "-c", LAB, str(logs), *balancers], stdout=subprocess.PIPE, text=True) as lab:
        assert lab.stdout is not None
        found = [psutil.Process(int(pid)) for pid in lab.stdout.readline().split()]
        beside = [each for each in psutil.Process(lab.pid).children() if each not in found]
        for process in beside if with_what_is_beside else []:
            process.kill()
        lab.send_signal(signal.SIGKILL)
    assert len(found) >= len(balancers)
    return found


def test_nothing_is_left_of_a_killed_lab(fronted: Cluster, tmp_path: Path) -> None:
    """What is beside a balancer ends it; if that was killed too, the next start or `down` does."""

    def gone(left: list[psutil.Process]) -> bool:
        return not any(each.is_running() and each.status() != psutil.STATUS_ZOMBIE for each in left)

    left = killed_lab(tmp_path, "pgpool")
    wait_until(lambda: gone(left), 20, "its balancer to end")
    forwarding, *pooling = killed_lab(tmp_path, "haproxy", "pgbouncer", with_what_is_beside=True)
    with balancer("haproxy").start(fronted, tmp_path, "leastconn"):
        assert gone([forwarding])
    assert not gone(pooling)
    EmbeddedProvider().down("fronted")
    assert gone(pooling)
