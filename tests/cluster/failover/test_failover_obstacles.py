"""Failover after a lowered setting, beside a blocking reader or a full disk; and what `status` reports."""

import contextlib
import json
import shutil
import subprocess
from pathlib import Path
from unittest import mock

import pytest
from fixtures.clusters import break_promotion, commits, insert, lose_disk, restart, rows, write_wal
from fixtures.command_line import on_own

from labkit.clusters import fault_injection, sql
from labkit.clusters.waiting import wait_until
from labkit.errors import WaitTimeout
from labkit.failover import FailoverSteps, Policy, Refused
from labkit.managers.failure_detector import FailureDetector

pytestmark = pytest.mark.usefixtures("small_clusters", "short_frozen_logins")
NAMES = "synchronous_standby_names"


def as_json(*words):
    done = on_own(*words, "--json")
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


def commit(node, times):
    """Insert rows with the server's own synchronous_commit: each is acknowledged as configured."""
    with node.session() as connection:
        for _ in range(times):
            connection.execute("INSERT INTO acknowledged DEFAULT VALUES")


def configure(node, name, value):
    node.configure({name: value})
    wait_until(lambda: node.settings([name])[name] == value, 20, "the reload")


@pytest.fixture
def pair(make_cluster):
    cluster = make_cluster(replicas=1)
    cluster.primary().sql("CREATE TABLE acknowledged (id serial)")
    cluster.synchronous("ANY 1")
    cluster.wait_for_catchup()
    return cluster


def commit_while_lowered(cluster, name=NAMES, value=""):
    pg1, pg2 = cluster.nodes
    pg2.stop()
    before = pg1.settings([name])[name]
    configure(pg1, name, value)
    commit(pg1, 5)
    configure(pg1, name, before)


# --- commits that the last setting does not cover ---------------------------------------------------------------------


@pytest.mark.parametrize(("name", "value"), [(NAMES, ""), ("synchronous_commit", "local")])
def test_commits_made_while_sync_replication_was_weakened_are_reported_as_lost(pair, name, value):
    commit_while_lowered(pair, name, value)
    pair.node("pg1").kill()
    pair.node("pg2").start()
    assert on_own("failover", "--max-lag-bytes", "0").exit_code == 2
    result = as_json("failover")
    assert (result["lost"]["commits"], result["unconfirmed"]) == (5, None)
    assert name in result["unproven"]


def test_failure_detector_does_not_hide_commits_lost_while_sync_replication_was_weakened(pair):
    pg1, pg2 = pair.nodes
    commit_while_lowered(pair)
    with FailureDetector(pg1) as watch:
        pg1.kill()
    pg2.start()
    known = {"primary_lsn": watch.primary_lsn, "replication": watch.replication, "timeline": watch.timeline}
    with contextlib.closing(FailoverSteps(pair, pg1, **known)) as steps:
        steps.run()
    assert steps.decision.loss.commits == 5


def test_resumed_failover_reports_commits_lost_while_sync_replication_was_weakened(pair):
    pg1, pg2 = pair.nodes
    commit_while_lowered(pair)
    pg1.kill()
    pg2.start()
    with contextlib.closing(FailoverSteps(pair, pg1)) as steps:
        for step in (steps.survey, steps.decide, steps.preflight, steps.fence, steps.promote):
            step()
    assert as_json("failover")["lost"]["commits"] == 5


def test_commits_made_before_a_restart_enabled_sync_replication_count_as_lost(pair):
    pg1, pg2 = pair.nodes
    pg2.stop()
    for value, rows_to_commit in (("", 5), ("ANY 1 (pg2)", 0)):
        pg1.stop()
        pg1.control.write_file("postgresql.auto.conf", f"{NAMES} = '{value}'\n", append=True)
        pg1.start()
        commit(pg1, rows_to_commit)
    pg1.kill()
    pg2.start()
    pair.failover()
    assert pair.lost_commits == 5


