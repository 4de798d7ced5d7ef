"""The figure of `quorum-commit`: commit latency and throughput by replication mode and synchronous_commit level."""

import numpy as np
import pandas as pd

from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.matplotlib_plots.style import (
    FigureSize,
    FigureWithAltText,
    make_count_tick_formatter,
    new_figure,
    replication_mode_colour,
)


def plot_commit_costs(costs: pd.DataFrame, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot each setting's mean commit latency and rows per second, with 95 % confidence intervals over rounds.

    `costs` comes from `findings.summarize_commit_costs`.
    """
    columns = {"commit_p50_ms": "commit latency p50, ms", "rate_per_s": "acknowledged rows/s"}
    with new_figure(0.4 * len(costs) + 1.0, figsize) as sheet:
        axes = sheet.subplots(1, 2, sharey=True)
        for ax, (column, label) in zip(axes, columns.items(), strict=True):
            for index, row in enumerate(iter_rows(costs)):
                value, low, high = (getattr(row, column + end) for end in ("", "_low", "_high"))
                colour = replication_mode_colour(row.mode)
                if not np.isnan(low):
                    ax.plot([max(low, 0), high], [index, index], color=colour, linewidth=2.5, solid_capstyle="butt")
                ax.plot(value, index, "o", color=colour, markersize=7)
            ax.set_xlabel(label)
            ax.set_xlim(0, None)
            ax.grid(visible=False, axis="y")
        axes[1].xaxis.set_major_formatter(make_count_tick_formatter())
        axes[0].set_yticks(range(len(costs)), list(costs["label"]))
        axes[0].set_ylim(len(costs) - 0.5, -0.5)
    sheet.alt = "Commit latency and throughput of each mode and level of replication, with 95 % intervals"
    return sheet
