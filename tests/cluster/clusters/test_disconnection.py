"""`Node.disconnect` and `Node.reconnect`, alone and with failovers."""

from unittest import mock

import pytest

import labkit
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.cli.cluster_status import read_cluster_status
from labkit.clusters.operation_events import listen_for_operations
from labkit.clusters.replication import disconnection, sync_replication
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, Declined
from labkit.failover import Refused


def list_slots(node):
    return sorted(node.sql("SELECT slot_name FROM pg_replication_slots").slot_name)


def count_rows(node):
    return len(node.sql("SELECT n FROM marks"))


def prepare(cluster):
    """Give a cluster an empty table, and let pg2 use a slot and pg3 none."""
    pg1, _, pg3 = cluster.nodes
    pg3.configure({"primary_slot_name": None})
    drop = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = 'pg3' AND NOT active"
    wait_until(lambda: len(pg1.sql(drop)), 30, "the slot to be dropped")
    pg1.sql("CREATE TABLE marks (n int)")
    cluster.wait_for_catchup()
    return cluster


@pytest.fixture
def own_trio(small_clusters, make_cluster):
    del small_clusters
    return prepare(make_cluster())


@pytest.fixture(scope="module")
def shared_trio(module_cluster):
    return prepare(module_cluster)


@pytest.fixture
def trio(shared_trio):
    """Return the module's cluster with an empty table. Each test leaves pg1 the primary, and its replicas connected."""
    shared_trio.wait_streaming()
    shared_trio.primary().sql("DELETE FROM marks")
    shared_trio.wait_for_catchup()
    return shared_trio


def test_replicas_miss_rows_and_get_them_after_checkpoints(trio):
    pg1, pg2, pg3 = trio.nodes
    pg1.configure({"wal_keep_size": 0})
    operations = []
    with listen_for_operations(trio.nodes, lambda operation, _: operations.append(operation.describe())):
        pg2.reconnect()
        for replica in (pg2, pg3, pg3):
            replica.disconnect()
        pg1.sql("INSERT INTO marks VALUES (1)")
        trio.wait_for_catchup()
        assert count_rows(pg2) == count_rows(pg3) == 0
        assert ".node('pg3').reconnect()" in read_cluster_status(trio)["problem"]
        assert labkit.load_test(trio, "SELECT n FROM marks", on=pg2, vus=1, duration_s=1).table().errors.sum() == 0
        labkit.up(trio.name).node("pg2").reconnect()
        for _ in range(3):
            pg1.sql("CHECKPOINT; SELECT pg_switch_wal()")
        pg3.reconnect()
    trio.wait_for_catchup()
    assert count_rows(pg2) == count_rows(pg3) == 1
    assert operations == ["disconnect pg2", "disconnect pg3", "reconnect pg2", "reconnect pg3"]
    assert list_slots(pg1) == ["pg2"]
    assert [node.settings(["primary_slot_name"])["primary_slot_name"] for node in (pg2, pg3)] == ["pg2", ""]
    pg1.configure({"wal_keep_size": None})


def test_repeated_reconnect_finishes_an_interrupted_one(trio):
    pg1, pg2, pg3 = trio.nodes
    steps = ["restore_slot_setting", "sql.reload_configuration", "wait_until", "_wait_for_missed_wal", "sql.drop_slot"]
    for replica, step in [(pg2, "wait_until"), *((pg3, step) for step in steps)]:
        replica.disconnect()
        pg1.sql("INSERT INTO marks VALUES (1)")
        missed_lsn = pg1.lsn().flushed
        interrupt = mock.patch(f"labkit.clusters.replication.disconnection.{step}", side_effect=KeyboardInterrupt)
        with interrupt, pytest.raises(KeyboardInterrupt):
            replica.reconnect()
        replica.reconnect()
        assert replica.lsn().highest_lsn >= missed_lsn, step
        assert list_slots(pg1) == ["pg2"], step


