"""The predefined panels for `labkit.plots.beside`: throughput, latency, resource usage and replication lag."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.ticker import PercentFormatter

from labkit._internal.number_formatting import MIB, format_measurement
from labkit.analysis.plots.panel_grid import DrawFunction, Panel
from labkit.analysis.plots.style import (
    PLAIN_FORMATTER,
    arm_colour,
    darken_for_text,
    make_count_tick_formatter,
    node_style,
    set_log_axis,
)

_TIME_LABEL = "measured time, s"
_QUANTILES = {"p50_ms": ("p50", "-"), "p90_ms": ("p90", "--"), "p99_ms": ("p99", ":")}


_MAX_MARKED_POINTS = 400
"""A line with more points is drawn without markers, which would overlap and make the SVG much larger."""


def _draw_line(frame: Any, ax: Axes, column: str, label: str | None = None, **style: Any) -> None:
    """Draw one line with a gap between rounds, because the other arms were measured in between."""
    rounds, names = pd.factorize(frame["round"])
    order = np.argsort(rounds, kind="stable")
    ends = np.flatnonzero(np.diff(rounds[order])) + 1
    x, y = (np.insert(frame[name].to_numpy(float)[order], ends, np.nan) for name in ("second", column))
    is_sparse = len(frame) == len(names)
    marker = "." if len(frame) <= _MAX_MARKED_POINTS else ""
    ax.plot(x, y, marker=marker, markersize=8 if is_sparse else 3, label=label, **style)


def _finish_axes(frame: pd.DataFrame, ax: Axes, label: str) -> Axes:
    """Label the axes, start them at zero, and draw a faint line between rounds."""
    span = frame.groupby("round", sort=False)["second"].agg(["min", "max"]).sort_values("min")
    for end, begin in zip(span["max"].iloc[:-1], span["min"].iloc[1:], strict=True):
        ax.axvline((end + begin) / 2, color="#c4c4c4", linewidth=0.7, zorder=0.5)
    ax.set_xlabel(_TIME_LABEL)
    ax.set_ylabel(label)
    # The panels share their axes but are drawn one at a time, so the limits must cover the earlier panels' data too.
    ax.set_xlim(0, _largest_finite(other.dataLim.x1 for other in ax.get_shared_x_axes().get_siblings(ax)) * 1.02)
    ax.set_ylim(0, _largest_finite(other.dataLim.y1 for other in ax.get_shared_y_axes().get_siblings(ax)) * 1.08)
    return ax


def _largest_finite(limits: Iterable[float]) -> float:
    """Return the largest finite axis limit. Fall back to 1 if the largest is zero or no limit is finite."""
    return max((limit for limit in limits if np.isfinite(limit)), default=0.0) or 1.0


def draw_throughput(frame: pd.DataFrame, ax: Axes) -> Axes:
    """Draw the successful responses per second. `frame`: the `per_second` rows of one workload and arm."""
    _draw_line(frame, ax, "requests_per_s", color=arm_colour(frame["arm"].iloc[0]))
    ax.yaxis.set_major_formatter(make_count_tick_formatter())
    return _finish_axes(frame, ax, "requests/s")


def _make_percentile_drawer(prefix: str, label: str) -> DrawFunction:
    def draw_panel(frame: pd.DataFrame, ax: Axes) -> Axes:
        for column, (name, dashes) in _QUANTILES.items():
            colour = arm_colour(frame["arm"].iloc[0])
            _draw_line(frame, ax, prefix + column, name, color=colour, linestyle=dashes)
        return _finish_axes(frame, ax, label)

    return draw_panel


def _make_column_drawer(column: str, label: str) -> DrawFunction:
    """Return a function that draws one column of the `per_second` rows of one workload and arm."""

    def draw_panel(frame: pd.DataFrame, ax: Axes) -> Axes:
        _draw_line(frame, ax, column, color=arm_colour(frame["arm"].iloc[0]))
        return _finish_axes(frame, ax, label)

    return draw_panel


draw_errors = _make_column_drawer("errors_per_minute", "errors/min")


def draw_pool_connections(frame: pd.DataFrame, ax: Axes) -> Axes:
    """Draw a service's connections in use, and its open connections as a dotted line. `frame`: `resources` rows."""
    _make_grouped_line_drawer("node", "connections")(frame[frame["metric"] == "pool_in_use"], ax)
    for node, samples in frame[frame["metric"] == "pool_size"].groupby("node"):
        ax.plot(samples["second"], samples["value"], color=node_style(str(node))["color"], linewidth=1, linestyle=":")
    return _finish_axes(frame, ax, "connections")


