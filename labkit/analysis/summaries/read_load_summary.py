"""The parts that the summaries of all read-load experiments share."""

import functools
from collections.abc import Callable, Sequence

from labkit._internal.number_formatting import (
    format_abs_percent,
    format_number,
    format_quantity,
    format_relative_change,
)
from labkit.analysis import frames
from labkit.analysis.formatting import capitalize_first, format_arm_with_article
from labkit.analysis.frames import node_outages
from labkit.analysis.frames.measured_blocks import group_blocks_by_workload_and_arm, list_result_blocks
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.frames.saturation_rules import Saturation, find_saturations
from labkit.analysis.html_charts import Bar, BarChart, Chart
from labkit.analysis.report.tables import original_differences
from labkit.analysis.statistics.bottleneck import BOTTLENECK_DESCRIPTIONS, UNKNOWN, bottleneck
from labkit.analysis.statistics.intervals import MIN_ROUNDS
from labkit.analysis.summaries import caveats, paired_changes
from labkit.results.checkers import offered_load
from labkit.results.schema import SQLSTATE_DROPPED
from labkit.results.schema.answer import Answer, FollowUp, KeyFigure
from labkit.results.schema.events import StoppingRuleReached
from labkit.results.store import Run

_BOTTLENECK_EVIDENCE = {
    "offered": "All load was served.",
    "pool": "More connections gave a significant gain.",
    "users": "Halving users gave a significant gain.",
    "client": "Adding a load generator gave a significant gain.",
    "servers": "A higher CPU limit gave a significant gain.",
    "host": "The CPU was saturated, and no other intervention helped.",
}


def mark_inconclusive_on_failure(summarize: Callable[[Run], Answer]) -> Callable[[Run], Answer]:
    """Decorate an experiment's `summarize_run`: the summary is inconclusive if a node was down or requests failed.

    Failed requests have no latency and cost the servers nothing, so they can make an arm look better or worse.
    """

    @functools.wraps(summarize)
    def summarize_unless_failed(run: Run) -> Answer:
        result = summarize(run)
        rows = tuple(row.with_changes(change=None, low=None, high=None) for row in result.rows)
        no_verdict = result.with_changes(says="Inconclusive.", rows=rows, next=(), notes=())
        for _, arm, blocks in group_blocks_by_workload_and_arm(run):
            sent = sum(block.requests - block.errors[SQLSTATE_DROPPED] for block in blocks)
            errors = sent - sum(block.successful_requests for block in blocks)
            if errors > offered_load.MAX_ERROR_SHARE * sent or (
                not sent and offered_load.has_too_many_errors([block.facts for block in blocks])
            ):
                target, unknown = format_arm_with_article(arm), sum(block.unknown for block in blocks)
                if sent:
                    detail = caveats.describe_errors(errors, unknown, sent, target)
                else:  # The outcomes of the warm-up's errors are not counted, and a write's may be unknown.
                    detail = f"Requests to {target} {'ended in errors' if run.record.load_writes else 'failed'}"
                return no_verdict.with_changes(adds=f"{detail}.", short="too many errors")
        if node_outages.find_outages(run):
            return no_verdict.with_changes(says="The result is inconclusive.", adds="", short="inconclusive")
        return result

    return summarize_unless_failed


def describe_load(run: Run) -> str:
    """Describe the load, such as `1,000 virtual users` or `200 requests/s`; empty if it varied during the run."""
    loads = {
        format_quantity(round(block.vus), "virtual user")
        if block.vus
        else f"{format_number(block.offered_per_s)} requests/s"
        for block in list_result_blocks(run)
    }
    return loads.pop() if len(loads) == 1 else ""


