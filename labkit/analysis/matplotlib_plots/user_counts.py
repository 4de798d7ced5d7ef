"""Throughput, errors and latency of load tests against their number of users."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import StrMethodFormatter

from labkit.analysis.formatting import arm_label
from labkit.analysis.frames.request_stats import NOT_SENT
from labkit.analysis.matplotlib_plots.over_time import create_pyplot_figure
from labkit.analysis.matplotlib_plots.overlay import add_literal_legend
from labkit.analysis.matplotlib_plots.style import (
    FigureSize,
    choose_figure_size,
    node_style,
    set_log_axis,
    style_context,
    theme,
    wrap_text,
)
from labkit.errors import BadInput
from labkit.results.run_selection import RunReference, open_run

_PANELS = {
    "requests_per_s": "throughput, requests/s",
    "error_percent": "errors, % of the requests",
    "p50_ms": "p50 latency, ms",
    "p99_ms": "p99 latency, ms",
}
_MAX_LINEAR_RATIO = 30  # Values that differ by a larger factor get a logarithmic axis.
_MIN_TICK_GAP = 1 / 8  # as a fraction of the x axis


def by_users(
    runs: RunReference | Sequence[RunReference] | Mapping[Any, RunReference | Sequence[RunReference]],
    *,
    request: str = "",
    label: str | None = None,
    figsize: FigureSize = None,
) -> Figure:
    """Plot throughput, errors, p50 and p99 against the number of users, and return the matplotlib Figure.

        labkit.plots.by_users({"no index": before, "index": after})  # lists of runs with different `vus`

    Args:
        runs: a dict of titles and lists of runs, one list of runs, or a concurrency sweep. Run names also work.
        request: show only this HTTP request or workload. By default, each has its own line, as has each arm.
        label: plain text that names the lines in the legend.
        figsize: the figure's width and height in inches.

    Each point is a row of `run.table()`. Errors have a panel only if there were any. A point with failed requests is
    circled, because its latency omits all of them but the timeouts.
    Raises BadInput if a run has no number of users, as with `rate=`.
    """
    groups: Mapping[Any, Any] = runs if isinstance(runs, Mapping) else {"": runs}
    if not groups:
        raise BadInput("runs: no run was given")
    if label is not None:
        groups = {f"{label}: {title}" if title != "" else label: group for title, group in groups.items()}
    points = pd.concat([_read_points(str(title), group, request) for title, group in groups.items()])
    figure, legend = create_pyplot_figure(choose_figure_size(figsize, 8.0, 5.6)), dict[str, Any]()
    with style_context():
        top = ["requests_per_s", "error_percent" if points["errors"].any() else "requests_per_s"]
        mosaic: Any = [top, ["p50_ms", "p99_ms"]]
        axes: dict[str, Any] = figure.subplot_mosaic(mosaic)
        for column, ax in axes.items():
            for index, (name, rows) in enumerate(points.groupby("line", sort=False)):
                style = node_style("", index) | {"marker": "osD^v"[index % 5], "markersize": 4}
                (legend[str(name)],) = ax.plot(rows["vus"], rows[column], label=name, clip_on=False, **style)
            if len(failed := points[points["errors"] > 0]):
                ring = {"facecolors": "none", "edgecolors": theme.fault_colour, "clip_on": False}
                legend["some requests failed"] = ax.scatter(failed["vus"], failed[column], 130, **ring)
            _scale_y_axis(ax, points[column], _PANELS[column])
            _scale_x_axis(ax, sorted(set(points["vus"])))
        entries = [(wrap_text(text, 26), artist) for text, artist in legend.items()]
        add_literal_legend(figure, entries, loc="outside upper center", ncols=3)
    subjects = "throughput, errors and latency" if "error_percent" in axes else "throughput and latency"
    figure.alt = f"{subjects} by number of users: {'; '.join(legend)}"
    return figure


def _read_points(title: str, runs: Any, request: str) -> pd.DataFrame:
    """Return the rows of the runs' `table()` in the order of `vus`, with the columns line and error_percent."""
    tables = []
    for run in map(open_run, runs if isinstance(runs, list | tuple) else [runs]):
        table = run.table()
        if table.empty or not {"errors", "requests", "p50_ms"} <= set(table) or not table["vus"].gt(0).all():
            raise BadInput(f"runs: {run.id} has no results for a number of users; use load tests with `vus=`")
        if request and request not in (names := list(table["workload"].unique())):
            raise BadInput(f"request: {run.id} has no request {request!r}; it has {', '.join(map(repr, names))}")
        # The requests that were not sent have a row of their own, and are a share of their whole load.
        of_load = table.groupby(["vus", "arm"], observed=True)["requests"].transform("sum")
        requests = table["requests"].where(table["workload"] != NOT_SENT, of_load)
        table = table.assign(error_percent=100 * table["errors"] / requests)
        # Requests that never got a connection have no name. Keep their row, or `request` would hide those errors.
        tables.append(table[table["workload"].isin([request, NOT_SENT])] if request else table)
    if not tables:
        raise BadInput(f"runs: no run was given for {title!r}" if title else "runs: no run was given")
    rows = pd.concat(tables, ignore_index=True).sort_values("vus", kind="stable")
    parts = [[title] * len(rows)] if title else []
    if not title or rows["workload"].nunique() > 1:
        parts.append(list(rows["workload"]))
    if rows["arm"].nunique() > 1:
        parts.append([arm_label(arm) for arm in rows["arm"]])
    lines = [", ".join(words) for words in zip(*parts, strict=True)]
    return rows.assign(line=lines)


def _scale_y_axis(ax: Axes, values: pd.Series[float], title: str) -> None:
    if values.max() > _MAX_LINEAR_RATIO * values.min() > 0:
        set_log_axis(ax, "y", StrMethodFormatter("{x:,g}"), (1, 3) if values.max() < 1e3 * values.min() else (1,))
        title += " (log scale)"
    else:
        ax.set_ylim(0, 1.1 * values.max() if values.max() > 0 else 1.0)
    ax.set_title(title if values.notna().any() else f"{title}: no values")


def _scale_x_axis(ax: Axes, users: Sequence[float]) -> None:
    """Make the axis logarithmic, with a tick at each measured number of users whose label has room."""
    ticks = [users[0]]
    for count in users:
        if count / ticks[-1] > (users[-1] / users[0]) ** _MIN_TICK_GAP:
            ticks.append(count)
    ax.set(xscale="log", xlabel="users (log scale)")
    ax.set_xticks(ticks, [f"{count:,.0f}" for count in ticks])
    ax.set_xticks([], minor=True)
