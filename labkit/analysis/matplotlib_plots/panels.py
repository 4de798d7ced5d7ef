"""The predefined panels for `labkit.plots.beside`: throughput, latency, resource usage and replication lag."""

from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.ticker import PercentFormatter

from labkit._internal.number_formatting import format_number
from labkit.analysis.frames import metric_series
from labkit.analysis.matplotlib_plots.legends import set_default_label
from labkit.analysis.matplotlib_plots.overlay import extend_view, separate_colours
from labkit.analysis.matplotlib_plots.panel_grid import LINE_NUMBER, Panel
from labkit.analysis.matplotlib_plots.style import (
    DASHES,
    PLAIN_FORMATTER,
    adapt_colour,
    arm_colour,
    darken_for_text,
    make_count_tick_formatter,
    node_style,
    set_log_axis,
)
from labkit.analysis.metric_definitions import METRICS_BY_KEY, MetricDefinition

_MAX_MARKED_POINTS = 400
"""A line with more points is drawn without markers, which would overlap and make the SVG much larger."""


def _draw_line(line: metric_series.Line, ax: Axes, **style: Any) -> Line2D:
    """Draw one line with a gap between rounds, because the other arms were measured in between."""
    order = np.argsort(line.rounds, kind="stable")
    ends = np.flatnonzero(np.diff(line.rounds[order])) + 1
    x, y = (np.insert(values[order], ends, np.nan) for values in (line.x, line.y))
    is_sparse = len(line.x) == len(ends) + 1
    marker = "." if len(line.x) <= _MAX_MARKED_POINTS else ""
    return ax.plot(x, y, marker=marker, markersize=8 if is_sparse else 3, **style)[0]


def _finish_axes(frame: pd.DataFrame, ax: Axes, label: str) -> Axes:
    """Label the axes, start them at zero, and draw a faint line between rounds."""
    span = frame.groupby("round", sort=False)["second"].agg(["min", "max"]).sort_values("min")
    for end, begin in zip(span["max"].iloc[:-1], span["min"].iloc[1:], strict=True):
        ax.axvline((end + begin) / 2, color=adapt_colour("#c4c4c4"), linewidth=0.7, zorder=0.5)
    set_default_label(ax.xaxis, "measured time, s")
    set_default_label(ax.yaxis, label)
    # The panels share their axes but are drawn one at a time, so the limits must cover the earlier panels' data too.
    for axis, margin in (("x", 1.02), ("y", 1.08)):
        siblings = getattr(ax, f"get_shared_{axis}_axes")().get_siblings(ax)
        ends = [end for other in siblings for end in getattr(other.dataLim, f"interval{axis}") if np.isfinite(end)]
        if getattr(ax, f"get_{axis}scale")() != "log":
            getattr(ax, f"set_{axis}lim")(margin * min([0, *ends]), margin * (max([0, *ends]) or 1), auto=None)
    return ax


def _draw_metric(metric: MetricDefinition, frame: pd.DataFrame, ax: Axes) -> Axes:
    """Draw the lines of a metric. `frame`: the `per_second` or `resources` rows of one workload and arm."""
    lines = metric_series.choose_lines(frame, metric)
    line_numbers = dict(zip(frame["node"], frame[LINE_NUMBER], strict=True)) if LINE_NUMBER in frame else {}
    added = []
    for index, name in enumerate(metric_series.sort_lines(lines, metric)):
        if metric.frame == "resources":
            style = node_style(name if metric.is_per_node else f"pg{index + 1}", line_numbers.get(name))
        else:
            style = {"color": arm_colour(frame["arm"].iloc[0]), "linestyle": DASHES[index]}
        added.append(_draw_line(lines[name], ax, label=name or None, **style))
    separate_colours([ax], added)
    if metric.name == "throughput":
        ax.yaxis.set_major_formatter(make_count_tick_formatter())
    label = metric.unit or "connections"
    if metric.frame == "per_second" and metric.name != "throughput":
        label = f"{metric.label or metric.name}, {metric.unit}"
    if metric.min_axis_top:
        ax.update_datalim([(0, metric.min_axis_top)], updatex=False)
    return _finish_axes(frame, ax, label)


def draw_pool_connections(frame: pd.DataFrame, ax: Axes) -> Axes:
    """Draw a service's connections in use, and its open connections as a dotted line. `frame`: `resources` rows."""
    _draw_metric(METRICS_BY_KEY["pool_in_use"], frame, ax)
    for node, line in sorted(metric_series.choose_lines(frame, METRICS_BY_KEY["pool_size"]).items()):
        ax.plot(line.x, line.y, color=node_style(node)["color"], linewidth=1, linestyle=":")
    return _finish_axes(frame, ax, "connections")


