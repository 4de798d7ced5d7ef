"""The sampler's metrics, checked against known activity on real servers."""

import contextlib

import psutil
import pytest
from fixtures.clusters import paused

from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.system import procfs
from labkit.clusters.waiting import wait_until
from labkit.metrics import Sampler
from labkit.metrics import sampler as sampler_module
from labkit.results.store import RunStore

MB = 1_000_000
DEADLINE_S = 20.0  # the deadline of every wait

USAGE = {"cpu_seconds_total", "memory_bytes", "read_bytes_total", "written_bytes_total"}
NOT_BY_PROCESS = {
    "cpu_limit_cores",
    "cached_bytes",
    "received_bytes_total",
    "sent_bytes_total",
    "throttled_seconds_total",
}
DISK = {"data_directory_bytes", "pg_wal_bytes"}
CONNECTIONS = {f"connections_{state}" for state in ("active", "idle", "idle_in_transaction", "other")}
LAG = {"lag_bytes", "lag_s"}
REPLICA = LAG | {"streaming", "served_stale_reads"}
LOAD = {"load_seconds_total"} if procfs.HAS_PROCFS else set()


@pytest.fixture(scope="module")
def lab_data(disk_data):
    return disk_data  # the checks of written bytes need a real disk


@pytest.fixture(scope="module")
def cluster(lab_data):
    assert lab_data
    yield EmbeddedProvider().up(ClusterSpec("sampling", replicas=1))
    EmbeddedProvider().down("sampling", purge=True)


@pytest.fixture
def run(tmp_path):
    return RunStore(tmp_path).create("sampling", {})


@pytest.fixture
def primary(cluster):
    return cluster.primary()


@pytest.fixture
def replica(cluster):
    """A replica that runs and has caught up again after the test."""
    node = cluster.replicas()[-1]
    yield node
    node.control.start()
    node._wait_ready(DEADLINE_S)
    streaming = lambda: node.name in [row["application_name"] for row in cluster._read_pg_stat_replication()]  # noqa: E731
    wait_until(streaming, DEADLINE_S, "streaming", node)
    cluster.wait_for_catchup(DEADLINE_S)


def wait_for_ticks(sampler, more):
    """Wait until `more` ticks have begun: what happened before is sampled by then."""
    until = sampler.ticks + more
    wait_until(lambda: sampler.ticks >= until, DEADLINE_S, f"tick {until}")


def series(run, node, metric):
    samples = run.table("samples")
    return samples[(samples.node == node.name) & (samples.metric == metric)].set_index("t_ns").value.sort_index()


@pytest.fixture(autouse=True)
def flush_every_tick(monkeypatch):
    monkeypatch.setattr(sampler_module, "FLUSH_INTERVAL_S", 0)


def wait_for_samples(run, node, metric, count=2):
    """Wait for new samples. The first may have been in flight; the second was read after this call began."""
    since_ns = run.now_ns()
    are_stored = lambda: (series(run, node, metric).index > since_ns).sum() >= count  # noqa: E731
    wait_until(are_stored, DEADLINE_S, f"{count} samples of {metric}", node, interval_s=0.3)


def rise(run, node, metric):
    values = series(run, node, metric)
    return values.iloc[-1] - values.iloc[0]


def test_every_metric_is_sampled_or_listed_as_not_measured(cluster, run, primary):
    with Sampler(cluster.nodes, run, 0.2) as sampler:
        wait_for_ticks(sampler, 3)
    samples = run.table("samples")
    for node in cluster.nodes:
        measured = set(samples[samples.node == node.name].metric)
        expected = USAGE | DISK | CONNECTIONS | LOAD | {"in_recovery"} | (set() if node is primary else REPLICA)
        assert measured == expected | {"sessions_total"}
        assert set(sampler.not_measured[node.name]) == NOT_BY_PROCESS | ({"load_seconds_total"} - LOAD)
        assert all(sampler.not_measured[node.name].values())
    assert run.events().empty


