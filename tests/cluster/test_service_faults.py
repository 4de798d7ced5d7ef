"""The HTTP service while something is wrong: with a node, with its queue, with a client, with whoever started it."""

from __future__ import annotations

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
from fix_cluster import paused, write_wal
from fix_load import DATA
from fix_service import metric, spec_for

from labkit.clusters.capabilities import Killable
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import USERS, Node
from labkit.clusters.waiting import wait_until
from labkit.loadgen import dataset
from labkit.loadgen.service import Service, run_service

RAW = dataset.generate_ids(DATA)
PATHS = [f"/user/get/{uuid.UUID(bytes=RAW[16 * i : 16 * i + 16])}" for i in range(100)]
ANSWER_S = 20.0  # the deadline of every wait


def connect(service: Service, timeout_s: float = 30) -> httpx.Client:
    return httpx.Client(base_url=service.url, trust_env=False, timeout=timeout_s)


@pytest.fixture
def replica(served: Cluster) -> Iterator[Node]:
    """A replica that runs and has caught up again after the test."""
    node = served.replicas()[-1]
    yield node
    node.control.start()
    node.wait_ready(ANSWER_S)
    served.wait_streaming(ANSWER_S)


@contextlib.contextmanager
def readers(service: Service, number: int = 4) -> Iterator[list[int]]:
    """So many clients that read users one after the other; the statuses of their answers."""
    statuses: list[int] = []
    done = threading.Event()

    def read() -> None:
        with connect(service) as client:
            while not done.is_set():
                for path in PATHS[:10]:
                    statuses.append(client.get(path).status_code)
                    done.wait(0.01)  # answers are what is looked at, and not how many there are

    with ThreadPoolExecutor(number) as executor:
        reading = [executor.submit(read) for _ in range(number)]
        try:
            yield statuses
        finally:
            done.set()
        for future in reading:
            future.result()


def answers_more(statuses: list[int], more: int = 40) -> None:
    until = len(statuses) + more
    wait_until(lambda: len(statuses) >= until, ANSWER_S, f"{more} more answers")


def test_a_replica_dies_and_comes_back_without_a_failed_answer(
    served: Cluster, replica: Node, service: Service, client: httpx.Client
) -> None:
    assert isinstance(replica.control, Killable)
    states = lambda: client.get("/ready").json()["nodes"]  # noqa: E731
    queries = lambda: metric(client, "labkit_query_seconds_count", node=replica.name)  # noqa: E731
    with readers(service) as statuses:
        answers_more(statuses)
        replica.control.kill()
        wait_until(lambda: states()[replica.name] != "ready", ANSWER_S, "the service to notice")
        answers_more(statuses)
        without = queries()
        answers_more(statuses)
        assert queries() == without
        replica.control.start()
        wait_until(lambda: states()[replica.name] == "ready", ANSWER_S, "the service to find it again")
        wait_until(lambda: queries() >= without + 20, ANSWER_S, "its share of the reads")
    assert set(statuses) == {200}
    assert states() == {node.name: "ready" for node in served.replicas()}


def test_a_replica_that_hangs_is_left_before_its_queries_time_out_and_fails_none(
    served: Cluster, replica: Node
) -> None:
    spec = spec_for(served.replicas(), query_timeout_s=3 * ANSWER_S)
    with run_service(spec) as service, connect(service) as client, readers(service) as statuses:
        answers_more(statuses)
        with paused(replica):
            is_away = lambda: client.get("/ready").json()["nodes"][replica.name] != "ready"  # noqa: E731
            wait_until(is_away, ANSWER_S, "the service to notice")
            answers_more(statuses)
    assert set(statuses) == {200}


def test_a_replica_that_is_behind_gets_no_reads_until_it_has_caught_up(served: Cluster, replica: Node) -> None:
    spec = spec_for(served.replicas(), max_lag_bytes=100_000)
    with run_service(spec) as service, connect(service) as client, readers(service) as statuses:
        state = lambda: client.get("/ready").json()["nodes"][replica.name]  # noqa: E731
        with replica.session() as connection:
            connection.execute("SELECT pg_wal_replay_pause()")
        try:
            write_wal(served.primary(), 1000)
            wait_until(lambda: state().endswith(" behind"), ANSWER_S, "the service to notice")
            answers_more(statuses)  # a read that was under way there is counted when it ends
            before = metric(client, "labkit_query_seconds_count", node=replica.name)
            answers_more(statuses)
            assert metric(client, "labkit_query_seconds_count", node=replica.name) == before
        finally:
            with replica.session() as connection:
                connection.execute("SELECT pg_wal_replay_resume()")
        wait_until(lambda: state() == "ready", ANSWER_S, "the replica to catch up")
    assert set(statuses) == {200}


