"""Failover with unreliable evidence: an unknown WAL position, stale settings, or hanging servers."""

import contextlib
import re
import time
from collections.abc import Iterator
from unittest import mock

import pytest
from fixtures.clusters import MakeCluster, paused, write_wal
from fixtures.command_line import invoke, on_own

from labkit._internal.number_formatting import MIB
from labkit.clusters import fault_injection, sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import sync_replication
from labkit.errors import ClusterError, WaitTimeout
from labkit.failover import FailoverSteps, Policy, progress_journal
from labkit.managers.failure_detector import FailureDetector

pytestmark = pytest.mark.usefixtures("small_clusters")


def configure(node: Node, **settings: str) -> None:
    with node.session() as connection:
        sql.alter_system_and_reload(connection, settings)


def test_replica_lag_is_read_from_the_wal_of_a_recently_promoted_primary(own_cluster: Cluster) -> None:
    """pg_control still has the previous timeline, because the checkpoint after the promotion has not finished."""
    pg2, pg3 = own_cluster.node("pg2"), own_cluster.node("pg3")
    fault_injection.inject_fault(own_cluster.node("pg1"), "kill")
    assert on_own("failover").exit_code == 0
    fault_injection.stop_wal_receiver(pg3)
    write_wal(pg2, 40, record_bytes=MIB)
    fault_injection.inject_fault(pg2, "kill")
    done = on_own("failover", "--old", "pg2")
    assert done.exit_code == 2
    assert "WAL behind" in done.stderr
    assert pg3.role() == "replica"


def test_async_failover_is_refused_when_a_lost_disk_leaves_the_lag_unknown(
    own_cluster: Cluster,
) -> None:
    control = own_cluster.node("pg1").control
    assert isinstance(control, SupportsOfflineFileAccess)
    fault_injection.inject_fault(own_cluster.node("pg1"), "kill")
    control.delete_data_directory()
    refused = on_own("failover")
    assert refused.exit_code == 2
    assert re.search("pg2 .*not known", refused.stderr)
    assert progress_journal.read_failover_progress(own_cluster) is None
    done = on_own("failover", "--accept-data-loss")
    assert done.exit_code == 0, done.output
    assert "pg1 cannot be fenced" in done.output
    assert "can restart only as a replica" not in done.output


def test_stale_sync_setting_on_a_surviving_replica_is_not_trusted(own_cluster: Cluster) -> None:
    pg1, pg2, pg3 = own_cluster.nodes
    pg2.control.stop("fast")
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    pg2.control.start()
    pg2._wait_ready(30)
    with pg2.session() as connection:
        assert str(sync_replication.read_sync_setting(connection)) == "async", "it missed the change"
    fault_injection.stop_wal_receiver(pg2)
    write_wal(pg1, 1)
    fault_injection.inject_fault(pg1, "kill")
    fault_injection.inject_fault(pg3, "kill")
    done = on_own("failover", "--old", "pg1")
    assert done.exit_code == 2
    assert "quorum cannot" in done.stderr
    assert "pg3 does not respond" in done.stderr
    assert pg2.role() == "replica"


@pytest.mark.usefixtures("short_frozen_logins")
def test_replica_that_hangs_after_the_primary_fails_is_reported_as_unresponsive(own_cluster: Cluster) -> None:
    pg1, pg2, pg3 = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    with FailureDetector(pg1, [pg2, pg3]) as watch:
        fault_injection.stop_wal_receiver(pg2)
        write_wal(pg1, 1)
        fault_injection.inject_fault(pg1, "kill")
        watch.wait_for_failure(20)
        sessions, lsn, replication = watch.take_replica_connections(), watch.primary_lsn, watch.replication
    with paused(pg3):
        steps = FailoverSteps(own_cluster, pg1, primary_lsn=lsn, replication=replication, sessions=sessions)
        with contextlib.closing(steps):
            found = {survivor.name: survivor.answers for survivor in steps.survey()}
            assert found == {"pg2": True, "pg3": False}
            with pytest.raises(ClusterError, match="quorum cannot"):
                steps.decide()


@pytest.mark.usefixtures("short_frozen_logins")
def test_hanging_replica_does_not_block_configuration_failover_or_rejoin(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=3)
    pg1, _, pg3, pg4 = cluster.nodes
    with paused(pg4):
        assert set(cluster.synchronous("ANY", 2, "on", deadline_s=30)) == {"pg2", "pg3"}
        fault_injection.inject_fault(pg1, "kill")
        done = on_own("failover", "--old", "pg1")
        assert done.exit_code == 0, done.output
        back = on_own("rejoin", "pg1")
        assert back.exit_code == 0, back.output
        new = cluster.primary()
        back = on_own("rejoin", "pg4")
        assert back.exit_code == 0, back.output
    with new.session() as connection:
        assert str(sync_replication.read_sync_setting(connection)) == "ANY 2"
        assert {row["application_name"] for row in sql.read_pg_stat_replication(connection)} == {"pg1", pg3.name, "pg4"}