def test_cpu_time_used_on_the_primary_is_attributed_only_to_the_primary(cluster, run, primary):
    burn = "DO $$ BEGIN PERFORM count(*) FROM generate_series(1, 500000); END $$"
    with Sampler(cluster.nodes, run, 0.2) as sampler, primary.connect() as connection:
        wait_for_ticks(sampler, 1)  # the first sample is taken before any CPU is used
        backend = psutil.Process(connection.info.backend_pid)
        while (burnt_s := sum(backend.cpu_times()[:2])) < 1.0:
            connection.execute(burn)
        wait_for_ticks(sampler, 2)
    # Ended backends are counted too, so nothing is lost when the connection closes before the last sample.
    assert rise(run, primary, "cpu_seconds_total") == pytest.approx(burnt_s, abs=0.4)
    for node in cluster.nodes:
        assert series(run, node, "cpu_seconds_total").is_monotonic_increasing
        if node is not primary:
            assert rise(run, node, "cpu_seconds_total") < 0.4


def test_written_bytes_rise_on_every_node_after_a_20_mb_write(cluster, run, primary):
    # Half of it uncompressible, so that neither TOAST nor the file system makes it smaller.
    write = "CREATE TABLE twenty AS SELECT i, md5(i::text) || md5((-i)::text) FROM generate_series(1, 240000) i"
    with primary.connect() as connection:
        connection.execute("DROP TABLE IF EXISTS twenty")
        connection.execute("CHECKPOINT")
        try:
            with Sampler(cluster.nodes, run, 0.2):
                connection.execute(write)
                connection.execute("CHECKPOINT")
                cluster.wait_for_catchup(DEADLINE_S)
                size = connection.execute("SELECT pg_table_size('twenty')").fetchone()[0]
                assert size > 20 * MB
            wal = connection.execute("SELECT sum(size) FROM pg_ls_waldir()").fetchone()[0]
        finally:
            connection.execute("DROP TABLE IF EXISTS twenty")
    # The primary has written its table and its WAL; a replica has at least the WAL.
    assert rise(run, primary, "written_bytes_total") > 1.8 * size
    assert rise(run, primary, "data_directory_bytes") > 0.9 * size
    assert series(run, primary, "pg_wal_bytes").iloc[-1] == pytest.approx(float(wal), abs=40 * MB)
    for node in cluster.nodes:
        assert rise(run, node, "written_bytes_total") > 0.9 * size, node.name
        values = run.table("samples")
        assert (values[values.metric == "pg_wal_bytes"].value > 0).all()


def sleeps(connection, pid):
    """Return whether the backend is in pg_sleep. A transaction caches pg_stat_activity, so clear that first."""
    connection.execute("SELECT pg_stat_clear_snapshot()")
    row = connection.execute("SELECT wait_event FROM pg_stat_activity WHERE pid = %s", (pid,)).fetchone()
    return row == ("PgSleep",)


def test_connections_are_counted_by_state_excluding_the_sampler(cluster, run, replica):
    with Sampler(cluster.nodes, run, 0.2) as sampler:
        wait_for_ticks(sampler, 2)
        opened = [replica.connect("app") for _ in range(7)]
        opened[0].execute("BEGIN")
        opened[0].execute("SELECT 1")
        opened[1].pgconn.send_query(b"SELECT pg_sleep(60)")
        opened[1].pgconn.flush()
        wait_until(lambda: sleeps(opened[0], opened[1].info.backend_pid), 10, "the query to begin")
        open_ns = run.now_ns()
        wait_for_samples(run, replica, "connections_active")
        for connection in opened:
            connection.close()
    for state, more in (("idle", 5), ("idle_in_transaction", 1), ("active", 1), ("other", 0)):
        counts = series(run, replica, f"connections_{state}")
        assert counts[counts.index > open_ns].max() - counts.iloc[0] == more, state
    for node in cluster.nodes:
        if node is not replica:
            assert series(run, node, "connections_idle").max() == 0


