"""A node goes down during a load: requests fail at once, the other nodes serve, and the run reports the outage."""

import os
import signal
import time
from dataclasses import replace

import pytest
from fixtures.counted_loads import running_load
from fixtures.loads import DATA, a_spec, targets

import labkit
from labkit.analysis.frames.node_outages import find_outages
from labkit.analysis.notebook_figures import build_figure_records
from labkit.analysis.statistics.bottleneck import bottleneck
from labkit.clusters.waiting import wait_until
from labkit.kit.measuring.prepared_load import PreparedLoad
from labkit.loadgen.generator import records, target_selection
from labkit.loadgen.generator.arrivals import ClosedLoop, OpenLoop
from labkit.loadgen.routing import select_nodes_for_arm
from labkit.loadgen.routing.arms import REPLICAS
from labkit.loadgen.workloads.get_user import GetUserWorkload
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.workload import ScriptWorkload
from labkit.results.schema.events import ProbeFailed

ONE_ROUND = {"cluster": "own", "users": 500, "vus": 20, "rounds": 1, "duration_s": 1, "warmup_s": 0.1}
ONE_ROUND |= {"workloads": "get-user", "repeat_disturbed": 0, "sample_interval_s": 0.25}


@pytest.fixture
def victim(seeded):
    node = seeded.replicas()[-1]
    yield node
    node.control.start()
    node._wait_ready(20)
    seeded.wait_streaming(20)


def wait_for_outage(run, *nodes):
    def noticed():
        return {event.node for event in run._events_of(ProbeFailed) if event.probe == "server"}

    wait_until(lambda: noticed() >= {node.name for node in nodes}, 30, "the sampler to notice", interval_s=0.1)
    time.sleep(0.3)  # a gap of under 50 ms is no outage


def refused_after(ops, victim):
    """Return the refused requests, and the others that began after the first refusal."""
    is_refused = ops["sqlstate"] == records.CANNOT_CONNECT
    assert set(ops[ops["outcome"] != "ok"]["node"]) == {victim.name}
    return ops[is_refused], ops[~is_refused & (ops["start_ns"] > ops[is_refused]["start_ns"].min())]


@pytest.mark.parametrize(
    ("when", "how", "routed"),
    [
        (ClosedLoop(20), "kill", False),
        (OpenLoop(200), "stop", False),
        pytest.param(ClosedLoop(20), "stop", True, marks=pytest.mark.quick),
    ],
)
def test_requests_for_a_dead_node_fail_at_once_and_the_other_node_serves(seeded, victim, tmp_path, when, how, routed):
    spec = a_spec(GetUserWorkload(DATA), targets(seeded.replicas()), when, tmp_path / "run")
    if routed:
        target_selection.write_route_file(tmp_path / "route", *(target.name for target in spec.targets))
        spec = replace(spec, route=tmp_path / "route")
    with running_load(spec) as load:
        getattr(victim.control, how)()
        load.wait_for_errors(100, records.CANNOT_CONNECT)
    refused, served = refused_after(load.ops, victim)
    assert len(refused) == pytest.approx(len(served), rel=0.05, abs=25)  # round-robin
    # A refusal takes about 0.2 ms. Waiting for the next attempt to connect took about 300 ms.
    assert refused["latency_ns"].median() < 50e6


@pytest.mark.parametrize("when", [ClosedLoop(20), OpenLoop(400)], ids=["users", "rate"])
def test_least_in_flight_gives_a_node_that_fails_fast_only_its_share(cluster, tmp_path, when):
    script = parse_script("SELECT pg_sleep(0.01 / pg_is_in_recovery()::int)", "fails-on-primary", {})
    workload = ScriptWorkload("fails-on-primary", (script,), (1,))
    spec = a_spec(workload, targets(cluster.nodes), when, tmp_path / "run", policy="least-in-flight")
    with running_load(spec) as load:
        load.wait_for(400)
    failed = load.ops["outcome"] != "ok"
    assert set(load.ops["node"][failed]) == {cluster.primary().name}
    assert failed.mean() == pytest.approx(1 / 3, abs=0.05)