def test_slot_on_a_dead_primary_is_dropped_when_it_returns(trio):
    pg1, _, pg3 = trio.nodes
    pg3.disconnect()
    pg1.sql("INSERT INTO marks VALUES (1)")
    pg1.kill()
    assert len(disconnection.describe_leftovers(trio.nodes)) == 1
    pg3.reconnect()
    pg1.start()
    assert list_slots(pg1) == ["pg2"]

    pg1.sql("SELECT pg_create_physical_replication_slot(%s)", [disconnection.format_held_slot_name("Db-Replica.1" * 9)])
    (advice,) = disconnection.describe_leftovers(trio.nodes)
    pg1.sql(advice.split('"')[1])
    assert not disconnection.describe_leftovers(trio.nodes)


def test_refusals_change_nothing(trio):
    pg1, _, pg3 = trio.nodes
    numbers = "generate_series(2, current_setting('max_replication_slots')::int) AS n"
    pg1.sql(f"SELECT pg_create_physical_replication_slot('s' || n) FROM {numbers}")
    for node, cause in ((pg1, "a primary"), (pg3, "max_replication_slots")):
        with pytest.raises(Declined, match=cause):
            node.disconnect()
    assert not disconnection.describe_leftovers(trio.nodes)
    pg1.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name LIKE 's%'")


def test_paused_replica_stops_receiving_and_rejoin_reconnects_it(trio):
    pg1, pg2, _ = trio.nodes
    pg2.sql("SELECT pg_wal_replay_pause()")
    pg1.sql("INSERT INTO marks VALUES (1)")
    pg2.disconnect()
    assert pg2.sql("SELECT pid FROM pg_stat_wal_receiver WHERE slot_name = 'pg2'").empty
    pg2.sql("SELECT pg_wal_replay_resume()")
    assert "rewind" not in trio.rejoin(pg2)
    assert not disconnection.describe_leftovers(trio.nodes)


@pytest.mark.parametrize(("mode", "fault"), [("async", "pause"), ("ANY 1", "kill")])
def test_failover_reconnects_and_loses_rows_only_without_a_quorum(own_trio, mode, fault):
    pg1, pg2, pg3 = own_trio.nodes
    own_trio.synchronous(mode)
    is_async = mode == "async"
    for replica in (pg2, pg3) if is_async else (pg3,):
        replica.disconnect()
    pg1.sql("INSERT INTO marks VALUES (1)")
    pg1.inject(fault)
    if not is_async:
        with pytest.raises(Refused):
            own_trio.failover(pg3)
        assert disconnection.is_disconnected(pg3)
    new = own_trio.failover(accept_data_loss=is_async)
    own_trio.wait_for_catchup()
    assert count_rows(pg2) == count_rows(pg3) == (0 if is_async else 1)
    assert bool(own_trio.lost_commits) == is_async
    assert new.settings(["primary_slot_name"]) == {"primary_slot_name": ""}
    pg1.start()
    assert not disconnection.describe_leftovers(own_trio.nodes)


def test_repoint_and_switchover_reconnect_without_loss(own_trio):
    pg1, pg2, pg3 = own_trio.nodes
    pg3.disconnect()
    pg3.repoint(pg2)
    assert list_slots(pg1) == ["pg2"]
    pg2.disconnect()
    pg1.sql("INSERT INTO marks VALUES (1)")
    assert count_rows(own_trio.switchover(pg2)) == 1
    assert not disconnection.describe_leftovers(own_trio.nodes)


def test_synchronous_does_not_advise_starting_a_running_replica(trio):
    pg3 = trio.node("pg3")

    def check_advice(advice):
        with pytest.raises(BadInput, match=advice) as refusal:
            trio.synchronous("ANY", 2)
        assert "start" not in str(refusal.value)

    pg3.disconnect()
    check_advice("reconnect pg3")
    assert trio.synchronous("ANY", 1) == {"pg2": "quorum", "pg3": "async"}
    pg3.reconnect()
    with pytest.raises(BadInput, match="pg3 runs but does not stream"):
        sync_replication.check_enough_replicas(SyncReplicationSetting("ANY", 2), trio.replicas(), ["pg2"])
    pg3.freeze()
    check_advice("resume pg3")
    pg3.resume()
    trio.synchronous("off")
