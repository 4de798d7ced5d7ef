"""How long it takes to create a cluster, to kill a server and to fail over."""

import contextlib
import json
import os
import statistics
import time
from functools import partial
from pathlib import Path

import pytest
from fixtures.clusters import MakeCluster, insert, paused
from fixtures.command_line import on_own

from labkit.clusters import fault_injection
from labkit.clusters.system import processes
from labkit.failover import FailoverSteps
from labkit.loadgen.generator import write_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.managers.failure_detector import FailureDetector
from labkit.results.store import RunStore

COMMIT_NS = 50_000
"""The duration of the fastest commit. Events closer together than this count as simultaneous."""


def test_up_takes_no_longer_than_three_seconds(initdb_cluster: MakeCluster) -> None:
    began = time.monotonic()
    made = initdb_cluster()
    assert time.monotonic() - began < 3
    assert len(made.replicas()) == 2


@pytest.mark.skipif(os.geteuid() != 0, reason="some kernels let other programs interrupt a kill that is not root's")
@pytest.mark.parametrize("senders_first", [False, True])
def test_killed_server_acknowledges_no_later_commit_in_either_signal_order(
    make_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, senders_first: bool
) -> None:
    """After the first signal, a writer may read only the one response that was in flight.

    A second response would mean that the server died gradually. Whether that commit is lost would then depend on which
    processes were signalled last.
    """
    monkeypatch.setattr(
        processes,
        "order_with_wal_senders_in_middle",
        partial(sorted, key=processes.is_wal_sender, reverse=senders_first),
    )
    made = make_cluster(replicas=1)
    old, workload = made.primary(), AppendRowsWorkload()
    run = RunStore(tmp_path / "runs").create("failover", {})
    acknowledged_later, took_ms = [], []
    with GeneratorPool() as generators:
        for kill in range(5):
            old.control.start()
            old._wait_ready(30)
            write_load.recreate_append_table(made, workload)
            load = write_load.start_writers(made, run, generators, workload, writers=8, timeout_s=5, block=kill)
            load.wait_acknowledged(deadline_s=40)
            killed = fault_injection.inject_fault(old, "kill")
            load.stop()
            writes = run.table("writes", block=kill)
            sent_later = writes[writes["intent_ns"] > killed.first_ns - run.epoch_ns + COMMIT_NS]
            acknowledged_later.append((sent_later["outcome"] == "ok").any())
            took_ms.append(killed.took_ms)
    assert not any(acknowledged_later)
    assert statistics.median(took_ms) < 2, "signalling 22 processes one by one from Python took 15 ms"


def test_up_does_not_wait_for_an_old_primary_to_stream(own_cluster):
    fault_injection.inject_fault(own_cluster.node("pg1"), "kill")
    assert on_own("failover").exit_code == 0
    began = time.monotonic()
    assert on_own("up").exit_code == 2
    assert time.monotonic() - began < 20


def test_survey_does_not_wait_for_a_wal_segment_that_the_primary_never_wrote(make_cluster):
    cluster = make_cluster(replicas=1)
    fault_injection.inject_fault(cluster.node("pg1"), "kill")
    with contextlib.closing(FailoverSteps(cluster, cluster.node("pg1"))) as steps:
        for step in (steps.survey, steps.decide, steps.preflight, steps.fence):
            step()
    on_own("up", "--replicas", "1")
    assert json.loads(on_own("failover", "--json").stdout)["took_ms"]["survey"] < 3_000


def test_survey_times_out_on_an_open_session_to_a_frozen_replica(own_cluster):
    pg1, pg2, pg3 = own_cluster.nodes
    with FailureDetector(pg1, [pg2, pg3]) as watch:
        fault_injection.inject_fault(pg1, "kill")
        watch.wait_for_failure(20)
        known = {
            "sessions": watch.take_replica_connections(),
            "primary_lsn": watch.primary_lsn,
            "replication": watch.replication,
        }
    with paused(pg3), contextlib.closing(FailoverSteps(own_cluster, pg1, **known)) as steps:
        began = time.monotonic()
        steps.survey()
        assert time.monotonic() - began < 15


def test_a_failover_does_not_wait_for_a_delayed_replica(own_cluster):
    pg1, _, pg3 = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, deadline_s=20)
    insert(pg1)
    own_cluster.wait_for_catchup(20)
    pg3.configure({"recovery_min_apply_delay": "1h"})
    insert(pg1, 5)
    own_cluster._without("pg3").wait_for_catchup(20)
    fault_injection.inject_fault(pg1, "pause")
    began = time.monotonic()
    assert on_own("failover").exit_code == 0
    assert time.monotonic() - began < 15
