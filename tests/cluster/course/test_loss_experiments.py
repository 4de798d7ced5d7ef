"""What lab 4 reports about the disconnections before a kill, and about the commits that followed them."""

import pytest

import labkit
from labkit.clusters.waiting import wait_until
from labkit.course import kill_finding
from labkit.course.own_stack.planned_kill import describe_disconnections
from labkit.course.sync_rep_waits import count_waiting_commits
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
    description = describe_disconnections(writes.run)
    assert f"disconnected {last.name}, by setting `primary_slot_name`" in description
    assert f"stopped {first.name}" in description


@pytest.mark.filterwarnings("ignore:.*will wait for absent")
def test_waits_before_the_last_disconnection_are_not_counted():
    with labkit.cluster(replicas=1) as cluster:
        old, (replica,) = cluster.primary(), cluster.replicas()
        with labkit.background_load(cluster, "insert", vus=2) as writes:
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
