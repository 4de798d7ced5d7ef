"""The opening of the main report: what the replicas took over, whether throughput rose, and what limited it."""

import math
from collections.abc import Sequence

from labkit._internal.names import PRIMARY_ONLY, REPLICAS, remove_budget_suffix
from labkit.analysis.frames import compared_loads, search_hit_ratio
from labkit.analysis.frames.measured_blocks import find_recorded_arm, list_result_blocks
from labkit.analysis.frames.saturation_rules import Saturation, find_saturations
from labkit.analysis.statistics import compare
from labkit.analysis.summaries import paired_changes, read_sentences
from labkit.results.schema import InterleavedResult
from labkit.results.schema.answer import Answer, FollowUp, KeyFigure
from labkit.results.store import Run


def rewrite_summary(run: Run, summary: Answer, throughput: Sequence[KeyFigure]) -> Answer:
    """Replace the summary's heading with up to three results, for a run whose arms alternated in short turns.

    The results, in order:
    1. The drop in the primary's CPU use. It comes first because it is the most certain result.
    2. The change in throughput, and its limit. If every workload rose, that matters most and is moved to the front.
    3. The change in throughput with a CPU quota per node.

    If labkit's load generator limited a workload, a sentence on that precedes them all.
    """
    limits = find_limits(run)
    speed = read_sentences.describe_changes("throughput", throughput, "per second", is_named=False)
    if any(row.low is None for row in throughput):
        speed.append(read_sentences.NOISE_WITHOUT_INTERVAL)
    speed.append(read_sentences.describe_each_limit(limits))
    results = [describe_primary_cpu(run), *speed]
    if all(row.verdict == "higher" for row in throughput):
        results = [*speed, results[0]]
    says, *adds = filter(None, [read_sentences.describe_generator_limit(limits), *results])
    if (quota_row := _build_cpu_quota_row(run)) is None:
        return summary.model_copy(update={"says": says, "adds": " ".join(adds)})
    rows = (*throughput, quota_row, *summary.rows[len(throughput) :])
    query = paired_changes.get_subject(quota_row) if len(throughput) > 1 else ""
    adds.append(f"With a CPU quota per server, {read_sentences.describe_quota_change(quota_row, query)}.")
    follow_ups = tuple(
        follow_up
        if follow_up.command
        else follow_up.with_changes(question=follow_up.question.replace("?", " without a quota?"))
        for follow_up in summary.next
    )
    short = summary.short
    if quota_row.change is not None and quota_row.significant_direction != "nothing":
        short += f"; {1 + quota_row.change:.1f} × with a quota"
    changes = {"says": says, "adds": " ".join(adds), "rows": rows, "next": follow_ups, "short": short}
    return summary.model_copy(update=changes)


def add_skipped_quota(run: Run, summary: Answer) -> Answer:
    """If the comparison under a CPU quota was skipped, say so in the heading, and give the reason below it."""
    result = _find_cpu_quota_comparison(run)
    if not result or not result.skipped:
        return summary
    reason = FollowUp(question="Why was the CPU quota skipped?", answer=f"Because {result.skipped}.")
    adds = f"{summary.adds} The comparison with a CPU quota per server was skipped.".strip()
    return summary.model_copy(update={"adds": adds, "next": (reason, *summary.next)})


def describe_primary_cpu(run: Run) -> str:
    """Describe what moving the first workload to the replicas did to the primary's CPU; empty if that is unknown."""
    if (primary := compared_loads.find_primary(run)) is None:
        return ""
    workload = list_result_blocks(run)[0].workload
    loads = [load for load in compared_loads.list_loads(run) if load.workload == workload]
    cpu = {load.arm: load.read_figure(primary, "cpu_percent") for load in loads}
    before, after = cpu.get(PRIMARY_ONLY, math.nan), cpu.get(find_recorded_arm(run, REPLICAS), math.nan)
    if math.isnan(before) or math.isnan(after):
        return ""
    span = read_sentences.format_cpu_span(before, after)
    if read_sentences.has_load_moved(before, after):
        return f"The replicas took the reads off the primary: its CPU fell {span}."
    return f"With reads on the replicas, the primary's CPU went {span}."


def find_limits(run: Run) -> dict[str, Saturation]:
    """Return each workload's limit on the primary alone, or the load generator if that limited the replicas."""
    on_replicas = find_saturations(run, find_recorded_arm(run, REPLICAS))
    return find_saturations(run, PRIMARY_ONLY) | {
        workload: limit for workload, limit in on_replicas.items() if limit.kind == "generator"
    }


def _build_cpu_quota_row(run: Run) -> KeyFigure | None:
    """Return the summary row that compares replicas and primary under a CPU quota; None if that was not measured."""
    result = _find_cpu_quota_comparison(run)
    replicas = find_recorded_arm(run, REPLICAS)
    changes = compare.compare_arm_pair(run, result.workload, replicas, PRIMARY_ONLY) if result else {}
    if not result or not changes:
        return None
    label = search_hit_ratio.workload_label(run, result.workload)
    subject = remove_budget_suffix(result.workload, result.node_cpus)
    row = paired_changes.build_change_row(label, "requests/s", "more", changes["requests_per_s"], subject)
    return row.with_changes(separate=False)  # no other result of the run was measured under the quota


def _find_cpu_quota_comparison(run: Run) -> InterleavedResult | None:
    """Return the comparison of replicas and primary under a CPU quota (the parameter `quota_cpus`), or None.

    This comparison is stored under a workload label of its own, which distinguishes it from the main comparison.
    """
    workloads = {block.workload for block in list_result_blocks(run)}
    return next(
        (result for result in run.record.interleaved if result.node_cpus and result.workload not in workloads), None
    )
