"""The figure of `durability-matrix`: lost rows next to commit latency and outage."""

import math
from typing import Any

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.colors import LogNorm
from matplotlib.lines import Line2D

from labkit._internal.number_formatting import format_percent
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.matplotlib_plots.style import (
    BLACK,
    WHITE,
    FigureSize,
    FigureWithAltText,
    commit_level_marker,
    new_figure,
    replication_mode_colour,
    scale_font,
    theme,
)

_WIDTH_IN = 7.3  # Wider than the standard figure, to fit three panels side by side.


def plot_durability(cells: pd.DataFrame, trials: pd.DataFrame, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot lost rows, commit latency and outage by replication mode, with one row of panels per fault.

    Pass `findings.summarize_by_mode_level_and_fault(run)` as `cells`, and `findings.tabulate_durability_trials(run)` as
    `trials`.

    On the left is a heat map of the largest loss of acknowledged rows, with one column per synchronous_commit level.
    Each square gives the number of trials that lost rows, and their median, smallest and largest loss. If no trial lost
    rows, the square gives the upper confidence bound of the share of failovers that do. The other panels show the
    commit latency and each trial's outage, with one line per level.
    """
    faults, modes, levels = (_list_distinct_values(cells, column) for column in ("fault", "mode", "level"))
    max_lost = max(2.0, float(cells["lost_max"].max()))
    with new_figure((0.62 * len(modes) + 0.8) * len(faults) + 0.3, figsize, _WIDTH_IN) as sheet:
        widths = [1.0 * max(2, len(levels)), 1.5, 1.5]
        panel_rows = sheet.subplots(len(faults), 3, sharex="col", sharey=True, squeeze=False, width_ratios=widths)
        for (left, middle, right), fault in zip(panel_rows, faults, strict=True):
            _draw_loss_heat_map(left, cells[cells["fault"] == fault], modes, levels, max_lost)
            left.set_title(f"rows lost: median (min–max), fault: {fault}", loc="left")
            fault_trials = trials[(trials["fault"] == fault) & trials["rto_ms"].notna()]
            for row in iter_rows(cells[cells["fault"] == fault]):
                lane = _compute_level_y_position(modes.index(row.mode), levels.index(row.level), len(levels))
                style = {"color": replication_mode_colour(row.mode), "marker": commit_level_marker(row.level)}
                middle.plot(row.commit_p50_ms, lane, markersize=6, alpha=0.8, **style)
                cell_trials = fault_trials[(fault_trials["mode"] == row.mode) & (fault_trials["level"] == row.level)]
                outages = cell_trials["rto_ms"].to_numpy(dtype=float)
                lanes = np.full(len(outages), lane)
                right.plot(outages, lanes, linestyle="", markersize=4, alpha=0.4, markeredgewidth=0, **style)
                if len(outages):
                    right.plot(np.median(outages), lane, "|", color=theme.black, markersize=9)
            for ax in (middle, right):
                ax.grid(visible=False, axis="y")
        left, middle, right = panel_rows[-1]
        left.set_xlabel("synchronous_commit")
        middle.set_xlabel("commit p50, ms")
        right.set_xlabel("outage, ms")
        middle.set_xlim(0, 1.1 * float(cells["commit_p50_ms"].max()))
        right.set_xlim(0, None)
        marker_style: dict[str, Any] = {"linestyle": "", "markersize": 6, "color": theme.grey}
        markers = [
            Line2D([], [], marker=commit_level_marker(name), label=name, **marker_style)
            for name in dict.fromkeys(cells["level"])
        ]
        sheet.legend(
            handles=markers, loc="outside lower right", ncols=len(markers), fontsize=scale_font(), handletextpad=0.1
        )
    sheet.alt = (
        "Lost acknowledged rows by replication mode, synchronous_commit and fault, beside commit latency and outage"
    )
    return sheet


def _compute_level_y_position(mode: int, level: int, levels: int) -> float:
    """Return the y position for a replication mode and a synchronous_commit level, both given as indexes.

    Each mode has a horizontal band in the chart. `levels` is the number of levels, which are spread evenly over the
    band.
    """
    return mode + (level - (levels - 1) / 2) * 0.72 / levels


def _draw_loss_heat_map(ax: Axes, cells: pd.DataFrame, modes: list[str], levels: list[str], max_lost: float) -> None:
    """Draw the lost rows of one fault as a heat map of modes by synchronous_commit levels. White means no loss."""
    grid = np.full((len(modes), len(levels)), np.nan)
    for row in iter_rows(cells):
        i, j = modes.index(row.mode), levels.index(row.level)
        grid[i, j] = row.lost_max if row.losing else np.nan
        label = f"{row.losing} of {row.trials} lost\n"
        if row.losing:
            spread = (
                f"\n({_abbreviate_count(row.lost_min)}–{_abbreviate_count(row.lost_max)})" if row.losing > 1 else ""
            )
            label += _abbreviate_count(row.lost_p50) + spread
        else:
            label += f"rate\n≤ {format_percent(row.bound, math.ceil)}"
        on_square = WHITE if row.lost_max > max_lost**0.6 else BLACK
        colour = on_square if row.losing else theme.black
        ax.text(j, i, label, ha="center", va="center", fontsize=scale_font(), color=colour)
    ax.imshow(grid, cmap="Oranges", norm=LogNorm(0.5, max_lost), aspect="auto")
    ax.set_xticks(range(len(levels)), [level.replace("_", "_\n") for level in levels])
    ax.set_yticks(range(len(modes)), modes)
    ax.set_xlim(-0.5, len(levels) - 0.5)
    ax.set_ylim(len(modes) - 0.5, -0.5)
    ax.grid(visible=False)


def _abbreviate_count(rows: float) -> str:
    if rows < 1000:
        return f"{rows:.1f}".removesuffix(".0")
    return f"{rows / 1000:.1f}k" if rows < 10_000 else f"{rows / 1000:,.0f}k"


def _list_distinct_values(cells: pd.DataFrame, column: str) -> list[str]:
    return [str(name) for name in dict.fromkeys(cells[column])]
