"""Cluster states in which a naive failover would silently lose commits or create two primaries."""

import contextlib
import json
import re
import threading

import psycopg
import pytest
from fixtures.clusters import MakeCluster, commits, insert, restart, rows
from fixtures.command_line import invoke, on_own

from labkit.clusters import fault_injection, sql
from labkit.clusters.capabilities import Killable
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.failover import FailoverSteps, Policy, Refused, fencing

pytestmark = pytest.mark.usefixtures("small_clusters", "short_frozen_logins")


def test_missing_final_commit_record_counts_as_a_lost_commit(make_cluster: MakeCluster) -> None:
    """The replica has the entire transaction except its commit record, the last record of the primary's WAL."""
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    insert(pg1)
    with pg1.connect() as connection:
        connection.execute("SET synchronous_commit = on")
        with connection.transaction():
            connection.execute("INSERT INTO kept VALUES (1)")
            connection.execute("SELECT pg_switch_wal()")
            cluster.wait_for_catchup(20)
            fault_injection.stop_wal_receiver(pg2)
    fault_injection.inject_fault(pg1, "kill")
    done = on_own("failover", "--max-lag-bytes", "0")
    assert done.exit_code == 2, done.output
    assert "with 1 commit" in done.stderr
    assert "rule 2" in done.stderr
    assert pg2.role() == "replica"


def test_node_that_missed_a_failover_is_not_eligible(make_cluster: MakeCluster) -> None:
    """If it is promoted anyway, its history differs from that of the node it replaces, and rejoin detects this."""
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    insert(pg1)
    cluster.wait_for_catchup(20)
    fault_injection.inject_fault(pg1, "kill")
    assert on_own("failover").exit_code == 0
    insert(pg2, 20)
    on_own("up")  # starts pg1, which has no upstream
    fault_injection.inject_fault(pg2, "kill")
    refused = on_own("failover")
    assert refused.exit_code == 2, refused.output
    assert "rule 1" in refused.stderr
    assert "20 commits" in refused.stderr
    assert pg1.role() == "replica"

    assert on_own("failover", "--accept-data-loss").exit_code == 0
    insert(pg1, 2)
    done = on_own("rejoin", "pg2")
    assert done.exit_code == 0, done.output
    cluster.wait_for_catchup(20)
    assert (rows(pg1), rows(pg2)) == (3, 3), "pg2 has discarded its unreplicated rows"


def test_outdated_sync_setting_on_one_replica_does_not_prove_a_quorum(make_cluster: MakeCluster) -> None:
    """Commits used ANY 1. pg4 was down at that change and still has ANY 2, which would imply a surviving replica."""
    cluster = make_cluster(replicas=3)
    pg1, pg2, pg3, pg4 = cluster.nodes
    cluster.synchronous("ANY", 2, deadline_s=20)
    pg4.control.stop("fast")
    cluster.synchronous("ANY", 1, deadline_s=20)
    pg4.control.start()
    cluster.wait_streaming(30)
    insert(pg1)
    cluster.wait_for_catchup(20)
    for node in (pg3, pg4):
        fault_injection.stop_wal_receiver(node)
    insert(pg1, 5)
    for node in (pg2, pg1):
        fault_injection.inject_fault(node, "kill")
    done = on_own("failover", "--old", "pg1")
    assert done.exit_code == 2, done.output
    assert "for ANY 1" in done.stderr
    assert "pg2 does not" in done.stderr
    assert "with 5 commits" in done.stderr


def test_unreplayed_wal_on_disk_counts_when_choosing_the_candidate(own_cluster: Cluster) -> None:
    """Only pg3 has the last commits. It delays replay by an hour and was restarted, so it reports no received WAL."""
    pg1, pg2, pg3 = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, deadline_s=20)
    insert(pg1)
    own_cluster.wait_for_catchup(20)
    pg3.configure({"recovery_min_apply_delay": "1h"})
    insert(pg1, 3)
    fault_injection.stop_wal_receiver(pg2)
    insert(pg1, 5)
    fault_injection.inject_fault(pg1, "kill")
    restart(pg3)
    done = on_own("failover")
    assert done.exit_code == 0, done.output
    assert own_cluster.primary() is pg3
    assert rows(pg3) == 9