def draw_ecdf(frame: pd.DataFrame, ax: Axes) -> Axes:
    """Draw the cumulative distribution of latency. `frame`: the `ecdf` rows of one workload and arm."""
    colour = arm_colour(frame["arm"].iloc[0])
    # Omit the fastest 0.2 % of requests, which would stretch the log axis and compress the rest of the curve.
    frame = frame[frame["share"] >= 0.002]
    ax.plot(frame["latency_ms"], frame["share"], color=colour)
    marks = [float(frame.loc[np.isclose(frame["share"], q), "latency_ms"].iloc[0]) for q in (0.5, 0.99)]
    ax.plot(marks, [0.5, 0.99], "o", color=colour, markersize=5)
    # The percentiles go in the title: in a narrow panel a label could cover the curve.
    percentile_labels = "\n".join(
        f"p{q} {format_measurement(value)} ms" for q, value in zip((50, 99), marks, strict=True)
    )
    ax.set_title(f"{ax.get_title()}\n{percentile_labels}".strip(), color=darken_for_text(colour))
    data_limits = [other.dataLim for other in ax.get_shared_x_axes().get_siblings(ax) if other.has_data()]
    decades = np.log10(max(limits.x1 for limits in data_limits) / min(limits.x0 for limits in data_limits))
    spec = ax.get_subplotspec()
    narrow = spec is not None and spec.get_gridspec().ncols > 2
    set_log_axis(ax, "x", PLAIN_FORMATTER, (1,) if decades >= (1 if narrow else 2) else (1, 2, 5))
    ax.set_xlabel("latency, ms (log)" if narrow else "latency, ms (logarithmic)")
    ax.set_ylabel("share of requests")
    ax.yaxis.set_major_formatter(PercentFormatter(1))
    ax.set_ylim(0, 1.03)
    return ax


def _make_grouped_line_drawer(
    key: str, unit: str, *, scale: float = 1.0, format_label: Callable[[str], str] = str
) -> DrawFunction:
    """Return a function that draws a line per node or per metric. A node's line is the sum of its metrics."""

    def draw_panel(frame: pd.DataFrame, ax: Axes) -> Axes:
        # Add up each line's metrics, such as all connection states. Values from one sample share their timestamp.
        values = frame.groupby(["round", key, "second"], sort=False, as_index=False)["value"].sum()
        values["value"] /= scale
        for i, (name, line) in enumerate(sorted(values.groupby(key), key=lambda item: _legend_sort_key(str(item[0])))):
            style = node_style(str(name)) if key == "node" else node_style(f"pg{i + 1}")
            _draw_line(line, ax, "value", format_label(str(name)), **style)
        return _finish_axes(frame, ax, unit)

    return draw_panel


def _legend_sort_key(name: str) -> tuple[int, int, str]:
    return (name in ("host", "service", "generator", "lab", "kernel", "docker-proxy"), len(name), name)


_CONNECTION_STATES = tuple(f"connections_{state}" for state in ("active", "idle", "idle_in_transaction", "other"))


def _define_resource_panel(
    title: str, metric: str | tuple[str, ...], unit: str, nodes: str = "", scale: float = 1.0
) -> Panel:
    metrics = (metric,) if isinstance(metric, str) else metric
    return Panel(title, _make_grouped_line_drawer("node", unit, scale=scale), metrics, nodes)


