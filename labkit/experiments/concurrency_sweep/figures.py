"""Plots of a concurrency sweep: throughput against the number of users and against the number of nodes."""

import numpy as np
import pandas as pd
from matplotlib.axes import Axes

from labkit._internal.number_formatting import format_quantity
from labkit.analysis.formatting import arm_label
from labkit.analysis.matplotlib_plots.style import (
    PLAIN_FORMATTER,
    FigureSize,
    FigureWithAltText,
    adapt_colour,
    arm_colour,
    make_count_tick_formatter,
    new_figure,
    set_log_axis,
    theme,
)
from labkit.experiments.concurrency_sweep import scalability_law


def plot_concurrency_sweep(
    levels: pd.DataFrame, laws: dict[str, scalability_law.UslFit] | None = None, *, figsize: FigureSize = None
) -> FigureWithAltText:
    """Plot throughput and p99 latency of all arms against the number of users.

    `laws` holds each arm's fitted Universal Scalability Law. It is drawn as a line, dotted if the fit is poor, with a
    star at the knee if there is one.
    """
    with new_figure(5.6, figsize) as sheet:
        above, below = sheet.subplots(2, 1, sharex=True)
        for (arm, arm_levels), marker in zip(levels.groupby("arm", sort=False), "osD^v", strict=False):
            colour = arm_colour(str(arm))
            law = (laws or {}).get(str(arm))
            line = "" if law else "-"
            style = {"color": colour, "marker": marker, "markersize": 5}
            label = arm_label(str(arm))
            if law:
                label += _draw_usl_fit(above, law, float(arm_levels["vus"].max()), colour)
            above.plot(arm_levels["vus"], arm_levels["requests_per_s"], linestyle=line, label=label, **style)
            below.plot(arm_levels["vus"], arm_levels["p99_ms"], linestyle="-", **style)
        above.set_ylabel("requests/s")
        above.yaxis.set_major_formatter(make_count_tick_formatter())
        above.set_ylim(0, None)
        below.set_ylabel("p99 latency, ms (logarithmic)")
        set_log_axis(below, "y", PLAIN_FORMATTER, (1,))
        below.set_xlabel("users (logarithmic)")
        set_log_axis(below, "x", PLAIN_FORMATTER)
        sheet.legend(*above.get_legend_handles_labels(), loc="outside upper center", ncols=1 if laws else 2)
    sheet.alt = f"Throughput and p99 latency against users, for {', '.join(map(arm_label, levels['arm'].unique()))}"
    return sheet


def _draw_usl_fit(ax: Axes, law: scalability_law.UslFit, max_users: float, colour: str) -> str:
    """Draw a fitted scalability law, with a star at its knee: the number of users beyond which throughput falls.

    Return the text to append to the arm's legend entry. It gives the knee as a number, because stars may overlap.
    """
    users = np.geomspace(1, max_users, 200)
    ax.plot(users, law.throughput(users), color=colour, linewidth=1.2, linestyle="-" if law.is_good_fit else ":")
    if 1 <= law.users_at_peak_throughput <= max_users:
        peak = float(law.throughput([law.users_at_peak_throughput])[0])
        ax.plot(
            law.users_at_peak_throughput, peak, "*", color=colour, markersize=13, markeredgecolor=theme.black, zorder=4
        )
        return f"; star: its knee, {format_quantity(round(law.users_at_peak_throughput), 'user')}"
    return ""


def plot_throughput_by_node_count(
    found: scalability_law.NodeExtrapolation, *, figsize: FigureSize = None
) -> FigureWithAltText:
    """Plot peak throughput against the number of nodes: measurements as points, the extrapolation as a dashed line."""
    few, many = found.measured
    with new_figure(3.2, figsize) as sheet:
        ax = sheet.subplots()
        within, beyond = found.nodes <= many, found.nodes >= many
        ax.plot(found.nodes[within], found.throughput[within], color=theme.blue)
        ax.plot(found.nodes[beyond], found.throughput[beyond], color=theme.blue, linestyle="--", label="extrapolation")
        low, high = found.low[beyond], found.high[beyond]
        ax.fill_between(found.nodes[beyond], low, high, color=theme.blue, alpha=0.15, linewidth=0, label="95 % CI")
        ax.plot(
            found.nodes, found.throughput[0] * found.nodes, color=theme.grey, linewidth=1, linestyle=":", label="linear"
        )
        ax.plot(
            [few, many], found.throughput[[few - 1, many - 1]], "o", color=theme.blue, markersize=7, label="measured"
        )
        ax.axvspan(many, found.nodes[-1], color=adapt_colour("#f4f4f4"), zorder=0)
        ax.set_ylim(0, max(found.throughput.max() * 1.6, found.high[-1] * 1.1))
        ax.text(0.99, 0.03, "not measured", transform=ax.transAxes, ha="right", color=theme.grey, style="italic")
        ax.set_xlabel("nodes that serve reads")
        ax.set_ylabel("highest requests/s")
        ax.xaxis.set_major_formatter(PLAIN_FORMATTER)
        ax.set_xticks(found.nodes)
        ax.yaxis.set_major_formatter(make_count_tick_formatter())
        sheet.legend(loc="outside upper center", ncols=4)
    sheet.alt = f"Highest throughput measured with {few} and {many} nodes, and extrapolated to {found.nodes[-1]:.0f}"
    return sheet
