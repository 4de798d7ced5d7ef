"""A failover draws no conclusion from a missing log line, unless the line would have been there."""

import contextlib
import shutil
from pathlib import Path

import pytest
from fixtures.clusters import lose_disk, restart

from labkit.clusters import sql
from labkit.clusters.logs import server_log
from labkit.clusters.waiting import wait_until
from labkit.failover import FailoverSteps, Refused, entry_points, log_completeness, offline_state
from labkit.managers.builtin import watcher_log
from labkit.managers.failure_detector import FailureDetector

pytestmark = pytest.mark.usefixtures("small_clusters")
NAMES = "synchronous_standby_names"
INSERT = "INSERT INTO acknowledged DEFAULT VALUES"


@pytest.fixture
def pair(make_cluster):
    cluster = make_cluster(replicas=1)
    cluster.primary().sql("CREATE TABLE acknowledged (id serial)")
    cluster.synchronous("ANY 1")
    cluster.primary().sql(INSERT)
    cluster.wait_for_catchup()
    return cluster


def configure(node, name, value):
    node.configure({name: value})
    wait_until(lambda: node.sql(f"SHOW {name}").iloc[0, 0] == value, 20, "the reload")


def log_file(node):
    return Path(node.control.describe_location()["log"])


def commit_without_replica(cluster):
    """Have five commits acknowledged that only the primary has, and then restore synchronous replication."""
    pg1, pg2 = cluster.nodes
    pg2.stop()
    configure(pg1, NAMES, "")
    for _ in range(5):
        pg1.sql(INSERT)
    configure(pg1, NAMES, "ANY 1 (pg2)")


def fail_over(cluster, *, monitored=False):
    pg1, pg2 = cluster.nodes
    with FailureDetector(pg1) as detector:
        pg1.kill()
    pg2.start()
    known = {name: getattr(detector, name) for name in ("primary_lsn", "replication", "timeline", "logging")}
    with contextlib.closing(FailoverSteps(cluster, pg1, **(known if monitored else {}))) as steps:
        steps.run()
    return steps.decision


def use_collector(node):
    node.configure({"logging_collector": "on"}, restart=True)


def log_only_fatal(node):
    configure(node, "log_min_messages", "fatal")


def replace_log_file(node):
    """Do what an editor does: the server then writes to a deleted file."""
    Path(shutil.copy(log_file(node), f"{log_file(node)}.new")).replace(log_file(node))


@pytest.mark.parametrize(("hide", "monitored"), [(use_collector, False), (log_only_fatal, True)])
def test_commits_lost_while_the_log_was_off_may_have_been_acknowledged(pair, hide, monitored, caplog):
    hide(pair.primary())
    pair.synchronous("off")
    pair.synchronous("ANY 1")  # does not wait for a log line that cannot come
    pair.primary().sql(INSERT)
    commit_without_replica(pair)
    decision = fail_over(pair, monitored=monitored)
    assert (decision.loss.commits, decision.unconfirmed) == (5, None)
    assert decision.unproven
    assert "at most 5 commits" in caplog.text
    assert str(decision.loss).startswith("at most")


def test_corrected_logging_settings_prove_the_quorum(pair):
    pg1, pg2 = pair.nodes
    wrong = {"logging_collector": "on", "log_destination": "csvlog", "log_min_messages": "fatal", "log_line_prefix": ""}
    pg1.configure(wrong, restart=True)
    with pg1.session() as session:
        session.execute("ALTER DATABASE template1 SET synchronous_commit = no")
        session.execute("ALTER ROLE labkit_app SET synchronous_commit = local")
        resets = [reset for _, reset in server_log.find_role_overrides(session)]
        corrections = server_log.query_logging_corrections(session)
    assert (len(resets), corrections.keys()) == (2, wrong.keys())
    pg1.configure(corrections, restart=True)
    for reset in resets:
        pg1.sql(reset)
    pair.wait_for_catchup()
    pg2.stop()
    with contextlib.closing(pg1.connect()) as client:
        client.pgconn.send_query(INSERT.encode())
        waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        wait_until(lambda: len(pg1.sql(waiting)), 20, "the commit to wait")
        fail_over(pair)
    assert (pair.lost_commits, pair.unreplicated_commits) == (0, 1)


