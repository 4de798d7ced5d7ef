"""The causes that lab 4 reports: each fact where it is true, and none where it is not."""

import contextlib
import itertools
import re
import time

import psycopg
import pytest
from bs4 import BeautifulSoup
from fixtures.route_backend import serve_routes

import labkit
from labkit.analysis.frames.saturation_rules import Saturation
from labkit.labs.own_stack import read_limits
from labkit.labs.own_stack.read_comparison import ReadComparison, describe_node_cpu, describe_quota_comparison
from labkit.labs.own_stack.step_runs import QUERIES, store_load_facts
from labkit.labs.read_finding import chart_comparisons
from labkit.results.schema.run_record import ArmBackend

pytestmark = pytest.mark.usefixtures("lab_data")
LOOK_UP = "SELECT pg_sleep(0.005)"  # keeps a connection busy, but not the CPU


@pytest.fixture(scope="module")
def servers():
    with labkit.cluster(replicas=1) as cluster:
        yield cluster


def load_look_ups(servers, on, users):
    sizes = {"vus": users, "connections": users, "duration_s": 1.25, "sample_interval_s": 0.5}
    run = labkit.load_test(servers, LOOK_UP, on=on, setup="none", **sizes)
    served_by, scans = "primary" if on == "primary" else "replicas", {"primary": 1.0, "all": 0.5, "replicas": 0.0}[on]
    store_load_facts(run, {"served_by": {"script": served_by}, "primary": {"script": scans}})
    return run


@contextlib.contextmanager
def open_pool(nodes):
    with contextlib.ExitStack() as pool:
        yield [pool.enter_context(psycopg.connect(node.url, autocommit=True)) for node in nodes]


@pytest.fixture(scope="module")
def loads(servers):
    """Return short loads by target and number of open connections. Of 14 connections, 10 are idle."""
    sizes = [("primary", 4), ("replicas", 5), ("replicas", 8), ("all", 8)]
    runs = {size: load_look_ups(servers, *size) for size in sizes}
    with open_pool(servers.replicas() * 10):
        return runs | {("replicas", 14): load_look_ups(servers, "replicas", 4)}


@pytest.mark.parametrize(
    ("on", "count", "is_reported"),
    [("replicas", 5, False), ("replicas", 8, True), ("all", 8, True), ("replicas", 14, False), ("primary", 4, False)],
)
def test_more_usable_connections_to_the_serving_nodes_are_reported(loads, on, count, is_reported):
    reads = ReadComparison([{"before": {"script": loads["primary", 4]}, "after": {"script": loads[on, count]}}])
    text = reads.describe_added_connections()
    assert f"from 4 to {count} " in text if is_reported else not text
    assert ("table scans do not show" in reads._describe_unmoved()) == (on == "primary")


def test_the_subtitle_of_the_chart_gives_the_users_only_if_all_bars_share_them(loads):
    four, eight = loads["primary", 4], loads["replicas", 8]
    assert "4 virtual users" in chart_comparisons({"main": four})._repr_html_()
    assert "virtual users" not in chart_comparisons({"main": eight, "quota": four})._repr_html_()


def test_a_primary_that_still_serves_reads_is_named_with_its_cpu_use(loads):
    run = loads["all", 8]
    stated = {node: float(percent) for node, percent in re.findall(r"(pg\d) ([\d.]+) %", describe_node_cpu(run))}
    sampled = run.resources().groupby("node").cpu_percent.mean()
    assert stated == pytest.approx(sampled[["pg1", "pg2"]].to_dict(), abs=1)


def test_a_quota_comparison_of_few_requests_gives_their_number(servers, loads):
    few, many = labkit.load_test(servers, LOOK_UP, vus=1, think_s=0.1, duration_s=0.5, setup="none"), loads["all", 8]
    assert f"as few as {few.requests().in_table.sum()} " in describe_quota_comparison({"before": few, "after": many})
    assert "as few as" not in describe_quota_comparison({"before": loads["primary", 4], "after": many})


ONE_CORE = Saturation("one core", "a single thread of api", "", "api")
QUOTA = Saturation("quota", "the CPU quota of pg1", "", "pg1")
GENERATOR = Saturation("generator", "labkit's load generator", "")
UNKNOWN = Saturation("unknown", "", "nothing that was measured was saturated")


