"""Sentences on a move of reads to the replicas, which the main report and the findings of labs 1 and 4 share."""

from collections.abc import Mapping, Sequence

from labkit._internal.number_formatting import format_abs_percent, format_number, join_with_and
from labkit.analysis.formatting import capitalize_first
from labkit.analysis.frames.measured_blocks import list_result_blocks
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.frames.saturation_rules import Saturation
from labkit.analysis.summaries.paired_changes import (
    choose_verb_for_change,
    format_change_with_interval,
    format_span,
    get_subject,
)
from labkit.results.schema.answer import KeyFigure
from labkit.results.store import Run

NOISE_WITHOUT_INTERVAL = "Without a confidence interval, the difference may be noise."
_MIN_RATIO_AS_FACTOR = 1.5  # A smaller gain reads better as a percentage.
MIN_BUSY_PERCENT = 5.0
"""A primary that uses less of a core has too little load to show that it moved."""


def get_main_comparison_cpu_limit(run: Run) -> float | None:
    """Return the per-node CPU limit, in cores, of the run's main comparison; None if there was no limit.

    Ignore the extra comparison under a CPU quota that the parameter `quota_cpus` adds to the run.
    """
    workloads = {block.workload for block in list_result_blocks(run)}
    return next((result.node_cpus for result in run.record.interleaved if result.workload in workloads), None)


def has_load_moved(before_percent: float, after_percent: float) -> bool:
    """Return whether the primary was busy, and then used less than half as much CPU."""
    return before_percent >= MIN_BUSY_PERCENT and after_percent < before_percent / 2


def format_cpu_span(before_percent: float, after_percent: float) -> str:
    before, after = (round(percent, 0 if percent >= 1 else 1) for percent in (before_percent, after_percent))
    return f"from {format_number(before)} to {format_number(after)} % of a core"


def describe_changes(noun: str, rows: Sequence[KeyFigure], unit: str, *, is_named: bool) -> list[str]:
    """Describe the changes of one measure, each with its confidence interval, or else with its two figures.

    For example: "Throughput did not change significantly: −12 % (95 % CI −27 … +3) for get-user." `is_named` names the
    workload even if it is the only one.
    """
    is_named = is_named or len(rows) > 1
    subject = noun if noun == "p99" else capitalize_first(noun)
    by_verb = group_by([row for row in rows if row.low is not None], choose_verb_for_change)
    sentences = []
    for verb, group in by_verb.items():
        changes = [format_change_with_interval(row, names_interval=row is group[0]) for row in group]
        if len(by_verb) == 1:
            sentences.append(f"{subject} {verb}: {join_figures(changes, group, is_named=is_named)}.")
        else:
            sentences.append(f"For {join_with_and(map(get_subject, group))}, {noun} {verb}: {join_with_and(changes)}.")
    if single := [row for row in rows if row.low is None]:
        spans = [format_span(row, unit) for row in single]
        sentences.append(f"{subject} went {join_figures(spans, single, is_named=is_named)}.")
    return sentences


def join_figures(figures: Sequence[str], rows: Sequence[KeyFigure], *, is_named: bool) -> str:
    """List a figure for each row, as in "+4 % for get-user, and −9 % for search-users"."""
    if is_named:
        figures = [f"{figure} for {get_subject(row)}" for figure, row in zip(figures, rows, strict=True)]
    *others, last = figures
    return f"{', '.join(others)}, and {last}" if others else last


def format_amount(row: KeyFigure) -> str:
    """Format a change of throughput, as in "2.2 times as many", "12 % more" or "18 % fewer"."""
    change = row.change or 0.0
    if 1 + change >= _MIN_RATIO_AS_FACTOR:
        return f"{1 + change:.1f} times as many"
    return f"{format_abs_percent(change)} % {'more' if change > 0 else 'fewer'}"


def describe_generator_limit(limits: Mapping[str, Saturation]) -> str:
    """Say which workloads labkit itself limited; empty if there are none."""
    limited = {workload: limit for workload, limit in limits.items() if limit.kind == "generator"}
    if not limited:
        return ""
    verb = "limited" if all(limit.is_proven for limit in limited.values()) else "probably limited"
    return f"The load generator, not PostgreSQL, {verb} {join_with_and(limited)}."


def describe_each_limit(limits: Mapping[str, Saturation]) -> str:
    """Name each workload's limit in one sentence, apart from those of `describe_generator_limit`."""
    remaining = {workload: limit for workload, limit in limits.items() if limit.kind != "generator"}
    if not remaining:
        return ""
    by_resource = group_by(remaining, lambda workload: remaining[workload].resource)
    unknown = by_resource.pop("", [])
    if not by_resource:
        workloads = join_with_and(unknown) if len(unknown) < len(limits) else "throughput"
        return f"This run does not show what limited {workloads}."
    clauses = [
        resource if len(names) == len(limits) else f"{resource} for {join_with_and(names)}"
        for resource, names in by_resource.items()
    ]
    is_proven = all(limit.is_proven for limit in remaining.values() if limit.resource)
    rest = f"; that of {join_with_and(unknown)} is unknown" if unknown else ""
    return f"The limit was {'' if is_proven else 'probably '}{', and '.join(clauses)}{rest}."


def describe_quota_change(row: KeyFigure, query: str) -> str:
    """Say in a clause how the replicas' throughput compares with the primary's under a quota. `query` may be empty."""
    subject, span = query or "throughput", format_span(row, "per second")
    if row.low is None:
        return f"{subject} went {span}"
    if row.verdict == "higher":
        return f"{subject} rose {span}: {format_amount(row)}"
    subject = f"the throughput of {query}" if query else "throughput"
    return f"{subject} {choose_verb_for_change(row)}: {format_change_with_interval(row, names_interval=True)}"
