"""Turns that several load generators take together, and loads during which the generators are idle or suspended."""

import os
import signal
import sys
import threading

import psutil
import pytest

import labkit
from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit.clusters.waiting import wait_until
from labkit.kit.arguments import validate_load_test
from labkit.kit.measuring.prepared_load import PreparedLoad

EQUAL_ARMS = {"one": "primary", "other": "primary"}
BRIEF = {"vus": 24, "connections": 8, "duration_s": 0.75, "warmup_s": 0.1}
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


@pytest.fixture(autouse=True)
def never_skip_turns(monkeypatch):
    monkeypatch.setattr("labkit.loadgen.generator.interleaving.MAX_SERVICE_TIME_S", float("inf"))


def count_load_connections(node):
    query = (
        "SELECT count(*) AS n FROM pg_stat_activity WHERE query LIKE '%AS shared_turns%' AND pid <> pg_backend_pid()"
    )
    return node.sql(query).n[0]


def test_generators_count_as_the_server_does_and_all_measure_the_stall_of_one(cluster, monkeypatch):
    primary, run_block, scans = cluster.primary(), PreparedLoad.run_block, []
    primary.sql("CREATE TABLE shard_probe AS SELECT 1 AS n; GRANT SELECT ON shard_probe TO PUBLIC")
    script = "SELECT pg_stat_force_next_flush(), pg_advisory_xact_lock_shared(:client_id) FROM shard_probe"

    def count_scans():
        return primary.sql("SELECT seq_scan FROM pg_stat_user_tables WHERE relname = 'shard_probe'").seq_scan[0]

    def count_and_block_the_first_connection(reads, planned):
        before = count_scans()
        with primary.connect() as locker:
            if (planned.cell.arm, planned.cell.round) == ("other", 1):
                locker.execute("SELECT pg_advisory_lock(0)")
                monkeypatch.setattr(PreparedLoad, "on_turn_start", lambda *_: threading.Timer(2, locker.close).start())
            block = run_block(reads, planned)
        monkeypatch.setattr(PreparedLoad, "on_turn_start", on_turn_start)
        scans.append(count_scans() - before)
        return block

    on_turn_start = PreparedLoad.on_turn_start
    monkeypatch.setattr(PreparedLoad, "run_block", count_and_block_the_first_connection)
    try:
        run = labkit.load_test(cluster, script, on=EQUAL_ARMS, processes=2, **BRIEF)
    finally:
        primary.sql("DROP TABLE shard_probe")
    assert run.passed, run.problem
    assert [block.requests for block in run.blocks] == scans
    assert sum(len(batch) for batch in run.iter_table_batches("ops", ["block"])) == sum(scans)
    for block in run.blocks:
        windows = [(shard.warm_until_ns, shard.to_ns) for shard in block.shards]
        assert windows == [block.measured_span_ns] * 2
    stalled = next(block for block in run.blocks if (block.arm, block.round) == ("other", 1))
    assert stalled.measured_s > 1
    assert not any(block.suspended_ns for block in run.blocks)
    assert run.answer.rows[0].interleaved
    assert run.answer.rows[0].low is not None
    arms = run.record.interleaved[0].arms.values()
    assert all(8 <= arm.solo_readings[primary.name]["connections"] < 16 for arm in arms)


@pytest.mark.before_release
@pytest.mark.parametrize("processes", [2, 4])
@pytest.mark.parametrize("ending", [KeyboardInterrupt, labkit.LoadError], ids=["interrupt", "dead generator"])
def test_turn_that_is_cut_off_keeps_earlier_turns_and_leaves_nothing_running(cluster, monkeypatch, processes, ending):
    loads = []

    def end_the_third_turn(reads, *_):
        if len(reads.run.blocks) == 2:
            loads.append(reads)
            if ending is KeyboardInterrupt:
                signal.raise_signal(signal.SIGINT)
            os.kill(reads.generators.pids[-1], signal.SIGKILL)

    monkeypatch.setattr(PreparedLoad, "on_turn_start", end_the_third_turn)
    with pytest.raises(ending, match=None if ending is KeyboardInterrupt else "generator process died"):
        labkit.load_test(cluster, "SELECT 1 AS shared_turns", on=EQUAL_ARMS, processes=processes, **BRIEF)
    run = labkit.open_run(loads[0].run.path)
    assert (run.record.status, len(run.blocks)) == ("failed", 2)
    assert not any(map(psutil.pid_exists, loads[0].generators.pids))
    wait_until(lambda: not count_load_connections(cluster.primary()), 30, "the load's connections to close")


@pytest.mark.before_release
@on_linux
@pytest.mark.usefixtures("cluster")
def test_auto_records_its_number_and_compares_under_a_quota_with_one_generator(monkeypatch):
    monkeypatch.setattr("labkit.kit.parameters.load_parameters.count_generators_for_machine", lambda: 4)
    small = {"cluster": "shared", "keep_cluster": True, "users": 2000, "workloads": "get-user", "interventions_s": 0}
    load = BRIEF | {"arms": f"{PRIMARY_ONLY},{REPLICAS}", "connections": 6, "duration_s": 1.5, "turns_s": 1}
    run = labkit.run("read-scaling", **small, **load, processes="auto", quota_cpus=0.25)
    assert run.parameters["processes"] == 3, "each generator needs a connection to both replicas"
    assert [result.skipped for result in run.record.interleaved] == ["", ""]
    assert {(bool(block.phase), len(block.shards)) for block in run.blocks} == {(False, 3), (True, 0)}
    assert run.passed, run.problem


def test_auto_is_one_generator_where_more_would_be_refused(cluster, monkeypatch):
    monkeypatch.setattr("labkit.kit.parameters.load_parameters.count_generators_for_machine", lambda: 4)
    request = validate_load_test(
        cluster, "SELECT 1", "all", {"connections": 5, "processes": "auto"}, in_background=False
    )
    assert request.options.processes == 1


def test_suspension_makes_the_load_invalid(cluster, monkeypatch):
    def suspend_the_generator(reads, *_):
        (pid,) = reads.generators.pids
        wait_until(lambda: not cluster.primary().sql(sleeping).empty, 30, "the load to start")
        os.kill(pid, signal.SIGSTOP)
        threading.Timer(3, os.kill, [pid, signal.SIGCONT]).start()

    sleeping = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    monkeypatch.setattr(PreparedLoad, "on_block_start", suspend_the_generator)
    run = labkit.load_test(cluster, "SELECT pg_sleep(0.05)", vus=2, duration_s=3, warmup_s=0)
    assert run.blocks[0].suspended_ns > 2.9e9
    assert "suspended for" in run.problem
    assert sum("suspended for" in warning for warning in run.warnings) == 1


@on_linux
@pytest.mark.usefixtures("slowed_generator")
def test_generator_idles_only_while_it_waits_for_the_servers(cluster):
    busy = labkit.load_test(cluster, "SELECT 1", vus=200, duration_s=1, processes=1).blocks[0]
    waiting = labkit.load_test(cluster, "SELECT pg_sleep(0.2)", vus=1, duration_s=1).blocks[0]
    assert busy.generator_idle_fraction < 0.2 < waiting.generator_idle_fraction
