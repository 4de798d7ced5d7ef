"""Comparisons in short interleaved turns, the fallback to rounds, and the metrics of short blocks."""

import math
import shutil
import sys
import threading
import time

import pytest

import labkit
from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit.analysis.statistics import compare
from labkit.clusters.waiting import wait_until
from labkit.kit import explain_statements
from labkit.kit.measuring import interleaved_time_slices
from labkit.kit.measuring.prepared_load import PreparedLoad
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.results import store

SMALL = {"cluster": "shared", "keep_cluster": True, "users": 2000, "vus": 8, "connections": 4, "warmup_s": 0.1}
SMALL |= {"arms": f"{PRIMARY_ONLY},{REPLICAS}", "workloads": "get-user", "repeat_disturbed": 0, "interventions_s": 0}
ONE_ROUND = {"rounds": 1, "duration_s": 1, "comparison": "turns", "turns_s": 1}

pytestmark = pytest.mark.usefixtures("cluster", "steady")


@pytest.fixture(autouse=True)
def short_explain(monkeypatch):
    """Shorten the EXPLAIN and the CPU comparison that follow a script's load: other tests check them."""
    monkeypatch.setattr(explain_statements, "EXPLAIN_BUDGET_S", 0.01)
    monkeypatch.setattr(explain_statements, "_CPU_TEST_S", 0.001)


def scripted(tmp_path, statement, **more):
    (script := tmp_path / "mine.sql").write_text(statement)
    return labkit.run("read-scaling", **SMALL | ONE_ROUND | {"workload": script} | more)


def test_turns_give_one_result_in_the_summary_the_tables_the_charts_and_a_threshold(tmp_path, steady):
    steady.never_skip_turns()
    steady.set_terms(pause_s=0)
    slower_on_replicas = "SELECT pg_sleep(CASE WHEN pg_is_in_recovery() THEN 0.02 ELSE 0.002 END);"
    run = labkit.open_run(scripted(tmp_path, slower_on_replicas, turns_s=3).path)
    rate, p50, p99 = run.answer.rows
    assert (rate.interleaved, rate.substantial_direction, p50.substantial_direction) == (True, "worse", "worse")
    assert rate.value < 4 / 0.02 < 4 / 0.002, "four connections cannot serve more"
    assert p50.value > 20
    for row, metric in [(rate, "requests_per_s"), (p50, "p50_ms"), (p99, "p99_ms")]:
        compared = compare.arms(run, [metric]).iloc[0]
        assert [row.before, row.value] == pytest.approx(run.table()[metric].tolist())
        assert row.change == pytest.approx(row.value / row.before - 1)
        assert [row.change, row.low, row.high] == pytest.approx(compared.filter(like="relative").tolist())
    seconds = run.table().set_index("arm")["measured_s"]
    assert (seconds > 2.99).all()
    responses = (run.table().set_index("arm")["requests_per_s"] * seconds).round()
    assert (run.requests().groupby("arm").size()[responses.index] >= responses).all()
    assert (labkit.frames.per_second(run).groupby("arm")["round"].nunique() == len(run.blocks) / 2).all()
    totals = run.record.interleaved[0].arms
    assert [totals[PRIMARY_ONLY].rate, totals[REPLICAS].rate] == pytest.approx([rate.before, rate.value], rel=0.05)
    (decision,) = labkit.expect(run, "requests/s > -10 %").results_worst_first
    assert (decision.verdict, decision.value) == ("broken", pytest.approx(rate.change))


def test_turns_keep_their_connections_and_record_every_request_that_a_server_ran(cluster, steady):
    steady.never_skip_turns()
    primary = cluster.primary()
    primary.sql("CREATE TABLE IF NOT EXISTS turn_probe AS SELECT 1 AS n; GRANT SELECT ON turn_probe TO PUBLIC")
    count = "SELECT seq_scan, (SELECT sessions FROM pg_stat_database WHERE datname = current_database()) AS sessions"
    count += " FROM pg_stat_user_tables WHERE relname = 'turn_probe'"
    try:
        before = primary.sql(count).iloc[0]
        targets = {"one": "primary", "other": "primary"}
        run = labkit.load_test(cluster, "SELECT n FROM turn_probe", on=targets, vus=40, connections=16, duration_s=2)
        recorded = sum(block.requests for block in run.blocks)
        wait_until(lambda: primary.sql(count).seq_scan[0] - before.seq_scan >= recorded, 30, "the scans to be counted")
        sessions = primary.sql(count).sessions[0] - before.sessions
    finally:
        primary.sql("DROP TABLE turn_probe")
    assert len(run.blocks) >= 6
    assert sessions < 16 * len(run.blocks), "a turn opens no connections"
    assert run.passed, run.problem


