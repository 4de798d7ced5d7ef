"""Lab 4's read loads, on backends whose capacity and latency are known.

These tests use the methods of saved copies, which call those of the current lab.
"""

import itertools
import re
import threading
import time
import types

import pytest
from fixtures.api_server import serve_api

import labkit
from labkit._internal.number_formatting import format_number
from labkit.analysis.statistics import run_pairing
from labkit.course.labs.lab_parameters import OwnStackLab
from labkit.course.labs.own_stack import capacity, failed_requests, quota_loads, read_loads, read_steps
from labkit.course.labs.own_stack.read_comparison import ReadComparison, describe_changed_conditions
from labkit.course.labs.own_stack.read_limits import ReadLimits
from labkit.course.labs.own_stack.step_runs import QUERIES, get_load_facts

pytestmark = pytest.mark.usefixtures("lab_data")


def limit_rate(per_s):
    """Return a route that queues its requests, and serves `per_s` of them each second."""
    lock, free_at = threading.Lock(), 0.0

    def respond():
        nonlocal free_at
        with lock:
            free_at = due = max(free_at, time.monotonic()) + 1 / per_s
        time.sleep(max(0, due - time.monotonic()))
        return 200

    return respond


def limit_concurrency(requests, status):
    """Return a route that takes 0.2 s, and responds with `status` while it is serving that many other `requests`."""
    slots = threading.Semaphore(requests)

    def respond():
        has_slot = slots.acquire(blocking=False)
        time.sleep(0.2)
        if not has_slot:
            return status
        slots.release()
        return 200

    return respond


@pytest.fixture(scope="module")
def stack():
    with labkit.cluster(replicas=0) as cluster:
        cluster.primary().sql("CREATE TABLE users AS SELECT generate_series(1, 100) AS id")
        yield cluster


@pytest.fixture
def api():
    """Return a stand-in for BackendApi. Its `routes` has a function for each query, which returns the status."""
    routes, paths = dict.fromkeys(QUERIES, limit_rate(200)), {query: f"/{query}" for query in QUERIES}
    with serve_api() as server:

        class Handler(server.RequestHandlerClass):
            def do_GET(self):
                self.reply(routes[self.path[1:]](), "{}")

        server.RequestHandlerClass = Handler
        reads = [labkit.http(server.url).get(path, name=query) for query, path in paths.items()]
        yield types.SimpleNamespace(
            routes=routes,
            compute_read_checksum=lambda: 0,
            table="users",
            define_reads=lambda: reads,
            get_path="",
            describe_search=str,
        )


@pytest.fixture
def parameters():
    return {"vus": 4, "duration_s": 0.5, "move_reads": ":", "move_reads_back": "", "check_reads": True}


@pytest.fixture
def lab(request, parameters, monkeypatch):
    """Return a lab in JupyterLab that does not check the serving nodes, because the backend reads no table."""
    lab = labkit.StackLab(request.node.name, "", "both", allow_undo=False, example="")
    lab._parameters = parameters
    monkeypatch.setattr(read_steps, "check_serving_nodes", lambda *_, **__: (None, {}))
    monkeypatch.setattr(read_loads, "is_interactive_notebook", lambda: True)
    return lab


@pytest.fixture
def load(lab, stack, api, parameters):
    """Return the notebook's `load_reads`. The search's route can be replaced once the lab's checks have passed."""

    def load_reads(step, search=None):
        for load in lab.plan_loads(stack, api, step, vus=parameters["vus"]):
            if search and load.request.name == "search-users":
                api.routes[load.request.name] = search
            labkit.load_test(stack, load.request, vus=load.vus, duration_s=load.duration_s, label=load.label)

    return load_reads


def test_a_slow_backend_gets_a_number_of_users_with_which_each_query_shows_its_capacity(lab, api, parameters, load):
    api.routes |= {"get-user": limit_rate(75), "search-users": limit_rate(15)}
    parameters |= {"vus": 1000, "duration_s": 2}
    with pytest.raises(labkit.ClusterError, match="search-users") as raised:
        load("before")
    with pytest.raises(labkit.errors.RunNotFound):
        lab.open_run("before")
    parameters["vus"] = int(re.search(r"vus = (\d+)", str(raised.value))[1])
    load("before")
    assert not any(run.answer.problems for run in lab.open_runs()[0]["before"])
    load("after")
    table = lab.open_comparison().tabulate()
    get, search = (float(table.loc[(query, "requests", "per second"), "before"]) for query in QUERIES)
    assert get / search == pytest.approx(5, rel=0.2)


