"""The table of requests and resource usage before and after, with the changes and notes on how to read them."""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import pandas as pd
from markupsafe import Markup

from labkit._internal.names import LOAD_TEST
from labkit._internal.number_formatting import (
    UNKNOWN,
    format_change_interval,
    format_min_to_max,
    format_number,
    format_relative_change,
    join_with_and,
)
from labkit.analysis.frames import compared_loads, containers, metric_series, node_roles, request_table, solo_readings
from labkit.analysis.frames.compared_loads import NO_NODE, ComparedLoad
from labkit.analysis.frames.load_groups import LoadGroup, RunsByTitle
from labkit.analysis.frames.measured_blocks import has_only_samples
from labkit.analysis.frames.node_time_series import NODE_METRICS
from labkit.analysis.frames.outside_backend import list_measured_backends
from labkit.analysis.frames.resource_samples import explain_unmeasured_metrics
from labkit.analysis.metric_definitions import METRICS, MetricDefinition, TableRow
from labkit.analysis.report.table_with_notes import TableWithNotes
from labkit.analysis.statistics import compare
from labkit.analysis.statistics.change import Change
from labkit.analysis.summaries.load_comparison import LoadComparison, estimate_change
from labkit.analysis.summaries.run_warnings import join_run_ids
from labkit.results.schema import FailoverBlockBase
from labkit.results.store import Run

_NOT_MEASURED = "not measured"
_SMALLEST_SHOWN = 0.01
_DEFINITIONS = {metric.wide: metric for metric in METRICS if metric.wide}
_LOAD_NOTE = "A server's load average is the mean number of its own tasks running or waiting for a core."
_MEMORY_NOTE = "Memory is less than in `docker stats`, which also counts the active page cache and kernel memory."


class _Note(NamedTuple):
    """A note below the table. Only a note on the method has a `topic`; a hand-in repeats the others at each table."""

    text: str
    topic: str = ""


@dataclass(frozen=True)
class TableMetric:
    """How the table shows a figure of the requests or of a node. `TableRow` describes the last three fields."""

    column: str
    name: str
    unit: str = ""
    divisor: float = 1.0
    near_zero: float = 0.0
    omit_if_missing: bool = False
    servers_only: bool = False

    @property
    def label(self) -> str:
        return f"{self.name}, {self.unit}" if self.unit else self.name

    def read_value(self, load: ComparedLoad, node: str) -> float:
        return load.read_figure(node, self.column) / self.divisor


def _build_table_metric(metric: MetricDefinition, row: TableRow) -> TableMetric:
    name, unit = row.name or metric.name, row.unit or metric.unit
    return TableMetric(metric.wide, name, unit, metric.divisor, row.near_zero, row.omit_if_missing, row.servers_only)


ERRORS = TableMetric("errors", "errors", near_zero=math.inf)  # A count grows with the length of the test.
_PAGE_CACHE = TableMetric("cached_bytes", "page cache")
_THROUGHPUT = TableMetric("requests_per_s", "per second")
_REQUEST_METRICS = (
    _THROUGHPUT,
    *(TableMetric(f"{name}_ms", name, "ms") for name in ("p50", "p90", "p99")),
    ERRORS,
)
RESOURCE_METRICS = tuple(
    _build_table_metric(metric, metric.table_row)
    for metric in (_DEFINITIONS[column] for column in NODE_METRICS)
    if metric.table_row
)


def format_usage(value: float) -> str:
    """Format a node's figure, without the digits of a negligible one."""
    return f"< {_SMALLEST_SHOWN}" if 0 < value < _SMALLEST_SHOWN else format_number(value)


