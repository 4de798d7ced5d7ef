"""`load_test`, `background_load` and `audit` on real servers."""

import json
import signal
import subprocess
import sys
import time

import matplotlib.pyplot as plt
import numpy as np
import pytest
from fixtures.command_line import LABKIT
from jupyter_client.manager import start_new_kernel

import labkit
from labkit import frames
from labkit._internal import paths
from labkit.analysis.export import export_run
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput

BRIEF = {"duration_s": 1, "warmup_s": 0.1}
CPU_BOUND = "SELECT count(*) FROM (SELECT generate_series(1, 500000)) AS numbers"
IN_BACKGROUND = """
import time, labkit
from labkit.clusters.waiting import wait_until
cluster, query = labkit.up("shared"), "SELECT key FROM labkit_inserts WHERE load = %s LIMIT 20"
with labkit.background_load(cluster, "insert", vus=2, rate=None, think_s=0.01) as load:
    wait_until(lambda: len(cluster.primary().sql(query, [load.run.path.name])) == 20, 60, "rows")
    print(load.run.path, flush=True)
    for _ in range(1200):  # Python handles a signal that arrives just before a sleep only after that sleep.
        time.sleep(0.1)
"""


def load_connections(cluster):
    query = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'labkit_app'"
    return sum(node.sql(query).iloc[0, 0] for node in cluster.nodes)


def wait_for_new_rows(node, run):
    def count():
        return node.sql("SELECT count(*) FROM labkit_inserts WHERE load = %s", [run.path.name]).iloc[0, 0]

    before = count()
    wait_until(lambda: count() > before + 20, 30, "new rows")


@pytest.fixture(autouse=True)
def figures_are_closed():
    yield
    plt.close("all")


@pytest.mark.quick
def test_load_test_run_supports_expect_report_export_and_listing(seeded, tmp_path):
    # At a rate, a stall of the machine leaves none of the six pieces that `labkit.expect` compares without requests.
    load = {"rate": 200, "connections": 4, "duration_s": np.float64(2), "sample_interval_s": 0.25}
    made = labkit.load_test(seeded, "get-user", on=["pg1", seeded.node("pg3")], label="kit", **load)
    run = labkit.open_run("kit")
    assert run.id == made.id
    assert run.passed, run.problem
    assert set(run.requests().node) == {"pg1", "pg3"}
    median, *exact = labkit.expect(run, "p50 < 0.001 ms", "max < 0.001 ms", "errors = 0").rows
    assert [row.verdict for row in exact] == ["broken", "held"]
    assert 0 < median.low <= median.value  # one slow piece can widen the confidence interval to below any limit
    assert median.verdict == ("broken" if median.low >= 0.001 else "cannot tell")
    page = run.report(tmp_path / "report.html").read_text(encoding="utf-8")
    assert all(word in page for word in ("Throughput", "Latency", "CPU", "Memory", "Disk", "Load "))
    assert export_run(run, "blocks").read_text(encoding="utf-8").count("\n") == 2
    listed = subprocess.run([LABKIT, "runs", "--json"], capture_output=True, text=True, check=True).stdout
    assert run.id in [row["id"] for row in json.loads(listed) if row["valid"]]


@pytest.mark.quick
def test_all_bad_arguments_are_reported_before_anything_starts(cluster):
    before = labkit.runs()
    with pytest.raises(BadInput) as refused:
        labkit.load_test(cluster, "get-usr", on="pg9", vus=5, rate=5, duration_s=-1, conections=3, label=5)
    named = {problem.split(":")[0].split()[0].strip("'") for problem in refused.value.problems}
    assert named >= {"workload", "on", "rate", "duration_s", "label"}
    assert "connections" in str(refused.value)
    for workload, options, word in (
        ("insert", {"on": "all"}, "replicas take no writes"),
        ("insert", {"processes": 2}, "processes"),
        ("SELCT 1", {}, "syntax error"),
        ("get-user@9,simple-update", {}, "background_load"),
        (["get-user", "insert"], {}, "background_load"),
        (("SELECT 1", "SELECT 2"), {"on": "pg9"}, "background_load(?s:.*)pg9"),
        ("SELECT 1", {"connections": 1000}, "max_connections"),
        ("SELECT 1", {"on": {}}, "no target"),
    ):
        with pytest.raises(BadInput, match=word):
            labkit.load_test(cluster, workload, **options)
    with pytest.raises(BadInput, match="one target"):
        labkit.background_load(cluster, "SELECT 1", on={"a": "primary", "b": "replicas"})
    assert labkit.runs() == before


