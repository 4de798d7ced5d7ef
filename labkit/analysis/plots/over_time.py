"""Metrics of runs over time, as one matplotlib figure: a row for each metric and a column for each run."""

from __future__ import annotations

import difflib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import matplotlib as mpl
import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from labkit._internal.number_formatting import MIB
from labkit.analysis import frames
from labkit.analysis.formatting import SMALL_FONT_PT, arm_label
from labkit.analysis.frames import disk_write_counter, node_roles, request_table
from labkit.analysis.frames.node_time_series import HOST_METRICS, NODE_METRICS
from labkit.analysis.frames.row_helpers import filter_rows, iter_rows
from labkit.analysis.plots.style import BLACK, GREY, FigureWithAltText, node_style, style_context, wrap_text
from labkit.errors import BadInput
from labkit.results.run_selection import RunReference, open_run
from labkit.results.store import Run


@dataclass(frozen=True)
class _PlottedMetric:
    """A metric that `side_by_side` can plot, and the DataFrame columns that it comes from.

    A per-node metric has one line per node, the sum of its columns. Any other metric has one line per column.
    """

    label: str
    columns: tuple[str, ...]
    divisor: float = 1.0
    lines: tuple[str, ...] = ()


_METRICS = {
    "throughput": _PlottedMetric("throughput\nrequests/s", ("requests_per_s",)),
    "errors": _PlottedMetric("errors\nrequests/s", ("errors_per_minute",), 60),
    "latency": _PlottedMetric("latency\nms", ("p50_ms", "p90_ms", "p99_ms"), lines=("p50", "p90", "p99")),
    "cpu": _PlottedMetric("CPU\n% of one core", ("cpu_percent",)),
    "memory": _PlottedMetric("memory\nMiB", ("memory_bytes",), MIB),
    "disk": _PlottedMetric("disk read + write\nMiB/s", ("read_bytes_per_s", "written_bytes_per_s"), MIB),
    "network": _PlottedMetric("network in + out\nMiB/s", ("received_bytes_per_s", "sent_bytes_per_s"), MIB),
    "load_average": _PlottedMetric("host load\ntasks", ("load1", "runnable"), lines=("1 min average", "runnable now")),
    "lag": _PlottedMetric("replay lag\nKiB of WAL", ("lag_bytes",), 1024),
    "lag_time": _PlottedMetric("replay lag\nms", ("lag_s",), 1e-3),
    "connections": _PlottedMetric("open\nconnections", ("connections",)),
}
_DEFAULT = ("throughput", "latency", "cpu", "memory", "disk", "load_average")
_DASHES = ("-", "--", ":")
_MARKERS, _MARKERS_PER_ROW = "osD^v", 15
_FAULT_COLOUR = "#b00020"
_MAX_LABELLED_FAULTS = 8


def side_by_side(
    runs: RunReference | Sequence[RunReference] | Mapping[Any, RunReference],
    metrics: str | Sequence[str] | None = None,
    *,
    ax: Axes | None = None,
    axes: Any = None,
    workload: str = "",
    arm: str = "",
) -> Figure:
    """Plot runs next to each other, a row for each metric with one y axis, and return the matplotlib Figure.

        labkit.plots.side_by_side({"primary only": before, "replicas": after}, ["throughput", "latency", "cpu"])

    Args:
        runs: a dict of titles and runs, a list of runs, or one run. Run names also work. A run of several workloads
            or arms gets a column for each.
        metrics: throughput, errors, latency, cpu, memory, disk, network, load_average, lag, lag_time, connections. By
            default throughput, latency, cpu, memory, disk and load_average.
        ax: the Axes to draw into, for one metric of one run.
        axes: the Axes to draw into, one per metric and column, row by row, as `plt.subplots` returns them.
        workload: show only this workload.
        arm: show only this arm.

    Each node has one colour. Faults and other operations are vertical lines. A metric that was not measured is replaced
    by the reason. Raises BadInput, listing all invalid arguments.
    """
    names = list(_DEFAULT if metrics is None else [metrics] if isinstance(metrics, str) else metrics)
    columns = _select_columns(runs, workload, arm)
    given_axes = None if ax is None and axes is None else np.array(ax if axes is None else axes, dtype=object)
    _check_arguments(names, columns, given_axes)
    grid = _create_axes_grid(len(names), len(columns)) if given_axes is None else given_axes.reshape(len(names), -1)
    with style_context():
        for number, (name, row) in enumerate(zip(names, grid, strict=True)):
            _draw_row(_METRICS[name], columns, row, is_first=number == 0)
        for cell, column in zip(grid[0], columns, strict=True):
            cell.set_title(wrap_text(column.title, 32), fontweight="bold", parse_math=False)
        for cell in grid[-1]:
            cell.set_xlabel("seconds")
    figure: Figure = grid[0, 0].figure.figure
    if isinstance(figure, FigureWithAltText):
        figure.alt = f"{', '.join(names)} over time: {'; '.join(column.title for column in columns)}"
    return figure


