"""Time-series charts of a load's metrics, with the arms or two runs side by side on shared axes."""

import contextlib
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.names import shorten_arm_name
from labkit.analysis import frames
from labkit.analysis.formatting import SEPARATE_TURNS_NOTE, arm_label
from labkit.analysis.frames import (
    containers,
    interleaved_time_slices,
    measured_blocks,
    metric_series,
    node_roles,
    query_samples,
    search_hit_ratio,
    solo_readings,
)
from labkit.analysis.frames.block_timeline import tabulate_operations
from labkit.analysis.frames.row_helpers import filter_rows
from labkit.analysis.html_charts.fault_labels import build_fault_marks
from labkit.analysis.html_charts.markup import TONES, Chart, Tone, assign_arm_colours
from labkit.analysis.html_charts.panels import ChartTabs, PlotRows, WorkloadOverviewChart
from labkit.analysis.html_charts.scales import Axis
from labkit.analysis.html_charts.xy_plot import Annotation, Plot, Series, Shape
from labkit.analysis.metric_definitions import (
    CONTAINER_PROVIDERS,
    METRICS,
    METRICS_BY_KEY,
    OVERVIEW_METRICS,
    MetricDefinition,
)
from labkit.analysis.statistics import compare
from labkit.errors import BadInput, RunUnreadable
from labkit.results.schema import IMPORTED, LoadBlock
from labkit.results.store import Run

FloatArray = npt.NDArray[np.float64]
PlotKey = tuple[str, str]  # the row and the column of a plot
LinesByPlot = dict[PlotKey, dict[str, metric_series.Line]]

MAX_POINTS = 300
"""The maximum number of points in a chart's line. Longer lines are downsampled."""
_MAX_DIVIDERS = 30
_GAP_FACTOR = 3.5  # a line is broken at a gap longer than this many median sampling intervals
_TIME_AXIS = Axis("measured time, rounds concatenated", "s")
_LATENCY_AXIS = Axis("latency (logarithmic)", "ms", log=True)
_CONTINUOUS_TIME_AXIS = Axis("time under load", "s")
_TURNS_NOTE = "Each column joins the turns of one arm."
_SHAPES: tuple[Shape, ...] = ("line", "dashed", "dotted")
_NON_SERVER_STYLES: dict[str, tuple[Tone, Shape]] = {
    "host": ("blue", "line"),
    "service": ("yellow", "line"),
    "generator": ("purple", "line"),
    "lab": ("grey", "dotted"),
    "kernel": ("grey", "dashed"),
    "docker-proxy": ("sky", "dotted"),
}


def over_time(
    run: Run | Sequence[Run],
    other: Run | Sequence[Run] = (),
    *,
    arms: Collection[str] = (),
    metrics: Collection[str] = (),
) -> ChartTabs:
    """Chart every metric of a load over time: a tab per metric, a row per workload and a column per arm.

    With `other`, two runs (or two lists of runs) appear side by side, with a row per workload and arm. `arms` selects
    the arms to show. `metrics`, such as ("throughput", "latency"), selects metrics and shows them without tabs. A
    metric that was not measured, or is zero throughout, is reported in one line of text. Raises BadInput for an unknown
    metric.
    """
    selected_metrics = _select_metrics(metrics)
    load = _LoadTimeSeries(_to_run_list(run), _to_run_list(other), arms)
    if not load.columns:
        return ChartTabs("Over time", {}, ["No load was measured over time."])
    views: dict[str, PlotRows] = {}
    titles_by_note: dict[str, list[str]] = {}
    for metric in selected_metrics:
        lines = load.build_metric_lines(metric)
        missing = load.find_missing_nodes(metric, lines)
        values = _concatenate_values(lines)
        has_nonzero_value = np.nan_to_num(values).any()
        if has_nonzero_value:
            views[metric.name] = _build_panels(load, metric, lines)
            continue
        note = _explain_undrawn_metric(load, metric, values, missing, is_requested=bool(metrics))
        if note is not None:
            titles_by_note.setdefault(note, []).append(metric.title)
    footnotes = [f"{' · '.join(titles)}: {note}." for note, titles in titles_by_note.items()]
    return ChartTabs("Over time", views, [*load.list_notes(), *footnotes], as_tabs=not metrics)