@pytest.mark.parametrize("restarts", [0, 1])
def test_failover_is_refused_if_sync_replication_was_weakened_and_the_loss_is_unknown(pair, restarts):
    pg1, pg2 = pair.nodes
    commit_while_lowered(pair)
    for _ in range(restarts):
        restart(pg1)
    pg1.kill()
    lose_disk(pg1)
    pg2.start()
    with contextlib.closing(FailoverSteps(pair, pg1)) as steps:
        steps.survey()
        with pytest.raises(Refused, match=NAMES):
            steps.decide()


def test_commits_acknowledged_by_a_standby_outside_the_cluster_are_reported_as_lost(own_cluster):
    pg1, pg2, pg3 = own_cluster.nodes
    pg1.sql("CREATE TABLE acknowledged (id serial)")
    own_cluster.synchronous("ANY 1")
    own_cluster.wait_for_catchup()
    fault_injection.stop_wal_receiver(pg2)
    commit(pg1, 5)
    pg1.kill()
    pg3.kill()
    with contextlib.closing(FailoverSteps(own_cluster._without("pg3"), pg1)) as steps, pytest.raises(Refused):
        steps.run()
    with contextlib.closing(FailoverSteps(own_cluster._without("pg3"), pg1, Policy(accept_data_loss=True))) as steps:
        steps.run()
    assert steps.decision.loss.commits == 5
    assert "pg3" in steps.decision.unproven


def test_a_commit_that_still_waited_for_its_replica_is_not_reported_as_lost(pair):
    pg1, pg2 = pair.nodes
    commit_while_lowered(pair)
    pg2.start()
    pair.wait_for_catchup()
    pg2.stop()
    with contextlib.closing(pg1.connect()) as waiting:
        waiting.pgconn.send_query(b"INSERT INTO acknowledged DEFAULT VALUES")
        waits = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        wait_until(lambda: len(pg1.sql(waits)), 20, "the commit to wait")
        pg1.kill()
    pg2.start()
    result = as_json("failover")
    assert (result["lost"], result["unconfirmed"]["commits"]) == (None, 1)


def test_enabling_sync_replication_warns_of_running_statements_that_still_commit_asynchronously(own_cluster, caplog):
    primary = own_cluster.primary()
    configure(primary, "synchronous_commit", "off")
    with contextlib.closing(primary.connect()) as slow:
        slow.pgconn.send_query(b"SELECT pg_sleep(60)")
        wait_until(lambda: len(primary.sql("SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'")), 20, "it")
        own_cluster.synchronous("ANY 1")
    assert "1 statement" in caplog.text


# --- a reader blocks replay -------------------------------------------------------------------------------------------


@contextlib.contextmanager
def blocking_reader(cluster, replica, fault="kill"):
    """Hold a lock on a replica that its replay needs, until the block ends; yield the session's process id."""
    primary = cluster.primary()
    configure(replica, "max_standby_streaming_delay", "-1")
    insert(primary)
    cluster.wait_for_catchup()
    with contextlib.closing(replica.connect()) as reader:
        reader.execute("BEGIN; SELECT FROM kept")
        primary.sql("ALTER TABLE kept ADD COLUMN extra int")
        with primary.session() as connection:
            end = sql.flush_wal(connection)
        wait_until(lambda: all(node.lsn().received >= end for node in cluster.replicas()), 20, "all WAL to arrive")
        fault_injection.inject_fault(primary, fault)
        yield reader.info.backend_pid


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_failover_prefers_the_replica_whose_replay_is_not_blocked(own_cluster, fault):
    own_cluster.synchronous("ANY 1")
    with blocking_reader(own_cluster, own_cluster.node("pg2"), fault) as pid:
        result = as_json("failover")
        assert (result["primary"], result["lost"]) == ("pg3", None)
        assert f"pg_terminate_backend({pid})" in result["left_behind"]["pg2"]
        assert commits(own_cluster.node("pg3"))
    own_cluster.node("pg2").repoint(own_cluster.node("pg3"))


