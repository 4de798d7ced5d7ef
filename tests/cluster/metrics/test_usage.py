"""A node's reported CPU and memory usage, checked against known work."""

import sys
import threading
from pathlib import Path

import psutil
import pytest
from fixtures.clusters import server as control

from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError

linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")


@pytest.fixture(scope="module")
def cluster(lab_data):
    assert lab_data
    yield EmbeddedProvider().up(ClusterSpec("usage", replicas=0))
    EmbeddedProvider().down("usage", purge=True)


def test_cpu_time_never_falls_while_backends_come_and_go(cluster: Cluster) -> None:
    """A backend could be counted twice, or not at all, while the postmaster reaps it."""
    server, done = control(cluster), threading.Event()

    def come_and_go() -> None:
        try:
            for ended in range(2000):
                if ended >= 30 and len(readings) > 100:
                    break
                with cluster.node("pg1").connect() as connection:
                    connection.execute("SELECT count(*) FROM generate_series(1, 20000)")
        finally:
            done.set()

    thread = threading.Thread(target=come_and_go)
    readings = [0.0]
    thread.start()
    try:
        while not done.is_set():
            readings.append(server.read_resource_usage().cpu_s or 0.0)
            assert readings[-1] >= readings[-2]
    finally:
        thread.join()
    assert len(readings) > 100


@linux
def test_cpu_time_of_many_new_backends_is_counted_while_they_live(cluster: Cluster) -> None:
    """Each backend uses under two clock ticks. The postmaster's total after they exit is the exact reference."""
    server, node = control(cluster), cluster.primary()
    before = server.read_resource_usage().cpu_s or 0.0
    connections = [node.connect() for _ in range(60)]
    while_open = (server.read_resource_usage().cpu_s or 0.0) - before
    for connection in connections:
        connection.close()
    postmaster = psutil.Process(int(str(server.describe_location()["pid"])))
    wait_until(lambda: len(postmaster.children()) < 60, 10, "backends to end")
    assert while_open >= 0.7 * ((server.read_resource_usage().cpu_s or 0.0) - before) > 0


@linux
def test_shared_memory_is_counted_once_across_backends(cluster: Cluster) -> None:
    server = control(cluster)
    node = cluster.primary()
    sessions = [node.connect() for _ in range(10)]
    table = 40_000_000  # below a quarter of shared_buffers, so that reading keeps all of it there
    try:
        # Before the table is there: afterwards the checkpointer may hold some of its pages already.
        empty = server.read_resource_usage().memory_bytes or 0
        sessions[0].execute("CREATE TABLE filled AS SELECT repeat('x', 1000) AS text FROM generate_series(1, 40000)")
        for session in sessions:
            session.execute("SELECT count(text) FROM filled")
        # Without root, shared memory is only measured periodically.
        wait_until(
            lambda: (server.read_resource_usage().memory_bytes or 0) > empty + table / 4, 10, "the table to be counted"
        )
        every = server.read_resource_usage().memory_bytes or 0
    finally:
        for session in sessions:
            session.close()
    # Ten backends have read the same pages of shared memory: counted each time, that would be ten tables. What the
    # largest process shared before, of the program and its libraries too, is less than three quarters of a table.
    assert every - empty < 3 * table


def test_usage_raises_for_a_stopped_server_and_works_after_a_restart(cluster: Cluster) -> None:
    server = control(cluster)
    first = server.read_resource_usage()
    server.kill()
    with pytest.raises(ClusterError, match=r"pg1: .*not running"):
        server.read_resource_usage()
    server.start()
    cluster.node("pg1")._wait_ready(30)
    assert 0 < (server.read_resource_usage().cpu_s or 0) < (first.cpu_s or 0) + 10
    assert Path(str(server.describe_location()["log"])).exists()
