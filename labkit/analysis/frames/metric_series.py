"""The lines of a metric over time. This module selects them; the HTML and matplotlib renderers only draw them."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import pandas as pd

from labkit.analysis.frames import node_time_series
from labkit.analysis.metric_definitions import MetricDefinition
from labkit.results.checkers.host_cpu import NON_SERVERS
from labkit.results.store import Run

MIN_ECDF_SHARE = 0.002
"""Plots omit the fastest 0.2 % of requests, which would stretch the log axis and compress the rest of the curve."""
_PG_STAT_IO_WARNINGS = {
    "read_bytes_per_s": "From pg_stat_io; reads include page cache hits",
    "written_bytes_per_s": "From pg_stat_io, which can report writes late",
}
_POINT_KEYS = ("workload", "arm", "run", "round", "second", "latency_ms")


class Line(NamedTuple):
    """The points of one line, ordered by x. `y` is in the metric's unit, and NaN where there is no value."""

    x: node_time_series.Float64Array
    y: node_time_series.Float64Array


def read_rows(run: Run, metric: MetricDefinition, *, binned: bool = False) -> pd.DataFrame:
    """Return a run's rows for `choose_lines`: one per sample, or with `binned` one per row of `run.resources()`."""
    keys = ["workload", "arm", "round", "second"]
    if metric.frame == "per_second":  # A failover trial has no columns for the wait and service times.
        return node_time_series.per_second(run).reindex(columns=[*keys, *metric.columns])
    if binned:
        wide = node_time_series.bin_samples(run).reindex(columns=[*keys, "node", *metric.columns])
        return wide.melt([*keys, "node"], var_name="metric")
    return select_sample_rows(node_time_series.read_samples(run), metric.columns, metric.nodes)


def choose_lines(frame: pd.DataFrame, metric: MetricDefinition, hidden: Collection[str] = ()) -> dict[str, Line]:
    """Return the lines of one plot by name, given its rows of the frame that `metric.frame` names.

    There is a line for each node that is not `hidden`, or for each of `metric.lines`, or one with an empty name.
    """
    return split_into_lines(select_series(frame, metric), metric, hidden)


def split_into_lines(rows: pd.DataFrame, metric: MetricDefinition, hidden: Collection[str] = ()) -> dict[str, Line]:
    """Split one plot's rows from `select_series` into lines, keyed by each line's name."""
    x = rows["latency_ms" if metric.frame == "ecdf" else "second"].to_numpy(float)
    names, order = rows["line"].to_numpy(), np.argsort(x, kind="stable")
    points = np.array([x, rows["value"]])[:, order]
    shown = [name for name in dict.fromkeys(names) if not (metric.is_per_node and name in hidden)]
    return {name: Line(*points[:, names[order] == name]) for name in shown}


def select_series(frame: pd.DataFrame, metric: MetricDefinition) -> pd.DataFrame:
    """Return the points of all lines of a metric, with the columns line and value, and the keys that `frame` has."""
    keys = [key for key in _POINT_KEYS if key in frame]
    line_by_column = dict(zip(metric.columns, metric.lines or [""] * len(metric.columns), strict=True))
    if metric.frame == "resources":
        rows = select_sample_rows(frame, metric.columns, metric.nodes)
        rows = rows.assign(line=rows["node"] if metric.is_per_node else rows["metric"].map(line_by_column))
        if metric.is_per_node and len(metric.columns) > 1:
            # Add up the metric's columns, such as all connection states. Values from one sample share their timestamp.
            rows = rows.groupby([*keys, "line"], sort=False, as_index=False)[["value"]].sum(min_count=1)
    else:
        rows = frame[frame["share"] >= MIN_ECDF_SHARE] if metric.frame == "ecdf" else frame
        curves = ["conditions"] if "conditions" in rows else []  # of `compare.tabulate_latency_ecdfs`
        rows = rows.melt([*keys, *curves], list(metric.columns), var_name="line")
        rows["line"] = rows["conditions"] if curves else rows["line"].map(line_by_column)
    return rows[[*keys, "line"]].assign(value=rows["value"].astype(float) / metric.divisor)


def select_sample_rows(frame: pd.DataFrame, metrics: Sequence[str], nodes: str) -> pd.DataFrame:
    """Return the rows of `resources` or `not_measured` for `metrics`. `nodes` is "servers" or "host"."""
    is_wanted_node = (frame["node"] == "host") == (nodes == "host")
    return frame[frame["metric"].isin(metrics) & is_wanted_node]


def sort_lines(names: Iterable[str], metric: MetricDefinition) -> list[str]:
    """Return the distinct line names in the order of every legend: as declared, or servers before other processes."""
    if metric.lines:
        return sorted(set(names), key=metric.lines.index)
    return sorted(set(names), key=lambda name: (name in NON_SERVERS, len(name), name))


def group_nodes_by_reason(missing: pd.DataFrame, drawn: Collection[str] = ()) -> dict[str, list[str]]:
    """Group the nodes in rows of `not_measured` by the reason. Leave out the nodes that are `drawn`."""
    absent = missing[~missing["node"].isin(list(drawn))]
    return {str(reason): list(rows["node"].unique()) for reason, rows in absent.groupby("reason", sort=False)}


def describe_missing_nodes(nodes_by_reason: Mapping[str, Sequence[str]]) -> str:
    """Describe which nodes have no line, and why; empty if all have one."""
    return "; ".join(f"{', '.join(nodes)} not measured ({reason})" for reason, nodes in nodes_by_reason.items())


def _has_suspended_servers(run: Run) -> bool:
    """Return whether embedded servers had a CPU quota. It stops them with SIGSTOP, which is no wait for a core."""
    metrics = set(node_time_series.read_samples(run)["metric"].unique())
    return run.record.provider == "embedded" and {"cpu_limit_cores", "node_load"} <= metrics


def has_estimated_memory(run: Run) -> bool:
    """Return whether the servers' memory was estimated from resident set sizes, as on macOS."""
    if run.record.memory_is_estimated is None:  # Before 0.10.0, only a system without /proc used pg_stat_io.
        return run.record.disk_write_source == "pg_stat_io"
    return run.record.memory_is_estimated


def warn_about_metric(runs: Collection[Run], metric: MetricDefinition) -> str:
    """Return a warning about the metric's accuracy in these runs; empty if there is none."""
    if "node_load" in metric.columns and any(map(_has_suspended_servers, runs)):
        return "Time in which the CPU quota suspended a server is not counted"
    if "memory_bytes" in metric.columns and any(map(has_estimated_memory, runs)):
        return "A rough estimate from psutil's resident set sizes"
    if any(run.record.disk_write_source == "pg_stat_io" for run in runs):
        return next((warning for column, warning in _PG_STAT_IO_WARNINGS.items() if column in metric.columns), "")
    return ""
