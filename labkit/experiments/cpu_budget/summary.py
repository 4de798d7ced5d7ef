"""The summary of a cpu-budget run: the gain from more nodes, with a CPU quota per node and with shared CPU."""

import math
from dataclasses import dataclass

from labkit._internal.names import PRIMARY_ONLY, remove_budget_suffix
from labkit._internal.number_formatting import (
    finite_or_none,
    format_abs_percent,
    format_number,
    format_quantity,
    format_relative_change,
)
from labkit.analysis.formatting import arm_label, capitalize_first, format_row_interval
from labkit.analysis.frames import search_hit_ratio
from labkit.analysis.frames.row_helpers import group_by, iter_rows
from labkit.analysis.html_charts import Bar, BarChart, Chart, SideBySideCharts, StackedCharts
from labkit.analysis.html_charts.change_chart import choose_row_colour
from labkit.analysis.report.tables import original_differences
from labkit.analysis.statistics.bottleneck import BOTTLENECK_DESCRIPTIONS, UNKNOWN, bottleneck
from labkit.analysis.summaries import caveats, paired_changes, read_load_summary
from labkit.analysis.summaries.paired_changes import MAX_SUMMARY_ROWS
from labkit.experiments.cpu_budget import findings
from labkit.results.schema.answer import Answer, FollowUp, KeyFigure
from labkit.results.store import Run

_QUESTION = "When do more nodes serve more reads than the primary alone?"


@dataclass(frozen=True)
class _BudgetComparison:
    """One arm compared with the primary alone, for one workload under one CPU budget."""

    workload_with_budget: str  # For example, "get-user, 0.25 CPU each".
    cpus: float | None
    arm: str
    nodes: int
    row: KeyFigure

    @property
    def workload(self) -> str:
        return remove_budget_suffix(self.workload_with_budget, self.cpus)

    @property
    def budget(self) -> str:
        return "shared CPU" if self.cpus is None else f"{self.cpus:g} CPU each"


@read_load_summary.mark_inconclusive_on_failure
def summarize_run(run: Run) -> Answer:
    """Summarize the first workload on the arm with the most nodes: first under a CPU quota, then on shared CPU."""
    cases = _list_budget_comparisons(run)
    if not cases:
        return Answer(
            question=_QUESTION,
            says="Nothing was compared.",
            adds="No round measured both the primary alone and another arm.",
            short="nothing compared",
            setup=read_load_summary.describe_load(run),
        )
    largest_arms = list({case.workload_with_budget: case for case in cases}.values())
    first, *others = reported = sorted(
        (case for case in largest_arms if case.workload == cases[0].workload), key=lambda case: case.cpus is None
    )
    has_several_workloads = len(reported) < len(largest_arms)
    reads = f"{first.workload} reads" if has_several_workloads else "reads"
    if all(case.row.low is None for case in reported):
        says, adds, short = "Inconclusive.", paired_changes.explain_no_interval(len(first.row.rounds)), "inconclusive"
    else:
        says = _describe_result(first, format_quantity(first.nodes, "node"), reads)
        adds = " ".join(
            _describe_result(case, _choose_sentence_subject(case, first), "") for case in others
        ) or _describe_confidence_bound(first)
        short = f"{format_quantity(first.nodes, 'node')}: " + "; ".join(
            _describe_result_briefly(case, first) for case in reported
        )
    summary = Answer(
        question=_QUESTION,
        says=says,
        adds=adds,
        short=short,
        setup=read_load_summary.describe_load(run),
        rows=tuple(
            _build_labelled_row(case, has_several_workloads)
            for case in (cases if len(cases) <= MAX_SUMMARY_ROWS else largest_arms)[:MAX_SUMMARY_ROWS]
        ),
        sides=(arm_label(PRIMARY_ONLY), "this arm"),
        doubts=(*caveats.warn_about_confounded_arms(run), *caveats.collect_load_warnings(run)),
        next=(
            _build_precision_follow_up(reported),
            _build_bottleneck_follow_up(run, reported),
            *_build_original_report_follow_ups(run, cases),
        ),
        notes=tuple(read_load_summary.explain_skipped_interleaving(run)),
    )
    return paired_changes.mention_omitted_labels(summary, len(cases), "comparisons")


def build_summary_chart(run: Run) -> Chart | None:
    """Chart throughput as a multiple of the primary alone, with one panel per budget and a common scale."""
    cases = _list_budget_comparisons(run)
    if not cases:
        return None
    axis_max = 1 + max(max(0.0, case.row.change or 0.0, case.row.high or 0.0) for case in cases)
    loads = group_by(cases, lambda case: case.workload)
    rows = (group_by(group, lambda case: case.budget).values() for group in loads.values())
    panels = [[_build_budget_bar_chart(group, axis_max, show_workload=len(loads) > 1) for group in row] for row in rows]
    return StackedCharts([SideBySideCharts(row) for row in panels])


def _list_budget_comparisons(run: Run) -> list[_BudgetComparison]:
    """Return each arm's comparison with the primary alone, ordered by CPU budget and then by number of nodes."""
    speedups = findings.compute_speedups(run)
    rows = {
        (arm, row.label): row
        for arm in set(speedups["arm"]) - {PRIMARY_ONLY}
        for row in paired_changes.build_arm_comparison_rows(run, arm, PRIMARY_ONLY, "requests_per_s")
    }
    return [
        _BudgetComparison(speedup.workload, finite_or_none(speedup.node_cpus), speedup.arm, speedup.nodes, row)
        for speedup in iter_rows(speedups)
        if (row := rows.get((speedup.arm, search_hit_ratio.workload_label(run, speedup.workload))))
    ]


