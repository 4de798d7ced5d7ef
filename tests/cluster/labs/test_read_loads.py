"""Lab 4's read loads: their number of users, and what follows from failed requests."""

import itertools
import re
import threading
import time

import pytest
from fixtures.lab_4_cells import (
    FIRST_LOADS,
    KILLS,
    LATER_LOADS,
    ONE_QUERY,
    capture_text,
    run_cell,
    show_finding,
    start_servers,
)

import labkit
from labkit._internal.number_formatting import format_number
from labkit.analysis.statistics import run_pairing
from labkit.kit.backend import waiting
from labkit.kit.backend.user_fitting import fit_users
from labkit.labs.lab_parameters import OwnStackLab
from labkit.labs.own_stack import kill_plan
from labkit.labs.own_stack.read_comparison import ReadComparison, compare_reads
from labkit.labs.own_stack.read_limits import ReadLimits

pytestmark = pytest.mark.usefixtures("lab_data")


@pytest.fixture(scope="module")
def stack():
    with start_servers(replicas=1) as cluster:
        yield cluster


@pytest.fixture
def fail_search(lab_4, monkeypatch):
    """Return a function that gives the search some statuses in a cycle, although it passes the lab's checks."""

    def fail(*statuses):
        cycle = itertools.cycle(statuses)
        lab_4.backend.routes["/search-users"] = lambda: time.sleep(0.02) or next(cycle)

    monkeypatch.setattr(waiting, "wait_for_backend", lambda *_: None)
    return fail


@pytest.mark.parametrize(("given", "used"), [("auto", "auto"), (" auto", "auto"), (None, 1000), ("20", 20)])
def test_the_lab_keeps_auto_until_it_has_probed_the_backend(given, used):
    variables = {"vus": given}
    OwnStackLab.check_variables(variables)
    assert variables["vus"] == used


def test_users_that_auto_chooses_serve_both_sides_also_after_a_restart(lab_4, monkeypatch):
    monkeypatch.setattr(labkit, "fit_users", lambda *_, **__: 3)
    run_cell(FIRST_LOADS, first := lab_4.start(ONE_QUERY, vus="auto"))
    assert first["vus"] == "auto"
    run_cell(LATER_LOADS, names := lab_4.start(ONE_QUERY, vus="auto"))
    reads = compare_reads(names["runs"])
    assert [run.parameters["vus"] for run in reads.runs.values()] == [3, 3]
    assert not reads.list_warnings()


def test_users_that_would_overload_the_backend_stop_the_lab_before_the_loads(lab_4, monkeypatch):
    slots = threading.Semaphore(8)

    def respond():
        if not slots.acquire(blocking=False):
            return 503
        time.sleep(0.05)
        slots.release()
        return 200

    monkeypatch.setattr(labkit, "fit_users", fit_users)
    lab_4.backend.routes["/get-user"] = respond
    with pytest.raises(labkit.ClusterError, match=r"(?s)would overload the backend.*vus = \d"):
        run_cell(FIRST_LOADS, lab_4.start(ONE_QUERY, vus=16))
    assert not lab_4.start()["runs"]


def test_conditions_that_change_between_the_loads_are_named(lab_4, stack):
    run_cell(FIRST_LOADS, lab_4.start(ONE_QUERY))
    stack.primary().sql("INSERT INTO users SELECT generate_series(101, 200); CREATE INDEX added ON users (id)")
    try:
        run_cell(LATER_LOADS, names := lab_4.start(ONE_QUERY, vus=9))
    finally:
        stack.primary().sql("DELETE FROM users WHERE id > 100; DROP INDEX added")
    warnings = capture_text(run_cell, "job.show_warnings(", names)
    assert re.search("vus from 4 to 9, the table from 100 to 200 rows,? and the indexes", warnings)
    assert "other conditions changed too" in show_finding(names)


def test_wrong_requests_stop_the_lab_and_after_a_restart_the_kill(lab_4, fail_search):
    run_cell(FIRST_LOADS, names := lab_4.start())
    fail_search(404)
    with pytest.raises(labkit.BadInput, match="404"):
        run_cell(LATER_LOADS, names)
    with pytest.raises(labkit.BadInput, match="404"):
        run_cell(KILLS, lab_4.start(allow_overload=True))


def test_failed_reads_stop_the_kill_and_all_parts_of_the_report_share_their_figures(lab_4, fail_search, monkeypatch):
    run_cell(FIRST_LOADS, names := lab_4.start())
    fail_search(503)
    assert re.search("Warning: too many reads failed.*vus = 1", capture_text(run_cell, LATER_LOADS, names))
    with pytest.raises(labkit.ClusterError, match=r"(?s)before the kill.*search-users, after.*vus = 1"):
        run_cell(KILLS, names)
    kill_plan.check_loads(names["runs"], "never", allow_overload=True)
    monkeypatch.setattr(kill_plan, "is_interactive_notebook", lambda: False)
    kill_plan.check_loads(names["runs"], "never", allow_overload=False)
    with pytest.raises(labkit.errors.RunError, match="fail_if"):
        kill_plan.check_loads(names["runs"], "invalid", allow_overload=False)

    reads = compare_reads(names["runs"])
    assert re.search("went from .* for get-user.*may be noise", reads.finding.lines["Throughput"])
    assert "search-users" not in str(reads.finding)
    for chart in reads.chart().charts:
        assert not any("%" in bar.small for bar in chart.bars if "search-users" in bar.label)
    failed = {"after": {"search-users": reads.runs["search-users, after"]}}
    assert "too many requests failed" in ReadLimits(failed).summarize()
    assert not reads.list_warnings()

    (pair,) = reads.pairs
    # Three pairs made of one have a known mean and an interval around zero, but a repeated run is normally refused.
    monkeypatch.setattr(run_pairing, "explain_duplicate_run", lambda *_: None)
    repeated = ReadComparison([pair, pair, {"before": pair["after"], "after": pair["before"]}])
    table = labkit.tables.side_by_side(repeated.runs_by_query["get-user"], paired=True)
    first, second = (runs["get-user"].table().iloc[0] for runs in pair.values())
    responses = 2 * first.requests_per_s * first.measured_s + second.requests_per_s * second.measured_s
    before, after, _ = table.loc["get-user", "requests", "per second"]
    assert before == format_number(responses / (2 * first.measured_s + second.measured_s))
    assert [format_number(bar.value) for bar in repeated.chart().charts[0].bars[:2]] == [before, after]
    assert re.search(r"\(−.* … \+.*\)", table.loc[("get-user", "requests", "p99, ms"), "change"])
