"""Failover, switchover and rejoin of a cluster with cascaded and delayed replicas."""

import pytest

from labkit.clusters import fault_injection, sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import sync_replication
from labkit.clusters.waiting import wait_until
from labkit.failover import Refused, cascades, rejoining

pytestmark = pytest.mark.usefixtures("small_clusters", "short_frozen_logins")


@pytest.fixture
def chain(make_cluster) -> Cluster:
    """Return the cascade pg1 -> pg2 -> pg3 -> pg4."""
    cluster = make_cluster(replicas=3)
    pg1, pg2, pg3, pg4 = cluster.nodes
    pg1.sql("CREATE TABLE notes (id serial)")
    cluster.wait_for_catchup()
    pg3.repoint(pg2)
    pg4.repoint(pg3)
    with pg1.session() as connection:
        sql.drop_slot(connection, "pg3")
        sql.drop_slot(connection, "pg4")
    return cluster


def commit(node: Node) -> None:
    with node.session() as connection:
        sql.query_with_timeout(connection, b"INSERT INTO notes DEFAULT VALUES RETURNING id", 30.0)


def check_topology(cluster: Cluster, **upstreams: str) -> None:
    """Check that a commit completes and reaches these replicas by this route, and that they have the only slots."""
    commit(primary := cluster.primary())
    cluster.wait_for_catchup(30)
    slots = set()
    for node in (primary, *cluster.replicas()):
        with node.session() as connection:
            slots |= {(slot, node.name) for slot in sql.list_physical_slots(connection)}
            if node is not primary:
                assert sql.read_upstream_address(connection) in cluster.node(upstreams[node.name])._addresses
                assert len(node.sql("TABLE notes")) == len(primary.sql("TABLE notes"))
    assert slots == set(upstreams.items())


def read_sync_setting(node: Node) -> str:
    with node.session() as connection:
        return str(sync_replication.read_sync_setting(connection))


def test_switchovers_keep_healthy_upstreams_and_make_no_cycle(chain):
    chain.switchover("pg2")
    check_topology(chain, pg1="pg2", pg3="pg2", pg4="pg3")
    chain.switchover("pg1")
    check_topology(chain, pg2="pg1", pg3="pg1", pg4="pg3")
    chain.node("pg3").repoint(chain.node("pg2"))
    chain.switchover("pg4")
    check_topology(chain, pg1="pg4", pg2="pg4", pg3="pg2")


def test_rejoin_keeps_a_cascade_and_the_slots_of_downstream_replicas(chain):
    pg1, _, pg3, _ = chain.nodes
    pg3.kill()
    chain.rejoin(pg3)
    check_topology(chain, pg2="pg1", pg3="pg2", pg4="pg3")
    rejoining.rejoin(chain, pg3, pg1)
    check_topology(chain, pg2="pg1", pg3="pg1", pg4="pg3")


def test_rejoin_rewinds_a_cascaded_replica_that_was_ahead_of_the_new_primary(chain):
    pg1, pg2, pg3, pg4 = chain.nodes
    pg4.repoint(pg1)
    fault_injection.stop_wal_receiver(pg4)
    commit(pg1)
    wait_until(lambda: len(pg3.sql("TABLE notes")), 30, "the commit to reach pg3")
    for node in (pg1, pg2, pg3):
        node.kill()
    chain.failover(accept_data_loss=True)
    chain.rejoin(pg2)
    chain.rejoin(pg3)
    check_topology(chain, pg2="pg4", pg3="pg4")


def test_failover_moves_only_the_replica_whose_upstream_is_down(chain):
    pg1, _, pg3, _ = chain.nodes
    chain.wait_for_catchup()
    pg3.kill()
    pg1.kill()
    chain.failover()
    pg3.start()
    check_topology(chain, pg3="pg2", pg4="pg2")


def test_failover_gives_the_new_primary_enough_direct_standbys(chain, caplog):
    pg1, pg2, pg3, _ = chain.nodes
    pg3.repoint(pg1)
    pg1.configure({"synchronous_standby_names": "ANY 2 (pg2, pg3, pg4)", "synchronous_commit": "on"})
    commit(pg1)
    chain.wait_for_catchup()
    pg1.kill()
    assert chain.failover(pg2) is pg2
    assert (chain.lost_commits, read_sync_setting(pg2)) == (0, "ANY 2")
    check_topology(chain, pg3="pg2", pg4="pg2")
    assert "pg4" in caplog.text


def test_commits_that_a_replica_acknowledged_before_it_was_cascaded_are_not_lost(chain):
    pg1, pg2, pg3, pg4 = chain.nodes
    pg3.repoint(pg1)
    chain.synchronous("ANY", 1)
    fault_injection.stop_wal_receiver(pg2)
    pg4.stop()
    commit(pg1)  # only pg3 acknowledges it
    with pg3.session() as connection, pg2.session() as source:
        pg3._repoint_without_waiting(pg2, connection, source)
    pg3.stop()
    pg1.kill()
    pg4.start()
    with pytest.raises(Refused):
        chain.failover()
    assert cascades.read_upstream(chain, pg4)[0] is pg3
    pg3.start()
    assert len(chain.failover().sql("TABLE notes")) == 1
    assert chain.lost_commits == 0


def test_refused_failover_restores_the_upstream_of_a_cascaded_replica(chain):
    pg1, pg2, pg3, _ = chain.nodes
    chain.synchronous("ANY", 1)
    fault_injection.stop_wal_receiver(pg3)
    commit(pg1)
    pg2.control.pause()
    with pg3.session() as connection:
        pg3._repoint_without_waiting(pg2, connection)
    pg1.kill()
    with pytest.raises(Refused):
        chain.failover(old=pg1)
    pg2.control.resume()
    pg1.start()
    check_topology(chain, pg2="pg1", pg3="pg2", pg4="pg3")


def test_delayed_replica_does_not_block_a_switchover(own_cluster):
    pg1, pg2, pg3 = own_cluster.nodes
    own_cluster.synchronous("ANY", 1)
    pg3.configure({"recovery_min_apply_delay": "1h"})
    pg1.sql("CREATE TABLE notes (id serial)")
    assert own_cluster.switchover() is pg2
    commit(pg2)
    assert read_sync_setting(pg2) == "ANY 1"
    assert pg3.settings(["recovery_min_apply_delay"])["recovery_min_apply_delay"] != "0"
    pg3.configure({"recovery_min_apply_delay": None})
    check_topology(own_cluster, pg1="pg2", pg3="pg2")
