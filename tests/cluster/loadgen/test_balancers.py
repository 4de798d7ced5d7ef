"""All balancers in front of one real cluster: routing of reads and writes, with and without faults.

Each test leaves the cluster healthy, possibly with another primary. The last test stops the cluster and balancers.
"""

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
from fixtures.balancer_backends import count_connections_by_node, list_active_backends
from fixtures.clusters import taken_port, write_wal
from fixtures.command_line import invoke
from fixtures.manager_contract import asking_for_passwords
from fixtures.optional_programs import needs
from fixtures.os_users import User
from fixtures.process_state import filter_by_command, is_gone
from fixtures.run_command import command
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
from labkit.failover import FailoverSteps, rejoining
from labkit.loadgen.routing.balancers import balancer, workdir
from labkit.loadgen.routing.balancers.runner import RunningBalancer
from labkit.loadgen.routing.balancers.spec import ADMIN_SOCKET
from labkit.loadgen.routing.balancers.supported import BALANCERS, haproxy

NAMES = tuple(BALANCERS)
pytestmark = needs(*NAMES)
ROLE_AWARE = tuple(name for name, declared in BALANCERS.items() if declared.health_checks != "none")
MAX_LAG_BYTES = 100_000
CLIENTS = 20


@pytest.fixture(scope="module")
def fronted(lab_data: Path, prepared: ClusterTemplate) -> Iterator[Cluster]:
    assert paths.clusters_folder().is_relative_to(lab_data)
    prepared.create_clone(paths.clusters_folder(), "fronted")
    yield EmbeddedProvider().up(ClusterSpec("fronted"))
    EmbeddedProvider().down("fronted", purge=True)


@pytest.fixture(scope="module")
def fronts(fronted: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mapping[str, RunningBalancer]]:
    """Start every balancer in its first mode, with a lag limit if the balancer supports one."""
    logs = tmp_path_factory.mktemp("logs")
    with ExitStack() as running:
        yield {
            name: running.enter_context(
                balancer(name).start(
                    fronted, logs, max_lag_bytes=MAX_LAG_BYTES if name in ROLE_AWARE else None, connections=CLIENTS
                )
            )
            for name in NAMES
        }


def node_behind(cluster: Cluster, conninfo: str) -> str:
    """Return the node that a new connection reaches, or "" if the connection fails."""
    try:
        with psycopg.connect(conninfo, connect_timeout=5) as connection:
            row = connection.execute("SELECT current_setting('port')::int").fetchone()
    except psycopg.OperationalError:
        return ""
    assert row is not None
    return next(node.name for node in cluster.nodes if node.port == row[0])


def wait_routes_to(cluster: Cluster, conninfo: str, *wanted: str) -> None:
    """Wait until new connections reach exactly the wanted nodes."""

    def leads() -> bool:
        return {node_behind(cluster, conninfo) for _ in range(12)} == set(wanted)

    wait_until(leads, 40, f"connections to lead to {' and '.join(wanted)}")


@pytest.mark.parametrize("name", NAMES)
def test_each_balancer_spreads_reads_over_the_replicas(
    fronted: Cluster, fronts: Mapping[str, RunningBalancer], name: str
) -> None:
    running = fronts[name]
    wait_routes_to(fronted, running.read(), "pg2", "pg3")
    held = count_connections_by_node(running)
    assert held.keys() >= {"pg2", "pg3"}
    assert psutil.pid_exists(running.pids[0])
    assert running.log.stat().st_size
    with pytest.raises(psycopg.OperationalError, match="authentication failed"):
        psycopg.connect(make_conninfo(running.read(), password="guessed"))


@pytest.mark.before_release
def test_haproxy_balances_replicas_round_robin(fronted: Cluster, fronts: Mapping[str, RunningBalancer]) -> None:
    """Envoy is not tested, because each of its threads has a separate round-robin order."""
    found = Counter(node_behind(fronted, fronts["haproxy"].read()) for _ in range(10))
    assert found == {"pg2": 5, "pg3": 5}


@pytest.mark.before_release
@pytest.mark.parametrize("name", ROLE_AWARE)
def test_read_and_write_endpoints_each_accept_the_configured_number_of_clients(
    fronts: Mapping[str, RunningBalancer], name: str
) -> None:
    both = [fronts[name].read(), fronts[name].write()]
    with ExitStack() as held:
        for conninfo in both * CLIENTS:
            held.enter_context(psycopg.connect(conninfo, connect_timeout=5))


def listening(process: psutil.Process) -> set[int]:
    return {each.laddr.port for each in process.net_connections("tcp") if each.status == psutil.CONN_LISTEN}


def health_port() -> int:
    sidecars = filter_by_command(psutil.Process().children(), "labkit.loadgen.routing.balancers")
    return min(port for each in sidecars for port in listening(each))


def test_other_os_users_can_reach_the_endpoints_but_not_the_admin_socket(
    fronts: Mapping[str, RunningBalancer], neighbour: User
) -> None:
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