def draw_ecdf(frame: pd.DataFrame, ax: Axes) -> Axes:
    """Draw the cumulative distribution of latency. `frame`: the `ecdf` rows of one workload and arm."""
    colour = arm_colour(frame["arm"].iloc[0])
    frame = frame[frame["share"] >= metric_series.MIN_ECDF_SHARE]
    curve = ax.plot(frame["latency_ms"], frame["share"], color=colour)
    marks = [float(frame.loc[np.isclose(frame["share"], q), "latency_ms"].iloc[0]) for q in (0.5, 0.99)]
    separate_colours([ax], curve + ax.plot(marks, [0.5, 0.99], "o", color=colour, markersize=5))
    # The percentiles go in the title: in a narrow panel a label could cover the curve.
    percentile_labels = "\n".join(f"p{q} {format_number(value)} ms" for q, value in zip((50, 99), marks, strict=True))
    ax.set_title(f"{ax.get_title()}\n{percentile_labels}".strip(), color=darken_for_text(colour))
    data_limits = [other.dataLim for other in ax.get_shared_x_axes().get_siblings(ax) if other.has_data()]
    decades = np.log10(max(limits.x1 for limits in data_limits) / min(limits.x0 for limits in data_limits))
    spec = ax.get_subplotspec()
    narrow = spec is not None and spec.get_gridspec().ncols > 2
    set_log_axis(ax, "x", PLAIN_FORMATTER, (1,) if decades >= (1 if narrow else 2) else (1, 2, 5))
    set_default_label(ax.xaxis, "latency, ms (log)" if narrow else "latency, ms (logarithmic)")
    set_default_label(ax.yaxis, "share of requests")
    ax.yaxis.set_major_formatter(PercentFormatter(1))
    extend_view(ax, "y", 0, 1.03)
    return ax


def _define_panel(key: str, title: str = "", **changes: Any) -> Panel:
    """Return the panel of a declared metric. `changes` replaces fields of its definition."""
    metric = replace(METRICS_BY_KEY[key], **changes)
    title = title or (metric.title if metric.title.startswith("CPU") else metric.title[0].lower() + metric.title[1:])
    if metric.frame == "resources":
        return Panel(title, partial(_draw_metric, metric), metric.columns, metric.nodes)
    return Panel(title, partial(_draw_metric, metric))


THROUGHPUT = _define_panel("throughput")
ERRORS = _define_panel("errors")
LATENCY = _define_panel("latency")
ACQUIRE = _define_panel("acquire_time")
SERVICE = _define_panel("service_time")
ECDF = Panel("distribution of latency", draw_ecdf)
CONNECTIONS = _define_panel("connections")
ACTIVE = _define_panel("active")
CPU = _define_panel("cpu")
CPU_OF_LIMIT = _define_panel("cpu_of_limit", "CPU of the servers, relative to their limit")
HOST_CPU = _define_panel("host_cpu")
THROTTLED = _define_panel("throttled")
LOAD = _define_panel("load_average", columns=("load1", "load5", "load15"), lines=("1 min", "5 min", "15 min"))
MEMORY = _define_panel("memory")
HOST_MEMORY = _define_panel("host_memory")
CACHED = _define_panel("cached")
HOST_CACHED = _define_panel("host_cached")
READ = _define_panel("data_read")
WRITTEN = _define_panel("data_written")
RECEIVED = _define_panel("received")
SENT = _define_panel("sent")
HOST_RECEIVED = _define_panel("host_received")
HOST_SENT = _define_panel("host_sent")
LAG_BYTES = _define_panel("lag")
LAG_S = _define_panel("lag_time")
ORIGINAL = {
    panel.title: panel
    for panel in (
        _define_panel("throughput", "Throughput"),
        _define_panel("errors", "Errors per minute", unit="per minute"),
        *(_define_panel("latency", f"Latency, {p}", columns=(f"{p}_ms",), lines=()) for p in ("p50", "p90", "p99")),
        Panel("Number of database connections", draw_pool_connections, ("pool_in_use", "pool_size"), "servers"),
        _define_panel("pool_acquire_time", "Connection acquire time"),
        _define_panel("cpu", "CPU usage"),
        _define_panel("memory", "Memory usage"),
        _define_panel("cached", "Cached memory", nodes=""),
        _define_panel("data_written", "Data written"),
        _define_panel("data_read", "Data read"),
        _define_panel("received", "Received traffic", nodes=""),
        _define_panel("sent", "Sent traffic", nodes=""),
    )
}
"""The fourteen charts of the homework report that labkit reproduces, with its titles and in its order.

Pass the `per_second` frame for the first five panels, and the `resources` frame for the others. The panel "Connection
acquire time" also needs the rows of `pool_wait_over_time`.
"""
