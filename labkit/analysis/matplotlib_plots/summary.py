"""Summary figures: the throughput of each arm, and relative differences with confidence intervals."""

from collections.abc import Iterable
from typing import Any

import numpy as np
import pandas as pd
from matplotlib.axes import Axes

from labkit._internal.names import shorten_arm_name
from labkit._internal.number_formatting import format_percent_interval, format_relative_change
from labkit.analysis.formatting import arm_label, wrap_arm_label
from labkit.analysis.frames.row_helpers import filter_rows, iter_rows
from labkit.analysis.matplotlib_plots.legends import set_default_label
from labkit.analysis.matplotlib_plots.overlay import read_used_y_limits
from labkit.analysis.matplotlib_plots.style import (
    FigureSize,
    FigureWithAltText,
    arm_colour,
    darken_for_text,
    draw_message,
    make_count_tick_formatter,
    new_figure,
    set_tooltip,
    sort_arms,
    theme,
    wrap_text,
)
from labkit.analysis.statistics import intervals

METRIC_LABELS = {"requests_per_s": "requests/s", "p50_ms": "p50 latency", "p99_ms": "p99 latency"}


def draw_throughput_bars(frame: pd.DataFrame, ax: Axes) -> Axes:
    """Draw each arm's mean requests per second as a bar, with its 95 % confidence interval as a whisker.

    `frame`: the `rounds` or `reference` rows of one workload. Fewer than three rounds, as in `reference`, give no
    whisker.
    """
    arms = sort_arms(frame["arm"])
    top, used_limits = 0.0, read_used_y_limits(ax)
    for index, arm in enumerate(arms):
        arm_rounds = frame[frame["arm"] == arm]
        limits = intervals.pooled_rate_with_interval(arm_rounds["requests_per_s"], arm_rounds.get("measured_s"))
        mean, low, high = (float(limit) for limit in limits)
        (bar,) = ax.bar(index, mean, width=0.62, color=arm_colour(arm), label=arm_label(arm))
        interval = "" if np.isnan(low) else f" ({low:,.0f} … {high:,.0f})"
        set_tooltip(bar, f"{arm_label(arm)}: {mean:,.0f} requests/s{interval}")
        if not np.isnan(low):
            ax.errorbar(index, mean, [[mean - low], [high - mean]], color=theme.black, capsize=5, linewidth=1.2)
        bar_top = np.nanmax([mean, high])
        ax.annotate(f"{mean:,.0f}", (index, bar_top), (0, 3), textcoords="offset points", ha="center", va="bottom")
        top = max(top, bar_top)
    ax.set_xticks(range(len(arms)), [wrap_arm_label(arm, 12) for arm in arms])
    ax.set_ylim(min([0, *used_limits]), max([top * 1.18 or 1, *used_limits]))
    ax.grid(visible=False, axis="x")
    ax.yaxis.set_major_formatter(make_count_tick_formatter())
    set_default_label(ax.yaxis, "requests/s")
    return ax