def test_stopped_replica_is_not_mistaken_for_the_old_primary(own_cluster: Cluster) -> None:
    """The real primary hangs meanwhile, and would later resume beside the new one."""
    pg1, pg2, pg3 = own_cluster.nodes
    insert(pg1)
    fault_injection.inject_fault(pg1, "pause")
    pg2.control.stop("fast")
    refused = on_own("failover", "--old", "pg2")
    assert refused.exit_code == 2, refused.output
    assert "pg2: it has a standby.signal" in refused.stderr
    assert pg3.role() == "replica"
    done = on_own("failover")  # finds the node that is not a standby
    assert done.exit_code == 0, done.output
    assert not pg1.control.running()
    pg2.control.start()
    pg2._wait_ready(30)
    assert own_cluster.primary() is pg3


def test_loss_is_counted_from_the_newest_wal_when_a_replica_is_mistaken_for_the_old_primary(
    own_cluster: Cluster,
) -> None:
    """pg3 is a replica that is down. Only pg1 has the last commits."""
    pg1, pg2, pg3 = own_cluster.nodes
    insert(pg1)
    own_cluster.wait_for_catchup(20)
    for node in (pg2, pg3):
        fault_injection.stop_wal_receiver(node)
    insert(pg1, 5)
    fault_injection.inject_fault(pg1, "kill")
    pg3.control.stop("fast")
    with (
        contextlib.closing(FailoverSteps(own_cluster, pg3, Policy(accept_data_loss=True))) as steps,
        pytest.raises(ClusterError, match="rule 3") as refused,
    ):
        steps.run()
    assert [remedy.arguments for remedy in refused.value.remedies] == [{"old": "pg1"}]
    assert fencing.write_standby_signal(pg1) == ""  # now its files look like a standby's, as those of pg3 do
    done = on_own("failover", "--old", "pg3", "--accept-data-loss")
    assert done.exit_code == 0, done.output
    assert "5 commits; only pg1" in done.stdout


def test_backend_that_outlives_the_postmaster_cannot_acknowledge_a_commit(make_cluster: MakeCluster) -> None:
    """Only the postmaster is killed. A busy backend would not notice that before it commits."""
    pg1, pg2 = make_cluster(replicas=1).nodes
    insert(pg1)
    outcome: list[str] = []

    def work() -> None:
        try:
            with pg1.connect() as connection:
                connection.execute(
                    "WITH kept AS (INSERT INTO kept VALUES (1) RETURNING n)"
                    " SELECT FROM (SELECT generate_series(1, 100000000000)) AS counted"
                    " WHERE clock_timestamp() > statement_timestamp() + interval '40 s' LIMIT 1"
                )
            outcome.append("acknowledged")
        except psycopg.Error:
            outcome.append("unknown")

    worker = threading.Thread(target=work)
    worker.start()
    busy = "SELECT FROM pg_stat_activity WHERE state = 'active' AND query LIKE 'WITH kept%'"
    with pg1.connect() as connection:
        wait_until(lambda: connection.execute(busy).fetchone() is not None, 30, "the backend to work")
    fault_injection.inject_fault(pg1, "postmaster")
    done = on_own("failover")
    worker.join(60)
    assert done.exit_code == 0, done.output
    assert pg2.role() == "primary"
    assert outcome == ["unknown"]


def test_failover_is_refused_if_the_primary_only_rejects_connections(cluster: Cluster) -> None:
    pg1 = cluster.node("pg1")
    pid = pg1.control.describe_location()["pid"]
    with pg1.connect(dbname="postgres") as connection, pg1.connect() as client:
        connection.execute("ALTER DATABASE labkit ALLOW_CONNECTIONS false")
        try:
            for old in ((), ("--old", "pg1")):
                done = invoke("failover", "--name", cluster.name, *old)
                assert done.exit_code == 2, done.output
                assert "not dead" in done.stderr
            client.execute("SELECT 1")
        finally:
            connection.execute("ALTER DATABASE labkit ALLOW_CONNECTIONS true")
    assert pg1.control.describe_location()["pid"] == pid
    wait_until(lambda: None not in cluster.roles().values(), 20, "the replicas to accept connections again")


