"""Settings in a failover: reading a dead server's, restoring them after a rejoin, and checking a candidate's."""

from collections.abc import Callable

import pytest
from fixtures.clusters import MakeCluster, commits, insert, lose_disk, restart, rows
from fixtures.command_line import on_own
from fixtures.each_provider import docker_before_release

from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import fault_injection, sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.replication import sync_replication
from labkit.clusters.replication.replica_diagnosis import explain_why_not_following_primary
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.failover import offline_state

pytestmark = pytest.mark.usefixtures("small_clusters")


def sync_setting(node: Node) -> SyncReplicationSetting:
    with node.session() as connection:
        return sync_replication.read_sync_setting(connection)


@docker_before_release
def test_sync_setting_is_read_from_the_files_of_a_dead_server(make_each: MakeCluster) -> None:
    """The setting may be in labkit's own file, in that of `--set`, or in that of ALTER SYSTEM."""
    (pg1,) = make_each(replicas=0, settings={"synchronous_standby_names": "ANY 1 (pg2)"}).nodes
    assert sync_setting(pg1) == SyncReplicationSetting("ANY", 1, "on")
    fault_injection.inject_fault(pg1, "kill")
    assert offline_state.read_sync_setting(pg1) == SyncReplicationSetting("ANY", 1, "on")
    pg1.control.start()
    pg1._wait_ready(30)
    pg1.configure({"synchronous_commit": "remote_write"})
    fault_injection.inject_fault(pg1, "kill")
    assert offline_state.read_sync_setting(pg1) == SyncReplicationSetting("ANY", 1, "remote_write")


def test_sync_setting_is_unknown_if_the_data_directory_is_lost(make_cluster: MakeCluster) -> None:
    (pg1,) = make_cluster(replicas=0).nodes
    fault_injection.inject_fault(pg1, "kill")
    lose_disk(pg1)
    assert offline_state.read_sync_setting(pg1) is None