@dataclass(frozen=True)
class _Row:
    """One metric of one node, or of the requests, in all loads of a workload. The first load is the baseline."""

    workload: str
    subject: str
    node: str
    metric: TableMetric
    loads: Sequence[ComparedLoad]

    def list_unmeasured_loads(self) -> list[ComparedLoad]:
        return [load for load in self.loads if math.isnan(self.metric.read_value(load, self.node))]

    @property
    def is_missing(self) -> bool:
        return len(self.list_unmeasured_loads()) == len(self.loads)

    @property
    def is_shared(self) -> bool:
        """Whether the arms had these memory or connections in common."""
        return any(load.is_shared_with_other_arms(self.node, self.metric.column) for load in self.loads)

    @property
    def has_own_page_cache(self) -> bool:
        """Whether the node's page cache was measured apart from its memory, as in a container of Docker."""
        return any(not math.isnan(_PAGE_CACHE.read_value(load, self.node)) for load in self.loads)

    def format_cell(self, load: ComparedLoad) -> str:
        """Format a load's figure. The first row marks an invalid load: other workloads may share its column."""
        text = self._format_value(load)
        return f"{text} (not valid)" if self.metric is _THROUGHPUT and not load.is_valid else text

    def _format_value(self, load: ComparedLoad) -> str:
        value = self.metric.read_value(load, self.node)
        if math.isnan(value):
            return _NOT_MEASURED
        if self.node != NO_NODE:
            return format_usage(value)
        return format_number(int(value) if self.metric is ERRORS and value.is_integer() else value)

    def estimate_change(self, candidate: ComparedLoad) -> Change:
        return estimate_change(self.loads[0], candidate, self.metric.column, self.node)

    def format_change(self, candidate: ComparedLoad) -> str:
        change = self.estimate_change(candidate)
        is_near_zero = change.baseline / self.metric.divisor <= self.metric.near_zero
        if math.isnan(change.relative) or is_near_zero or self.is_shared:
            return UNKNOWN
        percent = format_relative_change(change.relative)
        return f"{percent} ({format_change_interval(*change.interval)})" if change.interval else percent


def side_by_side(runs: RunsByTitle, *, paired: bool = False, brief: bool = False) -> pd.DataFrame:
    """Tabulate throughput, latency, errors and each node's resource usage before and after, as text for reading.

        labkit.tables.side_by_side({"primary only": before, "replicas": after}, brief=True).to_markdown()

    The arguments and the figures are as in `frames.side_by_side`. The rows are indexed by workload, node and metric. If
    a workload has several groups of rows, it reads like "get-user, 10 users". Each change is relative to the group's
    first column. A baseline near zero gets no percentage. An invalid load is marked, and gets no change.

    The changes of throughput and latency have a 95 % confidence interval between the arms of one run, and between lists
    of three or more repetitions. It is that of `labkit.compare`, or with `paired` that of the pairs' ratios.

    Notes below the table, which are also in `attrs["notes"]`, give each run's warnings, any difference in users, rate
    or connections, and the reason for each figure that was not measured.

    `to_markdown()` returns the table with its notes, for a README. With arguments, it is pandas' method, which needs
    the package tabulate. Raises BadInput as `frames.side_by_side` does.
    """
    comparison = LoadComparison(runs, paired=paired)
    idle = containers.list_idle_containers(comparison.runs)
    rows = [row for row in _list_rows(comparison.groups, brief=brief) if row.node not in idle]
    table = _build_table(rows)
    warnings = {f"{warning.runs}: {warning.text}": warning for warning in comparison.list_warnings()}
    conditions = comparison.describe_recorded_conditions()
    keys = {note: key for note, key in conditions.items() if key}  # All runs have these conditions.
    run_ids = dict.fromkeys(keys, join_run_ids(comparison.runs))
    table.attrs["warning_keys"] = {note: warning.key for note, warning in warnings.items()} | keys
    table.attrs["warning_runs"] = {note: warning.run_ids for note, warning in warnings.items()} | run_ids
    table.attrs["headings"] = _choose_headings(runs, comparison.groups)
    baseline = _describe_baseline(comparison.groups)
    table.attrs["method_topics"] |= dict.fromkeys(baseline, "baseline")
    table.attrs["notes"] = [
        *warnings,
        *comparison.describe_injected_stalls(),
        *conditions,
        *comparison.describe_differing_conditions(),
        *comparison.describe_unused_runs(),
        *baseline,
        *_describe_backends(comparison.runs),
        *_describe_pooling(comparison.groups),
        *table.attrs["notes"],
    ]
    if idle:
        table.attrs["notes"].append(f"Containers that used little or no CPU are not shown: {', '.join(idle)}.")
    return table


