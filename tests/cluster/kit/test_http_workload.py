"""Requests of `labkit.http` as the workload of `load_test` and `background_load`, checked against the server's log."""

import gzip
import json
import socket
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
from fixtures.api_server import PASSWORD, TOKEN, ApiServer, create_certificate, serve_api
from fixtures.figure_checks import check_request_plots_match_table

import labkit
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput
from labkit.results.store import Run

USERS = pd.DataFrame({"id": [1, 2, 3], "first": ["Иван", "a&b", None]})
SHORT: dict[str, Any] = {"duration_s": 0.5, "warmup_s": 0}


@pytest.fixture
def server() -> Iterator[ApiServer]:
    with serve_api() as running:
        yield running


def count_outcomes(run: Run) -> Counter[tuple[str, str, str]]:
    """Count all requests of a mix by name, outcome and SQLSTATE."""
    ops = run.table("ops")
    return Counter(zip(run.table("scripts")["script"], ops["outcome"], ops["sqlstate"], strict=True))


def test_results_are_per_request_name_and_n_is_unique_across_processes_and_loads(
    cluster: Cluster, server: ApiServer
) -> None:
    api = labkit.http(server.url)
    requests = [
        api.get("/user/{id}?first={first}", USERS, weight=3),
        api.post("/register", USERS, json={"name": "{first}", "number": "{n}"}, name="register"),
    ]
    runs = {"processes": labkit.load_test(cluster, requests, rate=100, processes=2, duration_s=3, warmup_s=0)}
    with ThreadPoolExecutor(1) as executor:
        runs["executor"] = labkit.load_test(cluster, requests, rate=600, executor=executor, **SHORT)
    methods = Counter(request.method for request in server.received)
    assert sum(map(count_outcomes, runs.values()), Counter()) == {
        ("GET /user/{id}", "ok", ""): methods["GET"],
        ("register", "ok", ""): methods["POST"],
    }
    assert 2 < methods["GET"] / methods["POST"] < 4.5
    assert len({json.loads(request.body)["number"] for request in server.received if request.body}) == methods["POST"]
    assert len({request.path for request in server.received}) == len(USERS) + 1
    for run in runs.values():
        table, requests_by_name = run.table().set_index("workload"), run.requests().groupby("workload", observed=True)
        assert list(table.index) == ["GET /user/{id}", "register"]
        assert table["requests"].to_dict() == requests_by_name.size().to_dict()
        for column, statistic in {"mean_ms": "mean", "p50_ms": "median", "max_ms": "max"}.items():
            expected = requests_by_name["latency_ms"].agg(statistic).to_dict()
            assert table[column].to_dict() == pytest.approx(expected, rel=1e-4)
    check_request_plots_match_table(runs["processes"])
    with pytest.raises(labkit.BadInput, match="'register'"):
        labkit.plots.side_by_side(runs, request="regster")
    assert labkit.plots.side_by_side(runs, ["throughput", "latency", "cpu"]).axes


def test_failures_are_grouped_by_status_and_no_write_is_repeated(cluster: Cluster, server: ApiServer, capsys) -> None:
    api = labkit.http(server.url).login("/login", json={"password": PASSWORD}, token="data.jwt")
    body = {"number": "{n}", "password": PASSWORD, "markup": "<img src=echoed>"}
    expected = {
        api.post("/status/500", json=body): ("unknown", "LK500"),
        api.patch("/status/409", json=body): ("fail", "LK409"),
        api.delete("/status/404", json=body, expect=[200, 404]): ("ok", ""),
        api.post("/drop", json=body): ("unknown", "08006"),
        api.post("/truncated", json=body): ("unknown", "08006"),
        api.post("/until-close", json=body): ("ok", ""),
        api.get("/status/503"): ("fail", "LK503"),
        api.get("/status/302"): ("fail", "LK302"),
        api.get("/drop?n={n}"): ("fail", "08006"),
    }
    server.received.clear()
    run = labkit.load_test(cluster, list(expected), rate=300, **SHORT)
    received = Counter(f"{request.method} {request.path}" for request in server.received)
    attempts = Counter(request.path for request in server.received if request.path.startswith("/drop?"))
    assert set(attempts.values()) <= {1, 2}
    received["GET /drop"] = len(attempts)
    assert count_outcomes(run) == {(request.name, *end): received[request.name] for request, end in expected.items()}
    bodies = [request.body for request in server.received if request.body]
    assert len(set(bodies)) == len(bodies)
    assert run.table()["errors"].sum() == labkit.frames.errors(run)["requests"].sum()
    summary, report = str(run.answer), run.report().read_text(encoding="utf-8")
    printed = capsys.readouterr().err
    for status in (500, 409, 503):
        assert f"HTTP status {status}" in summary
        assert any(f"HTTP status {status}" in cell.partition("</td>")[0] for cell in report.split("<td")[1:])
        assert f"you sent /status/{status}" in printed
    stored = b"".join(path.read_bytes() for path in run.path.rglob("*") if path.is_file())
    assert b"you sent" not in stored
    assert not [secret for secret in ("hunter2", TOKEN) if secret.encode() in stored or secret in printed]
    check_request_plots_match_table(run)