def test_stopped_replica_is_detached_unless_a_config_file_sets_primary_conninfo(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    pg2.configure({"primary_conninfo": None})
    pg2.control.stop("fast")
    assert explain_why_not_following_primary(pg2, []) is not None
    assert isinstance(pg2.control, EmbeddedServer)
    pg2.control.write_file("../experiment.conf", f"primary_conninfo = 'host={pg1.host} port={pg1.port}'\n")
    assert explain_why_not_following_primary(pg2, []) is None


def test_quorum_is_not_proven_after_synchronous_commit_was_reset_on_the_primary(
    make_configured_cluster: MakeCluster,
) -> None:
    cluster = make_configured_cluster(replicas=1, settings={"synchronous_commit": "off"})
    pg1, pg2 = cluster.nodes
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    insert(pg1)
    pg1.configure({"synchronous_commit": None})
    wait_until(lambda: sync_setting(pg1).level == "off", 20, "the reload", pg1)
    fault_injection.stop_wal_receiver(pg2)
    with pg1.session() as connection:
        for n in range(20):
            connection.execute("INSERT INTO kept VALUES (%s)", [n])
        connection.execute("CHECKPOINT")
    fault_injection.inject_fault(pg1, "kill")
    refused = on_own("failover")
    assert refused.exit_code == 2, refused.output
    assert "with 20 commits" in refused.stderr
    assert pg2.role() == "replica"


def test_quorum_set_by_hand_loses_no_acknowledged_commit(own_cluster: Cluster) -> None:
    pg1 = own_cluster.node("pg1")
    for node in own_cluster.nodes:
        node.configure({"synchronous_standby_names": "ANY 1 (pg1, pg2, pg3)", "wal_writer_delay": "10s"})
    wait_until(lambda: set(pg1.sql("TABLE pg_stat_replication").sync_state) == {"quorum"}, 20, "the quorum")
    pg1.sql("CHECKPOINT")  # Commits wait only after the checkpointer has seen the setting.
    pg1.sql("CREATE TABLE kept (id int)")
    pg1.sql("INSERT INTO kept VALUES (1)")
    pg1.kill()
    assert rows(own_cluster.failover()) == 1
    assert own_cluster.lost_commits == 0


@pytest.mark.parametrize(("fault", "lost_commits"), [("kill", None), ("stop", 0)])
def test_loss_is_unknown_after_a_crash_with_synchronous_commit_off(
    make_configured_cluster: MakeCluster, fault: str, lost_commits: int | None
) -> None:
    cluster = make_configured_cluster(replicas=1, settings={"synchronous_commit": "off"})
    pg1 = cluster.node("pg1")
    pg1.sql("CREATE TABLE kept (id int)")
    getattr(pg1, fault)()
    cluster.failover()
    assert (cluster.lost_commits, cluster.unreplicated_commits) == (lost_commits, lost_commits)


def test_rejoin_restores_synchronous_standbys_at_a_level_that_waits_for_none(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    cluster.synchronous("ANY", 1, "local", deadline_s=20)
    fault_injection.inject_fault(pg1, "kill")
    assert on_own("failover").exit_code == 0
    assert "replication is ANY 1, local" in on_own("rejoin", "pg1").stdout
    wanted = SyncReplicationSetting("ANY", 1, "local")
    wait_until(lambda: sync_setting(pg1) == sync_setting(pg2) == wanted, 20, "both to have it")


def test_sync_setting_made_only_on_the_primary_is_restored_after_rejoin(own_cluster: Cluster) -> None:
    pg1 = own_cluster.node("pg1")
    pg1.configure({"synchronous_standby_names": "ANY 1 (pg2, pg3)"})
    fault_injection.inject_fault(pg1, "kill")
    assert on_own("failover").exit_code == 0
    assert "replication is ANY 1, on" in on_own("rejoin", "pg1").stdout


def stop_with_a_delay(cluster: Cluster) -> None:
    """Make pg2 miss a commit that will delay its replay. Stop pg2 first: it does not reconnect during the delay."""
    pg1, pg2 = cluster.nodes
    insert(pg1)
    cluster.wait_for_catchup(20)
    pg2.configure({"recovery_min_apply_delay": "1h"})
    pg2.control.stop("fast")
    insert(pg1)


def start_and_receive(cluster: Cluster) -> None:
    pg1, pg2 = cluster.nodes
    pg2.control.start()
    pg2._wait_ready(30)
    with pg1.session() as connection:
        end = sql.flush_wal(connection)
    wait_until(lambda: (pg2.lsn().received or 0) >= end, 20, "all WAL", pg2)


@pytest.mark.parametrize("then", ["nothing", "lowered again", "disk lost", "WAL unreadable"])
def test_max_connections_increase_in_unreplayed_wal_is_detected_before_fencing(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    stop_with_a_delay(cluster)
    for value in ["310", None] if then == "lowered again" else ["310"]:
        pg1.configure({"max_connections": value})
        restart(pg1)
    insert(pg1)
    start_and_receive(cluster)
    fault_injection.inject_fault(pg1, "kill")
    if then == "disk lost":
        lose_disk(pg1)
    with monkeypatch.context() as patch:
        if then == "WAL unreadable":
            patch.setattr(EmbeddedServer, "run_program", without_waldump_of(pg2))
        refused = on_own("failover", "--accept-data-loss")
    assert refused.exit_code == 2, refused.output
    assert "ALTER SYSTEM SET max_connections = 310 on pg2" in refused.stderr
    assert not offline_state.has_standby_signal(pg1), "pg1 can still start as the primary"
    if then != "WAL unreadable":
        with pytest.raises(ClusterError, match="max_connections = 310"):
            pg2.promote(5)
    pg2.configure({"max_connections": "310"})
    restart(pg2)
    done = on_own("failover", "--accept-data-loss")
    assert done.exit_code == 0, done.output
    assert rows(pg2) == 3


def without_waldump_of(node: Node) -> Callable[..., str]:
    program = EmbeddedServer.run_program

    def failing(server: EmbeddedServer, name: str, *arguments: str, password: str = "") -> str:
        if (server.state.name, name) == (node.name, "pg_waldump"):
            raise ClusterError("pg_waldump failed")
        return program(server, name, *arguments, password=password)

    return failing


def test_max_connections_increase_that_the_candidate_never_received_allows_promotion(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    stop_with_a_delay(cluster)
    start_and_receive(cluster)
    pg2.configure({"primary_conninfo": ""})
    restart(pg2)
    pg1.configure({"max_connections": "310"})
    restart(pg1)
    fault_injection.inject_fault(pg1, "kill")
    done = on_own("failover")
    assert done.exit_code == 0, done.output
    assert commits(pg2)
