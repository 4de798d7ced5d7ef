"""Lab 4 after a student's edits and kernel restarts, and on a stack that begins without replicas."""

import re

import pytest
from fixtures.lab_4_cells import (
    COMPARISON,
    FAILING,
    FIRST_LOADS,
    LATER_LOADS,
    ONE_QUERY,
    capture_text,
    list_ids,
    record_kill,
    run_cell,
    run_loads,
    show_finding,
    start_servers,
)

import labkit
from labkit.analysis.notebook_figures import SERIES_NAMES
from labkit.kit.backend import table_scans
from labkit.labs.own_stack import homework_job, kill_plan
from labkit.labs.provenance import kernel_page

pytestmark = pytest.mark.usefixtures("lab_data")
READS = "[backend.get_user, backend.search]"
FRIENDS = 'backend.api.get("/friends/{id}", backend.users, name="friends")'
WITH_FRIENDS = [(READS, f"[backend.get_user, {FRIENDS}]")]


@pytest.fixture(scope="module")
def stack():
    with start_servers(replicas=1) as cluster:
        yield cluster


def test_third_query_own_label_and_sample_survive_a_restart_and_reach_the_report(lab_4):
    own_options = 'label=f"my {step}", sample={"rows": "SELECT count(*) AS n FROM users"}'
    edits = [(READS, f"{READS[:-1]}, {FRIENDS}]"), ("duration_s=duration_s)", f"duration_s=duration_s, {own_options})")]
    run_cell(FIRST_LOADS, first := lab_4.start(edits))
    names = lab_4.start(edits)
    assert list_ids(names["runs"]) == list_ids(first["runs"])
    run_cell(LATER_LOADS, names)
    runs, shown = names["runs"], []
    assert list_ids(lab_4.start()["runs"]) == list_ids(runs)
    assert [run.label for run in runs["after"]] == ["my after"] * 3
    assert set(runs["after"][2].samples("rows")["n"]) == {100}

    kill_plan.check_loads(runs, "invalid", allow_overload=False)
    assert re.search(r"friends +0 +100", capture_text(run_cell, "job.show_limits(", names))
    run_cell(COMPARISON, names | {"display": lambda *outputs: shown.extend(outputs)})
    assert [heading.data for heading in shown[::3]] == ["### get-user", "### search-users", "### friends"]
    assert [figure.axes[0].get_title() for figure in shown[2::3]] == ["before"] * 3
    finding = show_finding(names)
    before, after, _ = shown[-2].loc["friends", "requests", "per second"]
    assert f"from {before} to {after} per second for friends" in finding
    assert re.search(r'no result with asynchronous.*mode = "async".*no result with synchronous', finding)


def test_query_that_is_replaced_after_the_first_loads_is_named_and_left_out(lab_4):
    run_cell(FIRST_LOADS, lab_4.start())
    run_cell(LATER_LOADS, names := lab_4.start(WITH_FRIENDS))
    assert list(names["job"].pool_reads(names["runs"])) == ["get-user"]
    assert "changed between the loads: the requests" in capture_text(run_cell, "job.show_warnings(", names)
    assert "search-users and friends did not run on both sides" in show_finding(names)


def test_answer_names_an_own_query_that_stays_on_the_primary(lab_4, monkeypatch):
    measure = table_scans.measure_requests

    def keep_friends(*arguments):
        table = measure(*arguments)
        table.loc["friends", ["primary", "replicas", "served_by"]] = [1.0, 0.0, "primary"]
        return table

    monkeypatch.setattr(table_scans, "measure_requests", keep_friends)
    run_cell(FIRST_LOADS, names := lab_4.start(WITH_FRIENDS))
    with pytest.raises(labkit.ClusterError, match=r"(?s)friends: primary.*remove that query"):
        run_cell(LATER_LOADS, names)
    names["check_reads"] = False
    run_cell(LATER_LOADS, names)
    finding = show_finding(names)
    assert "get-user moved to the replicas, but the table scans show no move of friends" in finding
    assert "search-users" not in finding