def test_a_timeout_leaves_a_write_unknown_and_fails_a_read(cluster: Cluster, server: ApiServer) -> None:
    api = labkit.http(server.url)
    run = labkit.load_test(cluster, [api.post("/hang"), api.get("/hang")], vus=20, timeout_s=0.3, **SHORT)
    outcomes = {key for key in count_outcomes(run) if key[0]}
    assert outcomes == {("POST /hang", "unknown", "LK001"), ("GET /hang", "fail", "LK001")}
    assert set(run.table()["vus"]) == {20}


@pytest.mark.parametrize("load", [{"vus": 1000}, {"vus": 1, "stages": "150:0"}])
def test_every_user_has_a_request_in_flight(cluster: Cluster, server: ApiServer, load: dict[str, Any]) -> None:
    users = 150 if "stages" in load else load["vus"]
    with labkit.background_load(cluster, labkit.http(server.url).get("/hang"), timeout_s=120, **load):
        wait_until(lambda: len({request.client_port for request in server.received}) == users, 60, "all requests")
        server.stopping.set()


def test_https_needs_a_trusted_certificate(cluster: Cluster, tmp_path: Path) -> None:
    pem = create_certificate(tmp_path)
    with serve_api(pem) as server:
        with pytest.raises(BadInput, match="verify="):
            labkit.load_test(cluster, labkit.http(server.url).get("/"))
        api = labkit.http(server.url, verify=pem)
        requests = [api.post("/large", json={"text": "y" * 3_000_000}), api.get("/until-close"), api.get("/small")]
        run = labkit.load_test(cluster, requests, rate=40, connections=3, **SHORT)
        received = Counter(f"{request.method} {request.path}" for request in server.received)
        assert count_outcomes(run) == {(request.name, "ok", ""): received[request.name] for request in requests}
        server.received.clear()
        run = labkit.load_test(cluster, api.get("/close-after/200"), vus=2, **SHORT)
        assert run.table("ops")["outcome"].tolist() == ["ok"] * len(server.received)
        assert labkit.http(server.url, verify=False).get("/").send().ok


def test_closing_after_a_500_causes_no_further_error(cluster: Cluster, server: ApiServer) -> None:
    api, paths = labkit.http(server.url), ("/user", "/close-after/500", "/reset-after/500")
    workload = [request(path) for request in (api.get, api.post) for path in paths]
    run = labkit.load_test(cluster, workload, vus=4, **SHORT)
    expected = Counter("" if request.path == "/user" else "LK500" for request in server.received)
    assert Counter(run.table("ops")["sqlstate"]) == expected


def test_a_write_avoids_a_connection_near_its_keep_alive_timeout(cluster: Cluster, server: ApiServer) -> None:
    with labkit.background_load(cluster, labkit.http(server.url).post("/close-after/200"), vus=1, think_s=2) as load:
        wait_until(lambda: len(server.received) > 1, 60, "two writes")
    assert load.run.table("ops")["outcome"].tolist() == ["ok"] * len(server.received)