def test_promotion_candidate_is_kept_when_the_other_replica_catches_up_before_fencing(own_cluster):
    pg1, pg2, pg3 = own_cluster.nodes
    with contextlib.ExitStack() as stack:
        with blocking_reader(own_cluster, pg2, "pause"):
            steps = stack.enter_context(contextlib.closing(FailoverSteps(own_cluster, pg1)))
            steps.survey()
            assert steps.decide().chosen.name == "pg3"
        wait_until(lambda: pg2.lsn().replayed == pg3.lsn().replayed, 20, "pg2 to catch up")
        steps.preflight()
        steps.fence()
        assert steps.promote() is pg3


def test_failover_names_the_session_that_blocks_replay_on_the_only_promotion_candidate(make_cluster, caplog):
    cluster = make_cluster(replicas=1)
    with blocking_reader(cluster, cluster.node("pg2")) as pid:
        steps = FailoverSteps(cluster, "pg1", Policy(deadline_s=2))
        with contextlib.closing(steps), pytest.raises(WaitTimeout, match=f"session {pid} "):
            steps.run()
        assert f"session {pid} " in caplog.text
    assert as_json("failover")["primary"] == "pg2"  # resumed while the requested promotion is completing


# --- the candidate crashes --------------------------------------------------------------------------------------------


@contextlib.contextmanager
def full_wal_disk(node, folder):
    """Move a replica's pg_wal to a small file system, and fill that."""
    wal = Path(node.control.data_directory_path) / "pg_wal"
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=160m", "none", folder], check=False).returncode:
        pytest.skip("mounting a file system needs root")
    try:
        node.stop()
        subprocess.run(["cp", "-a", wal, folder], check=True)
        shutil.rmtree(wal)
        wal.symlink_to(folder / "pg_wal")
        node.start()

        def fill():
            with contextlib.suppress(OSError):
                (folder / "filler").write_bytes(bytes(160 * 2**20))

        yield fill
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@pytest.mark.skipif(not Path("/proc/mounts").exists(), reason="tmpfs needs Linux")
def test_failover_reports_a_full_disk_on_the_candidate_and_promotes_the_next_replica(own_cluster):
    pg1, pg2, pg3 = own_cluster.nodes
    folder = Path(pg2.control.data_directory_path).with_name("small-disk")
    folder.mkdir()
    with full_wal_disk(pg2, folder) as fill:
        own_cluster.synchronous("ANY 1")
        insert(pg1, 3)
        pg1.stop()
        fill()
        result = as_json("failover")
    assert (result["primary"], result["lost"]) == ("pg3", None)
    assert "disk is full" in result["left_behind"]["pg2"]
    assert rows(pg3) == 3
    assert commits(pg3)


def test_a_candidate_that_crashed_stays_a_replica_and_can_rejoin(own_cluster):
    pg1, pg2, pg3 = own_cluster.nodes
    break_promotion(pg2)
    pg1.stop()
    assert own_cluster.failover() is pg3
    pg2.start()
    assert pg2.role() == "replica"
    own_cluster.rejoin(pg2)
    assert {lag.name: lag.state for lag in own_cluster.lag()}["pg2"] == "streaming"


def test_failover_interrupted_after_a_candidate_crash_resumes_with_the_next_replica(own_cluster):
    pg1, pg2, pg3 = own_cluster.nodes
    break_promotion(pg2)
    pg1.stop()
    interrupted = mock.patch("labkit.failover.fencing.keep_crashed_candidate_as_replica", side_effect=KeyboardInterrupt)
    with interrupted, pytest.raises(KeyboardInterrupt):
        own_cluster.failover()
    wait_until(lambda: not pg2.control.running(), 20, "pg2 to end")
    assert own_cluster.failover() is pg3


def test_a_switchover_warns_of_a_candidate_that_crashed(own_cluster, caplog):
    break_promotion(own_cluster.node("pg2"))
    assert own_cluster.switchover().name == "pg3"
    assert "pg2: the promotion failed" in caplog.text


def test_failover_after_a_candidate_crash_refuses_a_replica_that_would_lose_commits(own_cluster):
    pg1, pg2, pg3 = own_cluster.nodes
    own_cluster.synchronous("ANY 1")
    fault_injection.stop_wal_receiver(pg3)
    insert(pg1, 3)
    break_promotion(pg2)
    pg1.stop()
    with pytest.raises(Refused, match="pg2: the promotion failed"):
        own_cluster.failover()
    assert pg3.role() == "replica"
    pg2.start()
    assert rows(own_cluster.failover()) == 3


