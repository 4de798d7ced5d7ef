"""Manual promotions create histories with the same timeline ID and LSNs. Lost commits must still be reported."""

import asyncio
import contextlib
import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from fixtures.clusters import MakeCluster, insert, rows, write_wal
from fixtures.command_line import on_own

from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import fault_injection, sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import timeline_history
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout
from labkit.experiments.routing.replica_watcher import select_eligible_replicas
from labkit.failover import FailoverSteps, Refused, divergence, offline_state
from labkit.loadgen.routing.node_polling import NodePoller
from labkit.metrics.lag_tracker import LagTracker
from labkit.metrics.server_probe import ServerStatisticsProbe

pytestmark = pytest.mark.usefixtures("small_clusters")


def start(*nodes: Node) -> None:
    for node in nodes:
        node.control.start()
        node._wait_ready(30)


def run_json(*words: str) -> dict:
    done = on_own(*words, "--json")
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


def fork_timeline_twice(cluster: Cluster, *, same_lsn: bool = True, copied: bool = False) -> None:
    """Create two timelines 2: pg2 takes over, commits 20 rows and dies; pg3, with less WAL, is promoted by hand."""
    pg1, pg2, pg3 = cluster.nodes[:3]
    insert(pg1)
    cluster.wait_for_catchup(20)
    for node in (pg1, pg3) if same_lsn else (pg3, pg1):
        node.control.stop("fast")
    assert run_json("failover")["primary"] == "pg2"
    if copied:  # a base backup lacks the first record of its timeline
        assert on_own("replicas", "rebuild", "pg4").exit_code == 0
    insert(pg2, 20)
    write_wal(pg2, 2000)
    cluster._without("pg1")._without("pg3").wait_for_catchup(20)
    fault_injection.inject_fault(pg2, "kill")
    start(pg3)
    pg3.promote()


def recycle_wal(node: Node) -> None:
    node.configure({"wal_keep_size": "0"})
    with node.session() as connection:
        for _ in range(3):
            connection.execute("SELECT pg_logical_emit_message(true, 'filler', 'x'), pg_switch_wal()")
            connection.execute("CHECKPOINT")
        assert timeline_history.read_server_history(connection).forks[2].checksum is None


@pytest.mark.parametrize("same_lsn", [True, False])
def test_node_on_a_diverged_timeline_is_not_promoted_despite_more_wal(own_cluster: Cluster, same_lsn: bool) -> None:
    _, pg2, pg3 = own_cluster.nodes
    fork_timeline_twice(own_cluster, same_lsn=same_lsn)
    one, other = (offline_state.read_timeline_history(node).forks[2] for node in (pg2, pg3))
    assert (one.lsn == other.lsn, one.checksum == other.checksum) == (same_lsn, False)
    assert run_json("failover", "--old", "pg2")["lost"] is not None
    start(pg2)
    insert(pg3, 5)
    fault_injection.inject_fault(pg3, "kill")
    assert re.search("pg2 .*timeline.*never on", on_own("failover").stderr)
    assert run_json("failover", "--accept-data-loss")["lost"] == {"wal_bytes": 0, "commits": None, "node": "pg3"}
    back = run_json("rejoin", "pg3")
    assert (back["how"], back["discarded_commits"], rows(pg3)) == ("pg_basebackup", None, 21)


@pytest.mark.parametrize("first_record", ["there", "recycled", "not copied"])
def test_replica_on_a_diverged_timeline_is_skipped_and_rebuilt(make_cluster: MakeCluster, first_record: str) -> None:
    cluster = make_cluster(replicas=3)
    _, pg2, pg3, pg4 = cluster.nodes
    fork_timeline_twice(cluster, copied=first_record == "not copied")
    if first_record == "recycled":
        recycle_wal(pg3)
    assert "was never on" in run_json("failover", "--old", "pg2")["left_behind"]["pg4"]
    assert run_json("rejoin", "pg2")["discarded_commits"] is None
    insert(pg3, 5)
    pg3.control.stop("fast")
    again = run_json("failover")
    assert (again["primary"], again["lost"], rows(pg2)) == ("pg2", None, 6)
    back = run_json("rejoin", "pg4")
    assert (back["how"], back["discarded_commits"], rows(pg4)) == ("pg_basebackup", None, 6)


def test_loss_is_reported_even_if_the_user_names_the_wrong_node_as_the_old_primary(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=3)
    fork_timeline_twice(cluster)
    insert(cluster.node("pg3"), 5)
    fault_injection.inject_fault(cluster.node("pg3"), "kill")
    assert "only on pg3" in on_own("failover", "--old", "pg2").stderr


def test_commits_on_an_old_primary_after_a_timeline_fork_count_as_loss(own_cluster: Cluster) -> None:
    pg1, pg2, pg3 = own_cluster.nodes
    fault_injection.stop_wal_receiver(pg3)
    own_cluster._without("pg3").wait_for_catchup(20)
    pg2.promote()
    pg3.repoint(pg2)
    pg2.control.stop("fast")
    insert(pg1, 5)
    fault_injection.inject_fault(pg1, "kill")
    for old in ("pg1", "pg2"):
        assert "only on pg1" in on_own("failover", "--old", old).stderr
    watched = FailoverSteps(own_cluster, pg1, replication=SyncReplicationSetting("off"), timeline=1)
    with contextlib.closing(watched), pytest.raises(Refused, match="never on"):
        watched.run()
    assert "pg1" in run_json("failover", "--old", "pg1", "--accept-data-loss")["lost"]["node"]


