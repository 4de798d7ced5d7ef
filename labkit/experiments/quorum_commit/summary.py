"""The summary of a `quorum-commit` run: how much longer a commit takes when it waits for a replica."""

from collections.abc import Sequence

import numpy as np

from labkit._internal.number_formatting import (
    finite_or_none,
    format_abs_percent,
    format_duration,
    format_min_to_max,
    format_number,
    format_quantity,
    format_ratio_interval,
    format_relative_change,
    format_two_significant_digits,
    format_value_interval,
)
from labkit._internal.sync_replication_setting import ASYNC
from labkit.analysis import frames
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.html_charts import Bar, BarChart, Chart, Tone
from labkit.analysis.statistics import intervals
from labkit.analysis.summaries import caveats, measures, paired_changes
from labkit.analysis.summaries.caveats import warn_about_unflushed_commits
from labkit.analysis.summaries.paired_changes import MAX_SUMMARY_ROWS
from labkit.experiments.quorum_commit import findings
from labkit.experiments.quorum_commit.findings import BASELINE_SETTING
from labkit.results.schema.answer import Answer, FollowUp, KeyFigure, judge_change
from labkit.results.store import Run

QUESTION = "What does it cost to wait for a replica?"
_MEASURE = measures.COMMIT_P50
_BENEFIT_FOLLOW_UP = FollowUp(
    question="What does waiting buy?",
    answer="The commit is on a second server, so it can survive a failover.",
    section="What can each level lose?",
)


def summarize_run(run: Run) -> Answer:
    """Compare each synchronous setting with `async/local`, paired by round."""
    latencies, waiting = findings.latency_by_round(run), _compare_sync_settings_with_async(run)
    p50_ms = findings.latency_by_setting(run) if len(latencies) else {}
    rows = waiting or [
        KeyFigure(label=name, measure=_MEASURE, value=finite_or_none(p50_ms.get(name))) for name in latencies.columns
    ]
    rows = sorted(rows, key=lambda row: row.value or 0.0)
    says, adds, short = describe_sync_commit_cost(rows) if waiting else _describe_latency_only(rows)
    lacks_rounds = len(latencies) < intervals.MIN_ROUNDS and not waiting
    few_rounds = [caveats.warn_about_too_few_rounds(len(latencies))] if lacks_rounds else []
    summary = Answer(
        question=QUESTION,
        says=says,
        adds=adds,
        short=short,
        setup=f"{format_quantity(len(latencies.columns), 'setting')}, {format_quantity(len(latencies), 'round')}",
        rows=_select_summary_rows(run, rows),
        sides=("no waiting", "waiting") if waiting else ("", ""),
        doubts=(*few_rounds, *warn_about_unflushed_commits(run)),
        next=(_build_costliest_level_follow_up(run), *(_build_stopped_replica_follow_ups(run) or [_BENEFIT_FOLLOW_UP])),
        notes=_build_prediction_note(run),
    )
    return paired_changes.mention_omitted_labels(summary, len(rows), "comparisons" if waiting else "settings")


def _compare_sync_settings_with_async(run: Run) -> list[KeyFigure]:
    latencies, p50_ms = findings.latency_by_round(run), findings.latency_by_setting(run)
    modes = {result.label: result.mode for result in iter_rows(findings.load_round_results(run))}
    names = [name for name in latencies.columns if modes[name] != ASYNC] if BASELINE_SETTING in latencies else []
    return [
        paired_changes.build_paired_row(
            name,
            _MEASURE,
            "less",
            latencies[BASELINE_SETTING],
            latencies[name],
            pooled=(p50_ms[BASELINE_SETTING], p50_ms[name]),
        )
        for name in names
    ]


def describe_sync_commit_cost(rows: Sequence[KeyFigure]) -> tuple[str, str, str]:
    """Describe how much longer synchronous commits take, as (first sentence, second sentence, one-line version).

    A significant change below 10 % is called slight.
    """
    if without_interval := [row for row in rows if row.low is None]:
        reason = paired_changes.explain_no_interval(len(without_interval[0].rounds))
        return "Inconclusive.", reason, "waiting for a replica: inconclusive"
    if slower := [row for row in rows if row.substantial_direction == "worse"]:
        percent = format_min_to_max((row.change or 0.0 for row in slower), format_abs_percent)
        adds = f"That is {_format_latencies(slower)} instead of {format_number(slower[0].before, 2)} ms."
        scope = ""
        if others := [row for row in rows if row.substantial_direction != "worse"]:
            adds = f"For the other {len(others)}: {paired_changes.assess_gain(others, 'commit latency').short}."
            scope = f" in {len(slower)} of {len(rows)} settings"
        return f"A commit takes {percent} % longer{scope}.", adds, f"commits that wait take {percent} % longer{scope}"
    if faster := [row for row in rows if row.substantial_direction == "better"]:
        detail = f"Commits that waited were faster in {len(faster)} of {format_quantity(len(rows), 'setting')}."
        if slight := [row for row in rows if row.verdict == "slightly higher"]:
            scope = f"in {len(slight)} of {len(rows)} settings"
            return f"A commit takes slightly longer {scope}.", detail, f"commits that wait take slightly longer {scope}"
        return "No cost was measured.", detail, "waiting for a replica: no cost measured"
    says, adds, short = paired_changes.describe_small_change(rows, " in commit latency", "commit latency")
    return says, adds, f"waiting for a replica: {short}"