def _choose_headings(runs: RunsByTitle, groups: Sequence[LoadGroup]) -> dict[str, str]:
    """Map the only workload to the only title, if no column shows that title, as for `{"city": run_in_turns}`."""
    if not isinstance(runs, Mapping) or len(runs) != 1 or len(groups) != 1:
        return {}
    (title,), (group,) = runs, groups
    is_shown = any(load.heading == title for load in group.loads)
    return {group.name: title} if isinstance(title, str) and title and not is_shown else {}


def render_primary_rows(run: Run) -> Markup:
    """Render the primary's rows of `side_by_side` for a report; empty unless the run compares targets of a load."""
    if run.experiment not in ("read-scaling", "cpu-budget", LOAD_TEST) or not compare.comparisons(run):
        return Markup()
    primary = compared_loads.find_primary(run)
    rows = [row for row in _list_rows(LoadComparison(run).groups, brief=False) if row.node == primary]
    return Markup(_build_table(rows)._repr_html_()) if rows else Markup()


def _list_rows(groups: Sequence[LoadGroup], *, brief: bool) -> Iterator[_Row]:
    for group in groups:
        workload, loads = group.name, group.loads
        for metric in _REQUEST_METRICS:
            yield _Row(workload, "requests", NO_NODE, metric, loads)
        labels = node_roles.label_nodes(load.samples for load in loads)
        servers = {node.name for load in loads for node in load.run.record.nodes}
        for node, metric in itertools.product(compared_loads.list_nodes(loads), RESOURCE_METRICS):
            applies = node in servers or not metric.servers_only
            if applies and (not brief or group.is_in_brief(node, metric.column)):
                yield _Row(workload, labels[node], node, metric, loads)


def _build_table(rows: Sequence[_Row]) -> TableWithNotes:
    shown = [row for row in rows if not (row.metric.omit_if_missing and row.is_missing)]
    index = pd.MultiIndex.from_tuples([(row.workload, row.subject, row.metric.label) for row in shown])
    values = pd.DataFrame([{load.heading: row.format_cell(load) for load in row.loads} for row in shown], index)
    changes = pd.DataFrame([_format_changes(row) for row in shown], index)
    table = TableWithNotes(pd.concat([values, changes], axis="columns").fillna(""))
    notes = dict([*_describe_intervals(rows), *(note for row in rows for note in _describe_method(row))])
    notes |= dict.fromkeys(_explain_missing_figures(rows), "missing figures")
    table.attrs["notes"] = list(notes)
    table.attrs["method_topics"] = {text: topic for text, topic in notes.items() if topic}
    return table


def _format_changes(row: _Row) -> dict[str, str]:
    candidates = row.loads[1:]
    if len(candidates) == 1:
        return {"change": row.format_change(candidates[0])}
    return {f"change: {load.heading}": row.format_change(load) for load in candidates}


def _describe_intervals(rows: Sequence[_Row]) -> list[_Note]:
    changes = [row.estimate_change(load) for row in rows if row.node == NO_NODE for load in row.loads[1:]]
    changes = [change for change in changes if not math.isnan(change.relative)]
    if any(change.is_range for change in changes):
        text = "Parentheses hold the 95 % confidence interval of a change, or the range of two imported logs' pieces."
        return [_Note(text)]
    if kinds := dict.fromkeys(change.kind for change in changes if change.kind):
        sources = ", or from ".join(kind.value for kind in kinds)
        return [_Note(f"Parentheses hold the 95 % confidence interval of a change. It comes from {sources}.", "CI")]
    return [_Note("These changes have no confidence interval, so they may be noise.")] if changes else []


def _describe_baseline(groups: Sequence[LoadGroup]) -> list[str]:
    baselines = dict.fromkeys(f"“{group.loads[0].heading}”" for group in groups if len(group.loads) > 1)
    return [f"Changes are relative to {' or '.join(baselines)}."] if baselines else []


def _describe_backends(runs: Sequence[Run]) -> list[str]:
    """Name the backend of each arm, whose rows would otherwise look like a change of one container."""
    names = {arm: each.name for run in runs for arm, each in run.record.arm_backends.items() if each.name}
    if len(set(names.values())) < 2:
        return []
    return [f"Each column has its own backend: {join_with_and(f'{name} for “{arm}”' for arm, name in names.items())}."]


