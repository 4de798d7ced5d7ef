"""The figures of the durability matrix and of the cost of synchronous commits."""

import itertools

import numpy as np
import pandas as pd
import pytest
from fixtures.figure_checks import check_legible
from matplotlib.axes import Axes

from labkit import plots
from labkit._internal import sync_replication_setting
from labkit.analysis.matplotlib_plots.style import commit_level_marker, commit_level_style, replication_mode_colour
from labkit.experiments.durability_matrix import figures
from labkit.experiments.quorum_commit.figures import plot_commit_costs
from labkit.experiments.quorum_commit.findings import data_loss_by_level

LEVELS = ("local", "remote_write", "on", "remote_apply")
MODES = ("async", "FIRST 1", "ANY 1", "ANY 2")
FAULTS = ("kill", "kill-all-behind")


def matrix_figure(
    modes: tuple[str, ...], levels: tuple[str, ...], faults: tuple[str, ...], kills: int
) -> plots.FigureWithAltText:
    """Plot a matrix in which async loses rows in all trials but one, and no other mode loses any."""
    cells, trials = [], []
    for number, (mode, level, fault) in enumerate(itertools.product(modes, levels, faults)):
        key = {"mode": mode, "level": level, "fault": fault}
        losing = kills - 1 if mode == "async" else 0
        lost = {"lost_p50": 12_345.0, "lost_min": 9_999, "lost_max": 23_456} if losing else {}
        zeros = {"lost_p50": 0.0, "lost_min": 0, "lost_max": 0}
        counts = {"trials": kills, "losing": losing, "bound": 0.63, "commit_p50_ms": 1.0 + number / 10}
        cells.append(key | counts | zeros | lost)
        trials += [key | {"rto_ms": 100.0 + 10 * n} for n in range(kills)]
    trials[0]["rto_ms"] = np.nan  # nothing was acknowledged afterwards
    return figures.plot_durability(pd.DataFrame(cells), pd.DataFrame(trials))


def words(ax: Axes) -> list[str]:
    return [text.get_text() for text in ax.texts]


@pytest.mark.slow
@pytest.mark.parametrize(("modes", "levels", "faults"), [(MODES, LEVELS, FAULTS), (("ANY 1",), ("on",), ("kill",))])
def test_durability_figure_has_no_clipped_or_overlapping_text(
    modes: tuple[str, ...], levels: tuple[str, ...], faults: tuple[str, ...]
) -> None:
    check_legible(matrix_figure(modes, levels, faults, kills=30))


def test_each_fault_shows_losses_loss_bound_commit_latency_and_outage() -> None:
    sheet = matrix_figure(("async", "ANY 1"), ("on",), FAULTS, kills=4)
    for fault, (losses, commit, rto) in zip(FAULTS, (sheet.axes[:3], sheet.axes[3:]), strict=True):
        assert fault in losses.get_title(loc="left")
        assert words(losses) == ["3 of 4 lost\n12k\n(10.0k–23k)", "0 of 4 lost\nrate\n≤ 63 %"]
        assert [label.get_text() for label in losses.get_yticklabels()] == ["async", "ANY 1"]
        drawn = sorted(float(line.get_xdata()[0]) for line in commit.get_lines())  # type: ignore[index]
        assert drawn == pytest.approx([1.0, 1.2] if fault == "kill" else [1.1, 1.3])
        dots = [line for line in rto.get_lines() if line.get_marker() != "|"]
        assert sorted(len(line.get_xdata()) for line in dots) == ([3, 4] if fault == "kill" else [4, 4])  # type: ignore[arg-type]
    assert sheet.axes[-2].get_xlabel() == "commit p50, ms"
    assert sheet.axes[-1].get_xlabel() == "outage, ms"


def test_every_commit_level_has_a_safety_row_and_a_distinct_marker_and_style() -> None:
    assert list(data_loss_by_level().index) == list(sync_replication_setting.LEVELS)
    assert len({commit_level_marker(level) for level in sync_replication_setting.LEVELS}) == len(
        sync_replication_setting.LEVELS
    )
    assert len({str(commit_level_style(level)) for level in sync_replication_setting.LEVELS}) == len(
        sync_replication_setting.LEVELS
    )


def test_commit_cost_is_coloured_by_mode_rather_than_label() -> None:
    known = {"commit_p50_ms": 1.0, "commit_p50_ms_low": np.nan, "commit_p50_ms_high": np.nan}
    known |= {"rate_per_s": 10.0, "rate_per_s_low": np.nan, "rate_per_s_high": np.nan}
    rows = [{"label": f"number {n}", "mode": mode, "level": "on"} | known for n, mode in enumerate(("ANY 1", "async"))]
    for ax in plot_commit_costs(pd.DataFrame(rows)).axes:
        assert [line.get_color() for line in ax.lines] == [
            replication_mode_colour("ANY 1"),
            replication_mode_colour("async"),
        ]
