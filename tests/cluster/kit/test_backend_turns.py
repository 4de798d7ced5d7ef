"""A dict of HTTP requests as the workload: backends that take turns, checked against the servers' logs."""

import contextlib
import math
import random
import threading
import time

import numpy as np
import pytest
from fixtures import api_server
from fixtures.api_server import serve_api
from fixtures.calibration import ServerModel, check_figures_agree, count_busy_users, serve

import labkit
from labkit.analysis.statistics.compare import comparisons
from labkit.errors import BadInput, ClusterError
from labkit.kit.measuring import interleaved_time_slices
from labkit.kit.measuring.prepared_load import PreparedLoad

TOKENS = {"old": "t0ken-of-the-old-one", "new": "t0ken-of-the-new-one"}


@pytest.fixture(autouse=True)
def few_rounds(monkeypatch):
    """Take three long turns, for which even a busy machine responds soon enough, and few rounds in their place."""
    monkeypatch.setattr(interleaved_time_slices, "MAX_TURNS", 3)
    monkeypatch.setattr(interleaved_time_slices, "_FALLBACK_ROUNDS", 2)


@pytest.fixture
def servers(monkeypatch):
    """Yield two backends that take 10 ms to respond, so that their closed loops leave CPU to others."""
    reply = api_server._Handler.reply
    monkeypatch.setattr(api_server._Handler, "reply", lambda *arguments: time.sleep(0.01) or reply(*arguments))
    with serve_api() as old, serve_api() as new:
        yield {"old": old, "new": new}


@pytest.fixture
def apis(servers):
    return {arm: labkit.http(server.url, {"Authorization": f"Bearer {TOKENS[arm]}"}) for arm, server in servers.items()}


def load_models(cluster, models, **options):
    with contextlib.ExitStack() as stack:
        ports = {arm: stack.enter_context(serve(model)) for arm, model in models.items()}
        requests = {arm: labkit.http(f"http://127.0.0.1:{port}").get("/") for arm, port in ports.items()}
        return labkit.load_test(cluster, requests, **options)


def count_responses(run, model, from_ns, to_ns):
    return model.count_responses(ok=True, from_s=(run.epoch_ns + from_ns) / 1e9, to_s=(run.epoch_ns + to_ns) / 1e9)


def get_change(run, arm):
    return labkit.compare.arms(run, "requests_per_s").set_index("arm").loc[arm]


@pytest.mark.parametrize(
    ("vus", "processes"), [(100, 2), pytest.param(1000, 1, marks=pytest.mark.before_release)], ids=["100", "1000"]
)
def test_queue_inside_a_backend_is_full_in_its_turn_and_empty_in_the_others(cluster, vus, processes):
    models = {"fast": ServerModel(8, 0.01), "slow": ServerModel(8, 0.02)}
    run = load_models(cluster, models, vus=vus, duration_s=vus / 80 + 1, processes=processes)
    assert [len(block.shards) or 1 for block in run.blocks if block.batch is not None] == [processes] * 6
    for arm, model in models.items():
        own, others = ([block for block in run.blocks if (block.arm == arm) == is_own] for is_own in (True, False))
        assert not any(count_responses(run, model, block.from_ns, block.to_ns) for block in others)
        row = run.table().set_index("arm").loc[arm]
        sent = sum(count_responses(run, model, *block.measured_span_ns) for block in own)
        assert row.requests == pytest.approx(sent, rel=0.05)  # The requests that empty the queue do not count.
        assert row.requests_per_s == pytest.approx(model.capacity, rel=0.1)
        assert row.p50_ms == pytest.approx(1000 * vus / model.capacity, rel=0.1)
        measured = run.requests().query("arm == @arm")["latency_ms"]
        assert measured.quantile(0.05) > 0.7 * row.p50_ms  # Nor do those that fill it.
    assert get_change(run, "slow").relative == pytest.approx(-0.5, abs=0.07)
    check_figures_agree(run)


