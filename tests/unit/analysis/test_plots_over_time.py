"""`side_by_side` and `run.resources()` on the recorded runs of experiments."""

import matplotlib.pyplot as plt
import numpy as np
import pytest
from fixtures.figure_checks import check_legible
from fixtures.synthetic_runs import shares_samples

import labkit
from labkit import frames
from labkit.analysis.html_charts.over_time import build_overview_chart
from labkit.errors import BadInput, RunNotFound
from labkit.kit.arguments import is_script_text
from labkit.plots import by_users, side_by_side
from labkit.results.schema.events import UserOperation

pytestmark = pytest.mark.slow

ONE_LOAD = {"workloads": ("get-user",), "arms": ("primary-only",)}


@pytest.fixture(autouse=True)
def figures_are_closed():
    yield
    plt.close("all")


def test_each_column_shows_its_own_arm_on_a_shared_axis(recorded_run):
    seconds = recorded_run.per_second().query("workload == 'get-user'")
    figure = recorded_run.plot(["throughput", "cpu"], workload="get-user")
    top, bottom = (figure.axes[row * seconds.arm.nunique() :][: seconds.arm.nunique()] for row in (0, 1))
    for ax, (_, rows) in zip(top, seconds.groupby("arm", sort=False), strict=True):
        assert list(ax.lines[0].get_ydata()) == list(rows.requests_per_s)
    assert len({ax.get_ylim() for ax in top}) == 1
    assert "requests/s" in top[0].get_ylabel()
    colours = [{line.get_label(): line.get_color() for line in ax.lines} for ax in bottom]
    assert colours[0] == colours[1]
    assert len(set(colours[0].values())) == 3


@shares_samples
def test_each_column_has_the_title_and_throughput_of_its_run():
    runs = {"first": labkit.open_run("422c93"), "second": labkit.open_run("3c6e03")}
    figure = side_by_side(runs, ["throughput"])
    assert [ax.get_title() for ax in figure.axes] == list(runs)
    for ax, run in zip(figure.axes, runs.values(), strict=True):
        assert list(ax.lines[0].get_ydata()) == list(run.per_second().requests_per_s)


@pytest.mark.quick
def test_the_default_figure_has_the_six_metrics_of_the_report(recorded_run):
    figure = recorded_run.plot(workload="get-user", arm="primary-only")
    labels = [ax.get_ylabel().split()[0] for ax in figure.axes]
    assert labels == ["throughput", "latency", "CPU", "memory", "disk", "host"]


def test_the_wide_frame_agrees_with_the_samples(recorded_run):
    wide, samples = recorded_run.resources(), frames.resources(recorded_run).query("metric == 'cpu_percent'")
    assert len(wide) == 3 * len(recorded_run.per_second())
    sampled = samples.groupby(["workload", "arm", "node"]).value
    for key, rows in wide.groupby(["workload", "arm", "node"]):
        assert sampled.min()[key] - 1e-6 <= rows.cpu_percent.mean() <= sampled.max()[key] + 1e-6


@shares_samples
def test_failover_fault_is_marked_in_caller_supplied_axes():
    run, (figure, axes) = labkit.open_run("422c93"), plt.subplots(2)
    assert side_by_side([run], ["throughput", "cpu"], axes=axes) is figure
    (mark,) = (line for line in axes[0].lines if line.get_gid() == "fault")
    assert mark.get_xdata()[0] == pytest.approx((run.trials[0].fault_ns - run.trials[0].from_ns) / 1e9)
    assert len([line for line in axes[1].lines if line.get_gid() != "fault"]) == 3
    roles = run.resources().groupby("node").role.last()
    assert (roles[run.trials[0].old], roles[run.trials[0].new]) == ("down", "primary")