def test_lag_grows_while_replay_is_paused_and_goes_back_to_zero(cluster, run, primary, replica):
    with Sampler(cluster.nodes, run, 0.2):
        with replica.connect() as connection:
            connection.execute("SELECT pg_wal_replay_pause()")
            is_paused = lambda: connection.execute("SELECT pg_get_wal_replay_pause_state()").fetchone() == ("paused",)  # noqa: E731
            wait_until(is_paused, DEADLINE_S, "replay to pause", replica)
            try:
                with primary.connect() as writing:
                    for _ in range(5):
                        writing.execute("SELECT pg_logical_emit_message(false, 'test', repeat('x', 1000000))")
                wait_for_samples(run, replica, "lag_bytes", 4)
            finally:
                connection.execute("SELECT pg_wal_replay_resume()")
        cluster.wait_for_catchup(DEADLINE_S)
        # A replica reports its position at least every wal_receiver_status_interval, and when it has replayed.
        caught_up = lambda: cluster.lag()[-1].lag_bytes == 0  # noqa: E731
        wait_until(caught_up, DEADLINE_S, "the primary to know", replica)
        wait_for_samples(run, replica, "lag_bytes")
    lag_bytes, lag_s = series(run, replica, "lag_bytes"), series(run, replica, "lag_s")
    assert 5 * MB <= lag_bytes.max() < 7 * MB
    assert lag_bytes.iloc[-1] == 0
    assert lag_bytes.index[-1] == lag_s.index[-1]
    assert (lag_s >= 0).all()
    assert lag_s.max() > 0.1


def test_stopped_replica_leaves_a_gap_and_one_failure_and_recovery_event_per_probe(cluster, run, primary, replica):
    metrics = ("cpu_seconds_total", "connections_idle")
    with Sampler(cluster.nodes, run, 0.2):
        wait_for_samples(run, replica, "lag_bytes", 1)
        replica.control.stop()
        noted = lambda: set(run.events().get("probe", ())) == {"server", "usage"}  # noqa: E731
        wait_until(noted, DEADLINE_S, "both probes to fail")
        wait_for_samples(run, primary, "connections_idle")  # the primary reports the lag, maybe from before the stop
        stopped_ns = run.now_ns()
        wait_for_samples(run, primary, "connections_idle", 3)
        starting_ns = run.now_ns()
        replica.control.start()
        replica._wait_ready(DEADLINE_S)
        streaming = lambda: cluster.lag()[-1].state == "streaming"  # noqa: E731
        wait_until(streaming, DEADLINE_S, "streaming", replica)
        for metric in metrics:
            wait_for_samples(run, replica, metric, 1)
    events = run.events()
    for kind in ("probe_failed", "probe_recovered"):
        found = events[events.kind == kind]
        assert sorted(found.probe) == ["server", "usage"], kind
        assert set(found.node) == {replica.name}
    assert all(events[events.kind == "probe_failed"].reason)
    for metric in metrics:
        times = series(run, replica, metric).index
        assert not ((times > stopped_ns) & (times < starting_ns)).any(), metric
        assert (times < stopped_ns).any(), metric
        assert (times > starting_ns).any(), metric


def test_hung_server_blocks_only_its_own_probe(cluster, run, primary, replica, monkeypatch):
    def wait_for_event(kind):
        wait_until(lambda: (run.events().kind == kind).any(), DEADLINE_S, kind, interval_s=0.1)

    with contextlib.ExitStack() as until_the_end, Sampler(cluster.nodes, run, 0.2) as sampler:
        with monkeypatch.context() as patch, contextlib.ExitStack() as hanging:
            patch.setattr(
                sampler_module, "PROBE_TIMEOUT_S", 3 * DEADLINE_S
            )  # a sampler that waited would miss the deadline
            hanging.enter_context(paused(replica))
            wait_for_samples(run, primary, "connections_idle", 3)
            patch.undo()
            wait_for_event("probe_failed")
        wait_for_event("probe_recovered")
        until_the_end.enter_context(paused(replica))  # the sampler must exit while the replica hangs
        wait_for_ticks(sampler, 2)
    failure = run.events().query("kind == 'probe_failed'").iloc[0]
    assert (failure.node, failure.probe) == (replica.name, "server")
    assert "2 s" in failure.reason