def _describe_pooling(groups: Sequence[LoadGroup]) -> list[str]:
    loads = [load for group in groups for load in group.loads]
    if not (pooled := [load for load in loads if load.repetitions]):
        return []
    counts = format_min_to_max(len(load.runs) for load in loads)
    method = "; those of the requests are geometric means, or arithmetic ones if a run has a zero"
    if pooled[0].is_paired:
        method = ", and the errors are their total"
    notes = [f"Each figure covers {counts} runs{method}."]
    if any(each.request_figures["requests_per_s"] == 0 for load in pooled for each in load.repetitions):
        notes.append(
            "A run without a successful request adds only its timeouts to the latencies, and leaves its change "
            "without an interval."
        )
    return notes


def _describe_method(row: _Row) -> Iterator[_Note]:
    """Yield the notes on how a row's figures were measured."""
    if row.is_missing:
        return
    column, runs = row.metric.column, [run for load in row.loads for run in load.runs]
    if row.node == NO_NODE:
        yield from map(_Note, _describe_counted_requests(runs))
        return
    if column == "node_load":
        yield _Note(_LOAD_NOTE, "load")
    if column == "memory_bytes" and row.has_own_page_cache:
        yield _Note(_MEMORY_NOTE, "memory of containers")
    if row.is_shared:
        yield _Note(solo_readings.explain_shared_figures(runs[0]), "memory and connections")
    elif any(load.find_solo_reading(row.node, column) is not None for load in row.loads):
        yield _Note(solo_readings.SOLO_NOTE, "memory and connections")
    if warning := metric_series.warn_about_metric(runs, _DEFINITIONS[column]):
        yield _Note(f"{warning} ({row.metric.name}).", f"accuracy of {column}")
    if any("down" in load.list_roles(row.node) for load in row.loads):
        yield _Note(f"The figures of {row.node} cover only the time in which it was up.")


def _describe_counted_requests(runs: Sequence[Run]) -> Iterator[str]:
    if any(run.experiment == "max-throughput" for run in runs):
        yield "The figures are those at the highest sustained rate, or of all trials if none was sustained."
    if any(isinstance(run.blocks[0], FailoverBlockBase) for run in runs):
        yield "Throughput and latency are those before the fault."


def _explain_missing_figures(rows: Sequence[_Row]) -> list[str]:
    """Return a sentence for each reason, with the metrics that it concerns."""
    names_by_reason: dict[str, dict[str, None]] = {}
    for row in rows:
        name = "requests" if row.metric is _THROUGHPUT else row.metric.name
        for load in row.list_unmeasured_loads():
            names_by_reason.setdefault(_explain_missing_row(load, row), {})[name] = None
    return [f"Not measured: {join_with_and(names)} ({reason})." for reason, names in names_by_reason.items()]


def _explain_missing_row(load: ComparedLoad, row: _Row) -> str:
    is_backend = any(row.node in list_measured_backends(each.run) for each in row.loads)
    if is_backend and not load.list_roles(row.node):  # It may have run unseen.
        return f"“{load.heading}” has no samples of {row.node}"
    return _explain_missing_figure(load, row.node, row.metric)


def _explain_missing_figure(load: ComparedLoad, node: str, metric: TableMetric) -> str:
    if node == NO_NODE:
        if has_only_samples(load.run):
            return request_table.explain_missing_requests(load.run)
        return "no request succeeded" if load.request_figures["errors"] > 0 else "the run's results lack this figure"
    roles = load.list_roles(node)
    record = load.run.record
    if record.nodes and node not in {*record.containers, *(each.name for each in record.nodes)}:
        return f"the node did not exist in “{load.heading}”"
    if not roles:
        return f"“{load.heading}” has no samples of {node}"
    if roles == {"down"}:
        return f"{node} was down"
    definition, missing = _DEFINITIONS[metric.column], explain_unmeasured_metrics(load.run)
    reasons = (reason for (name, column), reason in missing.items() if name == node and column in definition.columns)
    return next(reasons, definition.why_absent)