@pytest.mark.before_release
def test_default_run_interleaves_arms_records_all_metrics_and_skips_an_impossible_cpu_quota(steady):
    steady.never_skip_turns()
    run = labkit.run("read-scaling", **SMALL, duration_s=1.5, quota_cpus=64)
    assert "was skipped" in run.answer.heading
    assert run.record.interleaved[-1].skipped in run.answer.next[0].answer
    assert run.passed, run.problem
    assert run.answer.rows[0].interleaved
    assert (run.parameters["rounds"], run.parameters["comparison"]) == (3, "turns")
    found = labkit.frames.resources(run).groupby(["node", "metric"])[["arm", "round"]]
    rates = ["cpu_percent", "read_bytes_per_s", "written_bytes_per_s", "memory_bytes"]
    for node in ("pg1", "pg2", "pg3"):
        for metric in rates:
            assert set(found.get_group((node, metric))["arm"]) == {PRIMARY_ONLY, REPLICAS}


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("statement", "more", "reason"),
    [
        ("SELECT pg_sleep(CASE WHEN random() < 0.04 THEN 0.2 ELSE 0 END);", {"connections": 8}, "too long"),
        ("SELECT 1;", {"think_s": 0.1}, "think time"),
    ],
)
def test_rare_slow_requests_and_think_time_rule_out_turns(tmp_path, monkeypatch, statement, more, reason):
    """The extra rounds are the same for every reason, so only the next test runs them."""
    monkeypatch.setattr(interleaved_time_slices, "_plan_fallback_rounds", lambda *_: [])
    run = scripted(tmp_path, statement, **more)
    assert reason in run.record.interleaved[0].skipped
    assert any(reason in note for note in run.answer.notes)
    assert not run.answer.rows[0].interleaved
    assert run.passed, run.problem


def test_arms_are_compared_by_rounds_instead_of_time_slices_for_slow_requests(tmp_path):
    run = scripted(tmp_path, "SELECT pg_sleep(0.1);", vus=4)
    assert "too long" in run.record.interleaved[0].skipped
    assert any("too long" in note for note in run.answer.notes)
    row = run.answer.rows[0]
    assert (row.interleaved, len(row.rounds)) == (False, 7)
    assert run.passed, run.problem


def test_failed_requests_in_interleaved_time_slices_are_counted(tmp_path, steady):
    steady.never_skip_turns()
    run = scripted(tmp_path, "\\set n random(0, 9)\nSELECT 1 / (:n + (pg_backend_pid() < 0)::int);", turns_s=2)
    assert (run.table()["errors"] / run.table()["requests"]).tolist() == pytest.approx([0.1, 0.1], abs=0.08)
    assert "division by zero" in run.problem


@pytest.mark.before_release
def test_stall_in_a_turn_counts_as_measured_time_and_as_the_latency_of_every_user(cluster, steady, monkeypatch):
    steady.never_skip_turns()
    run_block, replica = PreparedLoad.run_block, cluster.node("pg2")

    def freeze_during_the_last_turn(reads, planned):
        if planned.cell.arm != "replicas" or planned.cell.round != 2:
            return run_block(reads, planned)
        replica.freeze()
        resuming = threading.Timer(2, replica.resume)
        resuming.start()
        try:
            return run_block(reads, planned)
        finally:
            resuming.join()

    monkeypatch.setattr(PreparedLoad, "run_block", freeze_during_the_last_turn)
    targets = {"primary": "primary", "replicas": "replicas"}
    run = labkit.load_test(cluster, "SELECT 1", on=targets, vus=20, connections=4, duration_s=0.75)
    stalled = next(block for block in run.blocks if (block.arm, block.round) == ("replicas", 2))
    requests = run.requests().query("arm == 'replicas' and round == 2")
    assert stalled.measured_s > 0.5
    assert (requests["latency_ms"] > 1000 * stalled.measured_s / 2).sum() > 2, "not only the two requests in flight"
    assert "freeze pg2" in run.answer.heading
    assert labkit.frames.faults(run).query("arm == 'replicas'")["what"].tolist() == ["freeze pg2", "resume pg2"]