def test_primary_that_recovers_before_fencing_is_not_killed(cluster: Cluster) -> None:
    """The primary hangs while the candidate is chosen, and responds again by the fence step."""
    pg1 = cluster.node("pg1")
    assert isinstance(pg1.control, Killable)
    pid = pg1.control.describe_location()["pid"]
    cluster.wait_for_catchup(20)
    fault_injection.inject_fault(pg1, "pause")
    try:
        with contextlib.closing(FailoverSteps(cluster, pg1, Policy(max_lag_bytes=0))) as steps:
            steps.survey()
            steps.decide()
            steps.preflight()
            pg1.control.resume()
            insert(pg1, 10, "served_again")
            with pytest.raises(Refused, match="rule 3"):
                steps.fence()
    finally:
        pg1.control.resume()
    assert pg1.control.describe_location()["pid"] == pid
    cluster.wait_for_catchup(20)
    assert rows(cluster.node("pg2"), "served_again") == 10
    with pg1.session() as connection:
        connection.execute("DROP TABLE served_again")


def test_lost_commits_are_printed_before_and_after_promotion(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    insert(pg1)
    cluster.wait_for_catchup(20)
    fault_injection.stop_wal_receiver(pg2)
    insert(pg1, 200)
    fault_injection.inject_fault(pg1, "kill")
    done = on_own("failover")
    assert done.exit_code == 0, done.output
    before, after = done.stdout.split("preflight", 1)
    assert "with 200 commits" in before
    assert "with 200 commits" in after


def test_failover_and_commits_do_not_wait_for_a_delayed_replica(own_cluster: Cluster) -> None:
    """Nor for its WAL receiver, which a hung primary keeps busy: a request to stop takes effect an hour later."""
    pg1, pg2, pg3 = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, deadline_s=20)
    insert(pg1)
    own_cluster.wait_for_catchup(20)
    pg3.configure({"recovery_min_apply_delay": "1h"})
    insert(pg1, 5)
    own_cluster._without("pg3").wait_for_catchup(20)
    fault_injection.inject_fault(pg1, "pause")
    done = on_own("failover", "--json")
    assert done.exit_code == 0, done.output
    assert "recovery_min_apply_delay" in json.loads(done.stdout)["left_behind"]["pg3"]
    assert re.search("async .*ANY 1", json.loads(done.stdout)["weakened"])
    with pg2.connect(options="-c statement_timeout=5000") as connection:
        connection.execute("INSERT INTO kept VALUES (6)")
    assert rows(pg2) == 7


def test_replay_paused_by_low_max_connections_advises_alter_system_not_resume(make_cluster: MakeCluster) -> None:
    """pg_wal_replay_resume() would shut down the only remaining replica."""
    pg1, pg2 = make_cluster(replicas=1).nodes
    pg1.configure({"max_connections": "310"})
    restart(pg1)
    insert(pg1)
    with pg2.connect() as connection:
        wait_until(lambda: sql.is_replay_paused(connection), 20, "replay to pause", pg2)
    end = pg1.lsn().highest_lsn
    wait_until(lambda: pg2.lsn().highest_lsn >= end, 20, "the row to be received", pg2)
    fault_injection.inject_fault(pg1, "kill")
    done = on_own("failover")
    assert done.exit_code == 2
    assert "pg_wal_replay_resume" not in done.stderr
    assert "ALTER SYSTEM SET max_connections = 310 on pg2" in done.stderr
    pg2.configure({"max_connections": "310"})
    restart(pg2)
    done = on_own("failover")
    assert done.exit_code == 0, done.output
    assert rows(pg2) == 1


def test_commits_do_not_wait_for_a_replica_whose_max_connections_is_too_low(own_cluster: Cluster) -> None:
    """pg3 looks healthy until it replays the new primary's settings. A later rejoin must not count it either."""
    pg1, pg2, _ = own_cluster.nodes
    pg2.configure({"max_connections": "310"})
    restart(pg2)
    own_cluster.synchronous("ANY", 2, "remote_apply", deadline_s=20)
    pg1.control.stop("fast")
    for command, expected in [
        (("failover",), "ALTER SYSTEM SET max_connections = 310 on pg3"),
        (("rejoin", "pg1"), "replication is ANY 1, remote_apply"),
    ]:
        assert expected in on_own(*command).output
        assert commits(pg2)