@pytest.mark.before_release
def test_idle_connections_from_another_os_user_do_not_block_health_checks(
    fronts: Mapping[str, RunningBalancer], neighbour: User
) -> None:
    assert fronts
    port = health_port()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-uc", SILENT, str(port)], **neighbour.options() | pipes) as silent:
        assert silent.stdout.readline()
        with socket.create_connection(("127.0.0.1", port), 5) as client:  # served serially, they would take 8 s
            client.sendall(b"GET /nothing HTTP/1.0\r\n\r\n")
            assert b" 503 " in client.recv(100)
        silent.communicate("\n")


@pytest.mark.before_release
def test_health_check_with_a_lag_that_is_not_a_number_fails(fronts: Mapping[str, RunningBalancer]) -> None:
    assert fronts
    for role in ("primary", "replica"):
        with socket.create_connection(("127.0.0.1", health_port()), 5) as client:
            client.sendall(f"GET /{role}?lag=abc HTTP/1.0\r\n\r\n".encode())
            assert b" 503 " in client.recv(100)


@pytest.mark.before_release
def test_slow_clients_do_not_block_health_checks_and_are_dropped(fronts: Mapping[str, RunningBalancer]) -> None:
    port = health_port()
    with ExitStack() as held:
        oldest, *_, slow, client = (
            held.enter_context(socket.create_connection(("127.0.0.1", port), 8)) for _ in range(100)
        )
        client.sendall(b"GET /nothing HTTP/1.0\r\n\r\n")
        assert b" 503 " in client.recv(100)
        oldest.setblocking(False)
        assert oldest.recv(1) == b""
        with pytest.raises(ConnectionError):
            wait_until(lambda: not slow.send(b"G"), 30, "a caller that never finishes to be dropped")
    assert fronts