def test_auto_chooses_users_that_fit_the_slower_query_and_uses_them_on_both_sides(lab, api, parameters, load):
    api.routes |= {"get-user": limit_rate(150), "search-users": limit_rate(20)}
    parameters |= {"vus": "auto", "duration_s": 2}
    load("before")
    assert parameters["vus"] == "auto"
    api.routes["search-users"] = limit_rate(100)
    load("after")
    reads = lab.open_comparison()
    (users,) = {run.parameters["vus"] for run in reads.runs.values()}
    assert 4 <= users <= 8
    assert not any(run.answer.problems for run in reads.runs.values())
    assert not reads.list_warnings()


def test_auto_chooses_users_with_which_no_request_fails(api):
    api.routes["get-user"] = limit_concurrency(20, 404)
    assert capacity.choose_users(api.define_reads()[:1], 300) == 16


@pytest.mark.parametrize(("status", "can_go_on"), [(503, True), (404, False)])
def test_users_that_cause_failures_stop_a_job_before_the_loads(
    lab, api, parameters, load, monkeypatch, status, can_go_on
):
    monkeypatch.setattr(read_loads, "is_interactive_notebook", lambda: False)
    api.routes["search-users"], parameters["vus"] = limit_concurrency(8, status), 16
    with pytest.raises(labkit.ClusterError, match=rf"search-users failed with 16 users \(status {status}") as raised:
        load("before")
    assert not lab.open_runs()[0]
    assert ("allow_overload" in str(raised.value)) == can_go_on
    if can_go_on:
        parameters["allow_overload"] = True
    else:
        parameters["vus"] = int(re.search(r"vus = (\d+)", str(raised.value))[1])
    load("before")
    assert any(run.table().errors.sum() for run in lab.open_runs()[0]["before"]) == can_go_on


@pytest.mark.parametrize(("successes", "status"), [(0, 500), (100, 401)], ids=["broken", "token expires"])
def test_failures_that_one_user_also_gets_are_no_overload(api, successes, status):
    statuses = iter([200] * successes)
    api.routes["get-user"] = lambda: time.sleep(0.05) or next(statuses, status)
    assert failed_requests.predict_overload(api.define_reads()[:1], 64, 20) is None


def test_a_load_with_some_404_responses_gets_a_number_of_users(stack, api):
    statuses = itertools.cycle([200, 200, 200, 404])
    api.routes["get-user"] = lambda: time.sleep(0.02) or next(statuses)
    with pytest.raises(labkit.BadInput, match=r"(?s)status 404.*vus = [12],"):
        failed_requests.check_requests(labkit.load_test(stack, api.define_reads()[0], vus=4, duration_s=1))


def test_a_saved_copy_gets_the_chosen_users_in_its_variable(lab, stack, api, parameters):
    parameters["vus"] = "auto"
    next(lab.prepare_loads(stack, api, "before"))
    assert 1 <= parameters["vus"] <= 1000


def test_the_finding_says_why_a_requested_quota_was_skipped(lab, stack, api, parameters, load, capsys):
    load("before")
    load("after")
    reads = lab.open_comparison()

    def read_finding():
        first_loads = list(reads.pairs[0]["before"].values())
        return quota_loads.explain_missing_quota(first_loads, {}, is_wanted=lab._wants_quota())

    assert read_finding() == ""
    parameters["allow_quota"] = True
    assert "before the move was not run" in read_finding()
    capsys.readouterr()
    for step in ("before", "after"):
        with lab.limit_nodes(stack, api, step) as skipped:  # this backend does not use the primary
            assert skipped is None
    assert read_finding() == capsys.readouterr().out.splitlines()[0]
    assert "the primary" in read_finding()


def test_auto_keeps_1000_users_for_a_backend_that_only_has_a_high_latency(api):
    api.routes["get-user"] = lambda: time.sleep(0.2) or 200
    assert capacity.choose_users(api.define_reads()[:1], 300) == 1000


@pytest.mark.parametrize(("requests_per_s", "users"), [(0.1, 1), (1, 5), (4, 8), (627, 600)])
def test_fitting_users_wait_a_second_in_a_load_of_20_s_but_can_keep_two_replicas_busy(requests_per_s, users):
    assert capacity.suggest_users(requests_per_s, 20) == users