def test_virtual_users_back_off_while_refused_and_resume_when_the_node_is_back(victim, tmp_path):
    with running_load(a_spec(GetUserWorkload(DATA), targets([victim]), ClosedLoop(20), tmp_path / "run")) as load:
        victim.control.kill()
        load.wait_for_errors(160, records.CANNOT_CONNECT)  # the first 100 cause no pause
        victim.control.start()
        victim._wait_ready(20)
        query = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'labkit_app' AND query LIKE '%%users%%'"
        wait_until(lambda: victim.sql(query).iloc[0, 0] == 4, 20, "the load to reconnect")
        load.wait_for(100)
    result, ops = load.result, load.ops
    refused, served = refused_after(ops, victim)
    outage_s = (refused["start_ns"].max() - refused["start_ns"].min()) / 1e9
    assert 100 < len(refused) <= 100 + 20 * (2 + 10 * outage_s)
    assert (served["outcome"] == "ok").sum() > 20
    assert result.requests == len(ops)


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("experiment", "options"),
    [
        ("read-scaling", {"arms": "replicas-round-robin", "policy": "least-in-flight", "interventions_s": 0}),
        ("service", {"service_processes": 1, "step_s": 0, "comparison": "rounds"}),
    ],
)
def test_run_fails_when_a_replica_dies_even_if_requests_avoid_that_replica(
    own_cluster, steady, monkeypatch, experiment, options
):
    drive, pg3, killed = PreparedLoad.run_block, own_cluster.node("pg3"), []

    def drive_with_one_outage(reads, planned):
        def kill(from_ns):
            time.sleep(max(0, from_ns - time.monotonic_ns()) / 1e9)
            killed.append(pg3.control.kill())
            wait_for_outage(reads.run, pg3)
            time.sleep(2)  # if no request fails, only a gap of two seconds counts as an outage
            steady.hold_blocks.unlink()

        is_due = not killed and any(pg3.name in (each.name, *each.behind) for each in planned.target_provider.targets)
        if is_due:
            steady.hold_blocks.touch()
        block = drive(replace(reads, on_start=kill) if is_due else reads, planned)
        if is_due:
            pg3.start()
        return block

    monkeypatch.setattr(PreparedLoad, "run_block", drive_with_one_outage)
    run = labkit.run(experiment, **ONE_ROUND | options)
    (outage,) = find_outages(run)
    assert experiment == "service" or set(run.table()["arm"]) == {"replicas"}  # round-robin did not run
    assert (outage.node, outage.is_injected) == ("pg3", False)
    assert 0 < outage.down_s <= outage.load_s
    assert not run.passed
    assert run.answer.problems[0].startswith(str(outage))
    assert run.answer.says.startswith("pg3")
    assert any(reason.startswith("pg3") for reason in bottleneck(run).query("limit == 'unknown'")["reason"])
    assert "Probably the machine" not in run.answer.model_dump_json()


@pytest.mark.usefixtures("steady")
def test_run_passes_only_if_every_node_outage_was_an_injected_fault(own_cluster, tmp_path):
    def load():
        return labkit.background_load(own_cluster, "SELECT 1", on="all", vus=6, sample_interval_s=0.25)

    pg2, pg3 = own_cluster.node("pg2"), own_cluster.node("pg3")
    with load() as injected:
        pg3.kill()
        wait_for_outage(injected.run, pg3)
        pg3.start()
    assert [(each.node, each.is_injected) for each in find_outages(injected.run)] == [("pg3", True)]
    assert injected.run.passed, injected.run.problem
    assert injected.run.answer.says.startswith(str(find_outages(injected.run)[0]))
    with load() as both:
        pg3.kill()
        pg2.control.kill()  # not announced, like a crash
        wait_for_outage(both.run, pg2, pg3)
    assert {each.node: each.is_injected for each in find_outages(both.run)} == {"pg2": False, "pg3": True}
    assert both.run.answer.problems[0].startswith("pg2")
    assert not any(problem.startswith("pg3") for problem in both.run.answer.problems)
    page = both.run.report(tmp_path / "report.html").read_text(encoding="utf-8")
    assert both.run.answer.problems[0] in " ".join(page.split())