def build_margin_of_error_question(rows: Sequence[KeyFigure], section: str) -> FollowUp:
    """Build the summary's question and answer about precision: the number of rounds and the margin of error."""
    n = min((len(row.rounds) for row in rows), default=0)
    widths = [(row.high - row.low) / 2 for row in rows if row.low is not None and row.high is not None]
    margin = f"The margin of error is about ± {format_abs_percent(max(widths))} %." if widths else ""
    precision = margin or f"A confidence interval needs {MIN_ROUNDS} rounds with different results."
    text = f"{format_quantity(n, 'round')} per arm, interleaved. {precision}"
    if any(row.interleaved for row in rows):
        text = f"The arms alternated in short turns. {margin}".strip()
    return FollowUp(
        question="How sure is this?", answer=text if n else paired_changes.explain_no_interval(n), section=section
    )


def explain_early_stopping(run: Run) -> list[str]:
    """Explain why a run with early stopping ended, and how much its intervals were widened; empty for other runs."""
    notes = []
    for event in run._events_of(StoppingRuleReached):
        within = run.parameter("within_percent", float)
        reasons = {
            "within_percent": f"the change was known to ± {within:g} %",
            "time_limit_s": "the time limit was reached",
            "rounds": "the round limit was reached",
        }
        notes.append(f"Measuring ended after {format_quantity(event.rounds, 'round')}: {reasons[event.why]}.")
    if (factor := paired_changes.get_interval_widening_factor(run)) > 1:
        notes.append(f"Confidence intervals are {factor:g} times as wide, to allow for stopping early by chance.")
    return [" ".join(notes)] if notes else []


def explain_skipped_interleaving(run: Run) -> list[str]:
    """Return a note for each workload whose arms were meant to alternate in short time slices, but could not."""
    workloads = {block.workload for block in list_result_blocks(run)}
    skipped = (result for result in run.record.interleaved if result.skipped and result.workload in workloads)
    return [f"{result.workload} was compared in rounds, not in turns: {result.skipped}." for result in skipped]


def build_bottleneck_question(run: Run, arm: str, question: str, section: str = "What was the bottleneck?") -> FollowUp:
    """Build the summary's question and answer about an arm's bottleneck.

    The answer names a bottleneck as a fact only if changing a setting and measuring again confirmed it.
    Otherwise a saturated resource is named as the probable one.
    """
    table = bottleneck(run)
    proven = set(table.loc[table["arm"] == arm, "limit"])
    limits = {workload: _name_limit(limit) for workload, limit in find_saturations(run, arm).items()}
    if len(proven) == 1 and proven != {UNKNOWN}:
        text = f"The bottleneck was {BOTTLENECK_DESCRIPTIONS[kind := proven.pop()]}. {_BOTTLENECK_EVIDENCE[kind]}"
    elif len(names := set(limits.values())) > 1:
        text = capitalize_first("; ".join(f"for {workload}: {name}" for workload, name in limits.items()) + ".")
    elif names - {UNKNOWN}:
        text = capitalize_first(f"{names.pop()}.")
    else:
        text = "This run does not identify the bottleneck."
    return FollowUp(question=question, answer=text, section=section)


def _name_limit(limit: Saturation) -> str:
    if not limit.resource:
        return UNKNOWN
    return limit.resource if limit.is_proven else f"probably {limit.resource}"


def describe_reference_report_gain(run: Run) -> str:
    """Describe the throughput gain from replicas that the reference report measured for this run's workloads.

    The reference report is the student's homework solution that labkit reproduces (docs/homework.md). Return "" if the
    report measured none of these workloads.
    """
    original = original_differences(run).query("metric == 'requests_per_s'").dropna()
    original = original[original["workload"].isin(frames.headline(run)["workload"])]
    return " and ".join(f"{format_relative_change(row.relative)} for {row.workload}" for row in iter_rows(original))


def build_throughput_bar_chart(rows: Sequence[KeyFigure]) -> Chart | None:
    """Return a bar chart of requests per second, for rows that have no baseline."""
    bars = [Bar(row.label, row.value) for row in rows if row.measure == "requests/s"]
    return BarChart("Requests per second", bars) if bars else None