def _describe_latency_only(rows: Sequence[KeyFigure]) -> tuple[str, str, str]:
    """Describe commit latency alone, if the run has no async/local baseline or no synchronous setting to compare.

    Return the summary's first sentence, second sentence and one-line version.
    """
    advice = f"The cost of waiting is unknown: measure {BASELINE_SETTING} and a setting that waits."
    if not (known := [row for row in rows if row.value is not None]):
        return "Inconclusive.", "No round measured a commit in every setting.", "inconclusive"
    return f"A commit took {_format_latencies(known)}.", advice, f"a commit took {_format_latencies(known)}"


def _format_latencies(rows: Sequence[KeyFigure]) -> str:
    values = (row.value or 0.0 for row in rows)
    return f"{format_min_to_max(values, format_two_significant_digits)} ms"


def _select_summary_rows(run: Run, rows: Sequence[KeyFigure]) -> tuple[KeyFigure, ...]:
    """Cut latency-sorted `rows` to `MAX_SUMMARY_ROWS`: keep the fastest, the slowest, and synchronous_commit = on."""
    if len(rows) <= MAX_SUMMARY_ROWS:
        return tuple(rows)
    levels = {result.label: result.level for result in iter_rows(findings.load_round_results(run))}
    return rows[0], *[row for row in rows[1:-1] if levels[row.label] == "on"][: MAX_SUMMARY_ROWS - 2], rows[-1]


def _build_costliest_level_follow_up(run: Run) -> FollowUp:
    steps = list(iter_rows(findings.latency_cost_per_level(run)))
    text = "No step from one level to the next has a significant cost of at least 10 %."
    if costly := [step for step in steps if judge_change(step.ratio - 1, step.low - 1, step.high - 1) == "higher"]:
        step = max(costly, key=lambda step: step.ratio)
        text = (
            f"From {step.before} to {step.after} a commit takes "
            f"{format_number(step.ratio, 2)} times as long "
            f"({format_ratio_interval(step.low, step.high)}). {len(costly)} "
            f"of {format_quantity(len(steps), 'step')} show a cost."
        )
    elif all(np.isnan(step.low) for step in steps):
        text = f"Unknown: this needs {intervals.MIN_ROUNDS} rounds each of two adjacent replication settings."
    return FollowUp(question="Where is the largest step?", answer=text, section="What does each level cost?")


def _build_stopped_replica_follow_ups(run: Run) -> list[FollowUp]:
    """Return follow-up questions on what commits did while replicas were stopped, if the run got that far."""
    demonstrations, follow_ups = run.record.demonstrations, []
    if one_stopped := [commit for commit in demonstrations if len(commit.stopped) == 1]:
        deadline = format_duration(1000 * run.parameter("deadline_s", float))
        continued, waited = (
            " and ".join(commit.mode for commit in one_stopped if (commit.commit_ms is None) == waits)
            for waits in (False, True)
        )
        sentences = [f"Commits continued with {continued}."] if continued else []
        sentences += [f"With {waited} a commit still waited after {deadline}."] if waited else []
        section = "What happens when replicas stop?"
        follow_ups.append(FollowUp(question="What if one replica stops?", answer=" ".join(sentences), section=section))
    if cancelled := [commit for commit in demonstrations if commit.cancelled is not None]:
        stays = all(commit.on_primary for commit in cancelled)
        question, section = "Does a cancel undo a waiting commit?", "What does cancelling a wait do?"
        text = "No. The row stays committed on the primary." if stays else "The row was not on the primary."
        follow_ups.append(FollowUp(question=question, answer=text, section=section))
    return follow_ups


def _build_prediction_note(run: Run) -> tuple[str, ...]:
    """Return a note comparing the measured slowdown of synchronous commits with the user's guess, `expect_times`."""
    expected = float(run.parameters.get("expect_times") or 0)
    if not expected or frames.disturbed_blocks(run) or not (limits := findings.compute_slowdown_confidence_limits(run)):
        return ()
    guess, measured = format_number(expected), format_value_interval(*limits)
    return (
        f"You expected waiting commits to take {guess} times as long; at each mode's first level they took {measured}.",
    )


def build_summary_chart(run: Run) -> Chart | None:
    """Chart each setting's median commit latency (mean over rounds), with its confidence interval."""
    costs = findings.summarize_commit_costs(run).dropna(subset=["commit_p50_ms"])
    change_by_setting = {row.label: row for row in _compare_sync_settings_with_async(run)}
    bars = []
    for cost in iter_rows(costs) if len(findings.latency_by_round(run)) else ():
        name, ms, low, high = cost.label, cost.commit_p50_ms, cost.commit_p50_ms_low, cost.commit_p50_ms_high
        row = change_by_setting.get(name)
        change_text = format_relative_change(row.change) if row and row.significant_direction != "nothing" else ""
        tone: Tone = "grey" if cost.mode == ASYNC else "blue"
        bars.append(Bar(name, ms, format_duration(ms), change_text, low, high, tone))
    hint = "median, with its 95 % CI; grey: waits for no replica"
    hint += f"; % against {BASELINE_SETTING}" if change_by_setting else ""
    return BarChart("How long a commit takes", bars, hint) if bars else None
