"""The figures of the routing experiment."""

import numpy as np
import pandas as pd
from matplotlib.axes import Axes

from labkit._internal.names import remove_condition_suffix
from labkit._internal.number_formatting import format_number
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.matplotlib_plots.style import (
    BLACK,
    BLUE,
    GREEN,
    VERMILLION,
    FigureSize,
    FigureWithAltText,
    adapt_colour,
    draw_message,
    make_message_figure,
    new_figure,
    scale_font,
    theme,
    wrap_text,
)
from labkit.experiments.routing.failure_stats import (
    compute_disruption_timeline,
    format_failure_title,
    tabulate_cpu_and_disruption_per_route,
)
from labkit.experiments.routing.route_costs import cost_per_route
from labkit.results.checkers.arm_comparisons import ROUND_ROBIN
from labkit.results.store import Run

_ROW_HEIGHT_IN = 0.26
_CONDITIONS = {"alike": (BLUE, "replicas alike"), "slowed": (VERMILLION, "one slowed"), "behind": (GREEN, "one behind")}


def plot_steady_state_throughput(run: Run, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot each route's requests/s relative to round-robin in normal operation, per workload, with 95 % CIs."""
    frame = cost_per_route(run)
    if frame["route"].eq(ROUND_ROBIN).all():
        return make_message_figure(f"No other route was measured to compare with {ROUND_ROBIN}.", figsize)
    plain_names = list(map(remove_condition_suffix, frame["workload"], frame["condition"], strict=False))
    frame = frame.assign(load=plain_names)[frame["route"] != ROUND_ROBIN]
    loads, routes = list(dict.fromkeys(frame["load"])), list(dict.fromkeys(frame["route"]))
    with new_figure(_ROW_HEIGHT_IN * 1.6 * len(routes) + 1.2, figsize) as sheet:
        axes = sheet.subplots(1, len(loads), sharey=True, squeeze=False)[0]
        for ax, load in zip(axes, loads, strict=True):
            _plot_workload(ax, frame[frame["load"] == load], routes)
            ax.set_title(load)
        axes[0].set_yticks(range(len(routes)), routes)
        axes[0].invert_yaxis()
        sheet.supxlabel(f"requests/s, × {ROUND_ROBIN}", fontsize=scale_font(10))
        handles = axes[0].get_legend_handles_labels()
        sheet.legend(*handles, loc="outside upper center", ncols=len(_CONDITIONS))
    sheet.alt = f"Requests per second of {', '.join(routes)} as a multiple of {ROUND_ROBIN}, for {' and '.join(loads)}"
    return sheet


def plot_cpu_against_disruption(run: Run, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot each route's CPU per request against its seconds of disruption. The best routes are at the lower left."""
    frame = tabulate_cpu_and_disruption_per_route(run).dropna().sort_values("bad_s", kind="stable", ignore_index=True)
    with new_figure(3.6, figsize) as sheet:
        ax = sheet.subplots()
        if frame.empty:
            draw_message(ax, "No failure was injected, or the CPU per request is unknown.")
            return sheet
        ax.plot(frame["cpu_us"], frame["bad_s"], "o", color=theme.blue, markersize=7)
        _label_points(ax, frame)
        ax.set_xlabel("CPU per request in normal operation, µs")
        ax.set_ylabel("seconds with failed or hanging\nreads, mean per kind, summed")
    sheet.alt = "CPU per request in normal operation, and seconds of disruption during failures: " + "; ".join(
        f"{row.route} {format_number(row.cpu_us)} µs, {format_number(row.bad_s)} s" for row in iter_rows(frame)
    )
    return sheet


def _label_points(ax: Axes, frame: pd.DataFrame) -> None:
    """Label the points from bottom to top in a column on the right, with a leader line to each point."""
    left, right = float(frame["cpu_us"].min()), float(frame["cpu_us"].max())
    width = max(right - left, 1.0)
    top = max(float(frame["bad_s"].max()), 0.1) * 1.12
    ax.set_xlim(left - 0.08 * width, right + 0.95 * width)
    ax.set_xticks([tick for tick in ax.get_xticks() if left - 0.08 * width <= tick <= right + 0.1 * width])
    ax.set_ylim(-0.06 * top, top)
    step, label_ys = top / 11.5, list[float]()
    for row in iter_rows(frame):
        label_ys.append(max(row.bad_s, label_ys[-1] + step) if label_ys else row.bad_s)
    overflow = max(0.0, label_ys[-1] - (top - step / 2))
    for i in range(len(label_ys) - 1, -1, -1):  # Push labels down from the top until all fit.
        label_ys[i] = min(label_ys[i], label_ys[i + 1] - step if i + 1 < len(label_ys) else label_ys[i] - overflow)
    for label_y, row in zip(label_ys, iter_rows(frame), strict=True):
        label_x = right + 0.2 * width
        ax.plot([row.cpu_us, label_x], [row.bad_s, label_y], "-", color=theme.grey, linewidth=0.6, zorder=0)
        ax.text(label_x, label_y, f" {row.route}", va="center", fontsize=scale_font())


def plot_failure_timeline(run: Run, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot when requests failed or hung, in 0.1 s bins, with a panel per kind of failure and a row per route."""
    frame = compute_disruption_timeline(run)
    kinds = list(dict.fromkeys(frame["trouble"]))
    lanes = {
        str(kind): list(dict.fromkeys(rows["route"]))
        for kind, rows in frame.groupby("trouble", sort=False)
        if rows["bad"].any()
    }
    heights = [0.2 * len(routes) + 0.45 for routes in lanes.values()] or [1.0]
    with new_figure(sum(heights) + 0.6, figsize) as sheet:
        axes = sheet.subplots(len(heights), 1, sharex=True, squeeze=False, height_ratios=heights)[:, 0]
        if not lanes:
            draw_message(axes[0], "No request failed or hung." if kinds else "No failure was injected.")
            return sheet
        for ax, (kind, routes) in zip(axes, lanes.items(), strict=True):
            rows = frame[frame["trouble"] == kind]
            table = rows.pivot_table(index="route", columns="second", values="bad").reindex(routes)
            edges = [*table.columns, float(table.columns[-1]) + 0.1]
            mesh = ax.pcolormesh(edges, np.arange(len(routes) + 1), table, cmap="OrRd", vmin=0, vmax=1)
            ax.axvline(0, color=BLACK, linewidth=0.8)
            ax.set_yticks(np.arange(len(routes)) + 0.5, routes)
            ax.invert_yaxis()
            ax.grid(visible=False)
            ax.set_title(format_failure_title(kind), loc="left")
        unaffected = "; ".join(format_failure_title(kind) for kind in kinds if kind not in lanes)
        note = "\n" + wrap_text(f"none failed or hung: {unaffected}", 70) if unaffected else ""
        axes[-1].set_xlabel(f"seconds since the failure began{note}")
        sheet.colorbar(mesh, ax=list(axes), location="top", aspect=40, label="share of requests that failed or hung")
    sheet.alt = "When requests failed or hung: " + "; ".join(
        f"{format_failure_title(kind)}, on {', '.join(routes)}" for kind, routes in lanes.items()
    )
    return sheet


def _plot_workload(ax: Axes, rows: pd.DataFrame, routes: list[str]) -> None:
    conditions = [name for name in _CONDITIONS if name in set(rows["condition"])]
    for index, name in enumerate(conditions):
        colour, label = adapt_colour(_CONDITIONS[name][0]), _CONDITIONS[name][1]
        points = list(iter_rows(rows[rows["condition"] == name]))
        lanes = [routes.index(row.route) + 0.24 * (index - (len(conditions) - 1) / 2) for row in points]
        ax.plot([1 + row.relative for row in points], lanes, "o", color=colour, markersize=4, label=label)
        for lane, row in zip(lanes, points, strict=True):
            if not np.isnan(row.relative_low):
                ax.plot([1 + row.relative_low, 1 + row.relative_high], [lane, lane], "-", color=colour, linewidth=1.3)
    ax.axvline(1, color=theme.black, linewidth=0.8)
    for lane in range(1, len(routes)):
        ax.axhline(lane - 0.5, color=theme.grey, linewidth=0.3)
    ax.grid(visible=False, axis="y")