# --- status -----------------------------------------------------------------------------------------------------------


def test_status_counts_the_commits_unique_to_each_primary_in_a_split_brain(own_cluster):
    pg1, pg2, _ = own_cluster.nodes
    pg1.sql("CREATE TABLE acknowledged (id serial)")
    own_cluster.wait_for_catchup()
    pg2.sql("SELECT pg_promote()")
    commit(pg1, 3)
    commit(pg2, 2)
    (status,) = as_json("status")
    assert status["conflicting_primaries"] == [
        {"node": "pg1", "timeline": 1, "own_commits": 3},
        {"node": "pg2", "timeline": 2, "own_commits": 2},
    ]
    assert "failover" not in status["problem"]
    assert as_json("rejoin", "pg2")["discarded_commits"] == 2
    assert rows(own_cluster.primary(), "acknowledged") == 3


def test_status_reports_hanging_commits_after_a_manual_promotion(own_cluster):
    own_cluster.synchronous("ANY 1")
    own_cluster.node("pg1").stop()
    own_cluster.node("pg2").promote()
    (status,) = as_json("status")
    assert "commits hang" in status["problem"]
    assert "labkit failover --old pg1" in status["problem"]
    as_json("failover", "--old", "pg1")
    assert "commits hang" not in as_json("status")[0]["problem"]


def test_status_advises_no_failover_for_a_replica_that_lost_its_data(pair):
    pair.node("pg2").kill()
    lose_disk(pair.node("pg2"))
    wait_until(lambda: not pair._read_pg_stat_replication(), 20, "pg2 to disconnect")
    assert "labkit failover" not in as_json("status")[0]["problem"]


def test_cascading_replica_is_reported_as_streaming(own_cluster):
    _, pg2, pg3 = own_cluster.nodes
    with pg2.session() as source, pg3.session() as connection:
        pg3._repoint_without_waiting(pg2, connection, source)
    wait_until(lambda: len(pg2.sql("SELECT pid FROM pg_stat_replication WHERE state = 'streaming'")), 20, "the cascade")
    wait_until(lambda: len(own_cluster._read_pg_stat_replication()) == 1, 20, "pg3 to leave the primary")
    wait_until(lambda: [(lag.state, lag.lag_bytes) for lag in own_cluster.lag()] == [("streaming", 0)] * 2, 20, "lag")


def test_status_shows_the_wal_that_a_stopped_replica_retains(own_cluster):
    own_cluster.node("pg3").stop()
    write_wal(own_cluster.primary(), 100)
    (slot,) = wait_until(lambda: as_json("status")[0]["inactive_slots"], 20, "the slot to be released")
    assert slot["name"] == "pg3"
    assert slot["retained_wal_bytes"] >= 100_000
    assert "slot pg3 retains" in on_own("status").stdout


def test_logical_slots_that_the_new_primary_lacks_are_named(make_configured_cluster, caplog):
    cluster = make_configured_cluster(replicas=1, settings={"wal_level": "logical"})
    create = "SELECT pg_create_logical_replication_slot(%s, 'pgoutput'), pg_create_physical_replication_slot('backup')"
    cluster.primary().sql(create, ["orders"])
    new = cluster.switchover()
    assert "orders" in caplog.text
    assert "backup" not in caplog.text
    new.sql(create, ["invoices"])
    new.kill()
    assert as_json("failover")["lost_logical_slots"] == ["invoices"]


def test_the_json_of_an_aborted_failover_names_unresponsive_replicas(own_cluster):
    pg1, _, pg3 = own_cluster.nodes
    pg1.stop()
    with contextlib.closing(FailoverSteps(own_cluster, pg1)) as steps:
        steps.survey()
    pg3.kill()
    pg1.start()
    assert as_json("failover") == {"primary": "pg1", "given_up": True, "unresponsive": ["pg3"]}
