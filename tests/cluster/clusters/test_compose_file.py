"""docker-compose.yaml used without labkit, as its header comment describes."""

import contextlib
import functools
import ipaddress
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import httpx
import psycopg
import pytest
from fixtures.optional_programs import needs

from labkit._internal import paths
from labkit.clusters import waiting
from labkit.clusters.system import local_ports
from labkit.errors import WaitTimeout

pytestmark = needs("docker")
Compose = Callable[..., str]
wait_until = functools.partial(waiting.wait_until, interval_s=0.5)  # a poll starts a program, or logs in ten times
NAME = f"alone-{os.getpid()}"
READY_S = 60
REPLICAS = {"pg2", "pg3", "pg4", "pg5"}
BALANCERS = ("HAPROXY_READ", "HAPROXY_WRITE", "PGBOUNCER", "PGPOOL")
USERS = """
CREATE TABLE users AS SELECT gen_random_uuid() AS id, 'Ann' || i AS first_name, 'Smith' AS second_name,
  date '2000-01-01' AS birthdate, 'Reads.' AS biography, 'Lund' AS city FROM generate_series(1, 1000) AS i"""


@pytest.fixture(scope="module")
def passwords(tmp_path_factory: pytest.TempPathFactory) -> Path:
    file = tmp_path_factory.mktemp("secret") / "passwords"
    subprocess.run(
        ["sh", str(paths.configs_folder() / "postgresql" / "passwords.sh"), str(file)], check=True, timeout=30
    )
    return file


@pytest.fixture(scope="module")
def ports() -> list[int]:
    """Return free ports for the nine nodes, the balancers and the service."""
    return local_ports.find_free_ports(10 + len(BALANCERS), 0, [])


@pytest.fixture(scope="module")
def project(docker_engine: str, passwords: Path, ports: list[int]) -> Iterator[Compose]:
    """Run docker compose on the project's file, under a name, passwords and ports of its own."""
    environment = os.environ | {f"LABKIT_PORT_{i + 1}": str(port) for i, port in enumerate(ports)}
    environment |= {"LABKIT_CLUSTER": NAME, "LABKIT_PASSWORDS": str(passwords), "LABKIT_PG_IMAGE": docker_engine}
    environment |= {"LABKIT_SERVICE_PORT": str(ports[-1])}
    environment |= {f"LABKIT_{name}_PORT": str(port) for name, port in zip(BALANCERS, ports[9:], strict=False)}

    def run(*words: str) -> str:
        return compose_in(environment, *words)

    yield run
    run("--profile", "*", "down", "--volumes", "--timeout", "0")


@pytest.fixture(scope="module")
def failed_before(request: pytest.FixtureRequest) -> int:
    return request.session.testsfailed


@pytest.fixture
def compose(project: Compose, failed_before: int, request: pytest.FixtureRequest) -> Compose:
    """Return `project`, or fail at once after an earlier failure: each test builds on the previous one."""
    if request.session.testsfailed > failed_before:
        pytest.fail("an earlier test of these containers has failed", pytrace=False)
    return project


@pytest.fixture(scope="module")
def service(project: Compose, python_image: str, ports: list[int]) -> Iterator[httpx.Client]:
    """Build and start the service beside the running nodes, and yield an HTTP client for it."""
    assert python_image
    project("--profile", "service", "up", "-d")
    with httpx.Client(base_url=f"http://127.0.0.1:{ports[-1]}", trust_env=False, timeout=30) as client:
        yield client


