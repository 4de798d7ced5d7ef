"""Metrics of runs over time, as one matplotlib figure: a row for each metric and a column for each run."""

import difflib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, cast

import matplotlib as mpl
import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter

from labkit._internal.names import INLINE_SCRIPT_NAME, shorten_arm_name
from labkit.analysis import frames
from labkit.analysis.formatting import SMALL_FONT_PT, arm_label
from labkit.analysis.frames import (
    containers,
    metric_series,
    node_roles,
    node_time_series,
    query_samples,
    request_stats,
    request_table,
    solo_readings,
    wait_events,
)
from labkit.analysis.frames.block_timeline import tabulate_operations
from labkit.analysis.frames.compared_loads import open_titled_runs
from labkit.analysis.frames.measured_blocks import has_only_samples
from labkit.analysis.frames.resource_samples import list_nodes_with_overcounted_writes
from labkit.analysis.frames.row_helpers import filter_rows
from labkit.analysis.html_charts.fault_labels import MAX_LABELS, build_fault_marks, limit_labels
from labkit.analysis.html_charts.markup import COLOURS
from labkit.analysis.html_charts.over_time import downsample
from labkit.analysis.html_charts.wait_events import assign_event_tones
from labkit.analysis.html_charts.xy_plot import Annotation
from labkit.analysis.matplotlib_plots.legends import (
    DRAWN_TEXTS,
    LegendEntries,
    add_row_legend,
    label_y_axis,
    set_default_label,
)
from labkit.analysis.matplotlib_plots.overlay import extend_view, list_twins, read_colour
from labkit.analysis.matplotlib_plots.style import (
    DASHES,
    FAULT_COLOUR,
    GREY,
    LINE_STYLES,
    FigureSize,
    FigureWithAltText,
    adapt_colour,
    choose_figure_size,
    find_figure_size_problems,
    list_style_colours,
    node_style,
    scale_font,
    style_context,
    theme,
    wrap_text,
)
from labkit.analysis.metric_definitions import PLOT_METRICS, MetricDefinition
from labkit.errors import BadInput
from labkit.results.run_selection import RunReference
from labkit.results.store import Run

_COLUMN_METRICS = {
    "errors_per_minute": replace(PLOT_METRICS["errors"], unit="per minute", columns=("errors_per_minute",)),
    "load1": replace(PLOT_METRICS["load_average"], columns=("load1",), lines=PLOT_METRICS["load_average"].lines[:1]),
}
"""Single columns that can be plotted too. Unlike a metric's name, theirs may also name a query of `sample=`."""
_MARKERS, _MARKERS_PER_ROW = "osD^v", 15
_MARK_STYLES: dict[str, dict[str, Any]] = {
    "red": {"color": FAULT_COLOUR, "linestyle": "--", "zorder": 2.6},
    "grey": {"color": GREY, "linestyle": ":"},
}
_LABEL_PT, _LABEL_CHARS_PER_IN = 1.3 * SMALL_FONT_PT, 13
_MAX_LABEL_SHARE = 0.6  # of a plot's height


