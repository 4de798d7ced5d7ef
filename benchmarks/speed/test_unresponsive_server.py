"""How long an unresponsive server delays the failure detector, the WAL position recorder and the sampler."""

import contextlib
import time

from fixtures.clusters import paused

from labkit.clusters.waiting import wait_until
from labkit.experiments.shared.wal_positions import WalPositionRecorder
from labkit.managers.failure_detector import FailureDetector
from labkit.metrics import Sampler
from labkit.results.store import RunStore


def test_frozen_primary_is_detected_within_the_minimum_libpq_connect_timeout(cluster):
    with FailureDetector(cluster.primary(), patience_s=0.1) as watch, paused(watch.node):
        began = time.monotonic()
        assert watch.detect_failure()
        assert time.monotonic() - began < 2


def test_position_recorder_exits_promptly_despite_a_frozen_replica(cluster, tmp_path):
    recorder = WalPositionRecorder(cluster.nodes, RunStore(tmp_path).create("failover", {}), 0)
    with contextlib.ExitStack() as hanging:
        with recorder:
            wait_until(lambda: recorder.rows >= 30, 30, "positions")
            hanging.enter_context(paused(cluster.node("pg2")))
            wanted = recorder.rows + 20
            wait_until(lambda: recorder.rows >= wanted, 30, "more positions")
            began = time.monotonic()
        assert time.monotonic() - began < 1.5


def test_sampler_exits_within_six_seconds_despite_a_frozen_replica(cluster, tmp_path):
    with contextlib.ExitStack() as hanging:
        with Sampler(cluster.nodes, RunStore(tmp_path).create("sampling", {}), 0.2) as sampler:
            hanging.enter_context(paused(cluster.node("pg2")))
            wanted = sampler.ticks + 2
            wait_until(lambda: sampler.ticks >= wanted, 30, "two ticks")
            began = time.monotonic()
        assert time.monotonic() - began < 6