THROUGHPUT = Panel("throughput", draw_throughput)
ERRORS = Panel("errors per minute", draw_errors)
LATENCY = Panel("latency", _make_percentile_drawer("", "latency, ms"))
ACQUIRE = Panel("waiting for a connection", _make_percentile_drawer("wait_", "wait, ms"))
SERVICE = Panel("latency without the wait for a connection", _make_percentile_drawer("service_", "service time, ms"))
ECDF = Panel("distribution of latency", draw_ecdf)
CONNECTIONS = _define_resource_panel("open connections", _CONNECTION_STATES, "connections", "servers")
ACTIVE = _define_resource_panel("connections running a query", "connections_active", "connections", "servers")
CPU = _define_resource_panel("CPU of servers, load generator and labkit", "cpu_percent", "% of one core", "servers")
CPU_OF_LIMIT = _define_resource_panel(
    "CPU of the servers, relative to their limit", "cpu_percent_of_limit", "% of limit", "servers"
)
HOST_CPU = _define_resource_panel("CPU of the host", "cpu_percent", "% of all cores", "host")
THROTTLED = _define_resource_panel("time throttled by a CPU limit", "throttled_percent", "% of time", "servers")
MEMORY = _define_resource_panel("memory", "memory_bytes", "MiB", "servers", MIB)
HOST_MEMORY = _define_resource_panel("memory in use on the host", "memory_used_bytes", "MiB", "host", MIB)
CACHED = _define_resource_panel("cached memory of the servers", "cached_bytes", "MiB", "servers", MIB)
HOST_CACHED = _define_resource_panel("cached memory of the host", "cached_bytes", "MiB", "host", MIB)
READ = _define_resource_panel("data read from storage", "read_bytes_per_s", "MiB/s", "servers", MIB)
WRITTEN = _define_resource_panel("data written to storage", "written_bytes_per_s", "MiB/s", "servers", MIB)
RECEIVED = _define_resource_panel("network received by the servers", "received_bytes_per_s", "MiB/s", "servers", MIB)
SENT = _define_resource_panel("network sent by the servers", "sent_bytes_per_s", "MiB/s", "servers", MIB)
HOST_RECEIVED = _define_resource_panel("network received by the host", "received_bytes_per_s", "MiB/s", "host", MIB)
HOST_SENT = _define_resource_panel("network sent by the host", "sent_bytes_per_s", "MiB/s", "host", MIB)
LAG_BYTES = _define_resource_panel("replication lag", "lag_bytes", "KiB of WAL", "servers", 1024)
LAG_S = _define_resource_panel("replication lag in time", "lag_s", "s", "servers")
ORIGINAL = {
    panel.title: panel
    for panel in (
        Panel("Throughput", draw_throughput),
        Panel("Errors per minute", draw_errors),
        *(
            Panel(f"Latency, {name}", _make_column_drawer(column, "latency, ms"))
            for column, (name, _) in _QUANTILES.items()
        ),
        Panel("Number of database connections", draw_pool_connections, ("pool_in_use", "pool_size"), "servers"),
        _define_resource_panel("Connection acquire time", "acquire_ms", "ms", "servers"),
        _define_resource_panel("CPU usage", "cpu_percent", "% of one core", "servers"),
        _define_resource_panel("Memory usage", "memory_bytes", "MiB", "servers", MIB),
        _define_resource_panel("Cached memory", "cached_bytes", "MiB", scale=MIB),
        _define_resource_panel("Data written", "written_bytes_per_s", "MiB/s", "servers", MIB),
        _define_resource_panel("Data read", "read_bytes_per_s", "MiB/s", "servers", MIB),
        _define_resource_panel("Received traffic", "received_bytes_per_s", "MiB/s", scale=MIB),
        _define_resource_panel("Sent traffic", "sent_bytes_per_s", "MiB/s", scale=MIB),
    )
}
"""The fourteen charts of the homework report that labkit reproduces, with its titles and in its order.

Pass the `per_second` frame for the first five panels, and the `resources` frame for the others. The panel "Connection
acquire time" also needs the rows of `pool_wait_over_time`.
"""
LOAD = Panel(
    "load average of the host",
    _make_grouped_line_drawer(
        "metric", "runnable tasks", format_label={"load1": "1 min", "load5": "5 min", "load15": "15 min"}.__getitem__
    ),
    ("load1", "load5", "load15"),
    "host",
)