def side_by_side(
    runs: RunReference | Sequence[RunReference] | Mapping[Any, RunReference],
    metrics: str | Sequence[str] | None = None,
    *,
    ax: Axes | None = None,
    axes: Any = None,
    workload: str = "",
    arm: str = "",
    request: str = "",
    label: str | None = None,
    figsize: FigureSize = None,
) -> Figure:
    """Plot runs next to each other, a row for each metric with one y axis, and return the matplotlib Figure.

        labkit.plots.side_by_side({"primary only": before, "replicas": after}, ["throughput", "latency", "cpu"])

    Args:
        runs: a dict of titles and runs, a list of runs, or one run. Run names also work. A run of several workloads
            or arms gets a column for each.
        metrics: names such as node_load, errors, waits, network, lag and connections; docs/reports.md lists them all.
            By default throughput, latency, cpu, memory, disk and node_load, and errors if there are any. If no run
            measured node_load, the host's load_average replaces it.
            The name of a query of `sample=` also works, as do errors_per_minute, which counts requests by send time,
            and load1, the load average without the runnable tasks.
        ax: the Axes to draw into, for one metric of one run.
        axes: the Axes to draw into, one per metric and column, row by row, as `plt.subplots` returns them.
        workload: show only this workload.
        arm: show only this arm.
        request: show the throughput, errors and latency of only this HTTP request, label of a recording, or script of
            a mix. `workload` also accepts such a name. The other metrics cover the whole load. Requests that never got
            a connection have the name "(not sent)".
        label: plain text that names the lines in the legend.
        figsize: the figure's width and height in inches.

    Colours and fonts follow matplotlib's current style. A second plot into the same Axes gets other colours, and both
    stay in view and in the legend.

    Each node has one colour, as has each busy container of a Compose project. Faults and other operations are vertical
    lines. A metric that was not measured is replaced by the reason. Raises BadInput, listing all invalid arguments.
    """
    columns = _select_columns(runs, workload, arm, request)
    given_axes = _to_axes_array(ax, axes)
    if metrics is None:
        names = _choose_default_metrics(columns, has_fixed_rows=given_axes is not None)
    elif isinstance(metrics, str):
        names = [metrics]
    else:
        names = list(metrics)
    _check_arguments(names, columns, given_axes, figsize)
    label = "" if label is None else str(label)

    grid = _create_axes_grid(len(names), columns, figsize) if given_axes is None else given_axes.reshape(len(names), -1)
    earlier_artists = {artist for cell in grid[0] for artist in cell.get_children()}
    figure: Figure = grid[0, 0].figure.figure
    if figsize is not None:
        figure.set_size_inches(*figsize)

    has_frame = mpl.rcParams["legend.frameon"]
    with style_context(grid[0, 0]):
        for name, row in zip(names, grid.tolist(), strict=True):
            _draw_metric_with_legend(name, columns, row, label, has_frame=has_frame)
            for cell, column in zip(row, columns, strict=True):
                _extend_time_axis(cell, column)
                _draw_fault_lines(cell, column)
        _label_faults(grid[0], columns, earlier_artists, label)
        for cell, column in zip(grid[0], columns, strict=True):
            _set_column_title(cell, column)
        for cell in grid[-1]:
            set_default_label(cell.xaxis, "seconds")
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

    def read_rows(self, metric: MetricDefinition) -> pd.DataFrame:
        if metric.frame == "per_second":
            return self.requests.reindex(columns=sorted({"second", "failures_per_minute", *metric.columns}))
        rows = filter_rows(metric_series.read_rows(self.run, metric, binned=True), **self.selection)
        if metric.key == "disk" and list_nodes_with_overcounted_writes(self.run):  # The sum would have only the reads.
            return rows.iloc[:0]
        return rows

    @cached_property
    def faults(self) -> list[Annotation]:
        rows = filter_rows(tabulate_operations(self.run), **self.selection)
        return build_fault_marks(rows["second"], rows["what"], rows["verb"])


def _is_selected_arm(arm: str, selection: str) -> bool:
    """Return whether `selection` is empty, an arm's label, or its name with or without `round-robin`."""
    return selection in ("", arm_label(arm)) or shorten_arm_name(selection) == shorten_arm_name(arm)


def _select_columns(
    runs: RunReference | Sequence[RunReference] | Mapping[Any, RunReference], workload: str, arm: str, request: str
) -> list[_FigureColumn]:
    columns = []
    for title, run in open_titled_runs(runs):
        loads = dict(list(node_time_series.per_second(run).groupby(["workload", "arm"], sort=False)))
        if not loads:
            raise BadInput(f"runs: {run.id} has no requests over time: {request_table.explain_missing_requests(run)}")
        selected_loads, available = [], []
        for (name, arm_name), rows in loads.items():
            key = str(name), str(arm_name)
            # `table()` lists requests in its column `workload`, so that argument may name a request too.
            wanted = request or ("" if workload == name else workload)
            mixed = request_stats.list_request_names(run, *key) if wanted else []
            available.append(f"workload={name!r}, arm={arm_name!r}")
            if mixed:
                available[-1] += f", request={' or '.join(map(repr, mixed))}"
            if workload not in ("", name, wanted) or not _is_selected_arm(key[1], arm):
                continue
            if wanted in mixed:
                selected_loads.append((*key, wanted, request_stats.tabulate_request_per_second(run, *key, wanted)))
            elif wanted in ("", name):
                selected_loads.append((*key, wanted, rows))
        if not selected_loads:
            missing = f"request {request!r}" if request and not (workload or arm) else "such workload and arm"
            raise BadInput(f"runs: {run.id} has no {missing}; it has {'; '.join(available)}")
        for name, arm_name, wanted, rows in selected_loads:
            if title and len(selected_loads) == 1:
                heading = ": ".join(filter(None, [title, wanted]))
            else:
                heading = f"{_name_workload(title, wanted or name)}, {arm_label(arm_name)}"
            columns.append(_FigureColumn(heading, run, rows, {"workload": name, "arm": arm_name}))
    return columns


