"""The HTTP service's limits on misbehaving clients, and the `labkit service` command."""

import contextlib
import re
import signal
import socket
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import psutil
import pytest
from fixtures.clusters import taken_port
from fixtures.command_line import LABKIT, invoke
from fixtures.http_service import metric, spec_for
from psycopg.conninfo import make_conninfo

from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.errors import LabkitError
from labkit.loadgen.service import RunningService, run_service

pytestmark = pytest.mark.before_release
DEADLINE_S = 20.0
CLIENTS = 40
SEARCH = b"GET /user/search?first_name=%D0%90&last_name=%D0%9A&limit=1000 HTTP/1.1\r\nHost: x\r\n\r\n"


@pytest.fixture(scope="module")
def strict(served: Cluster) -> Iterator[RunningService]:
    """A service with a short client timeout and a low client limit."""
    with run_service(spec_for([served.primary()], client_timeout_s=1.0, max_clients=CLIENTS)) as started:
        yield started


@pytest.fixture
def process(strict: RunningService) -> psutil.Process:
    return psutil.Process(strict.pid)


def connect(service: RunningService, *, receive_buffer: int | None = None) -> socket.socket:
    """Open a raw socket to the service, optionally with a receive buffer of `receive_buffer` bytes."""
    client = socket.socket()
    if receive_buffer is not None:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
    client.settimeout(DEADLINE_S)
    place = urlsplit(service.url)
    client.connect((place.hostname, place.port))
    return client


def read_until_closed(client: socket.socket) -> bytes:
    """Read from the socket until the service closes the connection."""
    received = b""
    with contextlib.suppress(ConnectionResetError):
        while part := client.recv(65536):
            received += part
    return received


@pytest.mark.parametrize(
    "head",
    [
        b"GET /health HTTP/1.1\r\nX-Long: " + b"x" * 100_000 + b"\r\n\r\n",
        b"GET /health HTTP/1.1\r\n" + b"X-Many: 1234567\r\n" * 5_000 + b"\r\n",
        b"GET /health HTTP/1.1\r\nX-Endless: " + b"x" * 100_000,
        b"GET /" + b"x" * 100_000 + b" HTTP/1.1\r\n\r\n",
    ],
    ids=["long", "many", "endless", "path"],
)
def test_headers_that_are_too_large_are_refused(strict: RunningService, head: bytes) -> None:
    with connect(strict) as client:
        with contextlib.suppress(ConnectionError):  # the service may close the connection first
            client.sendall(head)
        received = read_until_closed(client)
    assert not received or received.startswith(b"HTTP/1.1 431 "), received


def test_headers_of_16_kb_are_accepted(strict: RunningService) -> None:
    response = httpx.get(f"{strict.url}/health", headers={"Cookie": "x" * 16_000}, trust_env=False)
    assert response.status_code == 200