@dataclass(frozen=True)
class _FigureColumn:
    """One column of the figure, which shows one workload on one arm of a run."""

    title: str
    run: Run
    requests: pd.DataFrame
    selection: Mapping[str, Any]

    @cached_property
    def resources(self) -> pd.DataFrame:
        return filter_rows(frames.by_node(self.run), **self.selection)

    @cached_property
    def faults(self) -> pd.DataFrame:
        return filter_rows(frames.faults(self.run), **self.selection)


def _select_columns(
    runs: RunReference | Sequence[RunReference] | Mapping[Any, RunReference], workload: str, arm: str
) -> list[_FigureColumn]:
    listed: Any = runs.values() if isinstance(runs, Mapping) else runs if isinstance(runs, list | tuple) else [runs]
    opened = [open_run(run) for run in listed]
    titles = [str(title) for title in runs] if isinstance(runs, Mapping) else [run.label for run in opened]
    columns = []
    for title, run in zip(titles, opened, strict=True):
        loads = dict(list(request_table.tabulate_per_second(run).groupby(["workload", "arm"], sort=False)))
        if not loads:
            raise BadInput(f"runs: {run.id} has no requests over time: {request_table.explain_missing_requests(run)}")
        selected_loads = [
            (name, arm_name)
            for name, arm_name in loads
            if workload in ("", name) and arm in ("", arm_name, arm_label(str(arm_name)))
        ]
        if not selected_loads:
            available = "; ".join(f"workload={name!r}, arm={arm_name!r}" for name, arm_name in loads)
            raise BadInput(f"runs: {run.id} has no such workload and arm; it has {available}")
        for name, arm_name in selected_loads:
            load_name = f"{name}, {arm_label(str(arm_name))}"
            heading = load_name if not title else title if len(selected_loads) == 1 else f"{title}: {load_name}"
            columns.append(_FigureColumn(heading, run, loads[name, arm_name], {"workload": name, "arm": arm_name}))
    return columns


def _check_arguments(names: Sequence[str], columns: Sequence[_FigureColumn], axes: Any) -> None:
    problems = (["metrics: the list is empty"] if not names else []) + (
        ["runs: no run was given"] if not columns else []
    )
    for name in (name for name in names if name not in _METRICS):
        suggestions = difflib.get_close_matches(str(name).lower(), _METRICS, n=1)
        hint = f"did you mean {suggestions[0]!r}?" if suggestions else f"there are: {', '.join(_METRICS)}"
        problems.append(f"metrics: {name!r} is not a metric; {hint}")
    needed = len(names), len(columns)
    if axes is not None and (axes.size != needed[0] * needed[1] or (axes.ndim == 2 and axes.shape != needed)):
        problems.append(f"axes: expected a row per metric and a column per run, as from `plt.subplots{needed}`")
    if problems:
        raise BadInput(problems, subject="arguments")


class _PyplotManagedFigure(FigureWithAltText):
    """A figure managed by pyplot. As the last value of a notebook cell it is displayed once, not twice."""

    def _repr_mimebundle_(self, **options: Any) -> tuple[dict[str, str], dict[str, dict[str, str]]]:
        if "inline" not in mpl.get_backend():
            return super()._repr_mimebundle_(**options)
        from matplotlib import pyplot

        pyplot.close(self)
        return {"text/plain": self.alt}, {}  # Jupyter's inline backend renders the image itself


def _create_axes_grid(rows: int, columns: int) -> Any:
    from matplotlib import pyplot  # Import late: pyplot selects a backend, which other figures do not need.

    size = (2.6 + max(3.0 * columns, 5.0), 0.8 + 1.6 * rows)
    # Create the figure outside `style_context`, which would undo the rcParams that the backend sets when it loads.
    figure = pyplot.figure(figsize=size, layout="constrained", FigureClass=_PyplotManagedFigure)
    with style_context():
        return figure.subplots(rows, columns, sharex="col", sharey="row", squeeze=False)


