"""Figures show arms side by side on one scale, label their units, and leave matplotlib's settings unchanged."""

import itertools
import re
from collections.abc import Iterator

import matplotlib as mpl
import numpy as np
import pandas as pd
import pytest
from fixtures.figure_checks import check_legible
from fixtures.synthetic_runs import ARMS, MORE_ARMS, UNMEASURED, MakeRun
from matplotlib.figure import Figure

from labkit import frames, plots
from labkit.analysis import run_answers
from labkit.analysis.matplotlib_plots import panels
from labkit.analysis.matplotlib_plots.style import arm_colour
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.results.store import Run

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def check_rcparams_unchanged() -> Iterator[None]:
    before = dict(mpl.rcParams)
    yield
    assert dict(mpl.rcParams) == before


def rows_of(sheet: plots.FigureWithAltText) -> list[list[object]]:
    return [list(band.axes) for band in sheet.subfigs]


@pytest.fixture(scope="module")
def seconds(recorded_run: Run) -> pd.DataFrame:
    return frames.per_second(recorded_run)


def one(frame: pd.DataFrame) -> pd.DataFrame:
    return frame[(frame["workload"] == "get-user") & (frame["arm"] == "primary-only")]


@pytest.mark.quick
def test_plot_has_a_column_per_arm_and_a_row_per_workload_with_a_shared_scale(make_run: MakeRun) -> None:
    run = make_run(rates={("get-user", "replicas-round-robin"): 5000.0})
    sheet = plots.beside(frames.per_second(run), plots.THROUGHPUT)
    rows = rows_of(sheet)
    assert [len(row) for row in rows] == [2, 2]
    for left, right in rows:
        assert (left.get_title(), right.get_title()) == ("primary alone", "replicas")
        assert left.get_ylim() == right.get_ylim()
        assert left.get_ylim()[0] == 0
        assert left.get_ylabel() == "requests/s"
        assert "s" in left.get_xlabel()
    highest = rows[0][0].get_ylim()[1]
    assert 5000 < highest < 6500  # nothing of the higher arm is cut off


@pytest.mark.quick
def test_lines_match_the_frame_and_break_between_rounds(seconds: pd.DataFrame) -> None:
    ax = panels.THROUGHPUT.draw(one(seconds), Figure().subplots())
    drawn = ax.get_lines()[0].get_ydata()
    assert np.isnan(drawn).sum() == 2  # three rounds
    assert drawn[~np.isnan(drawn)].tolist() == one(seconds)["requests_per_s"].tolist()


def test_each_arm_has_the_same_colour_in_every_panel(seconds: pd.DataFrame, recorded_run: Run) -> None:
    for frame, draw in ((seconds, panels.THROUGHPUT.draw), (frames.ecdf(recorded_run), panels.draw_ecdf)):
        for arm in ("primary-only", "replicas-round-robin"):
            ax = draw(frame[(frame["workload"] == "get-user") & (frame["arm"] == arm)], Figure().subplots())
            assert ax.get_lines()[0].get_color() == arm_colour(arm)
    assert len({arm_colour(arm) for arm in (*ARMS, *MORE_ARMS)}) == 4


def test_ecdf_shows_percentiles_in_the_title_and_uses_a_log_axis(make_run: MakeRun) -> None:
    """Regression: with three arms side by side, the curve crossed its labels and the ticks overlapped."""
    run = make_run(arms=(*ARMS, MORE_ARMS[0]), rounds=3, workloads=("get-user",))
    axes = plots.beside(frames.ecdf(run), plots.ECDF).subfigs[0].axes
    assert len(axes) == 3
    for ax in axes:
        assert not ax.texts
        assert "\np50 " in ax.get_title()
        assert ax.get_xlabel() == "latency, ms (log)"


ALL = [each for each in vars(plots).values() if isinstance(each, plots.Panel)]


def frame_for(panel: plots.Panel, run: Run) -> pd.DataFrame:
    if panel.metrics:
        return frames.resources(run)
    return frames.ecdf(run) if panel is plots.ECDF else frames.per_second(run)


@pytest.mark.parametrize("panel", ALL, ids=lambda panel: panel.title)
def test_every_panel_is_drawn_or_marked_not_measured(panel: plots.Panel, recorded_run: Run) -> None:
    frame = one(frame_for(panel, recorded_run))
    sheet = plots.beside(frame, panel, frames.not_measured(recorded_run))
    svg = sheet.svg()
    assert panel.title in svg
    if len(panel.select_rows(frame)):
        for ax in itertools.chain(*rows_of(sheet)):
            assert ax.lines
            assert ax.get_xlabel()
        assert all(row[0].get_ylabel() for row in rows_of(sheet))
    else:
        assert "not measured: " in svg