@pytest.mark.usefixtures("steady")
def test_hanging_node_counts_as_an_outage_although_no_request_fails(seeded, victim):
    with labkit.background_load(seeded, "get-user", on="replicas", sample_interval_s=0.25) as load:
        victim.control.pause()
        try:
            wait_until(
                lambda: "probe_failed" in set(load.run.events().kind), 20, "the sampler to notice", interval_s=0.1
            )
            time.sleep(0.5)  # the rest of the outage
        finally:
            victim.control.resume()
    assert not load.run.blocks[0].sqlstates
    assert [outage.node for outage in find_outages(load.run)] == [victim.name]
    assert not load.run.passed


@pytest.mark.usefixtures("steady")
def test_dead_unused_node_and_terminated_sampler_session_do_not_count_as_outages(seeded, victim):
    samplers = "FROM pg_stat_activity WHERE application_name = 'labkit-sampler'"
    with labkit.background_load(seeded, "get-user", on="primary", sample_interval_s=0.25) as load:
        victim.control.kill()
        primary = seeded.primary()
        wait_until(lambda: len(primary.sql(f"SELECT pid {samplers}")) == 2, 20, "the metrics and wait-event samplers")
        assert len(primary.sql(f"SELECT pg_terminate_backend(pid) {samplers}")) == 2
        wait_until(
            lambda: "probe_recovered" in set(load.run.events().kind), 20, "the sampler to reconnect", interval_s=0.1
        )
    assert find_outages(load.run) == []
    assert load.run.passed, load.run.problem


def crash(node, how=signal.SIGKILL):
    os.kill(node.control.pid(), how)
    wait_until(lambda: not node.control.running(), 20, "the server to exit")


def test_load_is_refused_after_a_crash_and_names_the_nodes_that_labkit_has_ended(own_cluster):
    def load(on):
        cluster = labkit.kit.up_down.find_cluster(own_cluster.name)  # new objects, as in another process
        return labkit.load_test(cluster, "SELECT 1", on=on, vus=2, duration_s=0.5)

    pg1, _, pg3 = own_cluster.nodes
    pg3.kill()
    run = load("all")
    assert (run.blocks[0].arm, run.blocks[0].nodes, run.record.omitted_nodes) == ("all-nodes", ["pg1", "pg2"], ["pg3"])
    assert run.plot("throughput", arm="all-nodes-round-robin").axes
    assert "pg3, which did not respond" in str(run.answer)
    assert {row["series"] for row in build_figure_records(run, run.answer)} == {"script, all nodes, without pg3"}

    for how in (signal.SIGKILL, signal.SIGQUIT):  # Only SIGQUIT removes postmaster.pid.
        pg3.start()
        crash(pg3, how)
        with pytest.raises(labkit.BadInput, match=r"pg3, which crashed.*on=\['pg2'\]"):
            load({"before": "primary", "after": "replicas"})
    with pytest.raises(labkit.BadInput, match="pg3, which crashed"):
        labkit.background_load(own_cluster, "SELECT 1", on="all")
    with pytest.raises(labkit.BadInput, match="pg3, which crashed"):
        select_nodes_for_arm(REPLICAS, own_cluster)
    labkit.background_load(own_cluster, "SELECT 1", on=["pg2"])

    pg3.start()
    own_cluster.wait_streaming()
    crash(pg1)
    with pytest.raises(labkit.BadInput, match="pg1, which crashed"):
        load("all")
    own_cluster.failover()
    assert load("all").record.omitted_nodes == ["pg1"]