@pytest.mark.parametrize(("given", "used"), [("auto", "auto"), (" auto", "auto"), (None, 1000), ("20", 20)])
def test_the_lab_keeps_auto_until_it_has_probed_the_backend(given, used):
    variables = {"vus": given}
    OwnStackLab.check_variables(variables)
    assert variables["vus"] == used


def test_an_overloaded_job_advises_one_number_and_gives_no_change(lab, api, parameters, load, monkeypatch, capsys):
    monkeypatch.setattr(read_loads, "is_interactive_notebook", lambda: False)
    parameters["vus"] = 40
    statuses = itertools.cycle([200, 503])
    load("before", search=lambda: time.sleep(0.02) or next(statuses))
    api.routes["search-users"] = api.routes["get-user"]
    load("after", search=lambda: time.sleep(0.02) or 503)
    numbers = re.findall(r"vus = (\d+)", capsys.readouterr().out)
    assert (len(numbers), len(set(numbers))) == (2, 1)
    reads = lab.open_comparison()
    assert re.search(r"went from .* for get-user", reads.describe_throughput())
    assert "search-users" not in str(reads.finding)
    for chart in reads.chart().charts:
        assert not any("%" in bar.small for bar in chart.bars if "search-users" in bar.label)
    assert (
        "too many requests failed"
        in ReadLimits({"after": {"search-users": reads.runs["search-users, after"]}}).summarize()
    )


def test_a_high_latency_is_not_taken_for_a_low_capacity(api):
    api.routes["get-user"] = lambda: time.sleep(1) or 200
    assert failed_requests.predict_overload(api.define_reads()[:1], 500, 20) is None


def test_failed_reads_stop_the_kill_and_all_parts_of_the_report_share_their_figures(lab, parameters, load, monkeypatch):
    load("before")
    load("after", search=lambda: time.sleep(0.02) or 503)
    with pytest.raises(labkit.ClusterError, match=r"(?s)before the kill.*search-users, after.*vus = 1"):
        lab._check_loads_before_kill()
    parameters["allow_overload"] = True
    lab._check_loads_before_kill()
    parameters["allow_overload"] = False
    monkeypatch.setattr(read_loads, "is_interactive_notebook", lambda: False)
    lab._check_loads_before_kill()
    parameters["fail_if"] = "invalid"
    with pytest.raises(labkit.errors.RunError, match="fail_if"):
        lab._check_loads_before_kill()

    reads = lab.open_comparison()
    assert "without a confidence interval" in reads.describe_throughput()
    assert "no confidence interval" in str(reads.tabulate())
    assert not reads.list_warnings()
    first = reads.runs["get-user, before"]
    (warning,) = describe_changed_conditions(first, parameters | get_load_facts(first) | {"rows": 200, "vus": 9})
    assert "vus from 4 to 9 and the table from 100 to 200 rows" in warning

    (pair,) = reads.pairs
    # Three pairs made of one have a known mean and an interval around zero, but a repeated run is normally refused.
    monkeypatch.setattr(run_pairing, "explain_duplicate_run", lambda *_: None)
    repeated = ReadComparison([pair, pair, {"before": pair["after"], "after": pair["before"]}])
    table, rates = repeated.tabulate(), [runs["get-user"].table().requests_per_s[0] for runs in pair.values()]
    before, after, _ = table.loc["get-user", "requests", "per second"]
    assert before == format_number((2 * rates[0] + rates[1]) / 3)
    assert [format_number(bar.value) for bar in repeated.chart().charts[0].bars[:2]] == [before, after]
    assert re.search(r"\(−.* … \+.*\)", table.loc[("get-user", "requests", "p99, ms"), "change"])


def test_401_responses_that_begin_during_a_load_are_explained_by_the_token(lab, stack, api, parameters):
    parameters["move_reads_back"] = ":"
    request, statuses = next(lab.prepare_loads(stack, api, "before", pair=2)), iter([200] * 2)
    api.routes[request.name] = lambda: time.sleep(0.02) or next(statuses, 401)
    with pytest.raises(labkit.BadInput, match=r"probably expired, about \d+ s after the login"):
        lab.record_load(labkit.load_test(stack, request, vus=1, duration_s=1, warmup_s=0))


def test_repeats_and_the_move_need_replicas(lab, stack, parameters):
    with pytest.raises(labkit.BadInput, match="move_reads_back and a streaming replica"):
        lab.find_backend(stack, parameters | {"repeats": 3})
    with pytest.raises(labkit.ClusterError, match="no replica yet"):
        lab.check_replicas(stack)
