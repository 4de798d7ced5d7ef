"""Plots of a measuring-honestly run."""

import numpy as np
import pandas as pd

from labkit._internal.number_formatting import format_quantity
from labkit._internal.percentiles import percentile
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.matplotlib_plots.style import (
    PLAIN_FORMATTER,
    FigureSize,
    FigureWithAltText,
    new_figure,
    set_log_axis,
    theme,
)


def plot_latency_over_time(
    sides: dict[str, pd.DataFrame], stall: tuple[float, float] | None = None, *, figsize: FigureSize = None
) -> FigureWithAltText:
    """Plot the maximum and median latency against the time at which requests were due, with one panel per block."""
    with new_figure(1.9 * len(sides) + 0.5, figsize) as sheet:
        panels = sheet.subplots(len(sides), 1, sharex=True, sharey=True, squeeze=False)[:, 0]
        for (arm, frame), ax in zip(sides.items(), panels, strict=True):
            ax.plot(
                frame["second"], frame["max_ms"], ".-", color=theme.vermillion, markersize=3, label="slowest request"
            )
            ax.plot(frame["second"], frame["p50_ms"], ".-", color=theme.blue, markersize=3, label="median")
            ax.set_title(arm)
            set_log_axis(ax, "y", PLAIN_FORMATTER, (1,))
            ax.set_ylabel("latency, ms")
            if stall:
                ax.axvspan(*stall, color=theme.orange, alpha=0.25, linewidth=0, label="server stalls")
        panels[-1].set_xlabel("when the request was due, s")
        sheet.legend(*panels[0].get_legend_handles_labels(), loc="outside upper center", ncols=3)
    sheet.alt = f"Slowest and median latency over time: {', '.join(sides)}"
    return sheet


def plot_self_comparisons(frame: pd.DataFrame, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot the difference found by each A/A test, with its 95 % CI. False positives (the CI excludes 0) are red."""
    with new_figure(0.095 * len(frame) + 1.3, figsize) as sheet:
        ax = sheet.subplots()
        for index, row in enumerate(iter_rows(frame)):
            colour = theme.vermillion if row.differs else theme.blue
            low, high, middle = (100 * value for value in (row.relative_low, row.relative_high, row.relative))
            ax.plot([low, high], [index, index], color=colour, linewidth=2.2 if row.differs else 1.2)
            ax.plot(middle, index, "D" if row.differs else ".", color=colour, markersize=5)
        # Clip unusually wide intervals, which would otherwise compress all the others.
        ends = np.abs(frame[["relative_low", "relative_high"]].to_numpy()).max(axis=1)
        x_limit = 150 * percentile(ends, 90)
        ax.set_xlim(-x_limit, x_limit)
        ax.axvline(0, color=theme.black, linewidth=0.8)
        ax.set_xlabel("difference of the server from itself, % of its requests/s (bar: 95 % CI)")
        ax.set_ylabel("comparison")
        ax.set_yticks([])
        ax.grid(visible=False, axis="y")
    false_positives = int(frame["differs"].sum())
    comparisons = format_quantity(len(frame), "comparison")
    sheet.alt = f"{comparisons} of a server with itself, {false_positives} of them false positives"
    return sheet