def test_1000_users_load_a_sequential_server_with_a_backlog_of_5(
    cluster: Cluster, server: ApiServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.socket.listen(5)
    monkeypatch.setattr(server, "process_request", server.process_request_thread)
    run = labkit.load_test(cluster, labkit.http(server.url).post("/until-close"), vus=1000, timeout_s=60, **SHORT)
    assert len(server.received) >= 1000
    assert run.table("ops")["outcome"].tolist() == ["ok"] * len(server.received)


def test_all_bad_arguments_are_reported_before_a_run_is_created(cluster: Cluster) -> None:
    runs_before = len(labkit.runs())
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        api = labkit.http(f"http://me:hunter2@127.0.0.1:{unused.getsockname()[1]}")
        with pytest.raises(BadInput) as caught:
            labkit.load_test(cluster, api.get("/"), on="replicas", policy="random", duration_s=-1)
    assert {problem.partition(":")[0] for problem in caught.value.problems} == {
        "on",
        "policy",
        "workload",
        "duration_s",
    }
    assert "hunter2" not in str(caught.value)
    for workload in (api, [api.get("/"), "get-user"], [api.get("/?a"), api.get("/?b")]):
        with pytest.raises(BadInput, match="workload"):
            labkit.load_test(cluster, workload)  # type: ignore[arg-type]
    assert len(labkit.runs()) == runs_before


def test_a_kill_explains_5xx_errors_and_a_load_starts_while_the_primary_is_down(
    own_cluster: Cluster, server: ApiServer
) -> None:
    api, primary = labkit.http(server.url), own_cluster.primary()
    with labkit.background_load(own_cluster, api.post("/outage", json={"password": PASSWORD}), rate=100) as load:
        with pytest.raises(labkit.LabkitError):  # as a backend's failed statement, which PostgreSQL logs
            primary.sql(f"SELECT '{PASSWORD}'::int")
        primary.kill()
        server.is_database_down, before = True, len(server.received)
        wait_until(lambda: len(server.received) > before + 30, 60, "failing requests")
    assert load.run.table()["errors"].item() > 0
    assert not load.run.answer.problems
    log = "".join(path.read_text(encoding="utf-8") for path in (load.run.path / "logs").iterdir())
    assert "SELECT '…'::int" in log
    assert PASSWORD not in log
    run = labkit.load_test(own_cluster, api.get("/user"), rate=100, **SHORT)
    assert run.table()["errors"].item() == 0
    assert not run.answer.problems
    with labkit.background_load(own_cluster, api.get("/user"), rate=100) as later:
        primary.start()
    log = (later.run.path / "logs" / f"{primary.name}.log").read_text(encoding="utf-8")
    assert "starting PostgreSQL" in log
    assert "hunter2" not in log, "a later run cannot recognize the password of the first"


def test_cookies_forms_and_body_checks_work_in_several_processes(cluster: Cluster, server: ApiServer, capsys) -> None:
    server.responses = {
        "/session": (303, b"", ["Set-Cookie: sid=c00kie%3Avalue", "Location: /"]),
        "/user/1": (200, gzip.compress(b"user 1"), ["Content-Encoding: gzip"]),
        "/user/2": (200, gzip.compress(b"user 2"), ["Content-Encoding: gzip"]),
        "/error": (200, gzip.compress(f"expired: c00kie:value {PASSWORD}".encode()), ["Content-Encoding: gzip"]),
        "/old": (302, b"x" * 200_000, [f"Location: /new?ticket={TOKEN}"]),
    }
    api = labkit.http(server.url).login("/session", data={"password": PASSWORD})
    expected = {
        api.get("/user/{id}", USERS[:2], expect_body="user {id}"): ("ok", ""),
        api.get("/error", expect_body="user"): ("fail", "LK200"),
        api.post("/error", expect_body="user"): ("unknown", "LK200"),
        api.post("/status/500", data={"password": PASSWORD}, read_only=True): ("fail", "LK500"),
        api.post("/drop", read_only=True): ("fail", "08006"),
        api.get("/old"): ("fail", "LK302"),
    }
    server.received.clear()
    with labkit.background_load(cluster, list(expected), vus=4, processes=2) as load:
        wait_until(lambda: len(server.received) > 200, 60, "200 requests")
    outcomes = {key for key in count_outcomes(load.run) if key[0]}
    assert outcomes == {(request.name, *end) for request, end in expected.items()}
    login, *requests = server.received
    assert (login.path, "Cookie" in login.headers) == ("/session", False)
    assert {request.headers["Cookie"] for request in requests} == {"sid=c00kie%3Avalue"}
    printed = capsys.readouterr().err
    assert "/new?ticket=***" in printed
    assert "expired: *** ***" in printed
    assert all(words in str(load.run.answer) for words in ("a redirect", "expect_body is missing"))
    stored = b"".join(path.read_bytes() for path in load.run.path.rglob("*") if path.is_file())
    assert not [secret for secret in ("hunter2", "c00kie", TOKEN) if secret.encode() in stored]