def _to_axes_array(ax: Axes | None, axes: Any) -> Any:
    """Return the Axes that the caller passed, as a NumPy array; None if the caller passed none."""
    if axes is not None:
        return np.array(axes, dtype=object)
    if ax is not None:
        return np.array(ax, dtype=object)
    return None


def _choose_default_metrics(columns: Sequence[_FigureColumn], *, has_fixed_rows: bool) -> list[str]:
    has_node_load = any(column.resources["node_load"].notna().any() for column in columns)
    names = ["throughput", "latency", "cpu", "memory", "disk", "node_load" if has_node_load else "load_average"]
    if not has_fixed_rows and any(column.requests["failures_per_minute"].any() for column in columns):
        names.insert(1, "errors")
    return names


def _name_workload(title: str, workload: str) -> str:
    """Join a run's title and its workload, unless the workload's name adds nothing."""
    if not title:
        return workload
    return title if title.startswith(workload) or workload == INLINE_SCRIPT_NAME else f"{title}: {workload}"


def _check_arguments(names: Sequence[str], columns: Sequence[_FigureColumn], axes: Any, figsize: FigureSize) -> None:
    problems = [] if names else ["metrics: the list is empty"]
    if not columns:
        problems.append("runs: no run was given")
    known = dict.fromkeys(PLOT_METRICS)
    if not all(name in known for name in names):
        known |= {name: None for column in columns for name in query_samples.read_query_samples(column.run)}
    for name in (name for name in names if name not in known and name not in _COLUMN_METRICS):
        suggestions = difflib.get_close_matches(str(name).lower(), known, n=1)
        hint = f"did you mean {suggestions[0]!r}?" if suggestions else f"there are: {', '.join(known)}"
        problems.append(f"metrics: {name!r} is not a metric; {hint}")
    needed = len(names), len(columns)
    if axes is not None and (axes.size != needed[0] * needed[1] or (axes.ndim == 2 and axes.shape != needed)):
        problems.append(f"axes: expected a row per metric and a column per run, as from `plt.subplots{needed}`")
    if problems := problems + find_figure_size_problems(figsize):
        raise BadInput(problems, subject="arguments")


class _PyplotManagedFigure(FigureWithAltText):
    """A figure managed by pyplot. As the last value of a notebook cell it is displayed once, not twice."""

    def _repr_mimebundle_(self, **options: Any) -> tuple[dict[str, str], dict[str, dict[str, str]]]:
        if "inline" not in mpl.get_backend():
            return super()._repr_mimebundle_(**options)
        from matplotlib import pyplot

        pyplot.close(self)
        return {"text/plain": self.alt}, {}  # Jupyter's inline backend renders the image itself


def create_pyplot_figure(size_in: tuple[float, float]) -> FigureWithAltText:
    """Create a figure. Call this outside `style_context`, which would undo the rcParams that a loading backend sets."""
    from matplotlib import pyplot  # Import late: pyplot selects a backend, which other figures do not need.

    figure = pyplot.figure(figsize=size_in, layout="constrained", FigureClass=_PyplotManagedFigure)
    return cast("FigureWithAltText", figure)


def _create_axes_grid(rows: int, columns: Sequence[_FigureColumn], figsize: FigureSize) -> Any:
    heights_in = [1.6] * rows
    heights_in[0] += max(len(limit_labels(column.faults)) for column in columns) * _LABEL_PT / 72
    figure = create_pyplot_figure(
        choose_figure_size(figsize, 2.6 + max(3.0 * len(columns), 5.0), 0.8 + sum(heights_in))
    )
    with style_context():
        return figure.subplots(rows, len(columns), sharex="col", sharey="row", squeeze=False, height_ratios=heights_in)


