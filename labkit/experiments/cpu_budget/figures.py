"""Plots of a cpu-budget run: throughput as a multiple of the primary alone."""

import numpy as np
import pandas as pd
from matplotlib.axes import Axes

from labkit._internal import names
from labkit._internal.number_formatting import format_number
from labkit.analysis.formatting import wrap_arm_label
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.frames.search_hit_ratio import with_workload_labels
from labkit.analysis.matplotlib_plots.legends import set_default_label
from labkit.analysis.matplotlib_plots.style import (
    FigureSize,
    FigureWithAltText,
    new_figure,
    scale_font,
    theme,
    wrap_text,
)
from labkit.experiments.cpu_budget.findings import compute_speedups
from labkit.results.store import Run


def draw_throughput_ratios(frame: pd.DataFrame, ax: Axes) -> Axes:
    """Draw each arm's throughput as a multiple of the primary alone, with its 95 % CI and its requests/s.

    `frame` holds the rows of `compute_speedups` for one workload. With fewer than three rounds there is no confidence
    interval, and no bar is drawn.
    """
    for position, row in enumerate(iter_rows(frame)):
        ax.bar(position, row.ratio, width=0.62, color=theme.grey if row.arm == names.PRIMARY_ONLY else theme.blue)
        top = row.ratio
        if not np.isnan(row.low):
            ax.errorbar(
                position, row.ratio, [[row.ratio - row.low], [row.high - row.ratio]], color=theme.black, capsize=5
            )
            top = max(top, row.high)
        has_ratio = not np.isnan(row.ratio)
        label = (f"{format_number(row.ratio)} ×\n" if has_ratio else "") + format_number(row.requests_per_s)
        # Keep the label above the horizontal line that marks the primary alone (ratio 1).
        label_position = (position, max(top, 1.0) if has_ratio else 0.0)
        ax.annotate(
            label, label_position, (0, 3), textcoords="offset points", ha="center", va="bottom", fontsize=scale_font()
        )
    ax.set_xticks(range(len(frame)), [wrap_arm_label(arm, 8) for arm in frame["arm"]], fontsize=scale_font())
    ax.axhline(1, color=theme.black, linewidth=0.8)
    ax.grid(visible=False, axis="x")
    set_default_label(ax.yaxis, "× primary alone, and requests/s")
    return ax


def plot_speedup_by_budget(run: Run, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Draw the throughput ratios in one panel per CPU budget, on a common scale."""
    frame = with_workload_labels(run, compute_speedups(run))
    workloads = list(dict.fromkeys(frame["workload"]))
    max_ratio = float(np.nanmax([frame["ratio"].max(), frame["high"].max()]))
    with new_figure(3.0 * ((len(workloads) + 1) // 2), figsize) as sheet:
        axes = sheet.subplots((len(workloads) + 1) // 2, min(2, len(workloads)), squeeze=False, sharey=True).flat
        for ax, workload in zip(axes, workloads, strict=False):
            draw_throughput_ratios(frame[frame["workload"] == workload], ax)
            ax.set_title(wrap_text(workload, 27))
            ax.set_ylim(0, max_ratio * 1.3)
    sheet.alt = f"Requests per second as a multiple of the primary alone, for {'; '.join(workloads)}"
    return sheet