def _build_labelled_row(case: _BudgetComparison, has_several_workloads: bool) -> KeyFigure:
    label = ", ".join(([case.workload] if has_several_workloads else []) + [case.budget, arm_label(case.arm)])
    return case.row.model_copy(update={"label": label})


def _choose_sentence_subject(case: _BudgetComparison, first: _BudgetComparison) -> str:
    return "they" if case.nodes == first.nodes > 1 else format_quantity(case.nodes, "node")


def _format_ratio(row: KeyFigure) -> str:
    return format_number(1 + (row.change or 0.0))


def _describe_result(case: _BudgetComparison, subject: str, reads: str) -> str:
    change = case.row.change or 0.0
    if case.row.substantial_direction == "better":
        predicate = f"served {_format_ratio(case.row)} times as many {reads}"
    elif case.row.substantial_direction == "worse":
        predicate = f"served {format_abs_percent(change)} % fewer {reads}"
    elif case.row.is_slight:
        amount = f"slightly {'more' if change > 0 else 'fewer'} {reads}".strip()
        predicate = f"served {amount} ({format_relative_change(change)})"
    elif case.row.is_about_the_same:
        predicate = f"served about {f'the same number of {reads}' if reads else 'the same'}"
        predicate += f" ({format_relative_change(change)})"
    else:
        return f"With {case.budget}, the result is inconclusive."
    return f"With {case.budget}, {subject} {predicate.strip()}."


def _describe_confidence_bound(case: _BudgetComparison) -> str:
    """Describe a bound on the throughput gain from its confidence interval, such as "The gain is at least 40 %"."""
    if case.row.substantial_direction == "better":
        return f"The gain is at least {format_abs_percent(case.row.low or 0.0, math.floor)} %."
    return paired_changes.assess_gain([case.row]).detail


def _describe_result_briefly(case: _BudgetComparison, first: _BudgetComparison) -> str:
    result = case.row.verdict if case.row.significant_direction == "nothing" else f"{_format_ratio(case.row)} ×"
    return f"{result} with {case.budget}" + (
        "" if case.nodes == first.nodes else f" ({format_quantity(case.nodes, 'node')})"
    )


def _build_budget_bar_chart(cases: list[_BudgetComparison], axis_max: float, *, show_workload: bool) -> BarChart:
    first = cases[0]
    bars = [Bar(arm_label(PRIMARY_ONLY), 1.0, "1 ×", f"{format_number(first.row.before)}/s", tone="grey")]
    for case in cases:
        row = case.row
        ratio, low, high = (None if share is None else 1 + share for share in (row.change, row.low, row.high))
        text = "no CI" if ratio is None else f"{_format_ratio(row)} ×"
        label = f"{arm_label(case.arm)} ({case.nodes})" if case.nodes > 1 else arm_label(case.arm)
        bars.append(Bar(label, ratio, text, paired_changes.format_rate(row), low, high, choose_row_colour(row)))
    title = f"{first.workload}, {first.budget}" if show_workload else capitalize_first(first.budget)
    return BarChart(title, bars, hint="reads per second, with 95 % CI", most=axis_max)


def _build_precision_follow_up(cases: list[_BudgetComparison]) -> FollowUp:
    n = min(len(case.row.rounds) for case in cases)
    intervals = [f"{format_row_interval(case.row)} % with {case.budget}" for case in cases if case.row.low is not None]
    method = f"{format_quantity(n, 'round')} per arm, interleaved"
    if all(case.row.interleaved for case in cases):
        method = "The arms alternated in short turns"
    text = f"{method}. 95 % CI: {'; '.join(intervals)}." if intervals else paired_changes.explain_no_interval(n)
    return FollowUp(question="How sure is this?", answer=text, section="How much throughput did more nodes add?")


def _build_bottleneck_follow_up(run: Run, cases: list[_BudgetComparison]) -> FollowUp:
    """Build the follow-up question that names the primary's bottleneck under each CPU budget."""
    limits = {row.workload: row.limit for row in iter_rows(bottleneck(run)) if row.arm == PRIMARY_ONLY}
    text = " ".join(
        f"With {case.budget}: {BOTTLENECK_DESCRIPTIONS[limits[case.workload_with_budget]]}." for case in cases
    )
    if all(limits[case.workload_with_budget] == UNKNOWN for case in cases):
        text = "The bottleneck is unknown. To find it, raise `interventions_s` on an idle machine."
    return FollowUp(question="What limited the primary alone?", answer=text, section="What was the limit?")


def _build_original_report_follow_ups(run: Run, cases: list[_BudgetComparison]) -> list[FollowUp]:
    """Build the summary's follow-up question "What did the 2023 report find?", with its answer.

    That report is a student's homework on read scaling (see docs/homework.md), which ran several nodes on shared CPU.
    Return an empty list if this run has no such arm.
    """
    differences = original_differences(run).query("metric == 'requests_per_s'")["relative"]
    if not len(differences) or not any(case.cpus is None and case.nodes > 1 for case in cases):
        return []
    listed = " and ".join(map(format_relative_change, differences))
    text = f"{listed} for two replicas with shared CPU, in one run each. The replicas had more connections."
    return [FollowUp(question="What did the 2023 report find?", answer=text, command="labkit run read-scaling")]