def _draw_metric_with_legend(
    name: str, columns: list[_FigureColumn], row: Sequence[Axes], label: str, *, has_frame: bool
) -> None:
    """Draw one row of the figure: a query of `sample=`, the stacked wait events, or the lines of any other metric."""
    metric = (PLOT_METRICS | _COLUMN_METRICS).get(name, PLOT_METRICS["errors"])
    legend_options = {}
    if _is_sampled_query(name, columns):
        entries = _draw_sampled_query(name, columns, row)
        legend_options["labelspacing"] = 0.2
    elif metric.frame == "waits":
        entries = _stack_wait_events(metric, columns, row, label)
        legend_options["labelspacing"] = 0.2
    else:
        entries = _draw_row(metric, columns, row, label)
    titles_and_ids = [(column.title, column.run.id) for column in columns]
    add_row_legend(row, titles_and_ids, entries, label, has_frame, **legend_options)


def _is_sampled_query(name: str, columns: Sequence[_FigureColumn]) -> bool:
    if name in PLOT_METRICS:
        return False
    return any(name in query_samples.read_query_samples(column.run) for column in columns)


def _extend_time_axis(ax: Axes, column: _FigureColumn) -> None:
    """Show the entire load and all its faults."""
    seconds = column.requests["second"]
    end_s = seconds.iloc[-1] + seconds.iloc[0]
    for mark in column.faults:  # Leave a margin after a kill that ends the load, or the edge would hide its line.
        end_s = max(end_s, 1.02 * (mark.x or 0.0))
    extend_view(ax, "x", 0, end_s)


def _draw_fault_lines(ax: Axes, column: _FigureColumn) -> None:
    for mark in column.faults:
        line = ax.axvline(mark.x or 0.0, linewidth=1.2, gid="fault", **_MARK_STYLES[mark.tone])
        line.set_color(adapt_colour(read_colour(line)))


def _set_column_title(ax: Axes, column: _FigureColumn) -> None:
    """Title the Axes after its run. Keep a title of the user's, and remove one that names only an earlier run."""
    title = wrap_text(column.title, 32)
    shown_title, earlier_title = ax.get_title(), DRAWN_TEXTS.get(ax.title)
    if not shown_title and earlier_title is None:
        DRAWN_TEXTS[ax.set_title(title, fontweight="bold", parse_math=False)] = title
    elif shown_title == earlier_title and shown_title != title:
        ax.set_title("")


