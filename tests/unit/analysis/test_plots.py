"""The figures of throughput and differences are legible, and leave matplotlib's settings unchanged."""

import re
from collections.abc import Iterator

import matplotlib as mpl
import pytest
from fixtures.figure_checks import check_legible
from fixtures.synthetic_runs import ARMS, MORE_ARMS, MakeRun

from labkit import frames, plots
from labkit.analysis import run_answers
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


def test_standard_arms_have_different_colours() -> None:
    assert len({arm_colour(arm) for arm in (*ARMS, *MORE_ARMS)}) == 4


def test_text_is_legible_and_does_not_overlap_with_many_arms(make_run: MakeRun) -> None:
    run = make_run(arms=(*ARMS, *MORE_ARMS), rounds=2, workloads=("search-users",))
    sheets = [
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
    one = plots.differences(compare.arms(make_run(rounds=2, workloads=("get-user",))))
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
