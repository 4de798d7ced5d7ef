"""The probe of `labkit.fit_users` loads the backend as a load test does, without work of its own for each request."""

import json
import resource
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fixtures.api_server import ApiServer, serve_api

import labkit
from labkit.kit import http_api
from labkit.kit.backend.probe import NO_RESPONSE, run_probe
from labkit.loadgen.http_api import secrets
from labkit.loadgen.http_api.origin import Origin

USERS, DURATION_S = 3, 0.3


@pytest.fixture
def server() -> Iterator[ApiServer]:
    with serve_api() as running:
        yield running


def record_calls(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> list[Any]:
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args, **kwargs: calls.append(args) or original(*args, **kwargs))
    return calls


def count_connections(server: ApiServer) -> int:
    return len({request.client_port for request in server.received})


@pytest.mark.parametrize(("size", "status"), [(1_000, 200), (50_000, 503), (1_000_000, 200)])
def test_users_keep_their_connections_and_mask_nothing(
    server: ApiServer, monkeypatch: pytest.MonkeyPatch, size: int, status: int
) -> None:
    server.responses["/search"] = status, b"x" * size, []
    request = labkit.http(server.url, {"Authorization": "Bearer t0ken-of-ann"}).get("/search")
    masked = record_calls(monkeypatch, secrets, "mask_known_secrets")
    compiled = record_calls(monkeypatch, http_api.HttpApi, "_compile")
    start = time.monotonic()
    rate = run_probe(request, USERS, DURATION_S).requests_per_s
    assert len(server.received) / (time.monotonic() - start) <= rate <= len(server.received) / DURATION_S
    assert (count_connections(server), len(masked), len(compiled)) == (USERS, 0, 1)
    assert {each.headers["Authorization"] for each in server.received} == {"Bearer t0ken-of-ann"}


@pytest.mark.parametrize("path", ["/until-close", "/close-after/200", "/reset-after/200"])
def test_user_reconnects_without_looking_the_server_up_again(
    server: ApiServer, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    lookups, start = record_calls(monkeypatch, Origin, "find_route"), time.monotonic()
    assert run_probe(labkit.http(server.url).get(path), 1, DURATION_S).requests_per_s > 0
    assert time.monotonic() >= start + DURATION_S  # The user has not stopped at the end of its first connection.
    assert len(lookups) == 1


def test_each_request_has_a_row_and_a_number_of_its_own(server: ApiServer) -> None:
    run_probe(labkit.http(server.url).post("/", {"id": [1, 2]}, json=["{id}", "{n}"]), 40, 0)
    ids, numbers = zip(*(json.loads(request.body) for request in server.received), strict=True)
    assert (set(ids), len(set(numbers))) == ({1, 2}, 40)


def test_backend_without_responses_has_no_throughput(server: ApiServer) -> None:
    assert run_probe(labkit.http(server.url).get("/drop"), USERS, DURATION_S).requests_per_s == 0
    assert len(server.received) == USERS
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        api = labkit.http(f"http://127.0.0.1:{not_listening.getsockname()[1]}")
        assert run_probe(api.get("/"), USERS, DURATION_S).requests_per_s == 0


def test_https_is_verified(tmp_path: Path) -> None:
    pem = tmp_path / "server.pem"
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=localhost"
    subprocess.run([*command.split(), "-keyout", pem, "-out", pem], check=True, capture_output=True)
    with serve_api(pem) as server:
        assert run_probe(labkit.http(server.url).get("/"), USERS, DURATION_S).requests_per_s == 0
        assert run_probe(labkit.http(server.url, verify=pem).get("/large"), USERS, DURATION_S).requests_per_s > 0
        assert count_connections(server) == USERS


@pytest.mark.parametrize(
    ("path", "expect_body", "status"), [("/status/404", None, 404), ("/", "Ann", 200), ("/drop", None, NO_RESPONSE)]
)
def test_failures_equal_the_servers_count(server: ApiServer, path: str, expect_body: str | None, status: int) -> None:
    probe = run_probe(labkit.http(server.url).get(path, expect_body=expect_body), USERS, DURATION_S)
    assert (probe.failures, probe.failed_share) == ({status: len(server.received)}, 1)


@pytest.mark.parametrize("path", ["/status/404", "/close-after/404", "/reset-after/404"])
def test_expected_status_and_closed_keep_alive_connection_are_no_failures(server: ApiServer, path: str) -> None:
    assert not run_probe(labkit.http(server.url).get(path, expect=404), USERS, DURATION_S).failures


def test_the_open_file_limit_of_macos_causes_no_failures(server: ApiServer) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, limits[1]))
    try:
        assert not run_probe(labkit.http(server.url).get("/"), 300, DURATION_S).failures
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