def _select_metrics(names: Collection[str]) -> Sequence[MetricDefinition]:
    """Return the metrics that have one of `names` as their name or key; all metrics if it is empty. Raises BadInput."""
    for name in names:
        if not any(name in (metric.name, metric.key) for metric in METRICS):
            raise BadInput(f"unknown metric {name!r}; there are: {', '.join(metric.name for metric in METRICS)}")
    if not names:
        return METRICS
    return [metric for metric in METRICS if metric.name in names or metric.key in names]


def _to_run_list(runs: Run | Sequence[Run]) -> list[Run]:
    return [runs] if isinstance(runs, Run) else list(runs)


def _concatenate_values(lines: LinesByPlot) -> FloatArray:
    """Return the y values of all lines in all plots."""
    values: list[FloatArray] = [np.empty(0)]
    for plot in lines.values():
        values += [line.y for line in plot.values()]
    return np.concatenate(values)


def _explain_undrawn_metric(
    load: _LoadTimeSeries,
    metric: MetricDefinition,
    values: FloatArray,
    missing: dict[str, list[str]],
    *,
    is_requested: bool,
) -> str | None:
    """Explain why a metric has no chart; None if no reader would expect one. `missing` lists nodes by reason."""
    if np.isfinite(values).any():
        missing_nodes = metric_series.describe_missing_nodes(missing)
        return f"0 throughout; {missing_nodes}" if missing_nodes else "0 throughout"
    if not load.is_recorded_by_labkit:
        return None
    if metric.optional and not (missing or is_requested):
        return None
    reason = "; ".join(missing) or load.explain_absence(metric)
    return f"not measured ({reason})"


def _choose_overview_metrics(load: _LoadTimeSeries) -> Sequence[MetricDefinition]:
    if load.build_metric_lines(METRICS_BY_KEY["node_load"]):
        return [metric for metric in OVERVIEW_METRICS if metric.key != "load_average"]
    return OVERVIEW_METRICS


def build_overview_chart(run: Run) -> Chart:
    """Draw the main metrics of a load: a figure per workload, with a row per metric and a column per arm.

    Resource usage is drawn per server, even if it is always zero. A footnote lists each missing metric with the reason.
    """
    load = _LoadTimeSeries([run], [], (), servers_only=True)
    rows: dict[str, list[PlotRows]] = {workload: [] for workload in load.rows}
    missing: dict[str, list[str]] = {}
    for metric in _choose_overview_metrics(load):
        lines = load.build_metric_lines(metric)
        if metric.key == "errors" and not any((y > 0).any() for plot in lines.values() for _, y in plot.values()):
            continue
        if lines:
            panels = _build_panels(load, metric, lines)
            for workload, plots in panels.rows.items():
                rows[workload].append(replace(panels, rows={workload: plots}))
        elif load.is_recorded_by_labkit and (
            run.record.provider in CONTAINER_PROVIDERS or metric.providers != ("docker",)
        ):
            reason = "; ".join(load.find_missing_nodes(metric, lines)) or load.explain_absence(metric)
            missing.setdefault(reason, []).append(metric.title)
    for name, samples in query_samples.read_query_samples(run).items():
        for workload, panels_of_workload in rows.items():
            panels_of_workload.append(_build_query_panels(load, workload, name, samples))
    footnotes = [f"{' · '.join(titles)}: not measured ({reason})." for reason, titles in missing.items()]
    figures = {
        workload: WorkloadOverviewChart(search_hit_ratio.workload_label(run, workload), panels)
        for workload, panels in rows.items()
        if panels
    }
    return ChartTabs("Over time", figures, [*load.list_notes(), *footnotes], as_tabs=False)