@pytest.mark.before_release
def test_slow_request_costs_one_user_and_a_freeze_costs_all(cluster, monkeypatch):
    models, run_block = {"slow": ServerModel(20, 0.02), "frozen": ServerModel(20, 0.02)}, PreparedLoad.run_block

    def disturb_the_second_round(load, planned):
        model = models[planned.cell.arm]
        if (planned.cell.arm, planned.cell.round) == ("slow", 1):
            model.slow_requests, model.slow_s = [model.received + 5], 3.0
        elif planned.cell.round == 1:
            model.freeze(3.0)
        return run_block(load, planned)

    monkeypatch.setattr(PreparedLoad, "run_block", disturb_the_second_round)
    run = load_models(cluster, models, vus=10, duration_s=1.5)
    slow, frozen = (next(block for block in run.blocks if (block.arm, block.round) == (arm, 1)) for arm in models)
    assert min(slow.measured_s, frozen.measured_s) > 1, "both turns are measured to the end of the delay"
    assert [count_busy_users(run, block) for block in (slow, frozen)] == pytest.approx([10, 10], rel=0.03)
    assert frozen.measured < slow.measured / 2


@pytest.mark.before_release
def test_turns_begin_after_a_rare_slow_request_can_have_ended_and_at_different_phases(cluster):
    models = {
        "even": ServerModel(40, 0.1),
        "spiky": ServerModel(40, 0.02, slow_requests=range(0, 10**6, 200), slow_s=0.7),
    }
    run = load_models(cluster, models, vus=10, duration_s=3)
    even, spiky = ([block for block in run.blocks if block.arm == arm] for arm in models)
    assert all(block.warm_until_ns - block.from_ns > 0.7e9 for block in spiky)
    phases = [(block.warm_until_ns - block.from_ns) / block.expected_mean_ns % 1 for block in even]
    assert np.diff([*sorted(phases), 1 + min(phases)]).max() < 0.4, "whole responses must round differently"


@pytest.mark.before_release
def test_backend_that_pauses_gets_turns_of_several_pauses(cluster, monkeypatch):
    monkeypatch.setattr(interleaved_time_slices, "MAX_TURNS", 60)
    paused = {number for number in range(10**5) if number % 300 < 10}
    models = {"even": ServerModel(10, 0.02), "pausing": ServerModel(10, 0.02, slow_requests=paused, slow_s=0.3)}
    run = load_models(cluster, models, vus=10, duration_s=3)
    assert run.record.interleaved[0].turn_s > 0.9
    assert run.table().set_index("arm")["p99_ms"]["pausing"] >= 300


@pytest.mark.before_release
def test_responses_without_a_queue_do_not_come_in_waves(cluster):
    models = {"0.3 s": ServerModel(100, 0.3), "0.45 s": ServerModel(100, 0.45)}
    run = load_models(cluster, models, vus=100, duration_s=3)
    assert list(run.table().requests_per_s) == pytest.approx([100 / 0.3, 100 / 0.45], rel=0.07)


@pytest.mark.before_release
def test_queue_in_random_order_keeps_the_tail_of_a_plain_load(cluster):
    waiting, stop, rng = [], threading.Event(), random.Random(1)

    def release_one_at_random():
        while not stop.wait(0.004):
            if waiting:
                waiting.pop(rng.randrange(len(waiting))).set()

    with serve_api() as server:

        class Handler(server.RequestHandlerClass):
            def do_GET(self):
                waiting.append(released := threading.Event())
                released.wait(30)
                self.reply(200, "{}")

        server.RequestHandlerClass, request = Handler, labkit.http(server.url).get("/")
        threading.Thread(target=release_one_at_random, daemon=True).start()
        try:
            run = labkit.load_test(cluster, {"a": request, "b": request}, vus=80, duration_s=12)
        finally:
            stop.set()
    assert all(block.batch is not None for block in run.blocks)
    for row in run.table().itertuples():  # The waits are geometric, and Little's law gives their mean.
        assert row.p99_ms == pytest.approx(math.log(100) * 1000 * 80 / row.requests_per_s, rel=0.2)


