"""The HTTP service under faults: failed nodes, a full queue, SIGTERM and a killed parent."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import httpx
import psutil
import pytest
from fixtures.clusters import paused, write_wal
from fixtures.http_service import metric, spec_for
from fixtures.loads import DATA
from fixtures.process_state import is_gone

from labkit.clusters.capabilities import Killable
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import ROLE_NAMES, Node
from labkit.clusters.waiting import wait_until
from labkit.loadgen import dataset
from labkit.loadgen.service import RunningService, run_service

RAW = dataset.generate_ids(DATA)
PATHS = [f"/user/get/{uuid.UUID(bytes=RAW[16 * i : 16 * i + 16])}" for i in range(100)]
DEADLINE_S = 20.0  # the deadline of every wait


def connect(service: RunningService, timeout_s: float = 30) -> httpx.Client:
    return httpx.Client(base_url=service.url, trust_env=False, timeout=timeout_s)


@pytest.fixture
def replica(served: Cluster) -> Iterator[Node]:
    """A replica that runs and has caught up again after the test."""
    node = served.replicas()[-1]
    yield node
    node.control.start()
    node._wait_ready(DEADLINE_S)
    served.wait_streaming(DEADLINE_S)


@contextlib.contextmanager
def readers(service: RunningService, number: int = 4) -> Iterator[list[int]]:
    """Run `number` clients that read users in a loop, and yield the growing list of response statuses."""
    statuses: list[int] = []
    done = threading.Event()

    def read() -> None:
        with connect(service) as client:
            while not done.is_set():
                for path in PATHS[:10]:
                    statuses.append(client.get(path).status_code)
                    done.wait(0.01)  # only the statuses matter, not the throughput

    with ThreadPoolExecutor(number) as executor:
        reading = [executor.submit(read) for _ in range(number)]
        try:
            yield statuses
        finally:
            done.set()
        for future in reading:
            future.result()


def wait_for_responses(statuses: list[int], more: int = 40) -> None:
    until = len(statuses) + more
    wait_until(lambda: len(statuses) >= until, DEADLINE_S, f"{more} more responses")


def test_replica_crash_and_restart_fail_no_request(
    served: Cluster, replica: Node, service: RunningService, client: httpx.Client
) -> None:
    assert isinstance(replica.control, Killable)
    states = lambda: client.get("/ready").json()["nodes"]  # noqa: E731
    queries = lambda: metric(client, "labkit_query_seconds_count", node=replica.name)  # noqa: E731
    with readers(service) as statuses:
        wait_for_responses(statuses)
        replica.control.kill()
        wait_until(lambda: states()[replica.name] != "ready", DEADLINE_S, "the service to notice")
        wait_for_responses(statuses)
        without = queries()
        wait_for_responses(statuses)
        assert queries() == without
        replica.control.start()
        wait_until(lambda: states()[replica.name] == "ready", DEADLINE_S, "the service to find it again")
        wait_until(lambda: queries() >= without + 20, DEADLINE_S, "its share of the reads")
    assert set(statuses) == {200}
    assert states() == {node.name: "ready" for node in served.replicas()}


@pytest.mark.before_release
def test_hung_replica_is_excluded_before_its_queries_time_out(served: Cluster, replica: Node) -> None:
    spec = spec_for(served.replicas(), query_timeout_s=3 * DEADLINE_S)
    with run_service(spec) as service, connect(service) as client, readers(service) as statuses:
        wait_for_responses(statuses)
        with paused(replica):
            is_away = lambda: client.get("/ready").json()["nodes"][replica.name] != "ready"  # noqa: E731
            wait_until(is_away, DEADLINE_S, "the service to notice")
            wait_for_responses(statuses)
    assert set(statuses) == {200}


@pytest.mark.before_release
def test_a_replica_that_is_behind_gets_no_reads_until_it_has_caught_up(served: Cluster, replica: Node) -> None:
    spec = spec_for(served.replicas(), max_lag_bytes=100_000)
    with run_service(spec) as service, connect(service) as client, readers(service) as statuses:
        state = lambda: client.get("/ready").json()["nodes"][replica.name]  # noqa: E731
        with replica.session() as connection:
            connection.execute("SELECT pg_wal_replay_pause()")
        try:
            write_wal(served.primary(), 1000)
            wait_until(lambda: state().endswith(" behind"), DEADLINE_S, "the service to notice")
            wait_for_responses(statuses)  # a read that was in flight there is counted when it ends
            before = metric(client, "labkit_query_seconds_count", node=replica.name)
            wait_for_responses(statuses)
            assert metric(client, "labkit_query_seconds_count", node=replica.name) == before
        finally:
            with replica.session() as connection:
                connection.execute("SELECT pg_wal_replay_resume()")
        wait_until(lambda: state() == "ready", DEADLINE_S, "the replica to catch up")
    assert set(statuses) == {200}


@pytest.mark.before_release
def test_service_returns_503_while_no_node_is_up_and_then_recovers(replica: Node) -> None:
    with run_service(spec_for([replica])) as service, connect(service) as client:
        replica.control.stop()
        wait_until(lambda: client.get("/ready").status_code == 503, DEADLINE_S, "the service to notice")
        response = client.get(PATHS[0])
        assert (response.status_code, response.headers["retry-after"]) == (503, "1")
        assert response.json() == {"message": "no node responds"}
        assert client.get("/health").status_code == 200
        replica.control.start()
        wait_until(lambda: client.get(PATHS[0]).status_code == 200, DEADLINE_S, "a response")


@pytest.mark.before_release
def test_a_service_that_starts_without_a_replica_finds_it_later(served: Cluster, replica: Node) -> None:
    spec = spec_for(served.replicas())
    replica.control.stop()
    with run_service(spec) as service, connect(service) as client:
        states = lambda: client.get("/ready").json()["nodes"]  # noqa: E731
        assert [name for name, state in states().items() if state != "ready"] == [replica.name]
        assert client.get(PATHS[0]).status_code == 200
        replica.control.start()
        wait_until(lambda: states()[replica.name] == "ready", DEADLINE_S, "the service to find it")


@pytest.mark.before_release
def test_node_at_its_connection_limit_serves_over_existing_connections(served: Cluster) -> None:
    replica, role = served.replicas()[0], ROLE_NAMES["app"]
    with (
        run_service(spec_for([replica])) as service,
        connect(service) as client,
        served.primary().session() as on_primary,
        replica.session() as session,
    ):
        on_primary.execute(f"ALTER ROLE {role} CONNECTION LIMIT 1")
        try:
            served.wait_for_catchup(DEADLINE_S)
            mine = "SELECT pid FROM pg_stat_activity WHERE usename = %s"
            pids = [pid for (pid,) in session.execute(mine, (role,))]
            session.execute("SELECT pg_terminate_backend(%s)", (pids[0],))
            refusals = lambda: replica.control.log_tail(10_000).count("too many connections")  # noqa: E731
            before = refusals()

            def serves_after_two_refusals() -> bool:
                refused_twice = refusals() >= before + 2
                assert client.get(PATHS[0]).status_code == 200
                assert client.get("/ready").json() == {"nodes": {replica.name: "ready"}}
                return refused_twice

            wait_until(serves_after_two_refusals, DEADLINE_S, "the service to try to reconnect", interval_s=0.05)
        finally:
            on_primary.execute(f"ALTER ROLE {role} CONNECTION LIMIT -1")


@pytest.mark.before_release
def test_full_queue_rejects_new_requests_and_serves_queued_ones(served: Cluster) -> None:
    primary = served.primary()
    with (
        run_service(spec_for([primary], connections=1, max_waiting=1)) as service,
        connect(service) as client,
        primary.connect() as locking,
        ThreadPoolExecutor(2) as executor,
    ):
        locking.execute("BEGIN")
        locking.execute("LOCK TABLE users")
        served_later = [executor.submit(connect(service).get, path) for path in PATHS[:2]]
        wait_until(lambda: metric(client, "labkit_pool_waiting") == 1, DEADLINE_S, "a full queue")
        assert metric(client, "labkit_pool_in_use") == 1
        refused = client.get(PATHS[2])
        locking.execute("COMMIT")
        assert [future.result().status_code for future in served_later] == [200, 200]
    assert (refused.status_code, refused.headers["retry-after"]) == (503, "1")
    assert "queue" in refused.json()["message"]


@pytest.mark.before_release
def test_sigterm_drains_in_flight_requests_and_refuses_new_ones(served: Cluster) -> None:
    primary = served.primary()
    with run_service(spec_for([primary])) as service:
        with primary.connect() as locking, connect(service) as client, ThreadPoolExecutor(1) as executor:
            locking.execute("BEGIN")
            locking.execute("LOCK TABLE users")
            in_flight = executor.submit(connect(service).get, PATHS[0])
            wait_until(lambda: metric(client, "labkit_pool_in_use") == 1, DEADLINE_S, "a request in flight")
            os.kill(service.pid, signal.SIGTERM)

            def refuses() -> bool:
                with contextlib.suppress(httpx.TransportError):
                    httpx.get(f"{service.url}/health", trust_env=False)
                    return False
                return True

            wait_until(refuses, DEADLINE_S, "the service to refuse")
            locking.execute("COMMIT")
            assert in_flight.result().status_code == 200
        assert service.process.wait(DEADLINE_S) == 0


_PARENT = """
import sys, time
from labkit.loadgen.service import ServiceSpec, run_service
with run_service(ServiceSpec.from_json(sys.stdin.readline())) as service:
    print(service.pid, flush=True)
    time.sleep(600)
"""


@pytest.mark.before_release
def test_service_exits_when_its_parent_is_killed(served: Cluster) -> None:
    parent = subprocess.Popen([sys.executable, "-c", _PARENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert parent.stdin is not None
    assert parent.stdout is not None
    parent.stdin.write(f"{spec_for(served.replicas()).as_json()}\n")
    parent.stdin.flush()
    service = psutil.Process(int(parent.stdout.readline()))
    parent.kill()
    parent.communicate()
    wait_until(lambda: is_gone(service), DEADLINE_S, "the service to end")