@pytest.mark.before_release
def test_envoy_keeps_a_backend_after_one_failed_health_check(
    fronted: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers: list[int] = []

    class Check(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(answers.pop(0) if answers and self.server is mocks[0] else 200)
            self.end_headers()

    @contextmanager
    def fake_sidecar(_: object, health: Mapping[int, str]) -> Iterator[None]:
        with ExitStack() as opened:
            for port in health:
                mocks.append(opened.enter_context(http.server.HTTPServer(("127.0.0.1", port), Check)))
                threading.Thread(target=mocks[-1].serve_forever, args=[0.02]).start()
                opened.callback(mocks[-1].shutdown)
            yield

    mocks: list[http.server.HTTPServer] = []
    monkeypatch.setattr(workdir, "run_sidecar", fake_sidecar)
    with balancer("envoy").start(fronted, tmp_path, "leastconn") as running:
        all_active = {endpoint: ["pg1", "pg2", "pg3"] for endpoint in ("read", "write")}
        wait_until(lambda: list_active_backends(running) == all_active, 20, "Envoy to lead to all")
        answers += [503, 200, 200, 200]

        def answered() -> bool:
            assert list_active_backends(running) == all_active
            return not answers

        wait_until(answered, 20, "four checks", interval_s=0.05)


@pytest.mark.before_release
def test_pgbouncer_has_no_write_endpoint(fronts: Mapping[str, RunningBalancer]) -> None:
    with pytest.raises(ClusterError, match=r"not know.*primary"):
        fronts["pgbouncer"].write()


@pytest.mark.before_release
def test_attaching_through_a_connection_pooler_is_refused(
    fronts: Mapping[str, RunningBalancer], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """labkit's session settings would leak to other clients of the pool."""
    (file := tmp_path / "servers.yaml").write_text(json.dumps([fronts["pgbouncer"].read()]))
    monkeypatch.setenv("LABKIT_ATTACH", str(file))
    with pytest.raises(BadInput, match=r"pg1: .*connection pool"):
        AttachProvider().up(ClusterSpec("others", 0, makes_tables=False))


@pytest.mark.before_release
def test_killed_replica_gets_no_reads_until_it_restarts(
    fronted: Cluster, fronts: Mapping[str, RunningBalancer]
) -> None:
    """PgBouncer keeps routing to the dead replica, so clients fail. A process that takes its port gets no password."""
    stays, goes = fronted.replicas()
    assert isinstance(goes.control, Killable)
    goes.control.kill()
    with asking_for_passwords(goes.port) as heard:
        for name, running in fronts.items():
            careful = make_conninfo(running.read(), require_auth="scram-sha-256")
            wait_routes_to(fronted, careful, stays.name, *([] if name in ROLE_AWARE else [""]))
    assert heard, "the health checks call"
    for user in ("app", "admin"):
        assert str(conninfo_to_dict(goes.conninfo(user))["password"]).encode() not in b"".join(heard)
    goes.control.start()
    goes._wait_ready()
    for running in fronts.values():
        wait_routes_to(fronted, running.read(), stays.name, goes.name)


@pytest.mark.before_release
def test_replica_beyond_max_lag_bytes_gets_no_reads(fronted: Cluster, fronts: Mapping[str, RunningBalancer]) -> None:
    """Pgpool-II falls back to the primary."""
    primary, (near, far) = fronted.primary(), fronted.replicas()
    with far.session() as connection:
        connection.execute("SELECT pg_wal_replay_pause()")
        write_wal(primary, 2 * MAX_LAG_BYTES // 1000)
        for name in ("haproxy", "envoy"):
            wait_routes_to(fronted, fronts[name].read(), near.name)
        wait_until(lambda: node_behind(fronted, fronts["pgpool"].read()) == primary.name, 20, "a read from the primary")
        connection.execute("SELECT pg_wal_replay_resume()")
    wait_routes_to(fronted, fronts["haproxy"].read(), near.name, far.name)


def test_role_aware_balancers_follow_a_failover(fronted: Cluster, fronts: Mapping[str, RunningBalancer]) -> None:
    old = fronted.primary()
    with psycopg.connect(fronts["haproxy"].write(), autocommit=True) as stays:
        old.control.stop("fast")
        steps = FailoverSteps(fronted, old)
        new = steps.run()
        steps.close()
        with pytest.raises(psycopg.OperationalError):
            stays.execute("SELECT 1")
    for name in ROLE_AWARE:
        wait_routes_to(fronted, fronts[name].write(), new.name)
    rejoining.rejoin(fronted, old, new)
    for name in ROLE_AWARE:
        wait_routes_to(fronted, fronts[name].read(), *(node.name for node in fronted.replicas()))
        with psycopg.connect(fronts[name].write("admin")) as connection:
            connection.execute("CREATE TABLE written ()")
            connection.rollback()


@pytest.mark.before_release
def test_balancer_startup_errors_name_their_cause(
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
            balancer("pgbouncer").check_installed_version()
        old.setattr(program_versions, "check_version", lambda *_, **__: "1.18.0")
        with pytest.raises(ProviderUnavailable, match=r"1\.18\.0.*prepared statements"):
            balancer("pgbouncer").check_installed_version("transaction")
    monkeypatch.setattr(workdir, "find_executable", lambda _: None)
    for name in NAMES:
        with pytest.raises(ProviderUnavailable, match=rf"is not installed.*{name}"):
            balancer(name).check_installed_version()


@pytest.mark.before_release
def test_balancer_command_routes_reads_and_writes_until_ctrl_c(fronted: Cluster) -> None:
    """Use a different mode from the module's Pgpool-II, which is running at the same time."""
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
        assert "has stopped" in process.stdout.read()
    assert process.returncode == 0
    assert not Path(str(conninfo_to_dict(shown[1])["passfile"])).exists(), "whoever takes its port gets no password"
    assert invoke("balancer", "pgbouncer", "--name", fronted.name, "--mode", "leastconn").exit_code == 2


LAB = """
import sys, time
from pathlib import Path
from labkit.kit.up_down import find_cluster
from labkit.loadgen.routing.balancers import balancer
cluster = find_cluster("fronted")
logs, *names = sys.argv[1:]
running = [balancer(name).start(cluster, Path(logs), balancer(name).modes[-1], connections=5) for name in names]
print(*(pid for each in running for pid in each.pids), flush=True)
time.sleep(600)
"""


def start_and_kill_labkit(logs: Path, *balancers: str, kill_sidecars: bool = False) -> list[psutil.Process]:
    """Start balancers in their last mode from a labkit process, kill that process, and return their processes."""
    with subprocess.Popen([sys.executable, "-c", LAB, str(logs), *balancers], stdout=subprocess.PIPE, text=True) as lab:
        assert lab.stdout is not None
        found = [psutil.Process(int(pid)) for pid in lab.stdout.readline().split()]
        sidecars = [each for each in psutil.Process(lab.pid).children() if each not in found]
        for process in sidecars if kill_sidecars else []:
            process.kill()
        lab.send_signal(signal.SIGKILL)
    assert len(found) >= len(balancers)
    return found


@pytest.mark.before_release
def test_balancers_of_a_killed_labkit_process_are_cleaned_up(fronted: Cluster, tmp_path: Path) -> None:
    """The sidecar stops its balancer. If the sidecar was killed too, the next start or `down` does."""

    def gone(left: list[psutil.Process]) -> bool:
        return all(map(is_gone, left))

    left = start_and_kill_labkit(tmp_path, "pgpool")
    wait_until(lambda: gone(left), 20, "its balancer to end")
    forwarding, *pooling = start_and_kill_labkit(tmp_path, "haproxy", "pgbouncer", kill_sidecars=True)
    with balancer("haproxy").start(fronted, tmp_path, "leastconn"):
        assert gone([forwarding])
    assert not gone(pooling)
    EmbeddedProvider().down("fronted")
    assert gone(pooling)