def _draw_row(metric: MetricDefinition, columns: list[_FigureColumn], row: Sequence[Axes], label: str) -> LegendEntries:
    entries: LegendEntries = []
    top, headroom, line_chars = 0.0, 1.1, 40 if len(columns) > 1 else 64
    runs = [column.run for column in columns]
    numbers, hidden = containers.number_lines_of_runs(runs, len(LINE_STYLES)), containers.list_idle_containers(runs)
    node_labels = node_roles.label_nodes(column.resources for column in columns) if metric.is_per_node else {}
    colour = next(iter(list_style_colours()), theme.black)
    for ax, column in zip(row, columns, strict=True):
        lines = metric_series.choose_lines(column.read_rows(metric), metric, hidden)
        for index, (name, (x, y)) in enumerate(lines.items()):
            style: dict[str, Any] = {"color": colour, "linestyle": DASHES[index % len(DASHES)]}
            if metric.is_per_node:
                # Put each node's markers at different x values, so that nodes with equal values all stay visible.
                step, marker = max(1, len(x) // _MARKERS_PER_ROW), _MARKERS[numbers.get(name, index) % len(_MARKERS)]
                style = node_style(name, numbers.get(name))
                style.update(marker=marker, markevery=(index * step, len(lines) * step), markersize=5, clip_on=False)
            if np.isfinite(y).sum() < 3:
                style.update(marker=style.get("marker", "o"), markevery=1)
            if not np.isnan(y).all():
                text = metric.name if list_twins(ax) and not (name or label) else node_labels.get(name, name)
                entries.append((text, ax.plot(x, y, label=name, **style)[0]))
                top = max(top, np.nanmax(y))
        if all(np.isnan(line.y).all() for line in lines.values()):
            _show_reason(ax, label, _explain_missing_metric(metric, column), line_chars)
        elif _show_note(ax, metric, column.run, line_chars):
            headroom = 1.4  # keep the lines below the note
    for ax in row:
        extend_view(ax, "y", 0, headroom * max(top, metric.min_axis_top) or 1.0)
    label_y_axis(row[0], f"{metric.label or metric.name}\n{metric.unit}".strip())
    return entries


def _show_note(ax: Axes, metric: MetricDefinition, run: Run, line_chars: int) -> bool:
    """Show how the metric was read, and any warning about its accuracy. Return whether there was such a note."""
    warning = metric_series.warn_about_metric([run], metric)
    if note := "; ".join(filter(None, [solo_readings.describe_lines([run], metric), warning])):
        colour = theme.fault_colour if warning else theme.grey
        text = wrap_text(note, line_chars)
        ax.text(0.02, 0.97, text, va="top", color=colour, size=scale_font(), transform=ax.transAxes, parse_math=False)
    return bool(note)


def _stack_wait_events(
    metric: MetricDefinition, columns: list[_FigureColumn], row: Sequence[Axes], label: str
) -> LegendEntries:
    """Draw the active sessions of all nodes, stacked by wait event. An event has one colour in all columns."""
    profiles = [
        wait_events.build_wait_profiles(c.run).get((c.selection["workload"], c.selection["arm"])) for c in columns
    ]
    tones = assign_event_tones([profile for profile in profiles if profile])
    layers: dict[str, list[Any]] = {name: [] for name in reversed(tones)}
    colours = (
        dict(zip(COLOURS, (colour for colour, _ in LINE_STYLES), strict=False)) if list_style_colours() else COLOURS
    )
    style: dict[str, Any] = {"fill": True, "linewidth": 0, "alpha": 0.6 if any(ax.patches for ax in row) else None}
    top, line_chars = 0.0, 40 if len(columns) > 1 else 64
    for ax, column, profile in zip(row, columns, profiles, strict=True):
        if profile is None:
            _show_reason(ax, label, f"not measured: {wait_events.explain_missing_waits(column.run)}", line_chars)
        else:
            edges, base = [0.0, *(profile.widths_s.index + profile.widths_s / 2)], np.zeros(len(profile.sessions))
            for name, sessions in profile.select_layers(list(tones)).items():
                upper, colour = base + sessions.to_numpy(), adapt_colour(colours[tones[str(name)]])
                layers[str(name)].append(ax.stairs(upper, edges, baseline=base, color=colour, label=name, **style))
                base = upper
            top = max(top, np.nanmax(base) * (1.25 if profile.note else 1))  # Leave room for the note.
            if note := wrap_text(profile.note, line_chars):
                backdrop = {"facecolor": theme.white, "edgecolor": "none", "alpha": 0.8, "pad": 0.5}
                text = ax.text(0.02, 0.97, note, va="top", size=scale_font(), bbox=backdrop, transform=ax.transAxes)
                text.set_parse_math(False)
    for ax in row:
        extend_view(ax, "y", 0, 1.1 * top or 1.0)
    label_y_axis(row[0], metric.label)
    return [(wrap_text(name, 30), layer) for name, drawn in layers.items() for layer in drawn]


def _draw_sampled_query(name: str, columns: list[_FigureColumn], row: Sequence[Axes]) -> LegendEntries:
    """Draw the series of a query of `sample=`. Its names are the user's text, and must not be parsed as mathtext."""
    entries: LegendEntries = []
    bottom = top = 0.0
    note_lines, y_label, numbers = 0, "", dict[Any, int]()
    for ax, column in zip(row, columns, strict=True):
        samples = query_samples.read_query_samples(column.run).get(name)
        lines, note = (
            query_samples.build_lines(samples, **column.selection)
            if samples
            else (pd.DataFrame(), "not sampled in this run")
        )
        for label, values in lines.items():
            x, y = downsample(values.index.to_numpy(), values.to_numpy())
            is_gap = np.pad(np.isnan(y), 1, constant_values=True)
            is_isolated = is_gap[:-2] & is_gap[2:]  # Without a marker, a sample between two gaps would be invisible.
            style = node_style("", numbers.setdefault(label, len(numbers)))
            (line,) = ax.plot(
                x, y, marker="." if is_isolated.any() else "", markevery=is_isolated, clip_on=False, **style
            )
            entries.append((wrap_text(str(label), 30), line))
            bottom, top = min(bottom, values.min()), max(top, values.max())
        note = wrap_text(note, 40 if len(columns) > 1 else 64)
        note_lines = max(note_lines, len(note.splitlines()))
        ax.text(
            0.02, 0.97, note, va="top", color=theme.grey, size=scale_font(), transform=ax.transAxes, parse_math=False
        )
        units = samples.values if samples and samples.labels and len(samples.values) == 1 else []
        if samples or not y_label:
            y_label = "\n".join(wrap_text(text, 18) for text in (name, *units))
    label_y_axis(row[0], y_label)
    for ax in row:
        extend_view(ax, "y", 1.1 * bottom, top + (top - bottom) * (0.1 + 0.16 * note_lines) or 1.0)  # room for the note
        if max(top, -bottom) >= 10_000:
            ax.yaxis.set_major_formatter(EngFormatter(sep=""))
    return entries


def _show_reason(ax: Axes, label: str, reason: str, line_chars: int) -> None:
    """Show in an empty plot why it is empty. The reason may quote a server's error."""
    reason = wrap_text(f"{label}: {reason}" if label else reason, line_chars)
    text = ax.text(
        0.5, 0.5, reason, ha="center", va="center", color=theme.grey, size=scale_font(), transform=ax.transAxes
    )
    text.set_parse_math(False)


def _explain_missing_metric(metric: MetricDefinition, column: _FigureColumn) -> str:
    if metric.frame == "per_second" and has_only_samples(column.run):
        return f"not recorded: {request_table.explain_missing_requests(column.run)}"
    if metric.frame == "per_second":
        return metric.why_absent if metric.columns[0] in column.requests else "not recorded"
    if column.resources.empty:
        return f"not measured: this run of {column.run.experiment} has no samples of its nodes"
    missing = metric_series.select_sample_rows(frames.not_measured(column.run), metric.columns, metric.nodes)
    return f"not measured: {next(iter(missing['reason']), metric.why_absent)}"


def _label_faults(row: Sequence[Axes], columns: Sequence[_FigureColumn], earlier: set[Any], label: str) -> None:
    """Label the operations above the data, each on its own line of text, so that no labels overlap."""
    height_pt, line_pt = row[0].bbox.height * 72 / row[0].figure.dpi, scale_font(_LABEL_PT)
    limit = max(2, int(_MAX_LABEL_SHARE * height_pt / line_pt))
    labels = [limit_labels(column.faults, min(limit, MAX_LABELS)) for column in columns]
    if not any(labels):
        return
    data_share = 1 - min(_MAX_LABEL_SHARE, line_pt * max(map(len, labels)) / height_pt)
    bottom, top = row[0].get_ybound()
    for ax, marks in zip(row, labels, strict=True):
        extend_view(ax, "y", bottom, bottom + (top - bottom) / data_share)
        for note in (text for text in ax.texts if text.get_transform() is ax.transAxes and text not in earlier):
            note.set_y(note.get_position()[1] * data_share)
        chars = max(24, int(ax.bbox.width / ax.figure.dpi * _LABEL_CHARS_PER_IN / scale_font(1)))
        for index, mark in enumerate(marks, sum(text in DRAWN_TEXTS for text in ax.texts)):
            text = mark.text if len(mark.text) <= chars else f"{mark.text[: chars - 13]}…{mark.text[-12:]}"
            text, end_s = f"{label}: {text}" if label else text, ax.get_xbound()[1]
            # Put the label on the wider side of its line, and move it as far as needed to stay inside the plot.
            x, width = (mark.x or 0.0) / end_s, min(1, len(text) / chars)
            extends_left = x > 0.5
            annotation = ax.annotate(
                text,
                (end_s * (max(x, width) if extends_left else min(x, 1 - width)), 1),
                (-3 if extends_left else 3, -line_pt * index),
                xycoords=("data", "axes fraction"),
                textcoords="offset points",
                ha="right" if extends_left else "left",
                va="top",
                size=scale_font(),
                color=adapt_colour(_MARK_STYLES[mark.tone]["color"]),
                in_layout=False,
                parse_math=False,
                bbox={"facecolor": theme.white, "edgecolor": "none", "pad": 0.5},
            )
            DRAWN_TEXTS[annotation] = text
