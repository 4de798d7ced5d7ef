"""Plots follow the user's matplotlib style, and share an Axes with other plots."""

import pickle

import matplotlib.pyplot as plt
import pandas as pd
import pytest
from fixtures.figure_checks import check_legible
from fixtures.synthetic_runs import shares_samples
from matplotlib.colors import to_hex, to_rgb
from matplotlib.text import Text

import labkit
from labkit import frames, plots
from labkit.analysis.matplotlib_plots.style import list_next_colours
from labkit.analysis.matplotlib_plots.summary import draw_relative_differences, draw_throughput_bars
from labkit.analysis.report.template import CellExecutor
from labkit.errors import BadInput
from labkit.experiments.streaming_replication.figures import plot_bytes_behind

pytestmark = pytest.mark.slow

FAILOVERS = "422c93", "3c6e03"


@pytest.fixture(autouse=True)
def own_data_and_figures(tmp_path, monkeypatch):
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    yield
    plt.close("all")


def import_load(rate, seconds, **columns):
    times = pd.date_range("2025-01-01", periods=seconds * rate, freq=f"{1000 // rate}ms")
    return labkit.from_requests(pd.DataFrame({"time": times, "latency_ms": 5.0, **columns}))


def read_legend(ax):
    return [text.get_text() for text in ax.get_legend().get_texts()]


def check_in_view(ax):
    for line in ax.lines:
        for values, (low, high) in zip(line.get_data(), (ax.get_xlim(), ax.get_ylim()), strict=True):
            assert low <= min(values) <= max(values) <= high


@pytest.mark.parametrize(
    ("style", "order", "scale"),
    [("default", 1, "linear"), ("dark_background", -1, "linear"), ("grayscale", -1, "log")],
)
def test_plots_in_one_axes_differ_in_colour_and_stay_in_view(style, order, scale):
    runs = [("Мастер", import_load(100, 9)), ("_a $b^$", import_load(10, 4))][::order]
    with plt.style.context(style):
        _, (ax, shared) = plt.subplots(2, sharex=True, sharey=True, subplot_kw={"yscale": scale})
        settings = dict(plt.rcParams)
        shared.plot([-3, 1], [2, 3])
        ax.plot([1, 2], [4, 5], label="mine")
        for label, run in runs:
            run.plot("throughput", ax=ax, label=label)
        check_in_view(ax)
        ax.plot([1, 50], [1, 900])
        assert dict(plt.rcParams) == settings
        assert len({to_hex(line.get_color()) for line in ax.lines} - {to_hex(ax.get_facecolor())}) == 4
    check_in_view(ax)
    check_in_view(shared)
    assert read_legend(ax) == ["mine", *dict(runs)]
    assert ax.get_legend().get_window_extent().x1 < ax.figure.bbox.x1


def test_unlabelled_runs_join_the_users_legend_and_use_the_colours_of_the_axes():
    _, ax = plt.subplots(subplot_kw={"title": "my title"})
    ax.set_prop_cycle(color=["red", "lime", "blue"])
    ax.legend(ax.plot([0, 1]), ["mine"])
    ax.bar([1], [1], color="grey", label="bar")
    for rate in (10, 20):
        import_load(rate, 4).plot("throughput", ax=ax)
    assert [to_hex(line.get_color()) for line in ax.lines] == ["#ff0000", "#00ff00", "#0000ff"]
    assert len(read_legend(ax)) == len({"mine", "bar", *read_legend(ax)}) == 4
    assert ax.get_title() == "my title"


def test_plots_keep_the_users_axis_labels_and_extend_their_own():
    run = import_load(10, 4)
    _, (labelled, unlabelled) = plt.subplots(2)
    labelled.set(xlabel="my x", ylabel="my y")
    for ax in (labelled, unlabelled):
        run.plot("throughput", ax=ax)
        run.plot("errors", ax=ax)
    assert (labelled.get_xlabel(), labelled.get_ylabel()) == ("my x", "my y")
    assert {"throughput", "errors"} <= set(unlabelled.get_ylabel().split())
    unlabelled.set_ylabel("renamed")
    run.plot("latency", ax=unlabelled)
    assert (unlabelled.get_xlabel(), unlabelled.get_ylabel()) == ("seconds", "renamed")


@pytest.mark.parametrize("length", [1, 3, 10, 50])
def test_reading_the_colour_cycle_leaves_the_axes_unchanged(length):
    colours = [f"#0000{index // 2:02x}" for index in range(length)]  # each colour twice
    _, ax = plt.subplots()
    ax.set_prop_cycle(color=colours)
    assert list_next_colours(ax) == list(dict.fromkeys(colours[:32]))
    assert (ax.has_data(), ax.get_xlim()) == (False, (0, 1))
    assert [ax.plot([0, 1])[0].get_color() for _ in colours] == colours