@pytest.mark.before_release
def test_lead_in_outlasts_a_rare_slow_statement(cluster, steady, monkeypatch):
    monkeypatch.setattr(interleaved_time_slices, "_MIN_REQUESTS_PER_TURN", 1)
    steady.never_skip_turns()
    steady.set_terms(pause_s=0)
    script = "SELECT pg_sleep(CASE WHEN random() < 0.1 THEN 0.3 ELSE 0.005 END)"
    run = labkit.load_test(cluster, script, on={"a": "primary", "b": "primary"}, vus=10, duration_s=1)
    assert all(block.batch is not None and block.warm_until_ns - block.from_ns >= 0.3e9 for block in run.blocks)


@pytest.mark.before_release
def test_turns_that_start_late_have_cpu_figures(cluster, steady, monkeypatch):
    steady.never_skip_turns()
    submit_job = GeneratorPool.submit_job

    def submit_late(*arguments):
        time.sleep(0.5)
        return submit_job(*arguments)

    monkeypatch.setattr(GeneratorPool, "submit_job", submit_late)
    targets = {"primary": "primary", "replicas": "replicas"}
    run = labkit.load_test(cluster, "SELECT 1", on=targets, vus=4, connections=2, duration_s=2)
    cpu = run.resources().groupby(["arm", "node"])["cpu_percent"].mean()
    assert cpu["primary"].idxmax() == cpu["replicas"].idxmin() == "pg1"


def test_interrupt_keeps_every_finished_turn_and_a_kill_would_leave_a_run_that_opens(
    cluster, steady, monkeypatch, tmp_path
):
    steady.never_skip_turns()
    run_block, runs, killed = PreparedLoad.run_block, [], tmp_path / "load-test" / "killed"

    def interrupt_the_sixth_turn(reads, planned):
        turns = len(reads.run.blocks)
        monkeypatch.setattr(store, "_TURN_SAVE_INTERVAL_S", 0 if turns < 4 else math.inf)
        if turns == 5:
            runs.append(reads.run.path)
            shutil.copytree(reads.run.path, killed)
            raise KeyboardInterrupt
        return run_block(reads, planned)

    monkeypatch.setattr(PreparedLoad, "run_block", interrupt_the_sixth_turn)
    with pytest.raises(KeyboardInterrupt):
        labkit.load_test(cluster, "SELECT 1", on={"one": "primary", "other": "replicas"}, vus=4, duration_s=2)
    for path, turns in {runs[0]: 5, killed: 4}.items():
        run = labkit.open_run(path)
        assert len(run.blocks) == turns
        assert not run.find_damaged_files()
        assert len(run.table("ops")) == sum(block.requests for block in run.blocks)


def test_replica_that_dies_between_turns_invalidates_the_run(own_cluster, steady, monkeypatch):
    steady.never_skip_turns()
    run_block = PreparedLoad.run_block

    def kill_before_the_second_round(reads, planned):
        if len(reads.run.blocks) == 2:
            own_cluster.node("pg3").kill()
        return run_block(reads, planned)

    monkeypatch.setattr(PreparedLoad, "run_block", kill_before_the_second_round)
    run = labkit.run("read-scaling", **SMALL | ONE_ROUND | {"cluster": "own", "timeout_s": 10})
    assert run.record.interleaved[0].arms[REPLICAS].errors > 0
    assert not run.passed


@pytest.mark.skipif(sys.platform != "linux", reason="the quota needs /proc")
def test_cpu_budget_runs_on_embedded_servers_and_restores_their_limits(cluster, steady):
    steady.set_terms(saturated_responses=200)  # enough for the kernel to count CPU time
    cluster.node("pg3").limit_cpu(0.5)
    try:
        run = labkit.run("cpu-budget", **SMALL | ONE_ROUND | {"connections": 8, "node_cpus": 0.1})
        assert [node.control.cpu_limit() for node in cluster.nodes] == [None, None, 0.5]
    finally:
        cluster.node("pg3").limit_cpu(None)
    opened = {(block.budget, block.arm): list(block.connections.values()) for block in run.blocks}
    assert [opened["shared", PRIMARY_ONLY], opened["shared", REPLICAS]] == [[8], [4, 4]]
    assert [opened["limited", PRIMARY_ONLY], opened["limited", REPLICAS]] == [[2], [2, 2]]
    assert [len(pair.differs) for pair in run.record.comparisons] == [1]
    assert [result.node_cpus for result in run.record.interleaved] == [None, 0.1]
    cpu = labkit.frames.resources(run).query(
        "workload.str.contains('0.1') and node == 'pg1' and metric == 'cpu_percent'"
    )
    assert cpu[cpu["arm"] == PRIMARY_ONLY]["value"].mean() > 0
