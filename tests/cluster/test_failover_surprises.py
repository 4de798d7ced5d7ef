"""A second thing goes wrong beside the primary's end: what is lost is still said, and commits still end."""

from __future__ import annotations

import contextlib
import json
import re
from pathlib import Path

import pytest
from fix_cli import on_own
from fix_cluster import MakeCluster, commits, insert, lose_disk, rows, write_wal

from labkit.clusters.capabilities import Killable, Repairable
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.ha.failover import FailoverSteps, Policy, Refused, faults
from labkit.ha.failover.fault_spec import Injection

pytestmark = pytest.mark.usefixtures("small_clusters")


def data(node: Node) -> Path:
    assert isinstance(node.control, Repairable)
    return Path(node.control.data)


def test_a_node_that_never_rejoined_proves_nothing_when_the_primary_s_disk_is_gone(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    faults.inject(pg1, "kill")
    assert on_own("failover").exit_code == 0
    insert(pg2, 20)
    pg1.control.start()
    pg1.wait_ready(30)
    faults.inject(pg2, "kill")
    lose_disk(pg2)
    assert re.search("pg1 .*not known", on_own("failover").stderr)
    assert pg1.role() == "replica"


def test_what_the_primary_acknowledged_beside_one_promoted_by_hand_is_counted(own_cluster: Cluster) -> None:
    pg1, pg2, _ = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    insert(pg1)
    own_cluster.wait_for_catchup(20)
    pg2.promote()
    write_wal(pg2, 100)
    insert(pg1, 20)
    faults.inject(pg1, "kill")
    assert json.loads(on_own("failover", "--old", "pg1", "--json").stdout)["lost"]["commits"] == 20
    assert rows(pg2) == 1


def test_damage_is_not_taken_for_the_end_of_the_primary_s_wal(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    with pg1.session() as connection:
        ((file, offset),) = connection.execute("SELECT * FROM pg_walfile_name_offset(pg_current_wal_insert_lsn())")
    write_wal(pg1, 50)
    cluster.wait_for_catchup(20)
    faults.stop_receiving(pg2)
    insert(pg1, 20)
    faults.inject(pg1, "kill")
    for byte in (b"\xff", b"\0"):
        with (data(pg1) / "pg_wal" / file).open("r+b") as wal:
            wal.seek(offset)
            wal.write(byte * 64)
        assert re.search("pg2 .*not known", on_own("failover").stderr)
    assert on_own("failover", "--accept-data-loss").exit_code == 0
    assert "may throw away" in on_own("replicas", "rebuild", "pg1").stderr


def test_commits_of_a_session_that_waited_for_nobody_are_told(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    cluster.wait_for_catchup(20)
    faults.stop_receiving(pg2)
    for _ in range(3):
        write_wal(pg1, 1)
    faults.inject(pg1, "kill")
    assert re.search("3 commits: none .*unless", on_own("failover").stdout)


def test_a_quorum_on_a_replica_that_may_not_be_promoted_says_how_much_is_lost(own_cluster: Cluster) -> None:
    pg1, pg2, _ = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    insert(pg1)
    own_cluster.wait_for_catchup(20)
    faults.stop_receiving(pg2)
    insert(pg1, 5)
    faults.inject(pg1, "kill")
    steps = FailoverSteps(own_cluster, pg1, Policy(priorities={"pg3": 0}))
    with contextlib.closing(steps), pytest.raises(Refused, match="with 5 commits"):
        steps.run()


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_no_commit_waits_for_a_replica_that_fails_during_the_failover(own_cluster: Cluster, fault: Injection) -> None:
    pg1, pg2, pg3 = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    pg1.control.stop("fast")
    with contextlib.closing(FailoverSteps(own_cluster, pg1)) as steps:
        assert steps.run(lambda _: faults.inject(pg3, fault)) is pg2
    assert list(steps.left_behind) == ["pg3"]
    assert commits(pg2)


def test_a_replica_whose_wal_is_gone_keeps_nobody_from_being_promoted(make_cluster: MakeCluster) -> None:
    """Nor does the level fall to that of a candidate which missed its change."""
    cluster = make_cluster(settings={"wal_keep_size": "0"})
    pg1, pg2, pg3 = cluster.nodes
    cluster.synchronous("ANY", 1, "remote_apply", deadline_s=20)
    pg2.configure({"synchronous_commit": "remote_write"})
    faults.stop_receiving(pg3)
    with pg1.session() as primary, pg2.session() as replica:
        for _ in range(2):
            primary.execute("SELECT pg_logical_emit_message(true, 'filler', 'x'), pg_switch_wal()")
        primary.execute("CHECKPOINT")
        insert(pg1)
        cluster.without("pg3").wait_for_catchup(20)
        replica.execute("CHECKPOINT")
    faults.inject(pg1, "kill")
    assert "no longer has; `labkit rejoin pg3" in on_own("failover").stdout
    assert commits(pg2)
    assert "replication is ANY 1, remote_apply" in on_own("rejoin", "pg3").stdout


def test_a_promise_that_stays_lowered_after_a_rejoin_proves_nothing(own_cluster: Cluster) -> None:
    pg1, pg2, pg3 = own_cluster.nodes
    own_cluster.synchronous("ANY", 2, "on", deadline_s=20)
    pg1.control.stop("fast")
    assert on_own("failover").exit_code == 0
    insert(pg2)
    pg3.control.stop("fast")
    assert "replication is ANY 1" in on_own("rejoin", "pg1").stdout
    insert(pg2, 20)
    for node in (pg1, pg2):
        faults.inject(node, "kill")
    lose_disk(pg2)
    pg3.control.start()
    pg3.wait_ready(30)
    said = on_own("failover")
    assert pg3.role() == "replica", said.stdout
    assert "quorum cannot" in said.stderr


def test_a_refusal_sends_the_others_back_though_one_has_died(own_cluster: Cluster) -> None:
    pg1, pg2, _ = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    assert isinstance(pg1.control, Killable)
    faults.inject(pg1, "pause")
    with contextlib.closing(FailoverSteps(own_cluster, pg1)) as steps:
        steps.survey()
        steps.decide()
        steps.preflight()
        faults.inject(pg2, "kill")
        pg1.control.resume()
        with pytest.raises(Refused, match="not dead"):
            steps.fence()
    assert commits(pg1)
