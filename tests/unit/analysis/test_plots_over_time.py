"""`side_by_side` and `run.resources()` on the recorded runs of experiments."""

import matplotlib.pyplot as plt
import pytest

import labkit
from labkit import frames
from labkit.analysis.plots import side_by_side
from labkit.errors import BadInput
from labkit.kit.arguments import is_script_text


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


def test_each_column_has_the_title_and_throughput_of_its_run():
    runs = {"first": labkit.open_run("422c93"), "second": labkit.open_run("3c6e03")}
    figure = side_by_side(runs, ["throughput"])
    assert [ax.get_title() for ax in figure.axes] == list(runs)
    for ax, run in zip(figure.axes, runs.values(), strict=True):
        assert list(ax.lines[0].get_ydata()) == list(run.per_second().requests_per_s)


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


def test_failover_fault_is_marked_in_caller_supplied_axes():
    run, (figure, axes) = labkit.open_run("422c93"), plt.subplots(2)
    assert side_by_side([run], ["throughput", "cpu"], axes=axes) is figure
    (mark,) = (line for line in axes[0].lines if line.get_gid() == "fault")
    assert mark.get_xdata()[0] == pytest.approx((run.trials[0].fault_ns - run.trials[0].from_ns) / 1e9)
    assert len([line for line in axes[1].lines if line.get_gid() != "fault"]) == 3
    roles = run.resources().groupby("node").role.last()
    assert (roles[run.trials[0].old], roles[run.trials[0].new]) == ("down", "primary")


def test_all_wrong_arguments_are_reported(recorded_run):
    with pytest.raises(BadInput) as refused:
        side_by_side({"a": recorded_run}, ["CPU", "luck"], ax=plt.gca())
    assert [problem.partition(":")[0] for problem in refused.value.problems] == ["metrics", "metrics", "axes"]


def test_script_text_is_distinguished_from_workload_and_file_names():
    assert all(map(is_script_text, ["SELECT 1", "select(1)", "\\set a 1\nSELECT :a", "-- mine\nTABLE t", "BEGIN;END"]))
    assert not any(map(is_script_text, ["get-user", "my queries/a.sql", "a b.sql@3, c.sql@1", "select-only"]))
