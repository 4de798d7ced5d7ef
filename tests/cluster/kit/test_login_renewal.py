"""What precedes the measurement of an HTTP load: a new login, and a warm-up."""

import contextlib
import json
import threading
import time

import pytest
from fixtures.api_server import serve_api

import labkit
from labkit.kit import login_renewal
from labkit.kit.arguments import validate_load_test
from labkit.kit.backend.waiting import wait_for_backend

pytestmark = [pytest.mark.before_release, pytest.mark.usefixtures("lab_data")]
BRIEF = {"rate": 50, "duration_s": 0.5, "warmup_s": 0}


@pytest.fixture(scope="module")
def servers():
    with labkit.cluster(replicas=1) as cluster:
        cluster.primary().sql("CREATE TABLE sessions (token text)")
        yield cluster


class SessionBackend:
    """A backend that allows one session, which it stores on the primary and looks up on `reader`."""

    def __init__(self, primary):
        self.primary = self.reader = primary
        self.url, self.tokens, self.login_headers, self.can_log_in = "", [], [], True
        self._lock = threading.Lock()

    def respond(self, path, authorization):
        with self._lock:
            if path == "/login":
                return self._log_in(authorization)
            token = authorization.removeprefix("Bearer ")
            if path == "/broken":
                with contextlib.suppress(labkit.ClusterError):
                    self.reader.sql(f"SELECT '{token}'::int")
                return 500, {}
            return 200 if token in set(self.reader.sql("TABLE sessions").token) else 401, {}

    def _log_in(self, authorization):
        self.login_headers.append(authorization)
        if not self.can_log_in:
            return 503, {}
        self.tokens.append(f"s3cret-{time.monotonic_ns()}")
        self.primary.sql(f"DELETE FROM sessions; INSERT INTO sessions VALUES ('{self.tokens[-1]}')")
        return 200, {"token": self.tokens[-1]}


@pytest.fixture
def backend(servers):
    backend = SessionBackend(servers.primary())
    with serve_api() as server:

        class Handler(server.RequestHandlerClass):
            def respond(self):
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                status, body = backend.respond(self.path, self.headers.get("Authorization"))
                self.reply(status, json.dumps(body))

            do_GET = do_POST = respond

        server.RequestHandlerClass, backend.url = Handler, server.url
        yield backend


@pytest.fixture
def api(backend):
    return labkit.http(backend.url).login("/login", json={"password": "hunter2"})


def assert_all_succeeded(run):
    assert run.table().errors.sum() == 0 < run.table().requests.sum()


def test_each_load_replaces_an_expired_token(servers, backend, api):
    read = api.get("/me")
    for _ in range(2):
        servers.primary().sql("DELETE FROM sessions")
        assert read.send().status == 401
        assert_all_succeeded(labkit.load_test(servers, read, **BRIEF))
    assert backend.login_headers == [None] * 3  # A backend may reject an expired token even at its login.


def test_a_repeated_login_sends_the_basic_credentials_that_its_token_has_replaced(backend):
    api = labkit.http(backend.url.replace("//", "//ann:hunter2@")).login("/login")
    api.repeat_login()
    assert backend.login_headers == ["Basic YW5uOmh1bnRlcjI="] * 2
    assert api.get("/me").send().ok


def test_a_failing_login_keeps_the_session(servers, backend, api):
    backend.can_log_in = False
    assert_all_succeeded(labkit.load_test(servers, api.get("/me"), **BRIEF))
    assert (len(backend.login_headers), len(backend.tokens)) == (2, 1)


def test_a_session_that_a_load_is_using_is_kept(servers, backend, api):
    read = api.get("/me")
    with labkit.background_load(servers, read, rate=20) as first:
        second = labkit.load_test(servers, read, **BRIEF)
        wait_for_backend([read])
    assert len(backend.tokens) == 2
    assert_all_succeeded(first.run)
    assert_all_succeeded(second)
    wait_for_backend([read])
    assert len(backend.tokens) == 3


@pytest.fixture
def disconnected_replica(servers, backend, api, monkeypatch):
    """Make the backend read from a replica that has the first session, and gets no later one."""
    monkeypatch.setattr(login_renewal, "_REPLICATION_S", 0.2)
    assert api.get("/me").send().ok
    servers.wait_for_catchup()
    (backend.reader,) = servers.replicas()
    backend.reader.configure({"wal_retrieve_retry_interval": "100ms"})
    backend.reader.disconnect()
    yield backend.reader
    backend.reader.reconnect()


@pytest.mark.usefixtures("disconnected_replica")
def test_a_token_that_never_reaches_a_disconnected_replica_is_not_used(servers, backend, api):
    assert_all_succeeded(labkit.load_test(servers, api.get("/me"), **BRIEF))
    assert len(backend.tokens) == 2


def test_a_late_token_is_used_if_the_earlier_one_fails_too(servers, api, disconnected_replica):
    api.repeat_login()  # The replica now lacks the earlier token as well.
    read = api.get("/me")
    with labkit.background_load(servers, read, rate=20):
        disconnected_replica.reconnect()
        servers.wait_for_catchup()
        assert read.send().ok


def test_the_new_token_is_masked_in_stored_logs(servers, backend, api):
    run = labkit.load_test(servers, [api.get("/me"), api.get("/broken")], **BRIEF)
    assert backend.tokens[1] in servers.primary().control.log_tail(1000)
    assert run.log()["message"].str.contains("invalid input syntax").any()
    stored = [path for path in run.path.rglob("*") if path.is_file()]
    assert not [path for path in stored if b"s3cret-" in path.read_bytes()]


@pytest.mark.parametrize(
    ("workload", "options", "warmup_s"),
    [
        ("read", {"duration_s": 8}, 2),
        ("read", {"duration_s": 60}, 5),
        ("read", {"duration_s": 1}, 0.5),
        ("read", {"duration_s": 8, "warmup_s": 0.5}, 0.5),
        ("read", {"duration_s": 8, "stages": "4:8"}, 0.5),
        ("turns", {"duration_s": 8}, 0.5),
        ("write", {"duration_s": 8}, 0.5),
        ("SQL", {"duration_s": 8}, 0.5),
    ],
)
def test_only_a_plain_load_of_http_reads_has_a_longer_default_warm_up(servers, backend, workload, options, warmup_s):
    api = labkit.http(backend.url)
    read = api.get("/me")
    workloads = {"read": read, "turns": {"a": read, "b": read}, "write": [read, api.post("/me")], "SQL": "SELECT 1"}
    request = validate_load_test(servers, workloads[workload], "primary", options, in_background=False)
    assert request.options.warmup_s == warmup_s


def test_a_run_has_the_longer_warm_up_before_its_measurement(servers):
    with serve_api() as server:
        run = labkit.load_test(servers, labkit.http(server.url).get("/ok"), rate=20, duration_s=4)
    assert run.parameters["warmup_s"] == 1
    assert len(server.received) - run.table().requests.item() == pytest.approx(20, abs=4)
