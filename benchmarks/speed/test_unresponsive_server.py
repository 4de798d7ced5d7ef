"""How long a server that hangs delays those who watch it."""

import contextlib
import time

from fix_cluster import paused

from labkit.clusters.waiting import wait_until
from labkit.ha.failover.failure_detector import FailureDetector
from labkit.metrics import Sampler
from labkit.metrics.wal_positions import WalPositionRecorder
from labkit.results.store import RunStore


def test_a_watch_notices_it_sooner_than_libpq_s_shortest_connect_timeout(cluster):
    with FailureDetector(cluster.primary(), patience_s=0.1) as watch, paused(watch.node):
        began = time.monotonic()
        assert watch.detect_failure()
        assert time.monotonic() - began < 2


def test_the_position_recorder_exits_at_once(cluster, tmp_path):
    recorder = WalPositionRecorder(cluster.nodes, RunStore(tmp_path).create("failover", {}), 0)
    with contextlib.ExitStack() as hanging:
        with recorder:
            wait_until(lambda: recorder.rows >= 30, 30, "positions")
            hanging.enter_context(paused(cluster.node("pg2")))
            wanted = recorder.rows + 20
            wait_until(lambda: recorder.rows >= wanted, 30, "more positions")
            began = time.monotonic()
        assert time.monotonic() - began < 1.5


def test_the_sampler_exits_within_six_seconds(cluster, tmp_path):
    with contextlib.ExitStack() as hanging:
        with Sampler(cluster.nodes, RunStore(tmp_path).create("sampling", {}), 0.2) as sampler:
            hanging.enter_context(paused(cluster.node("pg2")))
            wanted = sampler.ticks + 2
            wait_until(lambda: sampler.ticks >= wanted, 30, "two ticks")
            began = time.monotonic()
        assert time.monotonic() - began < 6