def test_read_workload_without_data_explains_how_to_seed(own_cluster):
    with pytest.raises(BadInput, match=r"labkit\.seed"):
        labkit.load_test(own_cluster, "search-users")
    labkit.seed(own_cluster, users=50, locale="ru_RU", seed=1)
    own_cluster.primary().kill()
    run = labkit.load_test(own_cluster, "search-users", on="replicas", hit_ratio=1, rate=100, connections=4, **BRIEF)
    assert run.passed, run.problem
    assert run.resources().groupby("node").role.last().tolist() == ["down", "replica", "replica"]
    assert (run.parameters["policy"], run.blocks[0].policy) == ("least-in-flight", "least-in-flight")


@pytest.mark.parametrize("vus", [1, 2])
def test_default_policy_uses_both_replicas_and_queues_at_neither_while_the_other_is_idle(cluster, vus):
    run = labkit.load_test(cluster, "SELECT pg_sleep(random() / 100)", on="replicas", vus=vus, connections=2, **BRIEF)
    requests = run.tables.read_table("ops")
    assert set(requests["node"]) == {"pg2", "pg3"}
    assert not requests["wait_ns"].any()
    assert list(run.table()["arm"]) == ["replicas"]


def test_cpu_use_leaves_the_primary_with_the_reads(own_cluster):
    def measure_cpu(on):
        run = labkit.load_test(own_cluster, CPU_BOUND, on=on, vus=2, duration_s=1.5, warmup_s=0, sample_interval_s=0.5)
        return run.resources().groupby("node")["cpu_percent"].mean()

    before, after = measure_cpu("primary"), measure_cpu("replicas")
    assert before.idxmax() == after.idxmin() == "pg1"
    assert before["pg1"] > 3 * after["pg1"]


