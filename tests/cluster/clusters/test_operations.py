"""SQL, settings and operations on a cluster from `labkit.up()`."""

import time

import pytest
from fixtures.clusters import insert, rows

import labkit
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError


@pytest.mark.quick
def test_sql_returns_a_frame_of_plain_values(cluster):
    node = cluster.primary()
    found = node.sql("SELECT %s AS name, 0.5 AS rough, (1::int8 << 60)::numeric + 1 AS exact", ["a'b"])
    assert found.name[0] == "a'b"
    assert found.exact[0] == 2**60 + 1
    assert found.rough.dtype == float
    assert list(node.sql("SELECT 1 AS one WHERE 'a' LIKE 'b%'")) == ["one"]
    assert node.sql("SET search_path = pg_catalog; SELECT current_schema AS name").name[0] == "pg_catalog"
    assert node.sql("CHECKPOINT") is None
    with pytest.raises(ClusterError, match="read-only") as refused:
        cluster.replicas()[0].sql("CREATE TABLE t ()")
    assert refused.value.node == "pg2"


@pytest.mark.quick
def test_rows_survive_partition_failover_rejoin_and_switchover(own_cluster):
    cluster = own_cluster
    old, behind, fresh = cluster.nodes
    insert(old)
    cluster.wait_for_catchup()
    cluster.partition(behind)
    insert(old)
    cluster.wait_for_catchup()
    assert cluster.partitioned() == {behind.name}
    assert rows(fresh) == 2
    old.kill()
    assert cluster.failover(old=old, accept_data_loss=True) is fresh
    for node in (old, behind):
        cluster.rejoin(node)
    assert cluster.switchover(old) is old
    cluster.wait_for_catchup()
    assert [rows(node) for node in cluster.nodes] == [2, 2, 2]


@pytest.mark.usefixtures("small_clusters")
def test_injected_network_delay_survives_a_restart_but_not_down_and_up(own_cluster):
    primary, stopped, _ = own_cluster.nodes
    own_cluster.synchronous("ANY", 2)
    stopped.stop()
    own_cluster.delay(stopped, 100)
    stopped.start()
    own_cluster.wait_streaming()
    with primary.connect() as connection:
        connection.execute("CREATE TABLE kept (n int)")
        began = time.monotonic()
        connection.execute("INSERT INTO kept VALUES (1)")
        assert time.monotonic() - began >= 0.2
    labkit.down("own")
    again = labkit.up("own")
    senders = [node.sql("SELECT sender_host, sender_port FROM pg_stat_wal_receiver") for node in again.replicas()]
    assert [tuple(each.iloc[0]) for each in senders] == [primary._replication_address] * 2
    assert primary._peer == (primary.host, primary.port)
    own_cluster.partition(stopped)  # the object from before still works
    wait_until(lambda: again.partitioned() == {stopped.name}, 20, "the partition")


@pytest.mark.parametrize("delay_ms", [-1, float("nan"), "5", None, True])
def test_delay_rejects_negative_and_non_numeric_values(cluster, delay_ms):
    with pytest.raises(BadInput, match="delay_ms"):
        cluster.delay("pg2", delay_ms)
