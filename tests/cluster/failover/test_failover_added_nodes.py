"""Failover, switchover and rejoin beside added nodes, and beside other standbys that can acknowledge commits."""

import json
import subprocess
from pathlib import Path

import pytest
from fixtures.command_line import on_own

from labkit.clusters import fault_injection, sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.failover import FailoverSteps, Refused, offline_state

TABLE = "CREATE TABLE notes (id serial PRIMARY KEY)"


@pytest.fixture
def pair(make_configured_cluster) -> Cluster:
    cluster = make_configured_cluster(replicas=1, settings={"wal_level": "logical"})
    cluster.primary().sql(TABLE)
    cluster.synchronous("ANY", 1)
    return cluster


def subscribe(cluster: Cluster, subscription: str) -> Node:
    primary, subscriber = cluster.primary(), cluster.add_node("subscriber", initdb=True)
    primary.sql("CREATE PUBLICATION notes FOR TABLE notes")
    subscriber.sql(TABLE)
    subscriber.sql(
        f"CREATE SUBSCRIPTION {subscription} CONNECTION '{primary.conninfo()}' PUBLICATION notes "
        "WITH (copy_data = off, synchronous_commit = local, slot_name = notes)"
    )
    return subscriber


def build_replica(cluster: Cluster, name: str) -> Node:
    node, source = cluster.add_node(name), cluster.primary().conninfo("replication")
    node.run("pg_basebackup", "-d", source, "-D", node.data_directory, "-RCN", "-S", "by_hand", "-c", "fast")
    node.start()
    return node


def commit(primary: Node, rows: int) -> None:
    with primary.session() as connection:
        for _ in range(rows):
            sql.query_with_timeout(connection, b"INSERT INTO notes DEFAULT VALUES RETURNING id", 30.0)


def commit_without_pg2(cluster: Cluster, standby_names: str) -> None:
    """Commit three rows, which a standby other than pg2 acknowledges."""
    cluster.primary().configure({"synchronous_standby_names": standby_names})
    cluster.wait_for_catchup()
    fault_injection.stop_wal_receiver(cluster.node("pg2"))
    commit(cluster.primary(), 3)


def check_loss_needs_consent(cluster: Cluster) -> None:
    cluster.primary().kill()
    with pytest.raises(Refused):
        cluster.failover()
    done = on_own("failover", "--accept-data-loss", "--json")
    assert done.exit_code == 0, done.output
    result = json.loads(done.stdout)
    assert (result["lost"]["commits"], result["unconfirmed"]) == (3, None)
    assert cluster.primary().sql("TABLE notes").empty


@pytest.mark.parametrize(("subscription", "standby_names"), [("notes", "ANY 1 (*)"), ("pg2", "ANY 1 (pg2)")])
def test_commits_that_a_subscriber_acknowledged_count_as_acknowledged(pair, subscription, standby_names):
    subscriber = subscribe(pair, subscription)
    commit_without_pg2(pair, standby_names)
    check_loss_needs_consent(pair)
    assert len(subscriber.sql("TABLE notes")) == 3


@pytest.mark.parametrize("logging", [{"log_line_prefix": "%m "}, {"log_min_messages": "fatal"}])
def test_subscriber_with_the_name_of_a_replica_counts_although_the_log_does_not_identify_it(
    make_configured_cluster, logging
):
    pair = make_configured_cluster(replicas=1, settings={"wal_level": "logical", **logging})
    pair.primary().sql(TABLE)
    pair.synchronous("ANY", 1)
    subscribe(pair, "pg2")
    commit_without_pg2(pair, "ANY 1 (pg2)")
    check_loss_needs_consent(pair)


def test_commits_that_pg_receivewal_acknowledged_count_although_the_log_is_gone(pair, tmp_path):
    primary = pair.primary()
    command = [Path(pair.binaries) / "pg_receivewal", "--synchronous", "--no-loop", "-D", tmp_path]
    with subprocess.Popen([*command, "-d", primary.conninfo("replication", application_name="archiver")]) as receiver:
        try:
            commit_without_pg2(pair, "ANY 1 (pg2, archiver)")
        finally:
            receiver.kill()
    get_embedded_server(primary).state.log_file.write_text("")
    check_loss_needs_consent(pair)


