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
from labkit.clusters.replication import replay_blockers, topology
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


def test_the_first_partition_holds_for_a_frozen_replica(temporary: TemporaryCluster) -> None:
    primary, frozen, other = temporary.nodes
    frozen.freeze()
    temporary.partition(frozen)
    written = write_order(primary, received_by=other)
    frozen.resume()
    assert frozen.lsn().received < written
    temporary.heal()
    temporary.wait_for_catchup()
    assert count_orders(frozen) == 1


@pytest.mark.parametrize(("blocker", "released"), [("pause", 0), ("configure", 0), ("ALTER SYSTEM", 1)])
def test_faults_reach_a_replica_that_holds_wal_back(temporary: TemporaryCluster, blocker: str, released: int) -> None:
    primary, blocked, last = temporary.nodes
    last.repoint(blocked)
    hold_orders_back(primary, blocked, blocker)
    temporary.partition(blocked)
    primary.sql(ORDER)
    assert blocked.lsn().received < primary.lsn().flushed
    temporary.heal()
    write_order(primary, received_by=blocked)

    temporary.synchronous("ANY", 1)
    temporary.delay(blocked, 100)
    start = time.monotonic()
    primary.sql(ORDER)
    assert time.monotonic() - start >= 0.2
    assert [read_source(blocked), read_source(last)] == [get_url_address(primary), get_url_address(blocked)]
    assert count_orders(blocked) == released


def test_a_fault_elsewhere_leaves_a_delayed_replica_alone(temporary: TemporaryCluster) -> None:
    primary, blocked, other = temporary.nodes
    hold_orders_back(primary, blocked, "ALTER SYSTEM")
    temporary.partition(other)
    temporary.heal()
    write_order(primary, received_by=blocked)
    assert count_orders(blocked) == 0


@pytest.mark.parametrize(
    ("blocker", "timeout"), [("pause", "wal_sender_timeout"), ("configure", "wal_receiver_timeout")]
)
def test_heal_reconnects_a_blocked_replica_after_a_timeout(
    temporary: TemporaryCluster, blocker: str, timeout: str, caplog: pytest.LogCaptureFixture
) -> None:
    primary, blocked, _ = temporary.nodes
    hold_orders_back(primary, blocked, blocker)
    temporary.partition(blocked)
    primary.sql(ORDER)
    node = primary if timeout == "wal_sender_timeout" else blocked
    node.configure({timeout: "100ms"})
    senders = "SELECT pid FROM pg_stat_replication WHERE application_name = 'pg2'"
    wait_until(lambda: primary.sql(senders).empty or read_source(blocked) is None, 20, "the timeout")
    node.configure({timeout: None})
    temporary.heal()
    write_order(primary, received_by=blocked)
    assert count_orders(blocked) == 2  # those that it had received before the partition
    assert "pg2 replayed" in caplog.text


def test_delay_is_refused_during_a_recovery_conflict(temporary: TemporaryCluster) -> None:
    primary, replica, _ = temporary.nodes
    with replica.connect() as reader, reader.transaction():
        reader.execute("TABLE orders")
        primary.sql("TRUNCATE orders")
        wait_for_blocked_replay(replica)
        with pytest.raises(labkit.ClusterError, match=f"cannot be delayed.*session {reader.info.backend_pid}"):
            temporary.delay(replica, 1)


def test_snapshot_and_reset_keep_replay_paused_or_delayed() -> None:
    with folder_for_servers(in_memory()) as folder, data_in(folder), labkit.cluster() as cluster:
        primary, paused, delayed = cluster.nodes
        primary.sql("CREATE TABLE orders (n int)")
        cluster.wait_for_catchup()
        paused.sql("SELECT pg_wal_replay_pause()")
        hold_orders_back(primary, delayed, "configure")
        for restart in (cluster.snapshot, cluster.reset):
            restart()
            for replica in (paused, delayed):
                write_order(primary, received_by=replica)
                wait_for_blocked_replay(replica)
                assert count_orders(replica) <= 2
        assert read_source(delayed) == get_url_address(primary)


def write_order(primary: Node, received_by: Node) -> int:
    primary.sql(ORDER)
    written = primary.lsn().flushed
    wait_until(lambda: received_by.lsn().received >= written, 20, "the WAL to arrive")
    return written


def hold_orders_back(primary: Node, replica: Node, blocker: str) -> None:
    """Block the replay of an idle replica, and let it receive two orders."""
    wait_until(lambda: replica.lsn().replayed >= primary.lsn().flushed, 20, "replay")
    if blocker == "pause":
        replica.sql("SELECT pg_wal_replay_pause()")
        wait_for_blocked_replay(replica)
    elif blocker == "configure":
        replica.configure({"recovery_min_apply_delay": "1h"})
    else:
        replica.sql("ALTER SYSTEM SET recovery_min_apply_delay = '1h'")
        replica.reload()
    assert count_orders(replica) == 0
    for _ in range(2):
        write_order(primary, received_by=replica)
        wait_for_blocked_replay(replica)


def wait_for_blocked_replay(replica: Node) -> None:
    with replica.session() as connection:
        wait_until(lambda: replay_blockers.is_replay_blocked(connection), 20, "replay to stop")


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


@pytest.mark.before_release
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