def test_rebuilt_replica_is_no_longer_marked_diverged(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=3)
    fork_timeline_twice(cluster)
    recycle_wal(cluster.node("pg3"))
    assert [run_json("rejoin", node)["discarded_commits"] for node in ("pg4", "pg2")] == [None, None]
    assert divergence.refresh_diverged_nodes(cluster, cluster.node("pg3")) == set()


def test_loss_report_names_the_dead_node_when_two_nodes_were_promoted_manually(own_cluster: Cluster) -> None:
    pg1, pg2, pg3 = own_cluster.nodes
    pg1.control.stop("fast")
    pg2.promote()
    insert(pg2, 20)
    fault_injection.inject_fault(pg2, "kill")
    pg3.promote()
    assert "pg2" in run_json("failover", "--old", "pg1")["lost"]["node"]


def test_replica_started_without_standby_signal_rejoins_by_base_backup(make_cluster: MakeCluster) -> None:
    """Such a replica becomes a second primary on the same timeline."""
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    insert(pg1)
    cluster.wait_for_catchup(20)
    pg2.control.stop("fast")
    pg2.control.remove_file("standby.signal")
    start(pg2)
    insert(pg2, 5)
    pg2.control.stop("fast")
    back = run_json("rejoin", "pg2")
    assert (back["how"], back["discarded_commits"], rows(pg2)) == ("pg_basebackup", None, 1)


async def sample_nodes_with_lag(nodes: list[Node]) -> set[str]:
    tracker, readings = LagTracker(), []
    for node in nodes:
        with contextlib.closing(ServerStatisticsProbe(node, set(nodes) - {node}, lags=tracker)) as probe:
            readings += await probe.read()
    return {name for name, metric, _ in readings + tracker.finish_tick()[1] if metric == "lag_bytes"}


def test_diverged_replica_has_no_lag_gets_no_reads_and_never_catches_up(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=3)
    old, new, ahead, follower = cluster.nodes
    old.sql("CREATE ROLE plain; CREATE ROLE monitor IN ROLE pg_monitor")
    filler = "SELECT pg_logical_emit_message(true, 'filler', repeat('x', %s))"
    for node in (follower, new):
        cluster.wait_for_catchup(20)
        node.disconnect()
    old.sql(filler, [1_000_000])
    cluster.wait_for_catchup(20)
    old.kill()
    new.promote()
    follower.repoint(new)
    with pytest.raises(ClusterError, match="never had"):
        ahead.repoint(new)

    def commit_on_new_timeline() -> bool:
        insert(new)
        query = "SELECT extract(epoch FROM pg_last_xact_replay_timestamp()) AS s"
        return follower.sql(query).s[0] > ahead.sql(query).s[0] + 1

    wait_until(commit_on_new_timeline, 30, "a clearly later commit", interval_s=0.3)
    for polled in ([new, ahead], [follower, ahead]):
        poller = NodePoller({node.name: node._own_conninfo("app") for node in polled})
        try:
            wait_until(lambda p=poller: any(s.has_diverged for s in p.last_status.copy().values()), 30, "divergence")
        finally:
            poller.stop()
        assert [poller.last_status[node.name].has_diverged for node in polled] == [False, True]
    assert select_eligible_replicas(poller.last_status, ["pg3", "pg4"], 0, 1, 1000) == ["pg4"]

    for roles in (["labkit_admin", "monitor", "plain"], ["labkit_admin", "monitor"]):
        for role in roles:
            with new.session() as source, ahead.session() as diverged, follower.session() as healthy:
                for connection in (source, diverged, healthy):
                    connection.execute(f"SET SESSION AUTHORIZATION {role}")
                assert timeline_history.has_diverged(diverged, source), role
                assert not timeline_history.has_diverged(healthy, source), role
                assert timeline_history.is_fresher(healthy, diverged), role
                assert not timeline_history.is_fresher(diverged, healthy), role
        lag = cluster.lag()[1]
        assert (lag.name, lag.state, lag.lag_bytes, lag.lag_s) == ("pg3", "diverged", None, None)
        assert asyncio.run(sample_nodes_with_lag([new, ahead, follower])) == {"pg4"}
        with pytest.raises(WaitTimeout, match="diverged"):
            cluster.wait_for_catchup()
        new.sql(filler, [2_000_000])  # In the second pass, the primary has the higher LSN.
    cluster.rejoin(ahead)
    cluster.wait_for_catchup(20)
    assert rows(ahead) == rows(new)


def test_timeline_is_read_while_restore_command_replaces_the_only_segment(make_cluster: MakeCluster) -> None:
    _, replica = make_cluster(replicas=1).nodes
    replica.disconnect()
    # The startup process reopens the segment at each attempt to reconnect, and panics if it is missing.
    replica.sql("SELECT pg_wal_replay_pause()")
    state = "SELECT pg_get_wal_replay_pause_state() AS state"
    wait_until(lambda: replica.sql(state)["state"].item() == "paused", 20, "replay to pause")
    folder = Path(replica.control.data_directory_path, "pg_wal")
    with replica.session() as connection:

        def query_then_finish_restore(*query):
            cursor = connection.execute(*query)
            for file in list(folder.glob("*.restored")):
                file.rename(file.with_suffix(""))
            return cursor

        for read in (timeline_history.read_server_history, sql.read_newest_timeline, sql.read_oldest_wal_lsn):
            expected = read(connection)
            for name in sql.list_wal_segments(connection):
                (folder / name).rename(folder / f"{name}.restored")
            assert read(SimpleNamespace(execute=query_then_finish_restore)) == expected