@pytest.mark.parametrize(
    ("limits", "summary", "remedy"),
    [
        ([ONE_CORE] * 4, "was probably a single thread of api.", "more worker processes in api"),
        ([QUOTA, ONE_CORE] * 2, "pg1 before the move, and a single thread of api after the move.", "more replicas"),
        (
            [GENERATOR] * 2 + [QUOTA, UNKNOWN],
            "generator for get-user, and the CPU quota of pg1 for search-users before "
            "the move; it is unknown for search-users after the move.",
            "`processes`",
        ),
        ([UNKNOWN] * 4, "The limit is unknown: nothing that was measured was saturated.", None),
    ],
)
def test_one_sentence_names_the_limit_of_every_load(loads, monkeypatch, limits, summary, remedy):
    found = iter(limits)
    monkeypatch.setattr(read_limits, "find_saturation", lambda _: next(found))
    described = read_limits.ReadLimits(dict.fromkeys(("before", "after"), dict.fromkeys(QUERIES, loads["primary", 4])))
    assert described.summarize().endswith(summary)
    explanations = described.list_explanations()
    assert remedy in explanations[0] if remedy else not explanations


@pytest.mark.parametrize("keeps_connections", [True, False])
def test_a_pool_that_reopens_connections_under_load_gets_no_advice_on_cpu(servers, monkeypatch, keeps_connections):
    url, requests = servers.primary().url, itertools.count()

    def respond():
        time.sleep(0.02)
        if not keeps_connections and next(requests) % 2:
            psycopg.connect(url).close()

    with serve_routes() as backend:
        run = labkit.load_test(servers, backend.define_read("get-user", respond), vus=4, duration_s=2.5)
    opened_per_s = labkit.frames.resources(run).query("node == 'pg1' and metric == 'sessions_per_s'").value.mean()
    expected_per_s = 0 if keeps_connections else run.table().requests_per_s.item() / 2
    assert opened_per_s == pytest.approx(expected_per_s, rel=0.3, abs=3)
    monkeypatch.setattr(read_limits, "find_saturation", lambda _: ONE_CORE)
    described = read_limits.ReadLimits({"before": {"get-user": run}})
    assert ("new connections" in described.summarize()) != keeps_connections
    *facts, advice = described.list_explanations()
    assert ("more worker processes" if keeps_connections else "a pool that keeps") in advice
    assert any("connections per second" in fact for fact in facts) != keeps_connections


def list_limits(described):
    return [
        item.get_text() for item in BeautifulSoup(described.build_outputs()[0].data["text/html"], "html.parser")("li")
    ]


@pytest.mark.parametrize("queries", [["feed"], ["feed", "a <b>"], ["feed", "get-user", "friends"]])
def test_a_limit_that_both_backends_share_is_stated_once(loads, monkeypatch, queries):
    run = labkit.open_run(loads["primary", 4].path)
    names = {"before": "api-before", "after": "api"}
    backends = {arm: ArmBackend(url="", name=name) for arm, name in names.items()}
    monkeypatch.setattr(run, "record", run.record.with_changes(arm_backends=backends))
    found = itertools.cycle(
        Saturation("one core", f"a single thread of {n}", f"{n} was busy", n) for n in names.values()
    )
    monkeypatch.setattr(read_limits, "find_saturation", lambda _: next(found))
    monkeypatch.setattr(read_limits, "_lacks_spare_core", lambda _, name: name == "api")
    described = read_limits.ReadLimits(dict.fromkeys(names, dict.fromkeys(queries, run)))
    (item,), (advice,) = list_limits(described), described.list_explanations()
    assert item.endswith(f"a single thread of the backend: for {queries[-1]} after the move, api was busy.")
    assert advice.endswith("throughput: more worker processes in the backend, and cores for them.")
    assert described.summarize() == "The limit was probably a single thread of the backend."


def test_each_limit_in_the_list_names_its_loads(loads, monkeypatch):
    found = iter([ONE_CORE, ONE_CORE, QUOTA, ONE_CORE, QUOTA, UNKNOWN])
    monkeypatch.setattr(read_limits, "find_saturation", lambda _: next(found))
    described = read_limits.ReadLimits(dict.fromkeys(("before", "after"), dict.fromkeys("abc", loads["primary", 4])))
    titles = [item.partition(".")[0] for item in list_limits(described)]
    assert titles == ["a, before and after; b, after", "b, before; c, before", "c, after"]