def test_commits_that_a_removed_replica_acknowledged_count_after_a_restart(pair):
    primary, added = pair.primary(), build_replica(pair, "added")
    commit_without_pg2(pair, "ANY 1 (pg2, added)")
    primary.configure({"synchronous_standby_names": ""})
    pair.remove_node(added)
    primary.stop()
    primary.start()
    check_loss_needs_consent(pair)


def test_standalone_nodes_take_no_part_and_an_added_replica_does(pair, caplog):
    pg1, pg2 = pair.nodes
    subscriber, empty, added = subscribe(pair, "notes"), pair.add_node("empty"), build_replica(pair, "added")
    pg1.configure({"synchronous_standby_names": "ANY 1 (*)"})
    commit(pg1, 3)
    wait_until(lambda: len(subscriber.sql("TABLE notes")) == 3, 30, "the subscriber")
    for node in (subscriber, empty):
        for operation in (pair.switchover, pair.failover, pair.rejoin):
            with pytest.raises(ClusterError, match="standalone"):
                operation(node)
        for words in (("rejoin", node.name), ("replicas", "rebuild", node.name), ("failover", "--old", node.name)):
            assert "standalone" in on_own(*words).output
    assert pair.switchover(added) is added
    assert any("subscriber" in message and "notes" in message for message in caplog.messages)
    added.kill()
    assert pair.failover() is pg1
    pair.rejoin(added)
    commit(pg1, 1)
    pair.wait_for_catchup()
    assert pair.lost_commits == 0
    assert [len(node.sql("TABLE notes")) for node in (pg1, pg2, added)] == [4, 4, 4]
    assert len(subscriber.sql("SELECT id FROM notes WHERE id <= 3")) == 3
    assert subscriber.role() == "primary"
    assert not offline_state.has_standby_signal(subscriber)
    assert not any(Path(empty.data_directory).iterdir())


def test_failover_sees_nodes_that_were_added_or_removed_elsewhere(pair):
    earlier = EmbeddedProvider().find(pair.name)
    pg1, pg2 = pair.nodes
    added = build_replica(pair, "added")
    pg1.kill()
    added.promote()
    with pytest.raises(ClusterError):
        earlier.failover()
    assert pg2.role() == "replica"
    interrupted = FailoverSteps(pair, pg1)
    interrupted.survey()
    interrupted.close()
    pg2.repoint(added)
    pair.remove_node(pg1)
    added.kill()
    assert earlier.failover().name == "pg2"


def test_restored_server_is_kept_from_streaming_over_its_own_wal_until_it_is_rewound(make_configured_cluster):
    cluster = make_configured_cluster(replicas=0, settings={"wal_keep_size": "128MB"})
    primary, restored = cluster.primary(), cluster.add_node("restored")
    source = primary.conninfo("replication")
    restored.run("pg_basebackup", "-d", source, "-D", restored.data_directory, "-N", "-c", "fast")
    restored.start(signal="recovery", settings={"restore_command": "false"})
    restored.sql("CREATE TABLE own AS SELECT 1")
    restored.stop()
    primary.sql(TABLE)
    with pytest.raises(ClusterError, match="WAL of its own"):
        restored.start(signal="standby", settings={"primary_conninfo": source})
    restored.start(signal="standby")
    with pytest.raises(ClusterError, match="WAL of its own"):
        restored.repoint(primary)
    with pytest.raises(ClusterError, match="WAL of its own"):
        restored.configure({"primary_conninfo": source})
    assert len(restored.sql("TABLE own")) == 1
    restored.stop()
    restored.run("pg_rewind", "-N", "-D", restored.data_directory, "--source-server", primary.conninfo())
    restored.start(signal="standby", settings={"primary_conninfo": source})
    commit(primary, 1)
    cluster.wait_for_catchup()
    assert len(restored.sql("TABLE notes")) == 1


@pytest.mark.parametrize("is_repointed", [False, True])
def test_added_replica_that_was_promoted_by_hand_is_removed_with_its_slots(pair, is_repointed):
    pg1, pg2 = pair.nodes
    added = build_replica(pair, "added")
    if is_repointed:
        added.repoint(pg2)
    added.promote()
    pair.remove_node(added)
    commit(pair.primary(), 1)
    assert [offline_state.read_slot_names(node) for node in (pg1, pg2)] == [["pg2"], []]