def test_no_node_answers_and_then_one_does(replica: Node) -> None:
    with run_service(spec_for([replica])) as service, connect(service) as client:
        replica.control.stop()
        wait_until(lambda: client.get("/ready").status_code == 503, ANSWER_S, "the service to notice")
        answer = client.get(PATHS[0])
        assert (answer.status_code, answer.headers["retry-after"]) == (503, "1")
        assert answer.json() == {"message": "no node answers"}
        assert client.get("/health").status_code == 200
        replica.control.start()
        wait_until(lambda: client.get(PATHS[0]).status_code == 200, ANSWER_S, "an answer")


def test_a_service_that_starts_without_a_replica_finds_it_later(served: Cluster, replica: Node) -> None:
    spec = spec_for(served.replicas())
    replica.control.stop()
    with run_service(spec) as service, connect(service) as client:
        states = lambda: client.get("/ready").json()["nodes"]  # noqa: E731
        assert [name for name, state in states().items() if state != "ready"] == [replica.name]
        assert client.get(PATHS[0]).status_code == 200
        replica.control.start()
        wait_until(lambda: states()[replica.name] == "ready", ANSWER_S, "the service to find it")


def test_a_node_that_takes_no_more_connections_serves_with_those_there_are(served: Cluster) -> None:
    replica, role = served.replicas()[0], USERS["app"]
    with (
        run_service(spec_for([replica])) as service,
        connect(service) as client,
        served.primary().session() as on_primary,
        replica.session() as session,
    ):
        on_primary.execute(f"ALTER ROLE {role} CONNECTION LIMIT 1")
        try:
            served.wait_for_catchup(ANSWER_S)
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

            wait_until(serves_after_two_refusals, ANSWER_S, "the service to try to reconnect", interval_s=0.05)
        finally:
            on_primary.execute(f"ALTER ROLE {role} CONNECTION LIMIT -1")


def test_a_full_queue_is_refused_at_once_and_those_in_it_are_served(served: Cluster) -> None:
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
        wait_until(lambda: metric(client, "labkit_pool_waiting") == 1, ANSWER_S, "a full queue")
        assert metric(client, "labkit_pool_in_use") == 1
        refused = client.get(PATHS[2])
        locking.execute("COMMIT")
        assert [future.result().status_code for future in served_later] == [200, 200]
    assert (refused.status_code, refused.headers["retry-after"]) == (503, "1")
    assert "1 requests wait" in refused.json()["message"]


def test_sigterm_lets_requests_end_and_takes_no_more(served: Cluster) -> None:
    primary = served.primary()
    with run_service(spec_for([primary])) as service:
        with primary.connect() as locking, connect(service) as client, ThreadPoolExecutor(1) as executor:
            locking.execute("BEGIN")
            locking.execute("LOCK TABLE users")
            under_way = executor.submit(connect(service).get, PATHS[0])
            wait_until(lambda: metric(client, "labkit_pool_in_use") == 1, ANSWER_S, "a request under way")
            os.kill(service.pid, signal.SIGTERM)

            def refuses() -> bool:
                with contextlib.suppress(httpx.TransportError):
                    httpx.get(f"{service.url}/health", trust_env=False)
                    return False
                return True

            wait_until(refuses, ANSWER_S, "the service to refuse")
            locking.execute("COMMIT")
            assert under_way.result().status_code == 200
        assert service.process.wait(ANSWER_S) == 0


_PARENT = """
import sys, time
from labkit.loadgen.service import ServiceSpec, run_service as running
with running(ServiceSpec.from_json(sys.stdin.readline())) as service:
    print(service.pid, flush=True)
    time.sleep(600)
"""


def test_the_service_ends_with_a_parent_that_is_killed(served: Cluster) -> None:
    parent = subprocess.Popen([sys.executable, "-c", _PARENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert parent.stdin is not None
    assert parent.stdout is not None
    parent.stdin.write(f"{spec_for(served.replicas()).as_json()}\n")
    parent.stdin.flush()
    service = psutil.Process(int(parent.stdout.readline()))
    parent.kill()
    parent.communicate()
    gone = lambda: not service.is_running() or service.status() == psutil.STATUS_ZOMBIE  # noqa: E731
    wait_until(gone, ANSWER_S, "the service to end")
