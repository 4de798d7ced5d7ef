"""A replica was told by hand to promote, and is no primary yet: no second one is made beside it."""

from __future__ import annotations

import contextlib

import pytest
from fix_cli import on_own
from fix_cluster import insert, restart

from labkit.clusters import sql
from labkit.clusters.capabilities import Repairable
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.ha.failover import FailoverSteps, Policy, Refused, faults, offline_state


def files(node: Node) -> Repairable:
    assert isinstance(node.control, Repairable)
    return node.control


def hang_with_a_request(node: Node) -> None:
    """The file is what `pg_ctl promote` leaves there."""
    faults.inject(node, "pause")
    files(node).put("promote", "")


def test_a_replica_that_hangs_with_a_request_to_promote_is_ended(own_cluster: Cluster) -> None:
    cluster = own_cluster
    pg1, pg2, pg3 = cluster.nodes
    insert(pg1)
    cluster.wait_for_catchup(20)
    faults.inject(pg1, "kill")
    hang_with_a_request(pg2)
    done = on_own("failover")
    assert done.exit_code == 0, done.output
    assert not pg2.control.running()
    assert "promote" not in files(pg2).list_files(".")
    pg2.control.start()
    pg2.wait_ready(30)
    assert (pg2.role(), pg3.role()) == ("replica", "primary")


def test_a_refusal_at_the_fence_leaves_it_a_replica(own_cluster: Cluster) -> None:
    pg1, pg2, _ = own_cluster.nodes
    insert(pg1)
    own_cluster.wait_for_catchup(20)
    pg1.control.stop("fast")
    hang_with_a_request(pg2)
    with contextlib.closing(FailoverSteps(own_cluster, pg1, Policy(max_lag_bytes=0))) as steps:
        steps.survey()
        steps.decide()
        faults.stop_receiving(own_cluster.node("pg3"))
        pg1.control.start()
        pg1.wait_ready(30)
        insert(pg1)
        faults.inject(pg1, "kill")
        with pytest.raises(Refused, match="with 1 commit"):
            steps.fence()
    assert not pg2.control.running()
    assert [offline_state.has_standby_signal(node) for node in (pg1, pg2)] == [False, True]


def begin_a_slow_promotion(cluster: Cluster) -> None:
    """pg3 has taken the request, and so deleted its file. It then asks an archive that does not answer."""
    pg1, _, pg3 = cluster.nodes
    taken = "received promote request"
    slow = f"grep -q 'received promote reques[t]' {pg3.control.describe()['log']} && sleep 60; exit 1"
    pg3.configure({"restore_command": slow})
    restart(pg3)
    insert(pg1)
    cluster.wait_for_catchup(20)
    pg1.control.stop("fast")
    with pg3.session() as connection:
        sql.begin_promotion(connection)
    wait_until(lambda: taken in pg3.control.log_tail() and "promote" not in files(pg3).list_files("."), 20, "it", pg3)


def test_a_replica_that_hangs_in_the_middle_of_its_promotion_is_ended(own_cluster: Cluster) -> None:
    begin_a_slow_promotion(own_cluster)
    pg3 = own_cluster.node("pg3")
    faults.inject(pg3, "pause")
    assert offline_state.has_standby_signal(pg3)
    done = on_own("failover")
    assert done.exit_code == 0, done.output
    assert not pg3.control.running()


def test_nobody_is_promoted_beside_one_that_answers_in_the_middle_of_its_promotion(own_cluster: Cluster) -> None:
    begin_a_slow_promotion(own_cluster)
    refused = on_own("failover", "--accept-data-loss")
    assert refused.exit_code == 2, refused.output
    assert "pg3 was told" in refused.stderr
    assert own_cluster.node("pg2").role() == "replica"
