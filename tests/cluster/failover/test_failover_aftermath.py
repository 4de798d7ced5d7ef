"""The commands after a failover: nothing is forgotten, nothing hangs, and the next step works."""

import contextlib
import json
import re
import shutil

import pytest
from fixtures.clusters import MakeCluster, write_wal
from fixtures.command_line import invoke, on_own

from labkit.clusters import fault_injection
from labkit.clusters.capabilities import Killable, SupportsOfflineFileAccess
from labkit.clusters.cluster import Cluster
from labkit.clusters.replication import sync_replication
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout
from labkit.failover import FailoverSteps, Policy

pytestmark = pytest.mark.usefixtures("small_clusters", "short_frozen_logins")


def replication(cluster: Cluster, node: str) -> str:
    with cluster.node(node).session() as connection:
        return str(sync_replication.read_sync_setting(connection))


def check_advice(remedy: str, *commands: str) -> None:
    """Check that each command advises `remedy`, and that none advises `labkit up`, which would not help."""
    for command in commands:
        result = on_own(command).output
        assert f"`labkit {remedy} --name own`" in result, f"{command}: {result}"
        assert "labkit up" not in result, f"{command}: {result}"


def test_step_called_out_of_order_names_its_prerequisites_and_changes_nothing(cluster: Cluster) -> None:
    with contextlib.closing(FailoverSteps(cluster, cluster.node("pg1"))) as steps:
        for early, needed in [
            (steps.decide, r"survey\(\)"),
            (steps.preflight, r"survey\(\), then decide\(\)"),
            (steps.fence, r"survey\(\), then decide\(\)"),
            (steps.promote, r"survey\(\), then decide\(\), then preflight\(\), then fence\(\)"),
            (steps.repair, r"promote\(\)"),
            (steps.repoint, r"promote\(\)"),
        ]:
            with pytest.raises(ClusterError, match=f": {needed} must"):
                early()
    assert cluster.primary().name == "pg1"
    cluster.wait_streaming(30)
    assert "interrupted" not in invoke("status", "--name", cluster.name).output


def test_rejoin_restores_sync_replication_on_a_pair_even_after_a_lost_disk(make_cluster: MakeCluster) -> None:
    """The new primary is asynchronous while alone, and synchronous again once the old primary rejoins."""
    cluster = make_cluster(replicas=1)
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    fault_injection.inject_fault(cluster.node("pg1"), "kill")
    assert on_own("failover").exit_code == 0
    write_wal(cluster.primary(), 1)
    assert replication(cluster, "pg2") == "async"
    assert "(pg_rewind); replication is ANY 1, on" in on_own("rejoin", "pg1").output
    assert replication(cluster, "pg2") == "ANY 1"
    cluster.wait_streaming(20)

    fault_injection.inject_fault(cluster.node("pg2"), "kill")
    control = cluster.node("pg2").control
    assert isinstance(control, SupportsOfflineFileAccess)
    shutil.rmtree(control.data_directory_path)
    refused = on_own("failover")
    assert refused.exit_code == 2
    assert "pg2 cannot be fenced" in refused.stderr
    assert "--accept-data-loss" in refused.stderr
    assert on_own("failover", "--accept-data-loss").exit_code == 0
    done = on_own("rejoin", "pg2")
    assert done.exit_code == 0, done.output
    assert "pg1 (pg_basebackup); replication is ANY 1, on" in done.output
    cluster.wait_streaming(20)


def test_up_after_a_failover_starts_the_old_primary_and_advises_rejoin(own_cluster: Cluster) -> None:
    fault_injection.inject_fault(own_cluster.node("pg1"), "kill")
    done = on_own("failover").output
    assert all(f"{rule} pg2" in done for rule in ("labkit", "Patroni", "pg_auto_failover", "repmgr"))
    assert "pg3 streams" in done
    assert "writers" not in done, "the command has no writers to reroute"
    check_advice("rejoin pg1", "status", "failover")

    up = on_own("up")
    assert "timed out" not in up.stderr, "up must not wait for the old primary to stream"
    assert up.exit_code == 2
    assert "follows no primary" in up.stderr
    assert "follows no primary" in on_own("status").output
    check_advice("rejoin pg1", "status", "failover", "up")
    assert own_cluster.primary().name == "pg2"

    assert on_own("rejoin", "pg1").exit_code == 0
    assert "follows no primary" not in on_own("status").output
    assert on_own("up").exit_code == 0


def test_failover_from_a_healthy_node_is_refused(own_cluster: Cluster) -> None:
    pid = own_cluster.node("pg1").control.describe_location()["pid"]
    fault_injection.inject_fault(own_cluster.node("pg3"), "kill")
    for arguments, message in [
        ((), "pg1 is primary"),
        (("--old", "pg1"), "as primary"),
        (("--old", "pg2"), "as a replica"),
    ]:
        done = on_own("failover", *arguments)
        assert done.exit_code == 2
        assert message in done.stderr
    assert own_cluster.node("pg1").control.describe_location()["pid"] == pid
    assert own_cluster.node("pg2").role() == "replica"


def test_failover_under_any_2_of_3_succeeds_with_one_replica_down_which_later_rejoins(
    make_cluster: MakeCluster,
) -> None:
    cluster = make_cluster(replicas=3)
    cluster.synchronous("ANY", 2, "on", deadline_s=20)
    fault_injection.inject_fault(cluster.node("pg3"), "kill")
    fault_injection.inject_fault(cluster.node("pg1"), "kill")
    done = on_own("failover", "--old", "pg1")
    assert done.exit_code == 0, done.output
    assert "pg3 does not respond; `labkit rejoin pg3 --name own`" in done.output
    check_advice("rejoin pg3", "status", "failover")
    assert replication(cluster, "pg2") == "ANY 1"
    for node in ("pg3", "pg1"):
        assert "replication is ANY 2, on" in on_own("rejoin", node).output
    cluster.wait_streaming(20)
    write_wal(cluster.primary(), 1)


