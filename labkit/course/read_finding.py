"""The finding of a lab that moves reads to the replicas: the main report's opening, and bars before and after."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

from labkit._internal.number_formatting import (
    MIB,
    format_number,
    format_relative_change,
    join_with_and,
)
from labkit.analysis.charts import Bar, BarChart, Chart
from labkit.analysis.charts.markup import TONES, SideBySideCharts, Tone
from labkit.analysis.frames import compared_loads, disturbed_blocks, metric_series
from labkit.analysis.frames.compared_loads import NO_NODE, ComparedLoad
from labkit.analysis.frames.measured_blocks import list_result_blocks
from labkit.analysis.frames.saturation_rules import Saturation
from labkit.analysis.metric_definitions import NOTABLE_DISK_MIB_PER_S
from labkit.analysis.report.side_by_side_table import format_usage
from labkit.analysis.summaries import paired_changes
from labkit.analysis.summaries.load_comparison import estimate_change
from labkit.analysis.summaries.read_load_summary import describe_load
from labkit.experiments.read_scaling import opening
from labkit.results.schema.answer import KeyFigure
from labkit.results.store import Run

_KERNEL_DISK_SOURCES = ("wchar", "cgroup")  # pg_stat_io also counts reads from the page cache


def describe_comparisons(runs: Mapping[str, Run]) -> list[str]:
    """Describe how the replicas differ from the primary alone in the valid runs, and name each workload's limit."""
    pairs = [pair for run in runs.values() if not run.answer.problems and (pair := _find_primary_and_replicas(run))]
    with_quota = [pair for pair in pairs if opening.get_main_comparison_cpu_limit(pair[0].run)]
    shared = [pair for pair in pairs if pair not in with_quota]
    sentences = _describe_shared_cores(shared) if shared else []
    if with_quota:
        sentences += [
            opening.describe_cpu_quota_result(row, is_named=True) for row in _compare_throughput(*with_quota[0])
        ]
    return sentences or ["No valid run compares the primary alone with the replicas."]


def _find_primary_and_replicas(run: Run) -> tuple[ComparedLoad, ComparedLoad] | None:
    """Return the run's first load on the primary alone, and its first on replicas only; None if it lacks either."""
    primary, loads = compared_loads.find_primary(run), compared_loads.list_loads(run)
    nodes = {block.arm: set(block.nodes) for block in list_result_blocks(run)}
    before = next((load for load in loads if nodes[load.arm] == {primary}), None)
    after = next((load for load in loads if primary not in nodes[load.arm]), None)
    return (before, after) if before and after else None


def _describe_shared_cores(pairs: list[tuple[ComparedLoad, ComparedLoad]]) -> list[str]:
    """Describe the primary's resources in the first pair of loads, and the throughput and limit of all pairs."""
    before, after = pairs[0]
    rows = [row for pair in pairs for row in _compare_throughput(*pair)]
    limits: dict[str, Saturation] = {}
    for baseline, candidate in pairs:
        limits |= opening.find_limits(baseline.run, baseline.arm, candidate.arm)
    cpu = opening.describe_primary_cpu(before.run, before.arm, after.arm)
    details = _describe_load_and_memory(before, after) if cpu else ""
    throughput = opening.describe_throughput(before.run, rows, limits)
    return [opening.describe_generator_limit(limits), cpu, details, _describe_disk_reads(pairs), *throughput]


def _compare_throughput(before: ComparedLoad, after: ComparedLoad) -> list[KeyFigure]:
    return paired_changes.build_arm_comparison_rows(before.run, after.arm, before.arm, "requests_per_s")


def _describe_load_and_memory(before: ComparedLoad, after: ComparedLoad) -> str:
    """Describe the primary's load and memory, as far as each arm has figures of its own that are not estimates."""
    primary, clauses = compared_loads.find_primary(before.run) or NO_NODE, []
    for metric, name, unit, divisor in (("node_load", "load", "tasks", 1), ("memory_bytes", "memory", "MiB", MIB)):
        first, second = (load.read_figure(primary, metric) / divisor for load in (before, after))
        # Without /proc, as on macOS, memory is estimated from resident set sizes, which exaggerate its change.
        is_estimate = metric == "memory_bytes" and metric_series.has_estimated_memory(before.run)
        if math.isfinite(first + second) and not is_estimate and not before.is_shared_with_other_arms(primary, metric):
            clauses.append(f"its {name} went from {format_usage(first)} to {format_usage(second)} {unit}")
    return f"That was with {before.workload}, where {join_with_and(clauses)}." if clauses else ""


