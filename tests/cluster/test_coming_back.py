"""Back in the cluster: a replica is counted on once it streams for good, and nothing is thrown away unseen."""

from __future__ import annotations

import contextlib
from datetime import UTC, datetime
from pathlib import Path

import pytest
from fix_cli import on_own
from fix_cluster import MakeCluster, write_wal

from labkit.clusters import sql, timeline_history
from labkit.clusters.capabilities import Repairable
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.ha.failover import FailoverSteps, faults, readback, unreplicated_rows
from labkit.loadgen.generator import write_load
from labkit.loadgen.workloads.append_rows import AppendRows

pytestmark = pytest.mark.usefixtures("small_clusters")


def commit(primary: Node, patience_s: float = 10.0) -> None:
    """A commit that waits for whomever it is told to wait for. Raises ClusterError if it does not end in time."""
    with primary.session() as connection:
        connection.execute("SET synchronous_commit = local")
        connection.execute("CREATE TABLE IF NOT EXISTS after (id int)")
        connection.execute("SET synchronous_commit = on")
        sql.query_with_timeout(connection, b"INSERT INTO after VALUES (1) RETURNING id", patience_s)


def recycle_wal(primary: Node) -> None:
    """Have a primary keep nothing that was written before now."""
    primary.configure({"wal_keep_size": "0", "max_wal_size": "32MB", "min_wal_size": "32MB"})
    for _ in range(3):
        write_wal(primary, 1)
        with primary.session() as connection:
            connection.execute("SELECT pg_switch_wal()")
            connection.execute("CHECKPOINT")


def test_what_the_old_primary_alone_has_is_found_counted_and_kept(
    make_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In any time zone: pg_waldump tells the time of a commit in that of its user."""
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    cluster = make_cluster(replicas=1)
    old, new = cluster.node("pg1"), cluster.node("pg2")
    write_load.create_table(cluster, AppendRows())
    faults.stop_receiving(new)
    began = datetime.now(UTC)
    with old.session() as connection:
        connection.execute("SET synchronous_commit = on")
        for key in range(3):
            connection.execute("INSERT INTO appended VALUES (%s, '')", [key])
    faults.inject(old, "kill")
    with contextlib.closing(FailoverSteps(cluster)) as failover:
        failover.run()

    with new.session() as connection:
        forked_at = timeline_history.read_from_server(connection).forks[2].at
    found = unreplicated_rows.find(
        old, unreplicated_rows.read_old_primary(old), readback.read_primary_rows(new)[0], forked_at
    )
    assert sorted(found.keys.tolist()) == [0, 1, 2]
    for utc in found.commit_utc:
        assert began <= datetime.strptime(utc, "%Y-%m-%d %H:%M:%S.%f UTC").replace(tzinfo=UTC) <= datetime.now(UTC)

    kept = tmp_path / "kept"
    done = on_own("rejoin", "pg1", "--keep", str(kept))
    assert "away 3 commits" in done.output
    assert str(kept) in done.output
    assert (kept / "PG_VERSION").exists()
    assert "(pg_rewind)" in done.output
    again = on_own("rejoin", "pg1", "--keep", str(kept))
    assert "pg1 follows pg2 already" in again.output


def test_an_old_primary_with_wal_of_its_own_is_not_counted_on_after_the_next_failover(own_cluster: Cluster) -> None:
    """What pg1 alone has lies behind the first fork and before the second."""
    cluster = own_cluster
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    faults.stop_receiving(cluster.node("pg3"))
    cluster.without("pg3").wait_for_catchup(20)
    faults.stop_receiving(cluster.node("pg2"))
    write_wal(cluster.node("pg1"), 10)
    faults.inject(cluster.node("pg1"), "kill")
    assert on_own("failover").exit_code == 0
    write_wal(cluster.node("pg2"), 1_000)
    cluster.node("pg1").control.start()
    cluster.node("pg1").wait_ready(20)
    faults.inject(cluster.node("pg2"), "kill")
    done = on_own("failover", "--old", "pg2")
    assert done.exit_code == 0, done.output
    assert "never had; `labkit rejoin pg1 --name own`" in done.output
    commit(cluster.node("pg3"))

    for node in ("pg1", "pg2"):
        assert "(pg_rewind); replication is ANY 1, on" in on_own("rejoin", node).output
    commit(cluster.node("pg3"))


def test_a_rewound_node_whose_wal_the_new_primary_has_recycled_is_copied(make_cluster: MakeCluster) -> None:
    """Rewound, it would ask for that WAL without end; and commits would wait for it."""
    cluster = make_cluster(replicas=1)
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    faults.inject(cluster.node("pg1"), "kill")
    assert on_own("failover").exit_code == 0
    recycle_wal(cluster.node("pg2"))
    assert "(pg_basebackup); replication is ANY 1, on" in on_own("rejoin", "pg1").output
    commit(cluster.node("pg2"))


def test_a_node_without_data_keeps_no_other_from_starting_and_a_rebuilt_one_restores_the_promise(
    make_cluster: MakeCluster,
) -> None:
    cluster = make_cluster(replicas=1)
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    old, new = cluster.node("pg1"), cluster.node("pg2")
    faults.inject(old, "kill")
    assert on_own("failover").exit_code == 0
    assert on_own("replicas", "rebuild", "pg1").exit_code == 0
    assert new.settings(["synchronous_standby_names"]) == {"synchronous_standby_names": "ANY 1 (pg1)"}

    assert on_own("down").exit_code == 0
    assert isinstance(old.control, Repairable)
    old.control.clear()
    told = on_own("up", "--replicas", "1").output
    assert "`labkit rejoin pg1 --name own` copies" in told
    assert new.role() == "primary"
    assert on_own("rejoin", "pg1").exit_code == 0
    commit(new)


def test_of_two_primaries_that_are_both_down_the_one_that_is_to_stay_is_started(make_cluster: MakeCluster) -> None:
    """`up` starts neither: it cannot know which one is outdated."""
    cluster = make_cluster(replicas=1)
    cluster.node("pg1").control.stop()
    cluster.node("pg2").promote()
    write_wal(cluster.node("pg2"), 1)
    assert on_own("down").exit_code == 0
    refused = on_own("up", "--replicas", "1")
    assert refused.exit_code == 2
    assert "pg1 and pg2" in refused.output
    told = on_own("rejoin", "pg2").output
    assert "away 1 commit " in told
    assert cluster.roles() == {"pg1": "primary", "pg2": "replica"}
    commit(cluster.node("pg1"))


def test_a_node_whose_rebuild_was_cut_off_stays_in_the_cluster_at_its_address(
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