def test_replica_lag_is_read_from_the_wal_of_a_frozen_or_killed_primary(make_cluster: MakeCluster) -> None:
    """No failure detector recorded the primary's LSN, and a frozen or dead primary cannot be queried."""
    cluster = make_cluster(replicas=1)
    options = ("--name", cluster.name, "--provider", cluster.provider)
    pg1 = cluster.node("pg1")
    for node in cluster.replicas():
        fault_injection.stop_wal_receiver(node)
    write_wal(cluster.primary(), 1_000)
    for fault in ("pause", "kill"):
        fault_injection.inject_fault(pg1, fault)
        done = invoke("failover", "--max-lag-bytes", "100000", *options)
        assert done.exit_code == 2
        assert "WAL behind" in done.stderr
        assert cluster.node("pg2").role() == "replica"
        if fault == "pause":
            assert isinstance(pg1.control, Killable)
            pg1.control.resume()
            cluster.wait_streaming(20)  # a refused failover leaves them following their primary
            for node in cluster.replicas():
                fault_injection.stop_wal_receiver(node)
            write_wal(cluster.primary(), 1_000)
    done = invoke("failover", *options)
    assert done.exit_code == 0, done.output
    assert "(pg_rewind)" in invoke("rejoin", "pg1", *options).output
    cluster.wait_streaming(20)


def test_rejoin_caps_the_sync_quorum_at_the_number_of_streaming_replicas(own_cluster: Cluster) -> None:
    """pg2 cannot follow while its replay is paused: ANY 2 of one would hang the new primary."""
    cluster = own_cluster
    cluster.synchronous("ANY", 2, "on", deadline_s=20)
    with cluster.node("pg2").session() as paused:
        paused.execute("SELECT pg_wal_replay_pause()")
    fault_injection.inject_fault(cluster.node("pg1"), "kill")
    assert re.search("pg2 .*replay is paused", on_own("failover").output)
    assert "replication is ANY 1, on" in on_own("rejoin", "pg1").output
    with cluster.primary().session() as connection:
        connection.execute("CREATE TABLE after ()")
    with pytest.raises(WaitTimeout, match=r"pg2: .*paused.*pg_wal_replay_resume"):
        cluster.wait_streaming(1)
    with cluster.node("pg2").session() as paused:
        paused.execute("SELECT pg_wal_replay_resume()")
    cluster.wait_streaming(20)
    healthy = on_own("rejoin", "pg2")
    assert healthy.exit_code == 2
    assert "pg2 follows pg3 already" in healthy.stderr


def test_a_replica_with_more_wal_than_the_new_primary_does_not_hang_the_failover(own_cluster: Cluster) -> None:
    """Neither repointing nor the new primary's commits wait for that replica, and a rejoin is advised."""
    cluster = own_cluster
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    fault_injection.stop_wal_receiver(cluster.node("pg2"))
    write_wal(cluster.primary(), 300)
    with cluster.primary().session() as connection:
        written = connection.execute("SELECT pg_current_wal_flush_lsn()").fetchone()
    received = "SELECT pg_last_wal_receive_lsn() >= %s::pg_lsn"
    with cluster.node("pg3").session() as replica:
        wait_until(lambda: replica.execute(received, written).fetchone() == (True,), 20, "pg3 to have it")
    fault_injection.inject_fault(cluster.node("pg1"), "kill")
    policy = Policy(accept_data_loss=True, priorities={"pg3": 0})
    with contextlib.closing(FailoverSteps(cluster, cluster.node("pg1"), policy)) as steps:
        assert steps.run().name == "pg2"
    assert steps.left_behind["pg3"].remedy == cluster._make_remedy("rejoin", "rewinds it", node="pg3")
    # Connected to pg2, it would report its own WAL, and so acknowledge commits that it does not have.
    assert (
        f"port={cluster.node('pg2').port}" not in cluster.node("pg3").settings(["primary_conninfo"])["primary_conninfo"]
    )
    with cluster.node("pg2").session() as connection:
        connection.execute("CREATE TABLE after ()")
    for node in ("pg3", "pg1"):
        assert "replication is ANY 1, on" in on_own("rejoin", node).output
    cluster.wait_streaming(20)


def test_fenced_primary_restarts_as_a_replica_and_up_advises_failover(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    fault_injection.inject_fault(cluster.node("pg1"), "kill")
    with contextlib.closing(FailoverSteps(cluster, cluster.node("pg1"))) as steps:
        for step in (steps.survey, steps.decide, steps.preflight, steps.fence):
            step()
    done = on_own("up", "--replicas", "1")
    assert done.exit_code == 2
    assert "`labkit failover --name own`" in done.stderr
    assert cluster.roles() == {"pg1": "replica", "pg2": "replica"}
    result = json.loads(on_own("failover", "--json").stdout)
    assert (result["old"], result["primary"], result["left_behind"]) == ("pg1", "pg2", {})
    assert list(result["took_ms"]) == ["survey", "decide", "preflight", "fence", "promote", "repair", "repoint"]
    assert [row["node"] for row in result["decision"]] == ["pg2"]
    result = json.loads(on_own("rejoin", "pg1", "--json").stdout)
    assert result == {
        "node": "pg1",
        "primary": "pg2",
        "how": "pg_rewind",
        "mode": "async",
        "level": "on",
        "discarded_commits": 0,
        "kept": None,
    }
    assert cluster.primary().name == "pg2"