def test_the_reason_for_a_missing_metric_is_in_its_panel(recorded_run: Run) -> None:
    usage, missing = frames.resources(recorded_run), frames.not_measured(recorded_run)
    sheet = plots.beside(usage, [plots.RECEIVED, plots.CPU], missing)
    assert f"not measured: {UNMEASURED}"[:30] in sheet.svg()
    assert len(sheet.subfigs) == 3  # the empty panel once, CPU for two workloads


def test_plot_notes_which_node_has_no_values_for_a_metric(recorded_run: Run) -> None:
    usage = frames.resources(recorded_run)
    missing = pd.DataFrame([{"node": "pg9", "metric": "memory_bytes", "reason": "it was away"}])
    assert re.search("pg9 not measured.*away", plots.beside(usage, plots.MEMORY, missing).svg())


@pytest.mark.parametrize("count", [3, 4])
def test_text_is_legible_and_does_not_overlap_with_many_arms(make_run: MakeRun, count: int) -> None:
    run = make_run(arms=(*ARMS, *MORE_ARMS)[:count], rounds=2, workloads=("search-users",))
    sheets = [
        plots.beside(frames.per_second(run), plots.LATENCY),
        plots.beside(frames.ecdf(run), plots.ECDF),
        plots.headline(frames.rounds(run), frames.reference()),
        plots.differences(compare.arms(run), tables.original_differences()),
    ]
    for sheet in sheets:
        check_legible(sheet)


def test_each_difference_panel_names_the_compared_arms(make_run: MakeRun) -> None:
    run = make_run(arms=(*ARMS, *MORE_ARMS), rounds=2, workloads=("get-user",))
    sheet = plots.differences(compare.arms(run), tables.original_differences())
    assert [
        ax.get_title(loc="left").replace("\n", " ").replace(" with more connections", "+").split(" against ")
        for ax in sheet.axes
    ] == [["replicas", "primary alone"], ["primary alone+", "primary alone"], ["replicas+", "primary alone+"]]
    assert sheet.axes[-1].get_xlabel() == "difference, % (bar: 95 % CI)"
    one = plots.differences(compare.arms(make_run(rounds=2)))
    assert re.search("from primary alone.*95 %", one.axes[0].get_xlabel())


def test_summary_plot_has_error_bars_for_this_run_but_not_for_the_reference_report(recorded_run: Run) -> None:
    sheet = plots.headline(frames.rounds(recorded_run), frames.reference())
    this_run, original = sheet.axes[:2]
    assert (this_run.get_title(), original.get_title()) == ("get-user, this run", "get-user, original report")
    assert len(this_run.containers) == 4  # two bars, two whiskers
    assert len(original.containers) == 2
    assert original.patches[0].get_height() == pytest.approx(2853.0, abs=0.1)


def test_comparison_with_the_original_study_is_omitted_for_attached_servers(make_run: MakeRun) -> None:
    """The original report measured servers that shared one machine, so it is not comparable."""
    run = make_run(rounds=4)
    assert "original report saw" in str(run_answers.verdicts(run))
    run.update(provider="attach")
    assert not [column for column in tables.headline(run) if "original" in column]
    assert "original report saw" not in str(run_answers.verdicts(run))
    sheet = plots.headline(frames.rounds(run), frames.reference(run))
    assert {ax.get_title() for ax in sheet.axes} == {"get-user, this run", "search-users, this run"}
    assert "original" not in sheet.alt
    sheet = plots.differences(compare.arms(run), tables.original_differences(run))
    assert not sheet.legends


def test_one_round_draws_bars_without_whiskers_and_no_differences(make_run: MakeRun) -> None:
    run = make_run(rounds=1)
    assert len(plots.headline(frames.rounds(run), frames.reference()).axes[0].containers) == 2
    sheet = plots.differences(compare.arms(run))
    assert len([line for line in sheet.axes[0].lines if line.get_linewidth() == 2.5]) == 0
    assert "interval needs 3 values" in sheet.svg()


def test_plots_render_when_every_request_failed(make_run: MakeRun) -> None:
    run = make_run(failures={("get-user", "primary-only"): 10**6}, rounds=2, workloads=("get-user",))
    sheet = plots.beside(frames.per_second(run), [plots.THROUGHPUT, plots.LATENCY])
    assert "get-user" in sheet.svg()
    assert "distribution" in plots.beside(frames.ecdf(run), plots.ECDF).svg()


def test_two_runs_are_plotted_as_columns(recorded_run: Run, make_run: MakeRun) -> None:
    both = compare.together(frames.per_second, [recorded_run], [make_run(rounds=2)])
    rows = rows_of(plots.beside(both, plots.LATENCY, columns="run"))
    assert len(rows) == 4  # two workloads on two arms
    assert [ax.get_title() for ax in rows[0]] == ["A", "B"]
