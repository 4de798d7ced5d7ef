"""Sentences on a move of reads to the replicas, which the main report and the findings of labs 1 and 4 share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from labkit._internal.number_formatting import format_number, format_quantity, join_with_and
from labkit.analysis.frames.measured_blocks import list_result_blocks
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.frames.saturation_rules import OTHER_PROGRAMS, Saturation
from labkit.analysis.summaries import paired_changes
from labkit.results.schema.answer import ChangeVerdict, KeyFigure
from labkit.results.store import Run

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
    return f"from {format_number(before)} % to {format_number(after)} % of a core"


def describe_throughput(
    run: Run, rows: Sequence[KeyFigure], limits: Mapping[str, Saturation], *, is_named: bool = False
) -> list[str]:
    """Return one or two sentences on whether throughput rose, with each workload's change and limit.

    `is_named` names the workload even if it is the only one.
    """
    if all(row.low is None for row in rows):
        verb = paired_changes.choose_verb_for_change(rows[0])
        return [f"With the replicas, throughput {verb}.", paired_changes.assess_gain(rows).detail]
    verdicts = {row.verdict for row in rows}
    details = paired_changes.describe_changes_by_verdict(rows, is_named=is_named or len(rows) > 1)
    if "higher" in verdicts:
        result = "The replicas raised throughput" if len(verdicts) == 1 else "The replicas raised throughput in part"
        cause = "probably because each server has its own CPU quota" if _reached_quota(run, limits) else ""
    elif "inconclusive" in verdicts:  # Such a change neither shows a gain nor rules one out, so it has no cause.
        sentences = [f"With the replicas, throughput {details}."]
        if any(limit.resource for limit in limits.values()):
            sentences.append(describe_each_limit(limits))
        return list(filter(None, sentences))
    else:
        result, cause = _describe_lack_of_gain(verdicts), _name_shared_limit(limits)
    if cause:
        return [f"{result}, {cause}: throughput {details}."]
    return list(filter(None, [f"{result}: it {details}.", describe_each_limit(limits)]))


def _reached_quota(run: Run, limits: Mapping[str, Saturation]) -> bool:
    """Return whether each node had a CPU quota, and the primary used it up with every workload."""
    return bool(get_main_comparison_cpu_limit(run)) and {limit.kind for limit in limits.values()} == {"quota"}


def _describe_lack_of_gain(verdicts: set[ChangeVerdict]) -> str:
    if "slightly higher" in verdicts and verdicts & {"lower", "slightly lower"}:
        return "The effect on throughput was mixed"
    if "slightly higher" in verdicts:
        return "The replicas raised throughput only slightly"
    return "The replicas did not raise throughput"


def describe_generator_limit(limits: Mapping[str, Saturation]) -> str:
    """Say in a clause which workloads labkit itself limited; empty if there are none. A finding begins with this."""
    limited = {workload: limit for workload, limit in limits.items() if limit.kind == "generator"}
    if not limited:
        return ""
    verb = "limited" if all(limit.is_proven for limit in limited.values()) else "probably limited"
    return f"The load generator, not PostgreSQL, {verb} {join_with_and(limited)}"


def _name_shared_limit(limits: Mapping[str, Saturation]) -> str:
    """Return a clause with the limit that all workloads share, if that explains a lack of gain; otherwise ""."""
    if len({limit.resource for limit in limits.values()}) != 1:
        return ""
    first = next(iter(limits.values()))
    if not first.resource or first.kind == "generator":
        return ""
    is_proven = all(limit.is_proven for limit in limits.values())
    if first.kind == "machine" and first.cores:
        sharing = f"the servers and {first.consumer}" if first.node == OTHER_PROGRAMS else "all servers"
        cores = format_quantity(first.cores, "busy core")
        return f"{'because' if is_proven else 'probably because'} {sharing} share {cores}"
    return f"and the bottleneck was {'' if is_proven else 'probably '}{first.resource}"


def describe_each_limit(limits: Mapping[str, Saturation]) -> str:
    """Name each workload's limit in one sentence, apart from those of `describe_generator_limit`."""
    remaining = {workload: limit for workload, limit in limits.items() if limit.kind != "generator"}
    if not remaining:
        return ""
    by_resource = group_by(remaining, lambda workload: remaining[workload].resource)
    unknown = by_resource.pop("", [])
    if not by_resource:
        subject = f"what limited {join_with_and(unknown)}" if len(unknown) < len(limits) else "why"
        return f"This run does not show {subject}."
    clauses = [
        resource if len(workloads) == len(limits) else f"{resource} for {join_with_and(workloads)}"
        for resource, workloads in by_resource.items()
    ]
    is_proven = all(limit.is_proven for limit in remaining.values() if limit.resource)
    rest = f"; that of {join_with_and(unknown)} is unknown" if unknown else ""
    return f"The limit was {'' if is_proven else 'probably '}{', and '.join(clauses)}{rest}."


def describe_quota_change(row: KeyFigure, query: str) -> str:
    """Say in a clause how the replicas' throughput compares with the primary's under a quota. `query` may be empty."""
    name = f"{query} " if query else ""
    if row.verdict == "higher":
        return f"the replicas served {1 + (row.change or 0.0):.1f} times as many {name}reads"
    return f"{name}throughput {paired_changes.describe_changes_by_verdict([row], is_named=False)}"