def _draw_row(metric: _PlottedMetric, columns: Sequence[_FigureColumn], row: Sequence[Axes], *, is_first: bool) -> None:
    legend: dict[str, Any] = {}
    top = 0.0
    for ax, column in zip(row, columns, strict=True):
        lines = _collect_metric_lines(metric, column)
        for name, (x, y, style) in lines.items():
            sparse_style = {"marker": style.get("marker", "o"), "markevery": 1} if np.isfinite(y).sum() < 3 else {}
            (legend[name],) = ax.plot(x, y / metric.divisor, label=name, **style | sparse_style)
            top = max(top, np.nanmax(y) / metric.divisor)
        if not lines:
            reason = wrap_text(_explain_missing_metric(metric, column), 40 if len(columns) > 1 else 64)
            ax.text(0.5, 0.5, reason, ha="center", va="center", color=GREY, size=SMALL_FONT_PT, transform=ax.transAxes)
        elif disk_write_counter.WRITE_RATE in metric.columns and disk_write_counter.may_overcount_disk_writes(
            column.run
        ):
            warning = wrap_text(disk_write_counter.OVERCOUNT_WARNING, 40 if len(columns) > 1 else 64)
            ax.text(0.02, 0.97, warning, va="top", color=_FAULT_COLOUR, size=SMALL_FONT_PT, transform=ax.transAxes)
        ax.set_xlim(0, column.requests["second"].iloc[-1] + column.requests["second"].iloc[0])
        _mark_faults(ax, column.faults, with_labels=is_first)
    for ax in row:
        ax.set_ylim(0, 1.1 * top or 1.0)
    row[0].set_ylabel(metric.label)
    if any(legend):
        is_per_node = metric.columns[0] in NODE_METRICS
        node_labels = node_roles.label_nodes(column.resources for column in columns) if is_per_node else {}
        labels = [node_labels.get(name, name) for name in legend]
        row[-1].legend(legend.values(), labels, loc="center left", bbox_to_anchor=(1, 0.5))


def _collect_metric_lines(metric: _PlottedMetric, column: _FigureColumn) -> dict[str, tuple[Any, Any, dict[str, Any]]]:
    """Return line name -> (x values, y values, matplotlib style), omitting lines without data."""
    lines = {}
    if metric.columns[0] in NODE_METRICS:
        nodes = column.resources.groupby("node", sort=False)
        for index, (node, rows) in enumerate(nodes):
            # Put each node's markers at different x values, so that nodes with equal values all stay visible.
            step = max(1, len(rows) // _MARKERS_PER_ROW)
            marks = {"marker": _MARKERS[index % len(_MARKERS)], "markevery": (index * step, nodes.ngroups * step)}
            style = node_style(str(node)) | marks | {"markersize": 5, "clip_on": False}
            lines[str(node)] = rows["second"], rows[list(metric.columns)].sum(axis=1, min_count=1), style
    else:
        rows = column.resources.drop_duplicates("second") if metric.columns[0] in HOST_METRICS else column.requests
        for name, line, dashes in zip(metric.columns, metric.lines or [""], _DASHES, strict=False):
            lines[line] = rows["second"], rows[name], {"color": BLACK, "linestyle": dashes}
    return {name: (x.to_numpy(), y.to_numpy(float), style) for name, (x, y, style) in lines.items() if y.notna().any()}


def _explain_missing_metric(metric: _PlottedMetric, column: _FigureColumn) -> str:
    if metric.columns[0] in column.requests:
        return "no request succeeded" if metric.lines else "not recorded"
    if column.resources.empty:
        return f"not measured: this run of {column.run.experiment} has no samples of its nodes"
    missing = frames.not_measured(column.run)
    reasons = missing.loc[missing["metric"].isin(metric.columns), "reason"]
    fallback = "no replica was streaming" if metric.columns[0].startswith("lag") else "the metric was not sampled"
    return f"not measured: {next(iter(reasons), fallback)}"


def _mark_faults(ax: Axes, faults: pd.DataFrame, *, with_labels: bool) -> None:
    for fault in iter_rows(faults):
        ax.axvline(fault.second, color=_FAULT_COLOUR, linewidth=1, linestyle="--", gid="fault")
    if not with_labels or len(faults) > _MAX_LABELLED_FAULTS:
        return
    # Faults that are close in time share one label, because separate labels would overlap.
    groups = (faults["second"].diff() > ax.get_xlim()[1] / 25).cumsum()
    for _, group in faults.groupby(groups):
        ax.annotate(
            "\n".join(wrap_text(description, 18) for description in group["what"]),
            (group["second"].iloc[0], 0.97),
            (-2, 0),
            xycoords=("data", "axes fraction"),
            textcoords="offset points",
            rotation=90,
            ha="right",
            va="top",
            size=SMALL_FONT_PT,
            color=_FAULT_COLOUR,
            in_layout=False,
            bbox={"facecolor": "white", "edgecolor": "none", "alpha": 0.8, "pad": 0.5},
        )
