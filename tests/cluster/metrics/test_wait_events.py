"""Wait events on real servers, checked against sessions whose state the test controls."""

import contextlib
import re
import threading
import time

import pytest

import labkit
from labkit.clusters.providers.attach.node import AttachedNode
from labkit.clusters.waiting import wait_until
from labkit.metrics.wait_events import WaitEventSampler
from labkit.results.store import RunStore


@pytest.fixture
def own_cluster(make_cluster):
    return make_cluster(replicas=1)


def read_samples(run, node, after_ns=0):
    """Return the node's samples so far, each as a dict of wait event -> sessions."""
    if not run.has_table("waits"):
        return []
    rows = run.table("waits").query(f"node == {node!r} and t_ns > {after_ns}")
    return [dict(zip(sample.wait_event, sample.sessions, strict=True)) for _, sample in rows.groupby("t_ns")]


@pytest.mark.quick
def test_a_recording_counts_blocked_and_open_transactions_but_no_idle_or_background_process(own_cluster):
    primary = own_cluster.primary()
    with contextlib.ExitStack() as stack:
        holder, _idle, *blocked = (stack.enter_context(contextlib.closing(primary.connect())) for _ in range(5))
        holder.execute("BEGIN; SELECT pg_advisory_xact_lock(1)")
        for connection in blocked:
            connection.pgconn.send_query(b"SELECT pg_advisory_xact_lock(1)")
        wait_until(lambda: len(primary.sql("SELECT 1 FROM pg_locks WHERE NOT granted")) == 3, 20, "three waiters")
        with labkit.record(own_cluster) as recording:
            time.sleep(2.5)
    means = recording.run.waits().groupby(["node", "wait_event_type", "wait_event"]).sessions.median()
    assert means[means > 0].to_dict() == {("pg1", "Lock", "advisory"): 3, ("pg1", "Client", "idle in transaction"): 1}
    assert set(means.index.get_level_values("node")) == {node.name for node in own_cluster.nodes}


def test_a_synchronous_load_obeys_littles_law_and_its_report_names_the_wait_and_the_settings(own_cluster):
    own_cluster.delay("pg2", 100)
    own_cluster.synchronous("ANY", 1)
    run = labkit.load_test(own_cluster, "insert", vus=4, duration_s=3)
    waits, (result,) = run.waits(), run.table().itertuples()
    assert set(waits.second) <= set(run.per_second().second)
    sessions = waits.query("node == 'pg1'").groupby("wait_event").sessions.mean()
    assert sessions.idxmax() == "SyncRep"
    assert sessions.sum() == pytest.approx(result.requests_per_s * result.mean_ms / 1e3, rel=0.3)
    page = run.report().read_text()
    assert re.search(r"\d\s%[^<]* in IPC:SyncRep", page)
    assert "ANY 1" in page
    assert "100ms" in page


def test_a_frozen_node_leaves_a_gap_and_delays_neither_the_others_nor_the_end(own_cluster, tmp_path):
    run, frozen = RunStore(tmp_path).create("sampling", {}), own_cluster.node("pg2")
    try:
        with WaitEventSampler(own_cluster.nodes, run, flush_interval_s=0):
            wait_until(lambda: read_samples(run, "pg2"), 20, "a sample", interval_s=0.25)
            frozen.freeze()
            since_ns = run.now_ns()
            wait_until(
                lambda: len(read_samples(run, "pg1", since_ns)) >= 5, 20, "samples of the primary", interval_s=0.25
            )
        assert len(read_samples(run, "pg2", since_ns)) <= 1  # One response may have been in flight.
        wait_until(lambda: all(t.name != "labkit-waits-pg2" for t in threading.enumerate()), 20, "its thread to end")
    finally:
        frozen.resume()


def test_without_pg_monitor_the_logins_own_sessions_count_also_after_a_reconnect(cluster, tmp_path):
    run, primary = RunStore(tmp_path).create("sampling", {}), cluster.primary()
    sampler = WaitEventSampler([AttachedNode("pg1", primary.conninfo("app"))], run, flush_interval_s=0)
    with primary.connect("app") as own, primary.connect("admin") as other, sampler:
        wait_until(lambda: {"CPU": 0} in read_samples(run, "pg1"), 20, "a sample without sessions", interval_s=0.25)
        primary.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'labkit-sampler'")
        other.execute("BEGIN")
        own.execute("BEGIN")
        wait_until(
            lambda: {"idle in transaction": 1} in read_samples(run, "pg1"),
            20,
            "the login's own session",
            interval_s=0.25,
        )
    assert "pg_monitor" in sampler.add_limitations({})["pg1"]["waits"]


def test_track_activities_off_gives_a_reason_instead_of_zeros(cluster, tmp_path):
    run, node = RunStore(tmp_path).create("sampling", {}), cluster.primary()
    with WaitEventSampler([AttachedNode("pg1", node.conninfo(options="-c track_activities=off"))], run) as sampler:
        wait_until(lambda: "track_activities" in sampler.add_limitations({})["pg1"]["waits"], 20, "the reason")
    assert not run.has_table("waits")