def compose_in(environment: Mapping[str, str], *words: str) -> str:
    """Run docker compose on the project's file and return its output."""
    command = ["docker", "compose", *words]
    done = subprocess.run(
        command, cwd=paths.project_folder(), env=environment, capture_output=True, text=True, check=False, timeout=240
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def query(node: str, text: str) -> str:
    connection = "PGPASSFILE=/run/labkit/pgpass psql -XAt -h /tmp -U labkit_admin -d labkit"
    return docker("exec", "--user", "postgres", f"{NAME}-{node}", "sh", "-c", f'{connection} -c "{text}"')


def docker(*words: str) -> str:
    return subprocess.run(["docker", *words], capture_output=True, text=True, check=True, timeout=60).stdout.strip()


def wait_healthy(compose: Compose, container: str) -> None:
    health = ("inspect", "--format", "{{.State.Health.Status}}", f"{NAME}-{container}")
    try:
        wait_until(lambda: docker(*health) == "healthy", READY_S, f"{container} to be healthy")
    except WaitTimeout as late:
        raise AssertionError(compose("logs", "--tail", "30", container)) from late


@pytest.fixture
def routed_to(ports: list[int], passwords: Path) -> Callable[..., set[str]]:
    """Return a function that finds the nodes that ten concurrent clients reach through a balancer.

    The set is empty while the balancer changes its backends, which ends sessions.
    """
    port = dict(zip(BALANCERS, ports[9:], strict=False))

    def answering(balancer: str, text: str = "SELECT current_setting('cluster_name')") -> set[str]:
        conninfo = f"host=127.0.0.1 port={port[balancer]} dbname=labkit user=labkit_app passfile={passwords}"
        with contextlib.suppress(psycopg.OperationalError), contextlib.ExitStack() as held:
            clients = [held.enter_context(psycopg.connect(conninfo, autocommit=True)) for _ in range(10)]
            return {str(answer) for each in clients for (answer,) in each.execute(text.encode())}
        return set()

    return answering


def try_get(service: httpx.Client, path: str) -> httpx.Response | None:
    """Return the response to a GET request, or None if the service is not listening yet."""
    try:
        return service.get(path)
    except httpx.TransportError:
        return None


def test_compose_file_is_valid_without_environment_variables(docker_engine: str) -> None:
    assert docker_engine
    bare = {name: value for name, value in os.environ.items() if not name.startswith("LABKIT_")}
    services = json.loads(compose_in(bare, "--profile", "service", "config", "--format", "json"))["services"]
    assert {port["host_ip"] for service in services.values() for port in service["ports"]} == {"127.0.0.1"}
    assert services.pop("service")["build"]["args"] == {"BASE": "python:3.15-slim"}
    assert list(services) == ["pg1", "pg2", "pg3"]
    assert {service["image"] for service in services.values()} == {"postgres:18"}
    assert sorted(compose_in(bare, "config", "--services").split()) == list(services), "no profile, no service"


def test_up_wait_with_the_3_replicas_profile_starts_three_streaming_replicas(compose: Compose) -> None:
    compose("--profile", "3-replicas", "up", "-d", "--wait")
    assert [query(f"pg{i}", "SELECT pg_is_in_recovery()") for i in (1, 2, 3, 4)] == ["f", "t", "t", "t"]
    streaming = query("pg1", "SELECT application_name FROM pg_stat_replication WHERE state = 'streaming'")
    assert sorted(streaming.splitlines()) == ["pg2", "pg3", "pg4"]
    rules = "SELECT DISTINCT address, auth_method FROM pg_hba_file_rules WHERE type = 'host' ORDER BY 1"
    for node in ("pg1", "pg2"):
        assert query(node, rules).split() == ["all|scram-sha-256", "samehost|scram-sha-256"]


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere the host has no route to a container")
@pytest.mark.parametrize("node", ["pg1", "pg2"])
def test_a_client_outside_the_subnet_is_asked_for_a_password(compose: Compose, node: str) -> None:
    """The host connects from its address on another bridge, as Docker Desktop's port forwarder may."""
    assert compose("ps", "-q", node)
    outside = docker("network", "inspect", "--format", "{{(index .IPAM.Config 0).Subnet}}", "bridge")
    source = str(ipaddress.ip_network(outside)[1])
    address = docker(
        "inspect", "--format", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", f"{NAME}-{node}"
    )
    startup = b"\0\3\0\0user\0labkit_app\0database\0labkit\0\0"  # libpq cannot choose its source address
    with socket.create_connection((address, 5432), timeout=10, source_address=(source, 0)) as client:
        client.sendall((4 + len(startup)).to_bytes(4) + startup)
        response = client.recv(1024)
    assert (response[:1], response[9:22]) == (b"R", b"SCRAM-SHA-256"), response


@pytest.mark.before_release
def test_service_becomes_ready_on_every_node_once_the_users_table_exists(
    compose: Compose, service: httpx.Client
) -> None:
    ready = wait_until(lambda: try_get(service, "/ready"), 30, "the service to listen")
    assert (ready.status_code, try_get(service, "/health").status_code) == (503, 200)
    wait_until(lambda: "relation" in service.get("/ready").text, 30, "the service to miss the table")
    query("pg1", USERS)
    nodes = {"nodes": dict.fromkeys(("pg1", "pg2", "pg3", "pg4"), "ready")}
    wait_until(lambda: service.get("/ready").json() == nodes, 30, "the service to find the users on every node")

    user = service.get("/user/search", params={"first_name": "Ann7", "last_name": "S"}).json()[0]
    assert service.get(f"/user/get/{user['id']}").json() == user
    assert user["first_name"].startswith("Ann7")
    assert 'labkit_pool_size{node="pg4"} 16.0' in service.get("/metrics").text
    assert service.get("/docs").status_code == 200
    wait_healthy(compose, "service")


@pytest.mark.before_release
def test_service_container_is_unprivileged_and_has_only_its_own_password(
    service: httpx.Client, passwords: Path
) -> None:
    assert service
    facts = docker("inspect", f"{NAME}-service")
    held = json.loads(facts)[0]
    assert held["HostConfig"]["ReadonlyRootfs"]
    assert held["HostConfig"]["CapDrop"] == ["ALL"]
    assert held["HostConfig"]["CapAdd"] is None
    assert held["HostConfig"]["SecurityOpt"] == ["no-new-privileges:true"]
    assert held["Config"]["User"] == "10001:10001"
    secrets = [line.split(":")[4] for line in passwords.read_text().splitlines()]
    inside = docker("exec", f"{NAME}-service", "sh", "-c", "cat /run/secrets/* /proc/1/environ /proc/1/cmdline")
    assert [secret in facts for secret in secrets] == [False] * 3
    assert [secret in inside for secret in secrets] == [False, True, False], "only that of its own role"


@pytest.mark.before_release
def test_service_survives_a_killed_replica_and_discovers_a_new_one(compose: Compose, service: httpx.Client) -> None:
    """Deadline for both to serve: 30 s."""

    def serving() -> set[str]:
        return {node for node, state in service.get("/ready").json()["nodes"].items() if state == "ready"}

    compose("kill", "pg3")
    search = "/user/search?first_name=Ann1&last_name=S"
    assert [service.get(search).status_code for _ in range(100)] == [200] * 100
    wait_until(lambda: serving() == {"pg1", "pg2", "pg4"}, 30, "the service to miss pg3")
    docker("start", f"{NAME}-pg3")
    compose("--profile", "4-replicas", "up", "-d", "pg5")
    wait_until(lambda: serving() == {"pg1", "pg2", "pg3", "pg4", "pg5"}, 30, "the service to find pg3 and pg5")


@pytest.mark.before_release
def test_service_stops_with_exit_code_0(compose: Compose, service: httpx.Client) -> None:
    assert try_get(service, "/health")
    compose("stop", "service")
    assert docker("inspect", "--format", "{{.State.ExitCode}}", f"{NAME}-service") == "0"
    assert "Traceback" not in compose("logs", "service")


@pytest.mark.before_release
def test_balancers_route_reads_to_replicas_and_writes_to_the_primary(
    compose: Compose, debian_image: str, routed_to: Callable[..., set[str]]
) -> None:
    """Each balancer gets 60 s to respond and 30 s to detect the roles: its checks time out on a busy machine."""
    assert debian_image
    profiles = [word for name in ("haproxy", "pgbouncer", "pgpool") for word in ("--profile", name)]
    compose(*profiles, "up", "-d", "haproxy", "pgbouncer", "pgpool")
    for name in ("haproxy", "pgbouncer", "pgpool"):
        wait_healthy(compose, name)

    def several(name: str) -> set[str] | None:
        return found if len(found := routed_to(name)) > 1 and found <= REPLICAS else None

    for name in ("HAPROXY_READ", "PGBOUNCER", "PGPOOL"):
        wait_until(lambda name=name: several(name), 30, f"{name} to lead to several replicas")
    wait_until(lambda: routed_to("HAPROXY_WRITE") == {"pg1"}, 30, "HAProxy to lead to the primary")
    written = "INSERT INTO users (id) SELECT gen_random_uuid() RETURNING current_setting('cluster_name')"
    assert wait_until(lambda: routed_to("PGPOOL", written), 30, "Pgpool-II to take a write") == {"pg1"}


@pytest.mark.before_release
@pytest.mark.usefixtures("debian_image")
def test_pgpool_reattaches_a_restarted_replica(compose: Compose, routed_to: Callable[..., set[str]]) -> None:
    """Pgpool-II gets 30 s to detach the killed replica, and 60 s to reattach it after the restart."""
    for name in ("pg1", "pg2", "pg3", "pgpool"):  # they already run, unless only this test was selected
        compose("--profile", "pgpool", "up", "-d", name)
        wait_healthy(compose, name)
    wait_until(lambda: "pg3" in routed_to("PGPOOL"), READY_S, "Pgpool-II to lead to pg3")
    compose("kill", "pg3")
    wait_until(lambda: routed_to("PGPOOL") == {"pg2"}, 30, "Pgpool-II to miss pg3")
    docker("start", f"{NAME}-pg3")
    wait_until(lambda: "pg3" in routed_to("PGPOOL"), READY_S, "Pgpool-II to take pg3 back")


def test_killed_container_restarts_in_its_previous_role(compose: Compose) -> None:
    """Deadline for its health check: 60 s."""
    compose("kill", "pg1", "pg2")
    docker("start", f"{NAME}-pg1", f"{NAME}-pg2")
    for node, recovering in (("pg1", "f"), ("pg2", "t")):
        wait_healthy(compose, node)
        assert query(node, "SELECT pg_is_in_recovery()") == recovering


def test_compose_stop_shuts_postgresql_down_cleanly(compose: Compose) -> None:
    compose("stop", "pg1")
    assert "database system is shut down" in compose("logs", "pg1")


def test_passwords_script_keeps_existing_passwords(tmp_path: Path) -> None:
    script = ["sh", str(paths.configs_folder() / "postgresql" / "passwords.sh"), str(tmp_path / "passwords")]
    subprocess.run(script, check=True, timeout=30)
    before = (tmp_path / "passwords").read_text()
    subprocess.run(script, check=True, timeout=30)
    assert (tmp_path / "passwords").read_text() == before
    assert len(set(before.split())) == 3
    assert (tmp_path / "passwords").stat().st_mode & 0o077 == 0