def _describe_turns(runs: Sequence[Run]) -> list[str]:
    """Return the notes that a reader needs if the charted load was measured in turns, or was followed by turns."""
    if in_turns := [run for run in runs if any(block.batch is not None for block in _list_load_blocks(run))]:
        has_readings = all(solo_readings.list_solo_readings(run, "connections") for run in in_turns)
        return [_TURNS_NOTE if has_readings else f"{_TURNS_NOTE} {solo_readings.explain_shared_figures(in_turns[0])}"]
    return [SEPARATE_TURNS_NOTE] if any(map(interleaved_time_slices.has_separate_turns, runs)) else []


def has_request_time_series(run: Run) -> bool:
    """Return whether the run recorded individual requests, which a chart over time needs."""
    return any(block.reported is None for block in _list_load_blocks(run))


def _shorten_arm_names(frame: pd.DataFrame) -> pd.DataFrame:
    """Remove `round-robin` from the arms' names, so that runs with and without it share a plot."""
    return frame.assign(arm=frame["arm"].map(shorten_arm_name, na_action="ignore"))


def _list_load_blocks(run: Run) -> list[LoadBlock]:
    return measured_blocks.list_result_blocks(run) if any(isinstance(block, LoadBlock) for block in run.blocks) else []


class _LoadTimeSeries:
    """The data for a grid of plots over time, read on demand from one run or from baseline and candidate runs.

    For one run, the grid has a row per workload and a column per arm. For a comparison, it has a row per workload and
    arm, and the columns A and B. With `servers_only`, it has no lines for the load generator and labkit.
    """

    def __init__(self, a: Sequence[Run], b: Sequence[Run], arms: Collection[str], servers_only: bool = False) -> None:
        self._a, self._b, self.runs, self._servers_only = a, b, [*a, *b], servers_only
        self.is_recorded_by_labkit = any(run.experiment != IMPORTED for run in self.runs)
        if len(a) > 1 and not b:
            raise BadInput("over_time takes one run, or a baseline and a candidate to compare")
        groups = [("A", a), ("B", b)]
        blocks = [(group, block) for group, runs in groups for run in runs for block in _list_load_blocks(run)]
        self._plot_keys = {
            (block.workload, shorten_arm_name(block.arm), group): (f"{block.workload}, {arm_label(block.arm)}", group)
            if b
            else (block.workload, block.arm)
            for group, block in blocks
            if not arms or shorten_arm_name(block.arm) in map(shorten_arm_name, arms)
        }
        self.rows = list(dict.fromkeys(row for row, _ in self._plot_keys.values()))
        self.columns = list(dict.fromkeys(column for _, column in self._plot_keys.values()))
        self.measured = set(self._plot_keys.values())
        self.dividers: dict[PlotKey, list[float]] = {plot_key: [] for plot_key in self.measured}
        for group, block in blocks:
            if plot_key := self._plot_keys.get((block.workload, shorten_arm_name(block.arm), group)):
                ends = self.dividers[plot_key]
                ends.append((ends[-1] if ends else 0.0) + block.measured_s)

    @cached_property
    def faults(self) -> dict[PlotKey, list[Annotation]]:
        """The marks of each plot's faults and other operations. The runs of a group are joined end to end."""
        marks: dict[PlotKey, list[Annotation]] = {plot_key: [] for plot_key in self.measured}
        for (workload, arm, group), plot_key in self._plot_keys.items():
            offset_s = 0.0
            for run in self._a if group == "A" else self._b:
                blocks = [b for b in _list_load_blocks(run) if (b.workload, shorten_arm_name(b.arm)) == (workload, arm)]
                with contextlib.suppress(RunUnreadable):  # The metrics do not depend on a damaged event log.
                    rows = filter_rows(_shorten_arm_names(tabulate_operations(run)), workload=workload, arm=arm)
                    marks[plot_key] += build_fault_marks(rows["second"] + offset_s, rows["what"], rows["verb"])
                offset_s += sum(block.measured_s for block in blocks)
        return marks

    @cached_property
    def node_labels(self) -> dict[str, str]:
        return node_roles.label_nodes_of_runs(self.runs)

    @cached_property
    def idle_containers(self) -> list[str]:
        return containers.list_idle_containers(self.runs)

    @cached_property
    def line_numbers(self) -> dict[str, int]:
        """The numbers that select the colours of a Compose project's nodes and containers; empty for other clusters."""
        has_containers = any(run.record.containers for run in self.runs)
        return containers.number_lines_of_runs(self.runs, len(TONES)) if has_containers else {}

    def list_notes(self) -> list[str]:
        """Return the notes on turns, and on the containers that have no line."""
        idle = f"Containers that used little or no CPU are not shown: {', '.join(self.idle_containers)}."
        return [*_describe_turns(self.runs), *([idle] if self.idle_containers else [])]

    def explain_absence(self, metric: MetricDefinition) -> str:
        """Explain why a metric has no line, if the runs record no reason for any node."""
        return "the recording has no requests" if self._lacks_requests(metric) else metric.why_absent

    def _lacks_requests(self, metric: MetricDefinition) -> bool:
        return metric.frame != "resources" and all(map(measured_blocks.has_only_samples, self.runs))

    @cached_property
    def _not_measured(self) -> pd.DataFrame:
        return pd.concat([frames.not_measured(run) for run in self.runs])

    def _list_hidden_nodes(self, rows: pd.DataFrame) -> list[str]:
        others = set(rows.get("node", ())) - {"host", *self.node_labels} if self._servers_only else ()
        return [*self.idle_containers, *others]

    def find_missing_nodes(self, metric: MetricDefinition, lines: LinesByPlot) -> dict[str, list[str]]:
        """Return the nodes that have no line because the metric was not measured, grouped by reason."""
        rows = metric_series.select_sample_rows(self._not_measured, metric.columns, metric.nodes)
        drawn = {name for plot in lines.values() for name in plot}
        return metric_series.group_nodes_by_reason(rows, [*drawn, *self._list_hidden_nodes(rows)])

    def build_metric_lines(self, metric: MetricDefinition) -> LinesByPlot:
        """Return the lines of one metric for each plot that has any."""
        if self._lacks_requests(metric):
            return {}
        frame = _shorten_arm_names(self._read_rows(metric))
        loads: Any = metric_series.select_series(frame, metric).groupby(["workload", "arm", "run"], sort=False)
        hidden, keys = self._list_hidden_nodes(frame), self._plot_keys
        plots = {
            keys[load]: metric_series.split_into_lines(rows, metric, hidden) for load, rows in loads if load in keys
        }
        return {key: lines for key, lines in plots.items() if lines}

    def _read_rows(self, metric: MetricDefinition) -> pd.DataFrame:
        if metric.frame != "ecdf" and self._b:
            return compare.together(lambda run: metric_series.read_rows(run, metric), self._a, self._b)
        if metric.frame != "ecdf":
            return metric_series.read_rows(self._a[0], metric).assign(run="A")
        blocks = (block for run in self.runs for block in measured_blocks.read_measured_blocks(run))
        if self._b and any(block.timed_requests for block in blocks):
            return compare.tabulate_latency_ecdfs(self._a, self._b)
        return frames.ecdf(self._a[0]).assign(run="A")


