"""Failover while a replica has a pending manual promotion: a second primary is never created."""

import contextlib

import pytest
from fixtures.clusters import insert, restart
from fixtures.command_line import on_own

from labkit.clusters import fault_injection, sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.failover import FailoverSteps, Policy, Refused, offline_state

pytestmark = pytest.mark.usefixtures("small_clusters", "short_frozen_logins")


def files(node: Node) -> SupportsOfflineFileAccess:
    assert isinstance(node.control, SupportsOfflineFileAccess)
    return node.control


def hang_with_promote_request(node: Node) -> None:
    """Pause the node and leave the `promote` file that `pg_ctl promote` would write."""
    fault_injection.inject_fault(node, "pause")
    files(node).write_file("promote", "")


def test_failover_kills_a_hung_replica_that_has_a_promote_request(own_cluster: Cluster) -> None:
    cluster = own_cluster
    pg1, pg2, pg3 = cluster.nodes
    insert(pg1)
    cluster.wait_for_catchup(20)
    fault_injection.inject_fault(pg1, "kill")
    hang_with_promote_request(pg2)
    done = on_own("failover")
    assert done.exit_code == 0, done.output
    assert not pg2.control.running()
    assert "promote" not in files(pg2).list_files(".")
    pg2.control.start()
    pg2._wait_ready(30)
    assert (pg2.role(), pg3.role()) == ("replica", "primary")


def test_failover_refused_during_fencing_leaves_the_killed_replica_a_standby(own_cluster: Cluster) -> None:
    pg1, pg2, _ = own_cluster.nodes
    insert(pg1)
    own_cluster.wait_for_catchup(20)
    pg1.control.stop("fast")
    hang_with_promote_request(pg2)
    with contextlib.closing(FailoverSteps(own_cluster, pg1, Policy(max_lag_bytes=0))) as steps:
        steps.survey()
        steps.decide()
        fault_injection.stop_wal_receiver(own_cluster.node("pg3"))
        pg1.control.start()
        pg1._wait_ready(30)
        insert(pg1)
        fault_injection.inject_fault(pg1, "kill")
        with pytest.raises(Refused, match="with 1 commit"):
            steps.fence()
    assert not pg2.control.running()
    assert [offline_state.has_standby_signal(node) for node in (pg1, pg2)] == [False, True]


def begin_a_slow_promotion(cluster: Cluster) -> None:
    """Start promoting pg3, which consumes its `promote` file and then blocks in `restore_command`."""
    pg1, _, pg3 = cluster.nodes
    taken = "received promote request"
    slow = f"grep -q 'received promote reques[t]' {pg3.control.describe_location()['log']} && sleep 60; exit 1"
    pg3.configure({"restore_command": slow})
    restart(pg3)
    insert(pg1)
    cluster.wait_for_catchup(20)
    pg1.control.stop("fast")
    with pg3.session() as connection:
        sql.begin_promotion(connection)
    wait_until(
        lambda: taken in pg3.control.log_tail() and "promote" not in files(pg3).list_files("."), 20, "promotion", pg3
    )


def test_failover_kills_a_replica_that_hangs_during_its_promotion(own_cluster: Cluster) -> None:
    begin_a_slow_promotion(own_cluster)
    pg3 = own_cluster.node("pg3")
    fault_injection.inject_fault(pg3, "pause")
    assert offline_state.has_standby_signal(pg3)
    done = on_own("failover")
    assert done.exit_code == 0, done.output
    assert not pg3.control.running()


def test_failover_is_refused_while_a_responsive_replica_is_being_promoted(own_cluster: Cluster) -> None:
    begin_a_slow_promotion(own_cluster)
    refused = on_own("failover", "--accept-data-loss")
    assert refused.exit_code == 2, refused.output
    assert "pg3 is being promoted" in refused.stderr
    assert own_cluster.node("pg2").role() == "replica"