def test_every_way_to_keep_a_message_from_the_log_is_noticed(make_cluster):
    (node,) = make_cluster(replicas=0).nodes

    def is_complete():
        return not log_completeness.explain_incomplete_log(node, log_completeness.read_log_since_start(node))

    def restart_with_defaults():
        node.sql("ALTER SYSTEM RESET ALL")
        restart(node)
        assert is_complete()

    configure(node, "log_error_verbosity", "verbose")
    assert is_complete()
    log_only_fatal(node)
    assert not is_complete()
    node.sql("ALTER SYSTEM RESET log_min_messages")
    assert not is_complete(), "the files no longer show the setting that is in force"
    configure(node, "log_min_messages", "warning")
    assert not is_complete(), "the gap remains"
    for name, value in (("log_line_prefix", "\t%m "), ("LC_Messages", "POSIX")):
        restart_with_defaults()
        configure(node, name, value)
        assert not is_complete(), name
    node.sql("ALTER SYSTEM RESET ALL")
    for zone in ("GMT", "Europe/Moscow", "UTC+3", "-03:30"):
        node.configure({"log_timezone": zone}, restart=True)
        assert is_complete(), zone
        prefix, _ = server_log.list_entries_since_start(log_completeness.read_log_since_start(node))[0]
        started_at = node.sql("SELECT extract(epoch FROM pg_postmaster_start_time())::float8").iloc[0, 0]
        assert server_log.parse_timestamp(prefix) == pytest.approx(started_at, abs=60), zone
    for name, value in (("log_line_prefix", "%t "), ("logging_collector", "on")):
        log_file(node).write_text("")
        node.configure({name: value}, restart=True)
        assert name in log_completeness.explain_incomplete_log(node, log_completeness.read_log_since_start(node))
    restart_with_defaults()
    replace_log_file(node)
    configure(node, "work_mem", "5MB")
    assert not is_complete()
    restart_with_defaults()
    log_file(node).write_text("")
    configure(node, "work_mem", "6MB")
    assert not is_complete()


def test_settings_reported_before_the_last_reload_prove_nothing(make_cluster):
    (node,) = make_cluster(replicas=0).nodes
    with FailureDetector(node) as detector:
        stale = detector.logging
    log_only_fatal(node)
    wait_until(lambda: "received SIGHUP" in node.control.log_tail(), 20, "the postmaster to reload")
    assert log_completeness.explain_incomplete_log(node, log_completeness.read_log_since_start(node), stale)


def test_commits_of_a_role_with_its_own_synchronous_commit_may_have_been_acknowledged(pair):
    pg1, pg2 = pair.nodes
    pg1.sql("ALTER ROLE labkit_app SET synchronous_commit = 'LOCAL'")
    pair.wait_for_catchup()
    pg2.stop()
    with pg1.connect("app") as app:
        app.execute(INSERT)
    decision = fail_over(pair, monitored=True)
    assert (decision.loss.commits, decision.unconfirmed) == (1, None)


@pytest.mark.parametrize(("is_logged", "lost_commits"), [(True, 0), (False, None)])
def test_loss_is_unknown_if_neither_the_wal_nor_the_log_can_be_read(pair, is_logged, lost_commits, monkeypatch):
    events = {}
    monkeypatch.setattr(entry_points, "_log_step", lambda kind, **details: events.update({kind: details}))
    pg1, pg2 = pair.nodes
    if not is_logged:
        log_only_fatal(pg1)
        commit_without_replica(pair)
    pg1.kill()
    lose_disk(pg1)
    pg2.start()
    assert (pair.failover(), pair.lost_commits) == (pg2, lost_commits)
    assert ("may have been lost" in watcher_log.format_step(0, "decide", events["decide"])) == (not is_logged)


def test_unlogged_restart_of_the_old_primary_during_the_failover_is_noticed(make_cluster):
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    pg1.sql("CREATE TABLE acknowledged (id serial)")
    cluster.wait_for_catchup()
    configure(pg1, "log_min_messages", "panic")
    configure(pg2, "primary_conninfo", "")
    pg1.kill()
    with contextlib.closing(FailoverSteps(cluster, pg1)) as steps:
        for step in (steps.survey, steps.decide, steps.preflight):
            step()
        pg1.start()
        pg1.sql(INSERT)
        pg1.stop()
        steps.fence()
    assert steps.decision.loss.commits == 1


@pytest.mark.parametrize(("name", "value"), [("log_error_verbosity", "verbose"), ("log_min_messages", "fatal")])
def test_promotion_of_another_replica_is_noticed_whatever_it_logs(own_cluster, name, value):
    pg1, _, pg3 = own_cluster.nodes
    pg1.sql("CREATE TABLE acknowledged (id serial)")
    own_cluster.wait_for_catchup()
    configure(pg3, name, value)
    assert offline_state.has_begun_promotion(pg3) == (value == "fatal"), "a log that is off rules nothing out"
    configure(pg3, "max_standby_streaming_delay", "-1")
    with pg3.session() as reader, pg3.session() as promoter:
        # Pause replay, and let a lock block the WAL that follows. The promotion then begins, and cannot finish.
        reader.execute("BEGIN; SELECT FROM acknowledged")
        promoter.execute("SELECT pg_wal_replay_pause()")
        pg1.sql(INSERT)
        pg1.sql("DROP TABLE acknowledged")
        pg1.stop()
        sql.begin_promotion(promoter)
        wait_until(lambda: not sql.is_replay_paused(promoter), 20, "the promotion to begin")
        assert offline_state.has_begun_promotion(pg3)
        with contextlib.closing(FailoverSteps(own_cluster, pg1)) as steps, pytest.raises(Refused, match="pg3 is being"):
            steps.run()
        reader.execute("ROLLBACK")
