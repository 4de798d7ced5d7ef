"""Replica lag from samples of WAL positions."""

from labkit.clusters.replication.subscriptions import LogicalSlot
from labkit.clusters.replication.wal import PAGE_BYTES
from labkit.metrics.lag_tracker import InitialLag, LagTracker, PrimarySample, ReplicaFeedback, ReplicationState


def sample(tracker, at_s, lsn, feedback=None, *, primary="pg1", slot_lsn=None):
    """Record a sample of the primary, and return the (lag_bytes, lag_s) of pg3, or () if it has none."""
    rows, slots = ({"pg3": ReplicaFeedback(*feedback)}, {}) if feedback else ({}, {"pg3": slot_lsn})
    readings = tracker.record_primary(primary, PrimarySample(at_s, lsn, lsn), ReplicationState(rows, slots), ["pg3"])
    readings += tracker.finish_tick()[1]
    return tuple(value for _, _, value in readings)


def test_lag_rises_without_feedback_also_after_the_timeout_and_a_failover():
    tracker, stale = LagTracker(), (100, 100, 0.002)
    assert sample(tracker, 0, 100, stale) == (0, 0.002)
    assert sample(tracker, 1, 200, stale) == (100, 0.002)
    assert sample(tracker, 2, 300, stale) == (200, 1)
    assert sample(tracker, 12, 400) == (300, 11)
    tracker.record_failure("pg1")
    assert sample(tracker, 15, 350, primary="pg2") == (250, 14)


def test_an_idle_replica_that_has_caught_up_has_no_lag():
    tracker = LagTracker()
    sample(tracker, 0, 100, (100, 100, 14.0))
    assert sample(tracker, 1, 100, (100, 100, 14.0)) == (0, 0)
    assert sample(tracker, 60, 100) == (0, 0)
    assert sample(tracker, 61, 200, (100, 100, None)) == (100, 0)


def test_a_partly_flushed_record_is_no_lag_in_time():
    tracker = LagTracker()
    for at_s in range(3):
        assert sample(tracker, at_s, PAGE_BYTES, (PAGE_BYTES, PAGE_BYTES - 40, None)) == (40, 0)


def test_a_replica_that_was_already_down_lags_from_its_slot():
    tracker = LagTracker()
    assert sample(tracker, 0, 500) == ()
    assert sample(tracker, 3, 500, slot_lsn=100) == (400, 3)


def test_a_cascading_replica_lags_from_its_own_position_and_not_from_an_old_slot():
    tracker = LagTracker()
    for at_s in range(5):
        tracker.record_replica("pg3", 1000 + 100 * at_s)
        assert sample(tracker, at_s, 1050 + 100 * at_s, slot_lsn=100) == (50, 0)


def test_a_subscriber_outside_the_cluster_lags_under_the_name_of_its_slot():
    tracker, state = LagTracker(), ReplicationState({}, {}, [LogicalSlot("sub", 400, "streaming", "async", 0.5)])
    tracker.record_primary("pg1", PrimarySample(5, 1000, 1000), state, [])
    assert tracker.finish_tick() == (5, [("slot sub", "lag_bytes", 600), ("slot sub", "lag_s", 0.5)])


def test_the_delays_of_all_links_of_a_cascade_add_up():
    tracker = LagTracker()
    tracker.record_replica("pg4", 700)
    tracker.record_replica("pg3", 800, ReplicationState({"pg4": ReplicaFeedback(700, 700, 0.25, 0.125)}, {}))
    tracker.record_replica("pg2", 100, ReplicationState({"pg3": ReplicaFeedback(800, 800, 0.75, 0.5)}, {}))
    delayed = ReplicationState({"pg2": ReplicaFeedback(900, 100, 60.0, 1.0)}, {})
    tracker.record_primary("pg1", PrimarySample(5, 1000, 1000), delayed, ["pg2", "pg3", "pg4"])
    assert tracker.finish_tick() == (
        5,
        [("pg3", "lag_bytes", 200), ("pg3", "lag_s", 1.75), ("pg4", "lag_bytes", 300), ("pg4", "lag_s", 1.75)],
    )


def test_an_external_subscriber_is_sampled_beside_a_subscribed_node_but_a_table_copy_is_not():
    slots = [LogicalSlot(name, 400, "streaming", "async", 0.5) for name in ("own", "far", "pg_16394_sync_16385_7")]
    tracker = LagTracker()
    tracker.record_subscriber("added", {"own"})
    tracker.record_primary("pg1", PrimarySample(5, 1000, 1000), ReplicationState({}, {}, slots), [])
    assert {node for node, _, _ in tracker.finish_tick()[1]} == {"added", "slot far"}


def test_lag_from_before_the_first_sample_counts_until_that_wal_is_replayed():
    tracker = LagTracker({"pg3": InitialLag(at_s=0, written_lsn=300, lag_bytes=200, lag_s=20)})
    assert sample(tracker, 1, 300, slot_lsn=100) == (200, 21)
    assert sample(tracker, 2, 400, (100, 100, 0.002)) == (300, 22)
    assert sample(tracker, 3, 400, (200, 200, None)) == (200, 13)
    assert sample(tracker, 4, 400, (200, 200, 8)) == (200, 8)
    assert sample(tracker, 5, 400, (300, 300, None)) == (100, 3)
    assert sample(tracker, 6, 400, (400, 400, None)) == (0, 0)