def test_headers_and_body_arrive_in_a_single_read(strict: RunningService) -> None:
    with connect(strict) as client:
        for _ in range(20):
            client.sendall(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
            assert client.recv(65536).endswith(b'\r\n\r\n{"status":"alive"}')
            client.sendall(b"HEAD /health HTTP/1.1\r\nHost: x\r\n\r\n")
            assert client.recv(65536).endswith(b"\r\n\r\n")


@pytest.mark.parametrize("begun", [b"", b"GET /health HT", b"GET /health HTTP/1.1\r\nHost: x\r\n"])
def test_client_with_an_incomplete_request_is_disconnected(strict: RunningService, begun: bytes) -> None:
    with connect(strict) as client:
        client.sendall(begun)
        assert read_until_closed(client) == b""


@pytest.mark.parametrize(
    ("asked", "afterwards"),
    [
        (b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n", b"\r\n"),
        (b"POST /health HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n", b"x"),
    ],
    ids=["line", "body"],
)
def test_client_that_stalls_after_a_response_is_disconnected(
    strict: RunningService, asked: bytes, afterwards: bytes
) -> None:
    with connect(strict) as client:
        client.sendall(asked)
        received = b""
        while not received.endswith(b"}") and (more := client.recv(65536)):  # the body may come by itself
            received += more
        assert received.startswith(b"HTTP/1.1 ")
        client.sendall(afterwards)
        assert read_until_closed(client) == b""


def test_disconnect_between_pipelined_responses_logs_no_traceback(served: Cluster, tmp_path: Path) -> None:
    log = tmp_path / "service.log"
    with run_service(spec_for([served.primary()]), log) as service:
        for _ in range(5):
            with connect(service) as client:
                client.sendall(3 * SEARCH)
                client.shutdown(socket.SHUT_WR)
                read_until_closed(client)
    assert "Traceback" not in log.read_text()


def test_stalled_and_disconnected_clients_leak_no_connections(strict: RunningService, process: psutil.Process) -> None:
    with httpx.Client(base_url=strict.url, trust_env=False) as watching:
        metric(watching, "labkit_pool_in_use")
        clients = lambda: len(process.net_connections("tcp"))  # noqa: E731
        before = clients()
        for _ in range(2):
            with contextlib.ExitStack() as stack:
                for _ in range(CLIENTS // 2):
                    client = stack.enter_context(connect(strict, receive_buffer=4096))
                    client.sendall(20 * SEARCH)
        wait_until(lambda: clients() <= before, DEADLINE_S, "the sockets of disconnected clients to be closed")
        held = [connect(strict, receive_buffer=4096) for _ in range(CLIENTS // 2)]
        for client in held:
            client.sendall(100 * SEARCH)
        wait_until(lambda: clients() <= before, DEADLINE_S, "stalled clients to be disconnected")
        for client in held:
            client.close()
        wait_until(lambda: metric(watching, "labkit_pool_in_use") == 0, DEADLINE_S, "every connection to be given back")


def test_clients_beyond_max_clients_get_503(strict: RunningService) -> None:
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(connect(strict)) for _ in range(CLIENTS + 1)]
        received = read_until_closed(clients[-1])
    assert received.startswith(b"HTTP/1.1 503 ")
    assert b"retry-after: 1" in received


def test_wrong_password_fails_startup_with_one_message(served: Cluster) -> None:
    spec = spec_for(served.replicas())
    wrong = replace(spec.nodes[0], conninfo=make_conninfo(spec.nodes[0].conninfo, password="wrong"))
    with pytest.raises(LabkitError) as raised, run_service(replace(spec, nodes=(wrong, spec.nodes[1]))):
        pass
    assert str(raised.value) == f'{wrong.name}: password authentication failed for user "labkit_app"'
    assert raised.value.exit_code == 2


def test_service_command_prints_working_examples_and_exits_on_ctrl_c(served: Cluster) -> None:
    command = subprocess.Popen(
        [LABKIT, "service", "--name", served.name, "--port", "0"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert command.stdout is not None
    first, *examples = [command.stdout.readline() for _ in range(4)]
    url = first.split()[0]
    assert httpx.get(examples[0].split()[1], trust_env=False).json()["id"] in examples[0]
    assert httpx.get(examples[1].split()[1].strip("'"), trust_env=False).status_code == 200
    assert "<form" in httpx.get(f"{url}/docs", trust_env=False).text
    command.send_signal(signal.SIGINT)
    last, warned = command.communicate(timeout=DEADLINE_S)
    assert "stopped" in last
    assert "every user" in warned
    assert command.returncode == 0
    with pytest.raises(httpx.ConnectError):
        httpx.get(url, trust_env=False)


def test_service_command_reports_a_port_in_use_once(served: Cluster) -> None:
    with taken_port() as port:
        done = invoke("service", "--name", served.name, "--port", str(port))
    assert (done.exit_code, done.stdout) == (2, "")
    assert f"Error: port {port} " in done.stderr
    assert done.stderr.count(f"port {port} ") == 1
    assert "Address already in use" in done.stderr


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--host", "203.0.113.1"), "host: '203.0.113.1' is not"),
        (("--connections", "100000"), "connections: 100000 .*50000 to pg2.* 300"),
        (("--connections", "1"), "connections: 1 .*2 nodes"),
    ],
)
def test_service_command_rejects_invalid_options_with_one_line(
    served: Cluster, words: tuple[str, ...], message: str
) -> None:
    done = invoke("service", "--name", served.name, "--port", "0", *words)
    assert (done.exit_code, done.stdout) == (2, "")
    assert re.match(f"Error: {message}", done.stderr)
    assert done.stderr.count("\n") == 1


def test_authentication_failure_is_not_reported_as_missing_replicas(
    served: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    servers = " ".join(f"postgresql://labkit_app:wrong@{n.host}:{n.port}/labkit" for n in served.nodes)
    monkeypatch.setenv("LABKIT_ATTACH", servers)
    done = invoke("service", "--provider", "attach", "--port", "0")
    assert (done.exit_code, done.stdout) == (2, "")
    assert done.stderr.count('password authentication failed for user "labkit_app"') == len(served.nodes)
    assert "no replica" not in done.stderr
    assert "wrong" not in done.stderr