def headline(rounds: pd.DataFrame, reference: pd.DataFrame, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot each arm's throughput, with a row per workload. The results of `frames.reference` are shown beside it."""
    workloads = list(dict.fromkeys(rounds["workload"]))
    sources = {"this run": rounds} | ({"original report": reference} if len(reference) else {})
    has_many_arms = rounds["arm"].nunique() > 2  # With more than two arms, the labels do not fit below the bars.
    with new_figure(2.4 * len(workloads), figsize) as sheet:
        widths = (3, 2)[: len(sources)] if has_many_arms else None
        grid = sheet.subplots(len(workloads), len(sources), squeeze=False, width_ratios=widths)
        for row, workload in zip(grid, workloads, strict=True):
            for ax, (source, frame) in zip(row, sources.items(), strict=True):
                rows = frame[frame["workload"] == workload]
                ax.set_title(f"{workload}, {source}")
                if len(rows):
                    draw_throughput_bars(rows, ax)
                else:
                    draw_message(ax, "not measured")
            for ax in row[1:]:
                ax.set_ylabel("")
        if has_many_arms:
            sheet.legend(*grid[0, 0].get_legend_handles_labels(), loc="outside upper center", ncols=2)
            for ax in grid.flat:
                ax.set_xticks([])
    reference_note = ", this run beside the original report" if len(reference) else ""
    sheet.alt = f"Requests per second of each arm for {', '.join(workloads)}{reference_note}"
    return sheet


_ORIGINAL_LABEL = "original report: single runs, one pool per node"


def draw_relative_differences(frame: pd.DataFrame, ax: Axes, original: pd.DataFrame | None = None) -> Axes:
    """Draw relative differences as points with 95 % confidence intervals, one line per workload and metric.

    `frame`: rows of `compare.arms` or `compare.runs` for one pair of arms. A row without an interval gets no point.
    `original`: the reference report's differences (workload, arm, metric, relative), drawn as diamonds.
    """
    labels, used_limits = [], read_used_y_limits(ax)
    for index, row in enumerate(iter_rows(frame)):
        colour = arm_colour(row.arm)
        estimate, low, high = (100 * value for value in (row.relative, row.relative_low, row.relative_high))
        if not np.isnan(low):
            ax.plot([low, high], [index, index], color=colour, linewidth=2.5, solid_capstyle="butt")
        label = "this run" if "this run" not in ax.get_legend_handles_labels()[1] and not np.isnan(low) else None
        (point,) = ax.plot(estimate, index, "o", color=colour, markersize=7, label=label)
        interval = format_percent_interval(row.relative_low, row.relative_high)
        set_tooltip(point, f"{format_relative_change(row.relative)} ({interval}), n = {row.n}")
        users = f", vus {row.vus:g}" if getattr(row, "vus", 0) > 0 else ""
        labels.append(f"{row.workload}{users}\n{METRIC_LABELS.get(row.metric, row.metric)}")
        if original is not None and len(original):
            reference_rows = filter_rows(original, workload=row.workload, metric=row.metric)
            is_same_arm = reference_rows["arm"].map(shorten_arm_name) == shorten_arm_name(row.arm)
            for value in reference_rows["relative"][is_same_arm].dropna():
                label = _ORIGINAL_LABEL if _ORIGINAL_LABEL not in ax.get_legend_handles_labels()[1] else None
                ax.plot(100 * value, index, "D", mfc=theme.white, mec=theme.black, markersize=6, label=label)
    ax.axvline(0, color=theme.black, linewidth=0.8)
    ax.set_yticks(range(len(labels)), labels)
    ax.set_ylim(max([len(labels) - 0.4, *used_limits]), min([-0.6, *used_limits]))
    ax.grid(visible=False, axis="y")
    return ax


_NO_INTERVAL = f"inconclusive: a confidence interval needs {intervals.MIN_ROUNDS} values each"


def differences(
    frame: pd.DataFrame, original: pd.DataFrame | None = None, *, figsize: FigureSize = None
) -> FigureWithAltText:
    """Plot each arm's difference from its baseline in percent, with one panel per comparison.

    Each workload and metric has one line. `frame` holds rows of `compare.arms` or `compare.runs`. `original` holds the
    reference report's differences (workload, arm, metric, relative), which are drawn as diamonds.
    """
    rows = frame[frame["metric"].isin(list(METRIC_LABELS))]
    pairs = list(dict.fromkeys(zip(rows["arm"], rows["against"], strict=True))) or [("", "nothing")]
    parts = [filter_rows(rows, arm=arm, against=against) for arm, against in pairs]
    against = {arm_label(name) for _, name in pairs}
    with new_figure(0.5 * len(rows) + 0.4 * len(pairs) + 0.9, figsize) as sheet:
        panels = sheet.subplots(
            len(pairs), 1, sharex=True, squeeze=False, height_ratios=[len(part) + 0.2 for part in parts]
        )
        for (arm, name), part, ax in zip(pairs, parts, panels[:, 0], strict=True):
            draw_relative_differences(part, ax, original)
            if len(part) and part["relative_low"].isna().all():
                ax.text(0.5, 0.5, _NO_INTERVAL, ha="center", va="center", transform=ax.transAxes)
            if len(pairs) > 1:
                title = wrap_text(f"{arm_label(arm)} against {arm_label(name)}", 60)
                ax.set_title(title, loc="left", color=darken_for_text(arm_colour(arm)))
        base = f" from {against.pop()}" if len(against) == 1 else ""
        panels[-1, 0].set_xlabel(f"difference{base}, % (bar: 95 % CI)")
        if original is not None and len(original):
            _add_legend(sheet, panels[:, 0])
    description = "; ".join(f"{arm_label(arm)} against {arm_label(name)}" for arm, name in pairs)
    sheet.alt = f"Differences in percent, with 95 % confidence intervals: {description}"
    return sheet


def _add_legend(sheet: FigureWithAltText, panels: Iterable[Axes]) -> None:
    """Add one legend for the points and diamonds of all panels."""
    handles: dict[str, Any] = {}
    for ax in panels:
        for handle, label in zip(*ax.get_legend_handles_labels(), strict=True):
            handles.setdefault(label, handle)
    sheet.legend(list(handles.values()), list(handles), loc="outside upper right", ncols=2)
