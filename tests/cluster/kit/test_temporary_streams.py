"""Replicas of a temporary cluster stream directly until the first delay or partition, and again after a reset."""

import socket
import struct
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest
from fixtures.clusters import data_in, folder_for_servers, in_memory
from psycopg.conninfo import conninfo_to_dict

import labkit
from labkit import Node, TemporaryCluster
from labkit.clusters import sql
from labkit.clusters.replication import topology
from labkit.clusters.waiting import wait_until

ORDER = "INSERT INTO orders VALUES (1)"
POSTGRES_15 = Path("/usr/lib/postgresql/15/bin")
CLEARTEXT_PASSWORD_REQUEST = b"R" + struct.pack("!ii", 8, 3)


@pytest.fixture(scope="module")
def temporary_for_module() -> Iterator[TemporaryCluster]:
    with folder_for_servers(in_memory()) as folder, data_in(folder), labkit.cluster() as made:
        made.primary().sql("CREATE TABLE orders (n int)")
        made.snapshot()
        yield made


@pytest.fixture
def temporary(temporary_for_module: TemporaryCluster) -> TemporaryCluster:
    temporary_for_module.reset()
    return temporary_for_module


def read_source(replica: Node) -> tuple[str, int] | None:
    with replica.session() as connection:
        return sql.read_upstream_address(connection)


def read_sources(cluster: TemporaryCluster) -> set[tuple[str, int] | None]:
    return {read_source(replica) for replica in cluster.replicas()}


def get_own_address(node: Node) -> tuple[str, int]:
    return node.host, node.port


def get_url_address(node: Node) -> tuple[str, int]:
    keywords = conninfo_to_dict(node.url)
    return str(keywords["host"]), int(str(keywords["port"]))


def count_orders(node: Node) -> int:
    return len(node.sql("TABLE orders"))


def test_streams_use_the_relay_only_from_the_first_fault_to_the_next_reset() -> None:
    with folder_for_servers(in_memory()) as folder, data_in(folder), labkit.cluster(replicas=1) as cluster:
        primary = cluster.primary()
        own, relay = get_own_address(primary), get_url_address(primary)
        assert own != relay
        assert topology.find_upstream(primary.url, cluster.nodes) is primary
        assert read_sources(cluster) == {own}
        with psycopg.connect(cluster.url) as by_cluster, psycopg.connect(primary.url) as by_node:
            cluster.delay("pg2", 0)
            assert read_sources(cluster) == {relay}
            for connection in (by_cluster, by_node):
                connection.execute("SELECT 1")  # the switch closes no client's connection
        cluster.snapshot()
        assert read_sources(cluster) == {relay}
        for _ in range(2):
            cluster.reset()
            assert (read_sources(cluster), get_url_address(primary)) == ({own}, relay)
            cluster.delay("pg2", 1)
            assert read_sources(cluster) == {relay}


def test_failover_and_rejoin_keep_the_streams_direct_and_a_later_partition_holds(temporary: TemporaryCluster) -> None:
    old = temporary.primary()
    old.kill()
    new = temporary.failover(accept_data_loss=True)
    temporary.rejoin(old)
    assert read_sources(temporary) == {get_own_address(new)}
    temporary.partition(old)
    new.sql(ORDER)
    temporary.wait_for_catchup()
    assert sorted(map(count_orders, temporary.replicas())) == [0, 1]


def test_a_cascade_keeps_its_shape_when_the_streams_switch(temporary: TemporaryCluster) -> None:
    primary, middle, last = temporary.nodes
    last.repoint(middle)
    assert read_source(last) == get_own_address(middle)
    temporary.delay(last, 1)
    assert [read_source(middle), read_source(last)] == [get_url_address(primary), get_url_address(middle)]


