"""Promotions by hand make histories that numbers and LSNs do not tell apart: no commit is lost unsaid for that."""

from __future__ import annotations

import contextlib
import json
import re

import pytest
from fix_cli import on_own
from fix_cluster import MakeCluster, insert, rows, write_wal

from labkit._internal.replication import Replication
from labkit.clusters import timeline_history
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.ha.failover import FailoverSteps, Refused, divergence, faults, offline_state

pytestmark = pytest.mark.usefixtures("small_clusters")


def start(*nodes: Node) -> None:
    for node in nodes:
        node.control.start()
        node.wait_ready(30)


def told(*words: str) -> dict:
    done = on_own(*words, "--json")
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


def twins(cluster: Cluster, *, same_lsn: bool = True, copied: bool = False) -> None:
    """pg2 took over, made 20 commits and died. pg3 had missed that, is promoted by hand, and has less WAL."""
    pg1, pg2, pg3 = cluster.nodes[:3]
    insert(pg1)
    cluster.wait_for_catchup(20)
    for node in (pg1, pg3) if same_lsn else (pg3, pg1):
        node.control.stop("fast")
    assert told("failover")["primary"] == "pg2"
    if copied:  # a base backup lacks the first record of its timeline
        assert on_own("replicas", "rebuild", "pg4").exit_code == 0
    insert(pg2, 20)
    write_wal(pg2, 2000)
    cluster.without("pg1").without("pg3").wait_for_catchup(20)
    faults.inject(pg2, "kill")
    start(pg3)
    pg3.promote()


def recycle(node: Node) -> None:
    node.configure({"wal_keep_size": "0"})
    with node.session() as connection:
        for _ in range(3):
            connection.execute("SELECT pg_logical_emit_message(true, 'filler', 'x'), pg_switch_wal()")
            connection.execute("CHECKPOINT")
        assert timeline_history.read_from_server(connection).forks[2].checksum is None


@pytest.mark.parametrize("same_lsn", [True, False])
def test_a_twin_with_more_wal_is_not_promoted(own_cluster: Cluster, same_lsn: bool) -> None:
    _, pg2, pg3 = own_cluster.nodes
    twins(own_cluster, same_lsn=same_lsn)
    one, other = (offline_state.read_history(node).forks[2] for node in (pg2, pg3))
    assert (one.at == other.at, one.checksum == other.checksum) == (same_lsn, False)
    assert told("failover", "--old", "pg2")["lost"] is not None
    start(pg2)
    insert(pg3, 5)
    faults.inject(pg3, "kill")
    assert re.search("pg2 .*timeline.*never on", on_own("failover").stderr)
    assert told("failover", "--accept-data-loss")["lost"] == {"wal_bytes": 0, "commits": None, "node": "pg3"}
    back = told("rejoin", "pg3")
    assert (back["how"], back["discarded_commits"], rows(pg3)) == ("pg_basebackup", None, 21)


@pytest.mark.parametrize("first_record", ["there", "recycled", "not copied"])
def test_the_replica_of_a_twin_is_passed_over_and_copied_anew(make_cluster: MakeCluster, first_record: str) -> None:
    cluster = make_cluster(replicas=3)
    _, pg2, pg3, pg4 = cluster.nodes
    twins(cluster, copied=first_record == "not copied")
    if first_record == "recycled":
        recycle(pg3)
    assert "was never on" in told("failover", "--old", "pg2")["left_behind"]["pg4"]
    assert told("rejoin", "pg2")["discarded_commits"] is None
    insert(pg3, 5)
    pg3.control.stop("fast")
    again = told("failover")
    assert (again["primary"], again["lost"], rows(pg2)) == ("pg2", None, 6)
    back = told("rejoin", "pg4")
    assert (back["how"], back["discarded_commits"], rows(pg4)) == ("pg_basebackup", None, 6)


def test_naming_the_wrong_one_of_two_dead_primaries_hides_no_loss(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=3)
    twins(cluster)
    insert(cluster.node("pg3"), 5)
    faults.inject(cluster.node("pg3"), "kill")
    assert "only on pg3" in on_own("failover", "--old", "pg2").stderr


def test_a_primary_that_went_on_beside_a_newer_timeline_counts(own_cluster: Cluster) -> None:
    pg1, pg2, pg3 = own_cluster.nodes
    faults.stop_receiving(pg3)
    own_cluster.without("pg3").wait_for_catchup(20)
    pg2.promote()
    pg3.repoint(pg2)
    pg2.control.stop("fast")
    insert(pg1, 5)
    faults.inject(pg1, "kill")
    for old in ("pg1", "pg2"):
        assert "only on pg1" in on_own("failover", "--old", old).stderr
    watched = FailoverSteps(own_cluster, pg1, replication=Replication("off"), timeline=1)
    with contextlib.closing(watched), pytest.raises(Refused, match="never on"):
        watched.run()
    assert "pg1" in told("failover", "--old", "pg1", "--accept-data-loss")["lost"]["node"]


def test_a_replica_that_was_copied_anew_is_no_stray(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=3)
    twins(cluster)
    recycle(cluster.node("pg3"))
    assert [told("rejoin", node)["discarded_commits"] for node in ("pg4", "pg2")] == [None, None]
    assert divergence.refresh_diverged(cluster, cluster.node("pg3")) == set()


def test_of_two_that_were_promoted_by_hand_the_dead_one_is_named(own_cluster: Cluster) -> None:
    pg1, pg2, pg3 = own_cluster.nodes
    pg1.control.stop("fast")
    pg2.promote()
    insert(pg2, 20)
    faults.inject(pg2, "kill")
    pg3.promote()
    assert "pg2" in told("failover", "--old", "pg1")["lost"]["node"]


def test_a_replica_that_was_started_without_standby_signal_is_copied_anew(make_cluster: MakeCluster) -> None:
    """It is a second primary on the very same timeline."""
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    insert(pg1)
    cluster.wait_for_catchup(20)
    pg2.control.stop("fast")
    pg2.control.remove("standby.signal")
    start(pg2)
    insert(pg2, 5)
    pg2.control.stop("fast")
    back = told("rejoin", "pg2")
    assert (back["how"], back["discarded_commits"], rows(pg2)) == ("pg_basebackup", None, 1)