def _describe_disk_reads(pairs: list[tuple[ComparedLoad, ComparedLoad]]) -> str:
    """Give the primary's disk reads for each workload with notable ones, or state that its data was cached."""
    rates = [(before.workload, _read_disk_mib_per_s(before), _read_disk_mib_per_s(after)) for before, after in pairs]
    measured = [(workload, first, second) for workload, first, second in rates if math.isfinite(first + second)]
    clauses = [
        f"from {format_usage(first)} to {format_usage(second)} MiB/s with {workload}"
        for workload, first, second in measured
        if max(first, second) >= NOTABLE_DISK_MIB_PER_S
    ]
    if clauses:
        return f"The primary's disk reads went {join_with_and(clauses)}."
    if len(measured) < len(rates):
        return ""
    rate = f"less than {NOTABLE_DISK_MIB_PER_S:g} MiB/s"
    return f"On average, the primary read {rate} from disk: the data that it needed was cached."


def _read_disk_mib_per_s(load: ComparedLoad) -> float:
    """Return the primary's disk reads; NaN unless the kernel counted them."""
    if load.run.record.disk_write_source not in _KERNEL_DISK_SOURCES:
        return math.nan
    return load.read_figure(compared_loads.find_primary(load.run) or NO_NODE, "read_bytes_per_s") / MIB


def chart_comparisons(runs: Mapping[str, Run]) -> Chart:
    """Chart the throughput and latency of each named run's targets."""
    return chart_loads({name: compared_loads.list_loads(run) for name, run in runs.items()})


def chart_loads(loads_by_query: Mapping[str, Sequence[ComparedLoad]]) -> Chart:
    """Chart the throughput and latency of each query's loads as bars. The first load of a query is its baseline."""
    throughput, latency = [], []
    for query, loads in loads_by_query.items():
        for load, tone in zip(loads, itertools.cycle(TONES)):
            label, p99 = f"{query}, {load.heading}", f"p99 {format_number(load.request_figures['p99_ms'])}"
            throughput.append(_build_bar(label, tone, loads[0], load, "requests_per_s"))
            latency.append(replace(_build_bar(label, tone, loads[0], load, "p50_ms"), small=p99))
    runs = [run for loads in loads_by_query.values() for load in loads for run in load.runs]
    sizes = set(map(describe_load, runs))
    notes = list(sizes) if len(sizes) == 1 else []  # The subtitle must hold for every bar.
    if any(map(disturbed_blocks, runs)):
        notes.append("disturbed, see warnings")
    setup = "; ".join(filter(None, notes))
    has_intervals = any(bar.low is not None for bar in throughput)
    whiskers = "whiskers: 95 % CI of the change" if has_intervals else "no confidence intervals"
    return SideBySideCharts(
        [BarChart("Reads per second", throughput, setup), BarChart("Median latency, ms", latency, whiskers)]
    )


def is_valid(load: ComparedLoad) -> bool:
    """Return whether all runs of a load are valid. A finding gives no change for any other load."""
    return not any(run.answer.problems for run in load.runs)


def _build_bar(label: str, tone: Tone, baseline: ComparedLoad, load: ComparedLoad, metric: str) -> Bar:
    if not is_valid(load):
        return Bar(f"{label} (not valid)", load.request_figures[metric], tone=tone)
    if load is baseline or not is_valid(baseline) or not baseline.request_figures[metric] > 0:
        return Bar(label, load.request_figures[metric], tone=tone)
    change = estimate_change(baseline, load, metric)
    bar = Bar(label, change.after, small=format_relative_change(change.relative), tone=tone)
    if change.interval:
        low, high = (change.before * (1 + limit) for limit in change.interval)
        return replace(bar, low=low, high=high)
    return bar