def test_load_of_ones_own_keeps_its_warnings(lab_4, stack, monkeypatch):
    run_loads(names := lab_4.start(ONE_QUERY))
    own = labkit.load_test(stack, FAILING, duration_s=0.5, setup="none", label="mine")
    monkeypatch.setattr(kernel_page, "list_added_runs", lambda: [own])  # as in a kernel
    assert "mine:" in capture_text(run_cell, "job.show_warnings(", names)
    assert list_ids(lab_4.start()["runs"]) == list_ids(names["runs"])


def test_later_loads_need_the_first_and_do_not_outlive_them(lab_4, stack):
    names = lab_4.start(ONE_QUERY)
    with pytest.raises(labkit.errors.RunNotFound, match="before the move"):
        run_cell(LATER_LOADS, names)
    assert not lab_4.moves
    run_loads(names)
    lab_4.backend.node = stack.primary()
    run_cell(FIRST_LOADS, names)
    assert list(names["runs"]) == list(lab_4.start()["runs"]) == ["before"]


def test_lone_primary_is_measured_and_its_loads_are_kept_once_replicas_serve_the_reads(lab_4, stack):
    first = lab_4.start(ONE_QUERY)
    with start_servers(replicas=0) as first["stack"]:
        run_cell(FIRST_LOADS, first)
        with pytest.raises(labkit.ClusterError, match="no replica yet"):
            run_cell(LATER_LOADS, first)
    lab_4.backend.node = stack.replicas()[0]
    SERIES_NAMES.clear()  # as in a new kernel
    names = lab_4.start(ONE_QUERY)
    assert "when the stack had no replica" in capture_text(run_cell, FIRST_LOADS, names)
    assert list_ids(names["runs"]) == list_ids(first["runs"])
    assert SERIES_NAMES[names["runs"]["before"][0].label] == "before"
    run_cell(LATER_LOADS, names)
    assert "Each query had 1 pair of loads, with 4 users" in (finding := show_finding(names))
    assert finding.count("may be noise") == 1


def test_report_after_the_kills_survives_a_restart_and_names_what_has_no_result(lab_4, stack):
    names = lab_4.start(ONE_QUERY)
    stack.synchronous("ANY", 1)
    try:
        run_cell(FIRST_LOADS, names)
    finally:
        stack.synchronous("off")
    run_cell(LATER_LOADS, names)
    acknowledged = record_kill(names, "async").acknowledged
    record_kill(names, "ANY 1", is_audited=False)
    finding = show_finding(restarted := lab_4.start())
    assert "replication was synchronous (ANY 1)" in finding
    assert f"lost 0 of {acknowledged} acknowledged rows with asynchronous replication." in finding
    assert "no result with synchronous replication (ANY 1)" in finding
    assert "step 1" not in finding
    kills = capture_text(run_cell, "job.show_kills(", restarted)
    assert re.search(rf"(?s)0 of {acknowledged} .*needs an experiment that loses rows.*No result.* UTC", kills)

    lab_4.backend.node = stack.primary()
    run_loads(names)
    assert "with asynchronous replication (in a separate run on " in show_finding(names)
    record_kill(names, "async", is_audited=False)  # It must not inherit the earlier audit.
    assert "No kill has a result" in show_finding(lab_4.start())


def test_finding_names_a_replica_that_served_no_reads_also_after_a_restart(lab_4, monkeypatch):
    names = lab_4.start(ONE_QUERY, duration_s=2)  # A busy session reports its scans once a second.
    monkeypatch.setattr(homework_job, "wait_for_enter", lambda _: None)
    with start_servers(replicas=2) as names["stack"]:
        lab_4.backend.node = names["stack"].primary()
        run_cell(FIRST_LOADS, names)
        lab_4.backend.node = names["stack"].node("pg2")
        run_cell(LATER_LOADS, names)
    assert "Replicas. pg3 served no reads." in show_finding(lab_4.start(ONE_QUERY))