def test_synchronous_commits_continue_while_the_streams_switch(temporary: TemporaryCluster) -> None:
    def write_until_stopped() -> int:
        with temporary.primary().connect() as connection:
            commits, deadline = 0, time.monotonic() + 60
            while not stop.is_set() and time.monotonic() < deadline:
                connection.execute(ORDER)
                commits += 1
        return commits

    temporary.synchronous("ANY", 1, "remote_apply")
    stop, replica = threading.Event(), temporary.node("pg3")
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write_until_stopped)
        try:
            wait_until(lambda: count_orders(replica), 20, "the first commit")
            temporary.partition("pg2")
            before = count_orders(replica)
            wait_until(lambda: count_orders(replica) > before + 1, 20, "further commits")
        finally:
            stop.set()
    assert count_orders(replica) == writer.result() > count_orders(temporary.node("pg2"))


@pytest.mark.parametrize("obstacle", ["frozen", "paused", "apply delay"])
def test_the_first_partition_holds_for_a_replica_that_cannot_switch(temporary: TemporaryCluster, obstacle: str) -> None:
    primary, blocked, other = temporary.nodes
    if obstacle == "frozen":
        blocked.freeze()
    else:
        block_replay(primary, blocked, obstacle)
    temporary.partition(blocked)
    assert list(primary.sql("TABLE pg_stat_replication").application_name) == [other.name]
    primary.sql(ORDER)
    written = primary.lsn().flushed
    wait_until(lambda: other.lsn().received >= written, 20, "the WAL to arrive")
    if obstacle == "frozen":
        blocked.resume()
    assert blocked.lsn().received < written

    blocked.configure({"recovery_min_apply_delay": "0"})
    blocked.sql("SELECT pg_wal_replay_resume()")
    temporary.heal()
    temporary.wait_for_catchup()
    assert count_orders(blocked) == count_orders(primary)


def test_a_paused_replica_still_acknowledges_commits_after_other_faults(
    temporary: TemporaryCluster, caplog: pytest.LogCaptureFixture
) -> None:
    primary, paused, other = temporary.nodes
    temporary.synchronous("ANY", 1)
    block_replay(primary, paused, "paused")
    temporary.partition(other)
    temporary.delay(paused, 1)
    assert "pg2 streams without the delay" in caplog.text
    assert read_source(paused) == get_own_address(primary)
    primary.sql(ORDER)
    paused.sql("SELECT pg_wal_replay_resume()")
    wait_until(lambda: read_source(paused) == get_url_address(primary), 20, "the switch")


def block_replay(primary: Node, replica: Node, obstacle: str) -> None:
    if obstacle == "paused":
        replica.sql("SELECT pg_wal_replay_pause()")
    else:
        replica.configure({"recovery_min_apply_delay": "1h"})

    def is_blocked() -> bool:
        primary.sql(ORDER)
        [event] = replica.sql("SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'").wait_event
        return event in ("RecoveryPause", "RecoveryApplyDelay")

    wait_until(is_blocked, 20, "replay to stop")


def test_a_replica_sends_no_password_to_a_program_on_the_port_of_its_dead_primary(temporary: TemporaryCluster) -> None:
    primary = temporary.primary()
    primary.kill()
    with socket.create_server(get_own_address(primary)) as listener:
        listener.settimeout(20)
        with listener.accept()[0] as connection:
            connection.settimeout(20)
            assert b"labkit_replication" in connection.recv(1000)
            connection.sendall(CLEARTEXT_PASSWORD_REQUEST)
            assert connection.recv(1000) == b""


@pytest.mark.skipif(not (POSTGRES_15 / "initdb").exists(), reason="no PostgreSQL 15")
@pytest.mark.parametrize("has_socket", [True, False])
def test_postgres_15_streams_through_the_socket_or_else_the_relay(
    has_socket: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LABKIT_PG_BIN", str(POSTGRES_15))
    with folder_for_servers(in_memory()) as folder:
        data = folder if has_socket else folder / ("long" * 20)
        data.mkdir(exist_ok=True)
        with data_in(data), labkit.cluster(replicas=1) as cluster:
            primary = cluster.primary()
            safe = (str(primary.data_directory.parent), primary.port) if has_socket else get_url_address(primary)
            assert read_sources(cluster) == {safe}
            cluster.delay("pg2", 1)
            assert read_sources(cluster) == {get_url_address(primary)}
            cluster.snapshot()
            cluster.reset()
            assert read_sources(cluster) == {safe}