def test_status_advises_a_rejoin_that_resolves_split_brain(own_cluster: Cluster) -> None:
    with own_cluster.node("pg2").session() as connection:
        connection.execute("SELECT pg_promote()")
    message = on_own("status").output
    assert "than one primary" in message
    assert "`labkit rejoin pg1 --name own`" in message
    done = on_own("rejoin", "pg1")
    assert done.exit_code == 0, done.output
    assert own_cluster.primary().name == "pg2"


def test_failover_steps_refuse_to_fail_over_from_a_responsive_node(cluster: Cluster) -> None:
    pids = {node.name: node.control.describe_location()["pid"] for node in cluster.nodes}
    for name, message in (("pg1", "as primary"), ("pg2", "as a replica")):
        with (
            contextlib.closing(FailoverSteps(cluster, cluster.node(name))) as steps,
            pytest.raises(ClusterError, match=message),
        ):
            steps.run()
    assert {node.name: node.control.describe_location()["pid"] for node in cluster.nodes} == pids
    assert progress_journal.read_failover_progress(cluster) is None


def test_a_second_rejoin_is_refused_while_one_runs(cluster: Cluster) -> None:
    with progress_journal.hold_failover_lock(cluster):
        done = invoke("rejoin", "pg2", "--name", cluster.name)
    assert done.exit_code == 2
    assert "in progress" in done.stderr


def test_rejoin_reports_the_sync_setting_before_and_after_restoring_it(own_cluster: Cluster) -> None:
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    fault_injection.inject_fault(own_cluster.node("pg1"), "kill")
    assert on_own("failover").exit_code == 0
    for node in ("pg2", "pg3"):
        configure(own_cluster.node(node), synchronous_standby_names="", synchronous_commit="local")
    assert re.search("is ANY 1, on.*was async, local", on_own("rejoin", "pg1").output)


def test_up_keeps_the_replica_count_of_an_existing_cluster(make_cluster: MakeCluster) -> None:
    """`up` does not apply the default of two replicas."""
    cluster = make_cluster(replicas=1)
    assert on_own("down").exit_code == 0
    assert "`labkit up --name own` starts it" in on_own("status").output
    done = on_own("up")
    assert done.exit_code == 0, done.output
    assert len(cluster.replicas()) == 1


@pytest.fixture
def to_pg3(own_cluster: Cluster) -> Iterator[FailoverSteps]:
    """A failover whose next step is the fence."""
    fault_injection.inject_fault(own_cluster.node("pg1"), "kill")
    with contextlib.closing(FailoverSteps(own_cluster, "pg1", Policy(to="pg3", accept_data_loss=True))) as steps:
        steps.survey()
        steps.decide()
        steps.preflight()
        yield steps


@contextlib.contextmanager
def step_timeout(seconds: float) -> Iterator[None]:
    """Make failover steps time out on a connection after `seconds`."""
    with mock.patch("labkit.failover.steps._STEP_GRACE_S", seconds - Policy.deadline_s):
        yield


def test_slow_fence_does_not_time_out_healthy_connections(to_pg3: FailoverSteps) -> None:
    """Fencing can be this slow on a busy Docker engine."""
    with step_timeout(0.5), mock.patch("labkit.failover.fencing.kill_server", side_effect=lambda _: time.sleep(1)):
        to_pg3.fence()
    assert to_pg3.promote().role() == "primary"


def test_timeout_names_the_hanging_new_primary_and_not_a_dead_replica(to_pg3: FailoverSteps) -> None:
    to_pg3.fence()
    fault_injection.inject_fault(to_pg3.cluster.node("pg2"), "kill")
    with paused(to_pg3.promote()), step_timeout(1), pytest.raises(WaitTimeout, match="pg3: timed out after 1 s"):
        to_pg3.repair()


def test_hanging_new_primary_does_not_mark_replicas_as_left_behind(to_pg3: FailoverSteps) -> None:
    to_pg3.fence()
    new = to_pg3.promote()
    to_pg3.repair()
    with paused(new), step_timeout(4), pytest.raises(WaitTimeout, match="pg3: timed out after 4 s"):
        to_pg3.repoint()
    assert to_pg3.left_behind == {}
