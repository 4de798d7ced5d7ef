"""What lab 4 reports about the disconnections before a kill, and about the commits that followed them."""

import pandas as pd
import pytest

import labkit
from labkit.clusters.waiting import wait_until
from labkit.kit import waiting_commits
from labkit.labs import kill_finding
from labkit.labs.own_stack.kill_report import _describe_fault
from labkit.labs.own_stack.loss_report import _describe_isolated_commits
from labkit.labs.sync_rep_waits import count_waiting_commits
from labkit.metrics.server_probe import APPLICATION_NAME

pytestmark = pytest.mark.usefixtures("lab_data")
WAITING = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
LAST_SAMPLE = f"""SELECT query_start FROM pg_stat_activity
WHERE application_name = '{APPLICATION_NAME}' AND query LIKE '%coalesce(wait_event, %'"""


def wait_for_stored_sample(node):
    """Wait until two more samples of the wait events have begun, so that the first of them is stored."""
    starts = set()

    def has_new_samples():
        starts.update(node.sql(LAST_SAMPLE)["query_start"])
        return len(starts) >= 3

    wait_until(has_new_samples, 60, "two samples of the wait events")


def test_writes_too_slow_for_an_inference_are_observed_in_sync_rep():
    with labkit.cluster(replicas=2) as cluster:
        old, (first, last) = cluster.primary(), cluster.replicas()
        old.sql("CREATE TABLE slow (id int)")
        cluster.synchronous("ANY", 1)
        with labkit.background_load(cluster, "INSERT INTO slow SELECT 1 FROM pg_sleep(1)", vus=2) as writes:
            first.stop()
            writes.wait_for_acknowledged()
            last.disconnect()
            wait_until(lambda: len(old.sql(WAITING)) == 2, 60, "both commits to wait")
            wait_for_stored_sample(old)
            old.kill()
    assert count_waiting_commits(writes.run) == 2
    assert kill_finding.judge_isolated_commits(writes.run, "ANY 1") in ("stopped", "waited")
    description = _describe_fault(writes.run)
    assert f"disconnected {last.name}, by setting `primary_slot_name`" in description
    assert f"stopped {first.name}" in description


@pytest.mark.filterwarnings("ignore:.*will wait for absent")
def test_waits_before_the_last_disconnection_are_not_counted():
    with labkit.cluster(replicas=1) as cluster:
        old, (replica,) = cluster.primary(), cluster.replicas()
        with labkit.background_load(cluster, "insert", vus=2, think_s=0.02) as writes:
            old.configure({"synchronous_standby_names": "absent", "synchronous_commit": "on"})
            wait_until(lambda: len(old.sql(WAITING)) == 2, 60, "both commits to wait")
            wait_for_stored_sample(old)
            old.configure({"synchronous_standby_names": ""})
            wait_until(lambda: old.sql(WAITING).empty, 60, "both commits to return")
            wait_for_stored_sample(old)
            replica.disconnect()
            wait_for_stored_sample(old)
            old.kill()
    assert "SyncRep" in set(writes.run.table("waits")["wait_event"])
    assert count_waiting_commits(writes.run) == 0


def test_a_kill_after_a_slow_commit_shows_that_synchronous_commits_stopped():
    with labkit.cluster(replicas=1) as cluster:
        old, (replica,) = cluster.primary(), cluster.replicas()
        old.sql("CREATE TABLE slow (id int)")
        cluster.synchronous("ANY", 1)
        with labkit.background_load(cluster, "INSERT INTO slow SELECT 1 FROM pg_sleep(3)", vus=1) as writes:
            writes.wait_for_acknowledged()
            replica.disconnect()
            writes.wait_for_commit_at_risk()
            assert len(old.sql(WAITING)) == 1
            wait_for_stored_sample(old)
            old.kill()
    (sentence,) = _describe_isolated_commits({"ANY 1": writes.run})
    assert sentence == "Synchronous commits stopped."


def test_a_kill_without_a_waiting_commit_proves_nothing_if_the_waits_were_sampled(monkeypatch):
    monkeypatch.setattr(waiting_commits, "_DEADLINE_S", 0.5)
    with labkit.cluster(replicas=1) as cluster:
        old, (replica,) = cluster.primary(), cluster.replicas()
        with labkit.background_load(cluster, "insert", vus=1, think_s=0.02) as writes:  # asynchronous: no commit waits
            replica.disconnect()
            waiting_commits.wait_for_waiting_commit(old)
            wait_for_stored_sample(old)
            old.kill()
    run = writes.run
    monkeypatch.setattr(kill_finding, "judge_isolated_commits", lambda *_: "stopped")  # as inferred from the responses
    monkeypatch.setattr(type(run), "audits", lambda _: pd.DataFrame({"leading": [True], "lost": [lost]}))
    lost = 0
    (sentence,) = _describe_isolated_commits({"ANY 1": run})
    assert "`ANY 1`, no commit was seen at risk" in sentence
    lost = 3  # as with a backend that sets synchronous_commit = off
    assert not _describe_isolated_commits({"ANY 1": run})
    lost, run.record.not_measured = 0, {old.name: {"waits": "the sessions of other roles are missing"}}
    assert "at risk" not in str(_describe_isolated_commits({"ANY 1": run}))
