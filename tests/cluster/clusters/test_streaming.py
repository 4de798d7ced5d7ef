"""The streaming replication experiment, run once on every provider."""

import os

import pytest
from fixtures.each_provider import docker_before_release

from labkit.clusters.providers.interface import Provider
from labkit.clusters.system import procfs
from labkit.experiments.streaming_replication import findings as replication
from labkit.experiments.streaming_replication.parameters import StreamingReplication
from labkit.experiments.streaming_replication.runner import streaming_replication
from labkit.results.store import Run

pytestmark = docker_before_release


@pytest.fixture(scope="module")
def lesson(each_provider: Provider) -> Run:
    name = f"lesson-{os.getpid()}"
    values = {"provider": each_provider.name, "cluster": name, "commits": 30, "write_load_s": 1, "slot_keep_mb": 32}
    values |= {"replicas": 1, "levels": "off,remote_apply"}  # more replicas and levels run no more of its code
    try:
        return streaming_replication(StreamingReplication.build(values))
    finally:
        each_provider.down(name, purge=True)


def test_streaming_replication_run_is_valid_and_every_replica_streams_afterwards(lesson: Run) -> None:
    assert lesson.status == "complete"
    assert replication.find_validity_problems(lesson) == []
    assert all(block.host_cpu is not None for block in lesson.blocks) or not procfs.HAS_PROCFS
    after = replication.tabulate_node_states(lesson, when="after")
    assert list(after["role"]) == ["primary", "replica"]
    assert list(after["state"])[1:] == ["streaming"]


def test_with_remote_apply_the_synchronous_replica_shows_every_row_at_once(lesson: Run) -> None:
    found = replication.tabulate_differences(lesson)
    synchronous = found[(found["level"] == "remote_apply") & found["synchronous"]]
    assert list(synchronous["visible_share"]) == [1.0]


def test_synchronous_commit_off_delays_visibility_on_replicas(lesson: Run) -> None:
    found = replication.tabulate_differences(lesson)
    assert found.loc[found["level"] == "off", "p50_ms"].min() > 1.0


def test_sent_write_flush_and_replay_positions_are_ordered(lesson: Run) -> None:
    events = lesson.events()
    seen = events[events["kind"] == "position"]
    for earlier, later in (("sent", "write"), ("write", "flush"), ("flush", "replay")):
        assert (seen[f"{earlier}_behind_bytes"] <= seen[f"{later}_behind_bytes"]).all()


def test_slot_is_lost_after_exceeding_max_slot_wal_keep_size(lesson: Run) -> None:
    steps = replication.tabulate_slot_wal_retention(lesson)
    assert steps["wal_status"].iloc[0] == "reserved"
    assert steps["wal_status"].iloc[-1] == "lost"
    assert "ERROR" in str(replication.read_lost_slot_outcome(lesson).loc["its log", ""]) or "FATAL" in str(
        replication.read_lost_slot_outcome(lesson).loc["its log", ""]
    )


def test_read_of_removed_rows_is_cancelled_by_a_recovery_conflict(lesson: Run) -> None:
    assert "conflict with recovery" in str(replication.tabulate_recovery_conflict(lesson).loc["message", ""])