@shares_samples
def test_two_failovers_are_legible_in_one_dark_figure():
    first, second = map(labkit.open_run, FAILOVERS)
    with plt.style.context("dark_background"):
        figure = first.plot("cpu", label="a", figsize=(9, 4))
    (ax,) = figure.axes
    second.plot("cpu", ax=ax, label="b")  # outside the style: the Axes is still dark
    check_legible(figure)
    assert len({to_hex(line.get_color()) for line in ax.lines if line.get_gid() != "fault"}) == len(read_legend(ax))
    assert all(max(to_rgb(artist.get_color())) > 0.5 for artist in (*ax.lines, *ax.texts, *ax.get_legend().texts))
    assert {to_hex(text.get_bbox_patch().get_facecolor()) for text in ax.texts if text.get_bbox_patch()} == {"#000000"}


def test_figures_take_their_size_from_figsize_and_their_fonts_and_colours_from_the_style(make_run):
    run = make_run(workloads=("get-user",))
    for draw, *arguments in [
        (run.plot, "latency"),
        (plots.by_users, run),
        (plots.headline, frames.rounds(run), frames.reference()),
        (plots.differences, labkit.compare.arms(run)),
    ]:
        with plt.style.context(["grayscale", {"font.size": 20}]):
            figure = draw(*arguments, figsize=(11, 7))
        assert tuple(figure.get_size_inches()) == (11, 7)
        assert min(text.get_fontsize() for text in figure.findobj(Text) if text.get_text()) >= 19
        assert all(len(set(to_rgb(line.get_color()))) == 1 for ax in figure.axes for line in ax.lines)
        with pytest.raises(BadInput, match="figsize"):
            draw(*arguments, figsize=(6, 0))


def test_reports_and_summary_images_ignore_the_users_style():
    executor, outputs = CellExecutor(variables={"plots": plots, "rows": frames.rounds(import_load(10, 4))}), []
    chart = labkit.over_time(import_load(10, 4), metrics=["throughput"])
    for style in ("default", ["dark_background", "seaborn-v0_8-talk"]):
        cell = {"cell_type": "code", "metadata": {}, "source": "plots.headline(rows, rows[:0])"}
        with plt.style.context(style):
            executor.execute(cell)
            outputs.append((cell["outputs"][0]["data"], chart.to_cell_outputs()))
    assert outputs[0] == outputs[1]


def test_upgrade_notes_restore_the_default_rows_and_the_errors_per_minute_of_0_5_0():
    run = import_load(10, 4, ok=[False, *[True] * 9] * 4)
    errors = run.plot().axes[1]
    assert (errors.get_ylabel(), errors.get_xlim()[0], errors.get_ylim()[0]) == ("errors\nrequests/s", 0, 0)
    figure = run.plot(["throughput", "latency", "cpu", "memory", "disk", "load_average"])
    labels = [ax.get_ylabel().split()[0] for ax in figure.axes]
    assert labels == ["throughput", "latency", "CPU", "memory", "disk", "host"]
    (ax,) = run.plot("errors_per_minute").axes
    assert ax.get_ylabel() == "errors\nper minute"
    assert list(ax.lines[0].get_ydata()) == pytest.approx([60] * 4, rel=0.03)


def test_a_second_plot_keeps_the_labels_that_the_user_gave_to_the_first():
    _, ax = plt.subplots()
    for name in ("before", "after"):
        import_load(10, 4).plot("latency", ax=ax)
        for line in ax.lines[-3:]:
            line.set_label(f"{name} {line.get_label()}")
    ax.legend()
    assert read_legend(ax) == [f"{name} p{share}" for name in ("before", "after") for share in (50, 90, 99)]


def test_twin_axes_get_different_colours_and_a_legend_next_to_each_y_axis():
    run = import_load(10, 4)
    (left,) = run.plot("latency").axes
    run.plot("throughput", ax=(right := left.twinx())).draw_without_rendering()
    assert to_hex(left.lines[0].get_color()) != to_hex(right.lines[0].get_color())
    assert read_legend(right) == ["throughput"]
    first, second = (ax.get_legend().get_window_extent() for ax in (left, right))
    assert left.bbox.x0 < first.x0 < first.x1 < second.x0 < second.x1 < left.bbox.x1


@pytest.mark.parametrize("metric", ["cpu", "waits"])
def test_the_reason_for_a_missing_metric_names_the_labelled_run(metric):
    (ax,) = import_load(10, 4).plot(metric, label="before").axes
    assert ax.texts[0].get_text().startswith("before: not measured")


def test_functions_that_draw_a_frame_keep_earlier_contents_in_view(make_run):
    run = make_run(workloads=("get-user",))
    positions = {f"{name}_behind_bytes": [0, 2**45] for name in ("sent", "write", "flush", "replay")}
    for draw, frame in [
        (draw_throughput_bars, frames.rounds(run)),
        (draw_relative_differences, labkit.compare.arms(run)),
        (plot_bytes_behind, pd.DataFrame({"second": [0, 1], **positions})),
    ]:
        _, ax = plt.subplots(subplot_kw={"ylim": (-60, 2e6)})
        ax.plot([-50, 1e6])
        low, high = draw(frame, ax).get_ybound()
        assert low <= ax.dataLim.y0 < ax.dataLim.y1 <= high


def test_figures_can_be_pickled():
    run = import_load(10, 4)
    rounds = frames.rounds(run)
    for figure in (run.plot("latency", label="a"), plots.headline(rounds, rounds[:0])):
        assert pickle.loads(pickle.dumps(figure)).axes[0].get_ylim() == figure.axes[0].get_ylim()