def _build_panels(load: _LoadTimeSeries, metric: MetricDefinition, lines: LinesByPlot) -> PlotRows:
    order = list(metric.lines) or metric_series.sort_lines((name for plot in lines.values() for name in plot), metric)
    labels = load.node_labels if metric.is_per_node else {}
    tones = assign_arm_colours(load.columns)
    has_time_axis = metric.frame != "ecdf"

    def build_series(name: str, column: str, line: metric_series.Line) -> Series:
        index = load.line_numbers.get(name, order.index(name))
        default_tone = TONES[index % len(TONES)] if name else tones[column]
        tone, shape = _NON_SERVER_STYLES.get(name) or (default_tone, _SHAPES[index % 3])
        if load.line_numbers and name in _NON_SERVER_STYLES:
            tone = "grey"  # The containers need the other colours.
        x, y = downsample(*_break_at_gaps(line.x, line.y)) if has_time_axis else (line.x, line.y)
        shape = "dots" if np.isfinite(y).sum() == 1 else shape
        return Series(labels.get(name, name), x.tolist(), y.tolist(), tone, shape)

    def build_plot(row: str, column: str) -> Plot:
        plot_lines, ends = lines.get((row, column), {}), load.dividers[row, column][:-1]
        has_rounds = any(len(round_ends) > 1 for round_ends in load.dividers.values())
        return Plot(
            arm_label(column),
            [build_series(name, column, plot_lines[name]) for name in order if name in plot_lines],
            (_TIME_AXIS if has_rounds else _CONTINUOUS_TIME_AXIS) if has_time_axis else _LATENCY_AXIS,
            Axis(unit=metric.unit, min_top=metric.min_axis_top),
            marks=load.faults[row, column] if has_time_axis else (),
            height=6,
            dividers=ends if has_time_axis and len(ends) <= _MAX_DIVIDERS else (),
        )

    rows = {
        row: [build_plot(row, column) for column in load.columns if (row, column) in load.measured] for row in load.rows
    }
    hint = f"{metric.hint} {metric.postgres_hint}".rstrip() if load.is_recorded_by_labkit else metric.hint
    missing = metric_series.describe_missing_nodes(load.find_missing_nodes(metric, lines))
    method, warning = (
        solo_readings.describe_lines(load.runs, metric),
        metric_series.warn_about_metric(load.runs, metric),
    )
    note = "; ".join(filter(None, (method, warning, missing)))
    return PlotRows(", ".join(filter(None, (metric.title, metric.unit))), rows, hint, note)


