"""The lag in time of a replica that sends no feedback: in samples, `lag()` and the status."""

import time

import labkit
from labkit import frames
from labkit.cli.cluster_status import read_cluster_status
from labkit.clusters.waiting import wait_until


def test_lag_rises_while_replicas_are_partitioned_or_stopped_and_is_zero_once_they_are_idle(own_cluster):
    primary, partitioned, stopped = own_cluster.nodes
    primary.configure({"wal_sender_timeout": "2s"})
    own_cluster.delay(partitioned, 1)

    def assert_lag_is_age_of(first_commit_s):
        before_s = time.monotonic()
        lags = own_cluster.lag()
        for lag in lags:
            assert lag.lag_bytes > 0
            assert before_s - first_commit_s[1] <= lag.lag_s <= time.monotonic() - first_commit_s[0]
        return lags

    load_began_s = time.monotonic()
    with labkit.background_load(own_cluster, "SELECT 1", rate=20, sample_interval_s=0.2) as load:
        own_cluster.wait_for_catchup()
        own_cluster.partition(partitioned)
        stopped.stop()
        time.sleep(0.3)  # The lag counts from the first missing commit, not from the fault.
        began_s = time.monotonic()
        primary.sql("SET synchronous_commit = local; CREATE TABLE missing AS SELECT 1")
        first_commit_s = began_s, time.monotonic()
        assert_lag_is_age_of(first_commit_s)
        wait_until(lambda: not own_cluster._read_pg_stat_replication(), 30, "wal_sender_timeout", interval_s=0.2)
        time.sleep(2)  # Samples continue although pg_stat_replication is empty.
        lags = assert_lag_is_age_of(first_commit_s)
    for name in (partitioned.name, stopped.name):
        samples = frames.resources(load.run).query(f"node == '{name}' and metric == 'lag_s'")
        assert 1 < samples.value.iloc[-1] == samples.value.max() < time.monotonic() - load_began_s
        last = load.run.resources().query(f"node == '{name}'").iloc[-1]
        assert last.lag_s > 1
        assert last.lag_bytes > 0
    status = read_cluster_status(own_cluster)["nodes"][1:]
    assert all(node["lag_s"] > lag.lag_s for node, lag in zip(status, lags, strict=True))

    later_run = labkit.load_test(own_cluster, "SELECT 1", rate=20, duration_s=0.5, warmup_s=0)
    for before, after in zip(lags, own_cluster.lag(), strict=True):
        samples = frames.resources(later_run).query(f"node == '{before.name}' and metric == 'lag_s'")
        assert before.lag_s <= samples.value.min() <= samples.value.max() <= after.lag_s

    primary.configure({"wal_sender_timeout": None})
    own_cluster.heal()
    stopped.start()
    wait_until(lambda: [(lag.lag_bytes, lag.lag_s) for lag in own_cluster.lag()] == [(0, 0)] * 2, 60, "no lag")
