"""The figure of a failover's outage: acknowledged rows around the loss of the primary."""

import numpy as np
import pandas as pd

from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.matplotlib_plots.style import (
    FigureSize,
    FigureWithAltText,
    make_count_tick_formatter,
    new_figure,
    node_style,
    scale_font,
    theme,
)
from labkit.results.failover_steps import list_event_classes


def plot_outage(rows: pd.DataFrame, steps: pd.DataFrame, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot acknowledged rows per second around the fault, one line per node, and mark the main steps.

    `rows` comes from `findings.compute_acknowledged_write_rate`, and `steps` from `findings.load_step_times`.
    """
    with new_figure(3.2, figsize) as sheet:
        ax = sheet.subplots()
        for node, line in rows.groupby("node", sort=False):
            ax.step(line["at_ms"], line["rows_per_s"], where="mid", label=str(node), **node_style(str(node)))
        peak_rate = float(rows["rows_per_s"].max()) if len(rows) else 1.0
        ax.set_ylim(0, peak_rate * 1.57)
        flip_labels_ms = float(rows["at_ms"].max()) * 0.55 if len(rows) else np.inf
        labels_by_step = {
            event_class.default_kind(): event_class.mark for event_class in list_event_classes() if event_class.mark
        }
        marked_steps = [row for row in iter_rows(steps) if row.step in labels_by_step]
        for position, row in enumerate(marked_steps):
            ax.axvline(row.at_ms, color=theme.grey, linewidth=0.8)
            ax.annotate(
                f"{labels_by_step[row.step]} {row.at_ms:,.0f} ms",
                (row.at_ms, peak_rate * (1.5 - 0.1 * position)),
                (4, 0) if row.at_ms < flip_labels_ms else (-4, 0),
                textcoords="offset points",
                color=theme.black,
                fontsize=scale_font(),
                va="center",
                ha="left" if row.at_ms < flip_labels_ms else "right",
                bbox={"facecolor": theme.white, "edgecolor": "none", "pad": 0.5},
            )
        ax.set_xlabel("time since the primary was lost, ms")
        ax.set_ylabel("acknowledged rows/s")
        ax.yaxis.set_major_formatter(make_count_tick_formatter())
        sheet.legend(loc="outside upper right", title="acknowledged by", ncols=3)
    sheet.alt = "Acknowledged rows per second around the loss of the primary, with the steps of the failover"
    return sheet