def test_arms_have_own_lists_and_logins_and_lose_no_request_to_closed_connections(cluster, servers, apis, monkeypatch):
    monkeypatch.setattr(api_server._Handler, "timeout", 0.5)  # less than the other arm's turn
    arms = {"old": [apis["old"].get("/a"), apis["old"].get("/b")], "new": apis["new"].get("/a")}
    run = labkit.load_test(cluster, arms, vus=4, duration_s=1.5, label="two", sample={"one": "SELECT 1 AS one"})
    assert not any(block.sqlstates for block in run.blocks)
    for arm, paths in {"old": {"/a", "/b"}, "new": {"/a"}}.items():
        received = servers[arm].received
        assert {(each.path, each.headers["Authorization"]) for each in received} == {
            (path, f"Bearer {TOKENS[arm]}") for path in paths
        }
        assert len({each.client_port for each in received}) > 4
    by_name = run.requests().groupby(["workload", "arm"], observed=True).size().to_dict()
    assert by_name == run.table().set_index(["workload", "arm"])["requests"].to_dict()
    assert by_name.keys() == {("GET /a", "old"), ("GET /b", "old"), ("GET /a", "new")}
    assert get_change(run, "new").n == 3
    assert set(labkit.open_run("two").samples("one")["arm"]) == {"old", "new"}
    assert comparisons(run)[0].differences_text.count("http://localhost") == 2
    assert "GET /a, new" in run.report().read_text(encoding="utf-8")


def test_failing_arm_is_named_and_gets_no_change_and_no_secret_is_stored(cluster, apis, monkeypatch):
    run_block = PreparedLoad.run_block

    def log_tokens_and_run(load, planned):
        with contextlib.suppress(ClusterError):
            cluster.primary().sql(f"SELECT '{TOKENS[planned.cell.arm]}'::int")
        return run_block(load, planned)

    monkeypatch.setattr(PreparedLoad, "run_block", log_tokens_and_run)
    failing = [apis["new"].get("/", weight=4), apis["new"].get("/status/500")]
    run = labkit.load_test(cluster, {"old": apis["old"].get("/"), "new": failing}, vus=2, duration_s=1.5)
    (problem,) = labkit.frames.validity(run)
    assert all(words in problem for words in ("new:", "on new: HTTP status 500"))
    assert (set(run.tables.read_table("ops")["node"]), set(run.table()["arm"])) == ({"api"}, {"old", "new"})
    assert "to new" in run.answer.heading
    assert labkit.compare.arms(run)[["relative", "relative_low"]].isna().all(axis=None)
    assert not labkit.tables.side_by_side(run)["change"].str.contains("%").any()
    assert "invalid input syntax" in "".join(run.log()["message"])
    stored = [file.read_bytes() for file in run.path.rglob("*") if file.is_file()]
    stored += [run.report().read_bytes(), "".join(run.log()["message"]).encode()]
    assert not any(token.encode() in content for token in TOKENS.values() for content in stored)


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("delay_s", "options", "reason"), [(0.001, {"rate": 50}, "rate"), (0.3, {"vus": 2}, "too long")]
)
def test_a_rate_and_slow_requests_are_compared_in_rounds(cluster, delay_s, options, reason):
    models = {"old": ServerModel(4, 0.001), "new": ServerModel(4, delay_s)}
    run = load_models(cluster, models, duration_s=0.5, warmup_s=0, **options)
    assert reason in run.record.interleaved[0].skipped
    assert [block.arm for block in run.blocks] == ["old", "new", "new", "old", "old", "new"]
    assert get_change(run, "new").n == 3


@pytest.mark.quick
def test_other_dicts_get_one_message_that_says_what_to_pass(cluster, apis):
    old, new = (api.get("/") for api in apis.values())
    for workload in ({}, {"a": "get-user", "b": "search-users"}):
        with pytest.raises(BadInput, match=r"old\.get.*`on`"):
            labkit.load_test(cluster, workload)
    with pytest.raises(BadInput) as raised:
        labkit.load_test(cluster, {"a": old, "b": "get-user", "c": [], "d": [old, apis["new"].get("/x")], 5: new})
    subjects = [problem.partition(":")[0] for problem in raised.value.problems]
    assert subjects == ["workload['b']", "workload['c']", "workload['d']", "workload"]
    with serve_api() as stopped:
        pass
    with pytest.raises(BadInput) as raised:
        labkit.load_test(cluster, {"a": old, "b": labkit.http(stopped.url).get("/")}, on="replicas")
    assert [problem.partition(":")[0] for problem in raised.value.problems] == ["on", "workload['b']"]
    with pytest.raises(BadInput, match=r"labkit\.load_test"):
        labkit.background_load(cluster, {"a": old, "b": new})
