"""A second fault accompanies the loss of the primary: lost commits are still reported, and new commits complete."""

import contextlib
import json
import re
from pathlib import Path

import pytest
from fixtures.clusters import MakeCluster, commits, insert, lose_disk, rows, write_wal
from fixtures.command_line import on_own

from labkit.clusters import fault_injection
from labkit.clusters.capabilities import Killable, SupportsOfflineFileAccess
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.failover import FailoverSteps, Policy, Refused

pytestmark = pytest.mark.usefixtures("small_clusters", "short_frozen_logins")


def data(node: Node) -> Path:
    assert isinstance(node.control, SupportsOfflineFileAccess)
    return Path(node.control.data_directory_path)


def test_stale_node_is_not_promoted_when_the_disk_of_the_primary_is_lost(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    fault_injection.inject_fault(pg1, "kill")
    assert on_own("failover").exit_code == 0
    insert(pg2, 20)
    pg1.control.start()
    pg1._wait_ready(30)
    fault_injection.inject_fault(pg2, "kill")
    lose_disk(pg2)
    assert re.search("pg1 .*not known", on_own("failover").stderr)
    assert pg1.role() == "replica"


def test_commits_acknowledged_after_a_manual_promotion_are_counted_as_lost(own_cluster: Cluster) -> None:
    pg1, pg2, _ = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    insert(pg1)
    own_cluster.wait_for_catchup(20)
    pg2.promote()
    write_wal(pg2, 100)
    insert(pg1, 20)
    fault_injection.inject_fault(pg1, "kill")
    assert (
        json.loads(on_own("failover", "--old", "pg1", "--accept-data-loss", "--json").stdout)["lost"]["commits"] == 20
    )
    assert rows(pg2) == 1


def test_corrupt_wal_is_not_mistaken_for_the_end_of_wal(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    with pg1.session() as connection:
        ((file, offset),) = connection.execute("SELECT * FROM pg_walfile_name_offset(pg_current_wal_insert_lsn())")
    write_wal(pg1, 50)
    cluster.wait_for_catchup(20)
    fault_injection.stop_wal_receiver(pg2)
    insert(pg1, 20)
    fault_injection.inject_fault(pg1, "kill")
    for byte in (b"\xff", b"\0"):
        with (data(pg1) / "pg_wal" / file).open("r+b") as wal:
            wal.seek(offset)
            wal.write(byte * 64)
        assert re.search("pg2 .*not known", on_own("failover").stderr)
    assert on_own("failover", "--accept-data-loss").exit_code == 0
    assert "may discard" in on_own("replicas", "rebuild", "pg1").stderr


def test_lost_asynchronous_commits_are_reported_despite_a_proven_quorum(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    cluster.wait_for_catchup(20)
    fault_injection.stop_wal_receiver(pg2)
    for _ in range(3):
        write_wal(pg1, 1)
    fault_injection.inject_fault(pg1, "kill")
    assert re.search("3 commits that no replica received.*unless", on_own("failover").stdout)


def test_refusal_reports_lost_commits_if_only_an_ineligible_replica_has_them(own_cluster: Cluster) -> None:
    pg1, pg2, _ = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    insert(pg1)
    own_cluster.wait_for_catchup(20)
    fault_injection.stop_wal_receiver(pg2)
    insert(pg1, 5)
    fault_injection.inject_fault(pg1, "kill")
    steps = FailoverSteps(own_cluster, pg1, Policy(priorities={"pg3": 0}))
    with contextlib.closing(steps), pytest.raises(Refused, match="with 5 commits"):
        steps.run()


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_no_commit_waits_for_a_replica_that_fails_during_the_failover(own_cluster: Cluster, fault: str) -> None:
    pg1, pg2, pg3 = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    pg1.control.stop("fast")
    with contextlib.closing(FailoverSteps(own_cluster, pg1)) as steps:
        assert steps.run(lambda _: fault_injection.inject_fault(pg3, fault)) is pg2
    assert list(steps.left_behind) == ["pg3"]
    assert commits(pg2)


def test_replica_whose_wal_was_recycled_does_not_block_the_failover(make_configured_cluster: MakeCluster) -> None:
    """Also, synchronous_commit does not fall to the value on a candidate that missed the change."""
    cluster = make_configured_cluster(settings={"wal_keep_size": "0"})
    pg1, pg2, pg3 = cluster.nodes
    cluster.synchronous("ANY", 1, "remote_apply", deadline_s=20)
    pg2.configure({"synchronous_commit": "remote_write"})
    fault_injection.stop_wal_receiver(pg3)
    with pg1.session() as primary, pg2.session() as replica:
        for _ in range(2):
            primary.execute("SELECT pg_logical_emit_message(true, 'filler', 'x'), pg_switch_wal()")
        primary.execute("CHECKPOINT")
        insert(pg1)
        cluster._without("pg3").wait_for_catchup(20)
        replica.execute("CHECKPOINT")
    fault_injection.inject_fault(pg1, "kill")
    assert "no longer has; `labkit rejoin pg3" in on_own("failover").stdout
    assert commits(pg2)
    assert "replication is ANY 1, remote_apply" in on_own("rejoin", "pg3").stdout


def test_failover_is_refused_when_a_quorum_left_lowered_by_a_rejoin_cannot_rule_out_loss(own_cluster: Cluster) -> None:
    pg1, pg2, pg3 = own_cluster.nodes
    own_cluster.synchronous("ANY", 2, "on", deadline_s=20)
    pg1.control.stop("fast")
    assert on_own("failover").exit_code == 0
    insert(pg2)
    pg3.control.stop("fast")
    assert "replication is ANY 1" in on_own("rejoin", "pg1").stdout
    insert(pg2, 20)
    for node in (pg1, pg2):
        fault_injection.inject_fault(node, "kill")
    lose_disk(pg2)
    pg3.control.start()
    pg3._wait_ready(30)
    refused = on_own("failover")
    assert pg3.role() == "replica", refused.stdout
    assert "quorum cannot" in refused.stderr


def test_refused_failover_reconnects_surviving_replicas_to_the_primary(own_cluster: Cluster) -> None:
    pg1, pg2, _ = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    assert isinstance(pg1.control, Killable)
    fault_injection.inject_fault(pg1, "pause")
    with contextlib.closing(FailoverSteps(own_cluster, pg1)) as steps:
        steps.survey()
        steps.decide()
        steps.preflight()
        fault_injection.inject_fault(pg2, "kill")
        pg1.control.resume()
        with pytest.raises(Refused, match="not dead"):
            steps.fence()
    assert commits(pg1)