def test_fixed_rate_load_test_compares_two_target_servers_by_p99_latency(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr("labkit.kit.measuring.interleaved_time_slices._FALLBACK_ROUNDS", 2)
    (script := tmp_path / "one.sql").write_text("SELECT pg_sleep(0.05 * pg_is_in_recovery()::int)", encoding="utf-8")
    run = labkit.load_test(cluster, script, on={"fast": "primary", "slow": "pg2"}, rate=60, connections=8, **BRIEF)
    row, p50 = run.answer.rows
    assert (run.answer.sides, row.measure, p50.measure) == (("fast", "slow"), "p99, ms", "p50, ms")
    assert row.low is not None
    assert row.value >= 50


@pytest.mark.usefixtures("small_clusters")
def test_two_background_loads_follow_a_failover_and_record_it(own_cluster):
    own_cluster.synchronous("ANY", 1)
    old = own_cluster.primary()
    with (
        labkit.background_load(own_cluster, "insert", vus=4, think_s=0.05) as first,
        labkit.background_load(own_cluster, "insert", rate=50, connections=4, rows_per_tx=3) as second,
    ):
        time.sleep(1.5)  # so that a whole second is recorded before the fault
        with pytest.raises(BadInput, match="still running"):
            labkit.audit(first.run, on=old)
        labkit.up("own").primary().kill()  # through another object
        new = own_cluster.failover()
        for load in (first, second):
            wait_for_new_rows(new, load.run)
        time.sleep(2)  # and a whole second after the failover
    audits = [labkit.audit(load.run, on=own_cluster) for load in (first, second)]
    assert all(audits), audits
    assert sum(each.acknowledged + each.recovered for each in audits) == len(new.sql("SELECT key FROM labkit_inserts"))
    for run in (first.run, second.run):
        assert list(frames.faults(run).what) == ["kill pg1", "failover"]
        assert set(run.requests().query("outcome == 'ok'").node) == {old.name, new.name}
    roles = second.run.resources().groupby("node").role
    assert (roles.first()[old.name], roles.last()[old.name]) == ("primary", "down")
    assert (roles.first()[new.name], roles.last()[new.name]) == ("replica", "primary")
    (ax,) = second.run.plot("connections").axes
    assert [line.get_xdata()[0] for line in ax.lines if line.get_gid() == "fault"] == list(frames.faults(run).second)
    assert f"{new.name} (replica → primary)" in [text.get_text() for text in ax.get_legend().get_texts()]


def test_the_audit_finds_exactly_the_rows_that_a_partition_loses(own_cluster, make_cluster):
    kept = labkit.load_test(own_cluster, "insert", vus=2, think_s=0.02, rounds=2, **BRIEF)
    own_cluster.wait_for_catchup()
    own_cluster.partition("pg1")
    lost = labkit.load_test(own_cluster, "insert", vus=2, think_s=0.02, **BRIEF)
    new = own_cluster.failover(accept_data_loss=True)
    assert labkit.audit(kept, on=new).passed
    found = labkit.audit(lost.id, on=new)
    assert found.lost == found.acknowledged == lost.blocks[0].requests > 0
    assert not found
    new.sql("DELETE FROM labkit_inserts WHERE key IN (1, 3)")
    assert labkit.audit(kept, on=new).lost_keys.tolist() == [1, 3]
    stranger = make_cluster(name="other", replicas=0, settings={"work_mem": "5MB"})  # settings force a fresh initdb
    with pytest.raises(BadInput, match="does not belong"):
        labkit.audit(kept, on=stranger.primary())


def test_an_exception_stops_the_load_and_keeps_the_measurement(cluster):
    load = labkit.background_load(cluster, "SELECT 1", on="all", processes=2, think_s=0.01)

    def fail():
        with load:
            assert load_connections(cluster) == 30
            starts = "SELECT max(query_start) FROM pg_stat_activity WHERE usename = 'labkit_app' AND query ~ 'SELECT 1'"
            seen = set()
            wait_until(lambda: seen.add(cluster.primary().sql(starts).iloc[0, 0]) or len(seen) > 5, 30, "requests")
            raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        fail()
    wait_until(lambda: not load_connections(cluster), 30, "the connections to close")
    assert load.run.status == "failed"
    assert load.run.table().requests[0] > 0


@pytest.mark.parametrize("sent", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_stops_the_load_and_its_rows_can_be_audited(cluster, sent):
    with subprocess.Popen([sys.executable, "-c", IN_BACKGROUND], stdout=subprocess.PIPE, text=True) as process:
        path = process.stdout.readline().strip()
        process.send_signal(sent)
        process.wait(30)
    wait_until(lambda: not load_connections(cluster), 30, "the connections to close")
    run = labkit.open_run(path)
    assert labkit.audit(run, on=cluster).passed
    assert sent == signal.SIGKILL or run.table().requests[0] > 0


def test_a_kernel_restart_stops_the_load_and_keeps_the_measurement(cluster):
    manager, client = start_new_kernel()
    try:
        client.execute(IN_BACKGROUND)
        while (message := client.get_iopub_msg(timeout=60))["content"].get("name") != "stdout":
            assert message["msg_type"] != "error", message
        manager.shutdown_wait_time = 60
        manager.restart_kernel()
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)
    wait_until(lambda: not load_connections(cluster), 30, "the connections to close")
    assert labkit.open_run(message["content"]["text"].strip()).table().requests[0] > 0


@pytest.mark.usefixtures("cluster")
def test_unstopped_background_load_completes_when_the_script_exits():
    program = """
import labkit, multiprocessing
load = labkit.background_load(labkit.up("shared"), "SELECT 1", vus=2, think_s=0.01).start()
child = multiprocessing.get_context("fork").Process()  # its exit must not stop the load, nor wait for it
child.start()
child.join()
print(load.run.path)
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert labkit.open_run(ended.stdout.strip()).status == "complete", ended.stderr


def test_attached_servers_accept_load_tests_but_reject_unsafe_scripts_and_connection_counts(attached, capsys):
    labkit.seed(attached, users=500)
    with labkit.background_load(attached, "insert", rate=100, connections=4) as writes:
        reads = labkit.load_test(attached, "get-user", on="replicas", rate=100, connections=4, **BRIEF)
    assert labkit.audit(writes.run, on=attached).passed
    assert reads.passed, reads.problem
    assert "labkit_inserts" in capsys.readouterr().out
    assert reads.resources().cpu_percent.isna().all()
    (ax,) = reads.plot("cpu").axes
    assert "not measured" in ax.texts[0].get_text()
    with pytest.raises(BadInput, match="setup"):
        labkit.load_test(attached, "DELETE FROM users")
    with pytest.raises(BadInput, match="half"):
        labkit.load_test(attached, "get-user", connections=250)
    assert paths.runs_folder() in reads.path.parents