def _build_query_panels(
    load: _LoadTimeSeries, workload: str, name: str, samples: query_samples.QuerySamples
) -> PlotRows:
    """Return a plot per arm of one of the user's sampled queries, with the query's text as the hint."""
    plots, notes, numbers = [], [], dict[str, int]()
    for arm in (arm for arm in load.columns if (workload, arm) in load.measured):
        lines, note = query_samples.build_lines(samples, workload=workload, arm=arm)
        series = []
        for label in lines.columns:
            index = numbers.setdefault(label, len(numbers))
            x, y = downsample(lines.index.to_numpy(), lines[label].to_numpy())
            series.append(Series(label, x.tolist(), y.tolist(), TONES[index % len(TONES)], _SHAPES[index % 3]))
        plots.append(Plot(arm_label(arm), series, _CONTINUOUS_TIME_AXIS, marks=load.faults[workload, arm], height=6))
        notes.append(note)
    return PlotRows(name, {workload: plots}, samples.query, "; ".join(dict.fromkeys(filter(None, notes))))


def _break_at_gaps(x: FloatArray, y: FloatArray) -> tuple[FloatArray, FloatArray]:
    """Insert NaN at gaps in the samples, so that no line is drawn across them."""
    steps = np.diff(x)
    advances = steps[steps > 0]  # Several samples may repeat one reading of Docker.
    gaps = np.flatnonzero(steps > _GAP_FACTOR * np.median(advances)) + 1 if len(advances) else np.empty(0, int)
    return np.insert(x, gaps, x[gaps]), np.insert(y, gaps, np.nan)


def downsample(x: FloatArray, y: FloatArray) -> tuple[FloatArray, FloatArray]:
    """Reduce a line to about `MAX_POINTS`, keeping the minimum, the maximum and any gap of each bucket."""
    if len(x) <= MAX_POINTS:
        return x, y
    kept: set[int] = set()
    for bucket in np.array_split(np.arange(len(x)), MAX_POINTS // 2):
        finite = bucket[np.isfinite(y[bucket])]
        kept.update(bucket[np.isnan(y[bucket])][:1])
        kept.update(finite[[y[finite].argmin(), y[finite].argmax()]] if len(finite) else ())
    return x[sorted(kept)], y[sorted(kept)]
