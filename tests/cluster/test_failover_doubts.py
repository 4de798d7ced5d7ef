"""What a failover must not rely on: an unknown position, old settings, a server that merely answers."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterator
from unittest import mock

import pytest
from fix_cli import invoke, on_own
from fix_cluster import MakeCluster, paused, write_wal

from labkit._internal.units import MIB
from labkit.clusters import sql, sync_replication
from labkit.clusters.capabilities import Repairable
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.errors import ClusterError, WaitTimeout
from labkit.ha.failover import FailoverSteps, Policy, faults, journal
from labkit.ha.failover.failure_detector import FailureDetector

pytestmark = pytest.mark.usefixtures("small_clusters")


def tell(node: Node, **settings: str) -> None:
    with node.session() as connection:
        sql.configure(connection, settings)


def test_a_primary_that_was_promoted_a_moment_ago_tells_how_far_its_replica_is_behind(own_cluster: Cluster) -> None:
    """Its control file still names the timeline of before: the checkpoint after the promotion has not ended."""
    pg2, pg3 = own_cluster.node("pg2"), own_cluster.node("pg3")
    faults.inject(own_cluster.node("pg1"), "kill")
    assert on_own("failover").exit_code == 0
    faults.stop_receiving(pg3)
    write_wal(pg2, 40, record_bytes=MIB)
    faults.inject(pg2, "kill")
    done = on_own("failover", "--old", "pg2")
    assert done.exit_code == 2
    assert "WAL behind" in done.stderr
    assert pg3.role() == "replica"


def test_the_lag_is_unknown_when_commits_waited_for_no_replica_and_the_primary_s_disk_is_lost(
    own_cluster: Cluster,
) -> None:
    control = own_cluster.node("pg1").control
    assert isinstance(control, Repairable)
    faults.inject(own_cluster.node("pg1"), "kill")
    control.clear()
    refused = on_own("failover")
    assert refused.exit_code == 2
    assert re.search("pg2 .*not known", refused.stderr)
    assert journal.read_failover(own_cluster) is None
    done = on_own("failover", "--accept-data-loss")
    assert done.exit_code == 0, done.output
    assert "pg1 cannot be fenced" in done.output
    assert "data marked" not in done.output


def test_a_survivor_that_missed_a_change_does_not_say_what_commits_waited_for(own_cluster: Cluster) -> None:
    pg1, pg2, pg3 = own_cluster.nodes
    pg2.control.stop("fast")
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    pg2.control.start()
    pg2.wait_ready(30)
    with pg2.session() as connection:
        assert str(sync_replication.read_setting(connection)) == "async", "it missed the change"
    faults.stop_receiving(pg2)
    write_wal(pg1, 1)
    faults.inject(pg1, "kill")
    faults.inject(pg3, "kill")
    done = on_own("failover", "--old", "pg1")
    assert done.exit_code == 2
    assert "quorum cannot" in done.stderr
    assert "pg3 does not answer" in done.stderr
    assert pg2.role() == "replica"


def test_a_survivor_that_hangs_after_the_loss_is_surveyed_as_unresponsive(own_cluster: Cluster) -> None:
    pg1, pg2, pg3 = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    with FailureDetector(pg1, [pg2, pg3]) as watch:
        faults.stop_receiving(pg2)
        write_wal(pg1, 1)
        faults.inject(pg1, "kill")
        watch.wait_for_failure(20)
        sessions, lsn, replication = watch.take_sessions(), watch.primary_lsn, watch.replication
    with paused(pg3):
        steps = FailoverSteps(own_cluster, pg1, primary_lsn=lsn, replication=replication, sessions=sessions)
        with contextlib.closing(steps):
            found = {survivor.name: survivor.answers for survivor in steps.survey()}
            assert found == {"pg2": True, "pg3": False}
            with pytest.raises(ClusterError, match="quorum cannot"):
                steps.decide()


def test_one_replica_that_hangs_keeps_nothing_else_from_being_set_or_rejoined(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=3)
    pg1, _, pg3, pg4 = cluster.nodes
    with paused(pg4):
        assert set(cluster.synchronous("ANY", 2, "on", deadline_s=30)) == {"pg2", "pg3"}
        faults.inject(pg1, "kill")
        done = on_own("failover", "--old", "pg1")
        assert done.exit_code == 0, done.output
        back = on_own("rejoin", "pg1")
        assert back.exit_code == 0, back.output
        new = cluster.primary()
        back = on_own("rejoin", "pg4")
        assert back.exit_code == 0, back.output
    with new.session() as connection:
        assert str(sync_replication.read_setting(connection)) == "ANY 2"
        assert {row["application_name"] for row in sql.stat_replication(connection)} == {"pg1", pg3.name, "pg4"}


def test_two_primaries_become_one_again_with_the_command_that_the_message_names(own_cluster: Cluster) -> None:
    with own_cluster.node("pg2").session() as connection:
        connection.execute("SELECT pg_promote()")
    said = on_own("status").output
    assert "than one primary" in said
    assert "`labkit rejoin pg1 --name own`" in said
    done = on_own("rejoin", "pg1")
    assert done.exit_code == 0, done.output
    assert own_cluster.primary().name == "pg2"


def test_a_node_that_answers_is_not_failed_over_from_by_the_library_either(cluster: Cluster) -> None:
    pids = {node.name: node.control.describe()["pid"] for node in cluster.nodes}
    for name, said in (("pg1", "as the primary"), ("pg2", "is a replica")):
        with (
            contextlib.closing(FailoverSteps(cluster, cluster.node(name))) as steps,
            pytest.raises(ClusterError, match=said),
        ):
            steps.run()
    assert {node.name: node.control.describe()["pid"] for node in cluster.nodes} == pids
    assert journal.read_failover(cluster) is None


def test_a_second_rejoin_is_refused_while_one_runs(cluster: Cluster) -> None:
    with journal.failover_lock(cluster):
        done = invoke("rejoin", "pg2", "--name", cluster.name)
    assert done.exit_code == 2
    assert "under way" in done.stderr


def test_what_was_raised_by_a_rejoin_is_said(own_cluster: Cluster) -> None:
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    faults.inject(own_cluster.node("pg1"), "kill")
    assert on_own("failover").exit_code == 0
    for node in ("pg2", "pg3"):
        tell(own_cluster.node(node), synchronous_standby_names="", synchronous_commit="local")
    assert re.search("is ANY 1, on.*was async, local", on_own("rejoin", "pg1").output)


def test_up_starts_as_many_as_there_are(make_cluster: MakeCluster) -> None:
    """Not the two replicas of a new cluster."""
    cluster = make_cluster(replicas=1)
    assert on_own("down").exit_code == 0
    assert "`labkit up --name own` starts it" in on_own("status").output
    done = on_own("up")
    assert done.exit_code == 0, done.output
    assert len(cluster.replicas()) == 1


@pytest.fixture
def to_pg3(own_cluster: Cluster) -> Iterator[FailoverSteps]:
    """A failover whose next step is the fence."""
    faults.inject(own_cluster.node("pg1"), "kill")
    with contextlib.closing(FailoverSteps(own_cluster, "pg1", Policy(to="pg3", accept_data_loss=True))) as steps:
        steps.survey()
        steps.decide()
        steps.preflight()
        yield steps


@contextlib.contextmanager
def impatient(seconds: float) -> Iterator[None]:
    """Steps give up on a connection after so long."""
    with mock.patch("labkit.ha.failover.steps._STEP_GRACE_S", seconds - Policy.deadline_s):
        yield


def test_a_step_that_is_slow_for_another_reason_keeps_its_connections(to_pg3: FailoverSteps) -> None:
    """As a fence is on a busy Docker engine."""
    with impatient(0.5), mock.patch("labkit.ha.failover.fencing.kill_server", side_effect=lambda _: time.sleep(1)):
        to_pg3.fence()
    assert to_pg3.promote().role() == "primary"


def test_a_new_primary_that_hangs_is_named_though_a_replica_died_before(to_pg3: FailoverSteps) -> None:
    to_pg3.fence()
    faults.inject(to_pg3.cluster.node("pg2"), "kill")
    with paused(to_pg3.promote()), impatient(1), pytest.raises(WaitTimeout, match="pg3: timed out after 1 s"):
        to_pg3.repair()


def test_no_replica_is_blamed_for_a_new_primary_that_hangs(to_pg3: FailoverSteps) -> None:
    to_pg3.fence()
    new = to_pg3.promote()
    to_pg3.repair()
    with paused(new), impatient(4), pytest.raises(WaitTimeout, match="pg3: timed out after 4 s"):
        to_pg3.repoint()
    assert to_pg3.left_behind == {}