@pytest.mark.parametrize("disconnects", [2, 12])
def test_main_charts_show_the_errors_and_a_kill_right_after_other_operations(make_run, disconnects):
    run = make_run(rounds=1, **ONE_LOAD, failures={("get-user", "primary-only"): 7})
    operations = [*(f"disconnect pg{number + 2}" for number in range(disconnects)), "kill pg1"]
    run.set_status("started")
    for index, operation in enumerate(reversed(operations)):
        run.record_event(UserOperation(what=operation, at_ns=run.blocks[0].to_ns - index * 10**7))
    run.set_status("complete")
    figure = run.plot()
    check_legible(figure)
    assert [ax.get_ylabel() for ax in figure.axes[:2]] == ["throughput\nrequests/s", "errors\nrequests/s"]
    assert any("kill pg1" in text.get_text() for text in figure.axes[0].texts)
    assert run.plot(axes=plt.figure().subplots(6))  # A caller's grid for the six default metrics still fits.
    (chart,) = build_overview_chart(run).views.values()
    assert chart.metrics[1].title == "Errors, requests/s"
    assert chart.html().count("kill pg1") == 1
    assert chart.html().count("mark moment") == len(operations) * len(chart.metrics)


@pytest.mark.parametrize(("load", "label"), [(5.5, "load average\ntasks"), (None, "host load\ntasks")])
def test_the_hosts_load_is_a_default_only_if_no_nodes_load_was_measured(make_run, load, label):
    run = make_run(rounds=1, **ONE_LOAD)
    if load:
        t_ns = np.arange(0, run.blocks[-1].to_ns, 10**9 // 2)
        with run.open_table_writer("samples", "load") as part:
            names = {"node": ["pg1"] * len(t_ns), "metric": ["load_seconds_total"] * len(t_ns)}
            part.write(names | {"t_ns": t_ns, "value": t_ns / 1e9 * load})
    rows = [ax for ax in run.plot().axes if "load" in ax.get_ylabel()]
    assert [ax.get_ylabel() for ax in rows] == [label]
    assert np.nanmean(rows[0].lines[0].get_ydata()) == pytest.approx(load or 1.5)
    (chart,) = build_overview_chart(run).views.values()
    titles = [metric.title for metric in chart.metrics if metric.title.startswith("Load")]
    assert titles == ["Load average of each node, tasks" if load else "Load average, tasks"]


def test_by_users_draws_the_rows_of_the_table_and_circles_errors(make_run):
    runs = [make_run(rounds=1, **ONE_LOAD, failures=failures) for failures in ({}, {("get-user", "primary-only"): 7})]
    for run, vus in zip(runs, (10, 1000), strict=True):
        run.update(blocks=[block.with_changes(vus=vus) for block in run.blocks])
    figure = by_users({"_no $index^$": runs[::-1], "index": runs[0]})
    check_legible(figure)
    for index, run in enumerate(runs):
        row = run.table().iloc[0]
        values = row.requests_per_s, 100 * row.errors / row.requests, row.p50_ms, row.p99_ms
        assert [tuple(ax.lines[0].get_xydata()[index]) for ax in figure.axes] == [(row.vus, y) for y in values]
    assert all(ax.collections[0].get_offsets()[:, 0].tolist() == [1000] for ax in figure.axes)
    assert not any("errors" in ax.get_title() + ax.get_title("left") for ax in by_users(runs[0]).axes)
    for wrong in ({"runs": {}}, {"runs": []}, {"runs": "422c93"}, {"runs": runs, "request": "search"}):
        with pytest.raises(BadInput):
            by_users(**wrong)


def test_lists_of_runs_are_refused_with_what_to_pass(recorded_run):
    for runs in ({"a": [recorded_run]}, [(recorded_run,)]):
        with pytest.raises(RunNotFound, match="one run for each title"):
            side_by_side(runs)


def test_all_wrong_arguments_are_reported(recorded_run):
    with pytest.raises(BadInput) as refused:
        side_by_side({"a": recorded_run}, ["CPU", "luck"], ax=plt.gca())
    assert [problem.partition(":")[0] for problem in refused.value.problems] == ["metrics", "metrics", "axes"]


def test_script_text_is_distinguished_from_workload_and_file_names():
    assert all(map(is_script_text, ["SELECT 1", "select(1)", "\\set a 1\nSELECT :a", "-- mine\nTABLE t", "BEGIN;END"]))
    assert not any(map(is_script_text, ["get-user", "my queries/a.sql", "a b.sql@3, c.sql@1", "select-only"]))
