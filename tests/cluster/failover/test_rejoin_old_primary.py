"""Rejoining: a replica becomes a synchronous standby only once it streams, and discarded commits are reported."""

import contextlib
from datetime import UTC, datetime
from pathlib import Path

import pytest
from fixtures.clusters import MakeCluster, write_wal
from fixtures.command_line import on_own

from labkit.clusters import fault_injection, sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import timeline_history
from labkit.experiments.failover import unreplicated_rows
from labkit.failover import FailoverSteps, readback
from labkit.loadgen.generator import write_load
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload

pytestmark = pytest.mark.usefixtures("small_clusters")


def commit(primary: Node, timeout_s: float = 10.0) -> None:
    """Commit with synchronous_commit = on. Raises ClusterError if the commit does not return in time."""
    with primary.session() as connection:
        connection.execute("SET synchronous_commit = local")
        connection.execute("CREATE TABLE IF NOT EXISTS after (id int)")
        connection.execute("SET synchronous_commit = on")
        sql.query_with_timeout(connection, b"INSERT INTO after VALUES (1) RETURNING id", timeout_s)


def recycle_wal(primary: Node) -> None:
    """Make a primary recycle all WAL written so far."""
    primary.configure({"wal_keep_size": "0", "max_wal_size": "32MB", "min_wal_size": "32MB"})
    for _ in range(3):
        write_wal(primary, 1)
        with primary.session() as connection:
            connection.execute("SELECT pg_switch_wal()")
            connection.execute("CHECKPOINT")


def test_unreplicated_commits_of_the_old_primary_are_found_counted_and_kept(
    make_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """TZ is set because pg_waldump prints commit times in the caller's time zone."""
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    cluster = make_cluster(replicas=1)
    old, new = cluster.node("pg1"), cluster.node("pg2")
    write_load.recreate_append_table(cluster, AppendRowsWorkload())
    fault_injection.stop_wal_receiver(new)
    began = datetime.now(UTC)
    with old.session() as connection:
        connection.execute("SET synchronous_commit = on")
        for key in range(3):
            connection.execute("INSERT INTO appended VALUES (%s, '')", [key])
    fault_injection.inject_fault(old, "kill")
    with contextlib.closing(FailoverSteps(cluster)) as failover:
        failover.run()

    with new.session() as connection:
        forked_at = timeline_history.read_server_history(connection).forks[2].lsn
    found = unreplicated_rows.find_unreplicated_rows(
        old, unreplicated_rows.read_old_primary_rows(old), readback.read_primary_rows(new)[0], forked_at
    )
    assert sorted(found.keys.tolist()) == [0, 1, 2]
    for utc in found.commit_utc:
        assert began <= datetime.strptime(utc, "%Y-%m-%d %H:%M:%S.%f UTC").replace(tzinfo=UTC) <= datetime.now(UTC)

    kept = tmp_path / "kept"
    done = on_own("rejoin", "pg1", "--keep", str(kept))
    assert "discards 3 commits" in done.output
    assert str(kept) in done.output
    assert (kept / "PG_VERSION").exists()
    assert "(pg_rewind)" in done.output
    again = on_own("rejoin", "pg1", "--keep", str(kept))
    assert "pg1 follows pg2 already" in again.output


def test_diverged_old_primary_is_not_a_sync_standby_after_the_next_failover(own_cluster: Cluster) -> None:
    """The unreplicated WAL of pg1 is after the first timeline fork and before the second."""
    cluster = own_cluster
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    fault_injection.stop_wal_receiver(cluster.node("pg3"))
    cluster._without("pg3").wait_for_catchup(20)
    fault_injection.stop_wal_receiver(cluster.node("pg2"))
    write_wal(cluster.node("pg1"), 10)
    fault_injection.inject_fault(cluster.node("pg1"), "kill")
    assert on_own("failover").exit_code == 0
    write_wal(cluster.node("pg2"), 1_000)
    cluster.node("pg1").control.start()
    cluster.node("pg1")._wait_ready(20)
    fault_injection.inject_fault(cluster.node("pg2"), "kill")
    done = on_own("failover", "--old", "pg2")
    assert done.exit_code == 0, done.output
    assert "never had; `labkit rejoin pg1 --name own`" in done.output
    commit(cluster.node("pg3"))

    for node in ("pg1", "pg2"):
        assert "(pg_rewind); replication is ANY 1, on" in on_own("rejoin", node).output
    commit(cluster.node("pg3"))


def test_rejoin_takes_a_base_backup_when_the_needed_wal_was_recycled(make_cluster: MakeCluster) -> None:
    """After pg_rewind alone, the node would request the missing WAL forever, and commits would wait for it."""
    cluster = make_cluster(replicas=1)
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    fault_injection.inject_fault(cluster.node("pg1"), "kill")
    assert on_own("failover").exit_code == 0
    recycle_wal(cluster.node("pg2"))
    assert "(pg_basebackup); replication is ANY 1, on" in on_own("rejoin", "pg1").output
    commit(cluster.node("pg2"))


def test_rebuild_restores_sync_replication_and_up_tolerates_a_node_without_data(
    make_cluster: MakeCluster,
) -> None:
    cluster = make_cluster(replicas=1)
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    old, new = cluster.node("pg1"), cluster.node("pg2")
    fault_injection.inject_fault(old, "kill")
    assert on_own("failover").exit_code == 0
    assert on_own("replicas", "rebuild", "pg1").exit_code == 0
    assert new.settings(["synchronous_standby_names"]) == {"synchronous_standby_names": "ANY 1 (pg1)"}

    assert on_own("down").exit_code == 0
    assert isinstance(old.control, SupportsOfflineFileAccess)
    old.control.delete_data_directory()
    output = on_own("up", "--replicas", "1").output
    assert "`labkit rejoin pg1 --name own` copies" in output
    assert new.role() == "primary"
    assert on_own("rejoin", "pg1").exit_code == 0
    commit(new)


def test_rejoin_with_two_stopped_primaries_starts_the_other_node_as_primary(make_cluster: MakeCluster) -> None:
    """`up` starts neither: it cannot know which one is outdated."""
    cluster = make_cluster(replicas=1)
    cluster.node("pg1").control.stop()
    cluster.node("pg2").promote()
    write_wal(cluster.node("pg2"), 1)
    assert on_own("down").exit_code == 0
    refused = on_own("up", "--replicas", "1")
    assert refused.exit_code == 2
    assert "pg1 and pg2" in refused.output
    output = on_own("rejoin", "pg2").output
    assert "discards 1 commit " in output
    assert cluster.roles() == {"pg1": "primary", "pg2": "replica"}
    commit(cluster.node("pg1"))


def test_node_can_rejoin_after_an_interrupted_rebuild(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(replicas=1)
    cluster.synchronous("ANY", 1, "on", deadline_s=20)

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("labkit.clusters.providers.embedded.creation.start_program", interrupted)
        assert on_own("replicas", "rebuild", "pg2").exit_code == 130
    assert "`labkit rejoin pg2 --name own`" in on_own("status").output
    assert "(pg_basebackup); replication is ANY 1, on" in on_own("rejoin", "pg2").output
    assert cluster.roles() == {"pg1": "primary", "pg2": "replica"}
