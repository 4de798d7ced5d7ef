"""The summary of a `managed-failover` run: how long writes stop with each manager, and which rows are lost.

Every outage here is `rto_ms`, as in the tables and in thresholds. Only the ranking of managers uses the failover time,
which excludes the time that writers need to find the new primary. The built-in failover is last, as a lower bound.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.number_formatting import (
    finite_or_none,
    format_duration,
    format_min_to_max,
    format_percent,
    format_quantity,
)
from labkit.analysis.frames.failover_trials import is_synchronous
from labkit.analysis.frames.managed_trials import BUILTIN_MANAGER, get_manager_presets, tabulate_managed_trials
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.html_charts import Bar, BarChart, Chart, Segment, SideBySideCharts
from labkit.analysis.statistics.intervals import proportion_upper_bound
from labkit.analysis.summaries import caveats, measures
from labkit.analysis.summaries.paired_changes import MAX_SUMMARY_ROWS, mention_omitted_labels
from labkit.experiments.managed_failover import external_cluster_summary
from labkit.experiments.managed_failover.findings import (
    INCONCLUSIVE,
    SHORTEST_OUTAGE_GOAL,
    format_outage,
    recommend_managers,
    summarize_by_manager_and_fault,
    summarize_by_manager_preset,
)
from labkit.results.schema.answer import Answer, Caveat, FollowUp, KeyFigure
from labkit.results.store import Run

QUESTION = "How long do writes stop after a fault, with each cluster manager?"
_PREFERRED_FAULT = "node-killed"
_UNRESPONSIVE_FAULTS = ("host-silent", "primary-cut-off")
"""Faults after which the primary is unresponsive, so that writers wait for their own timeout."""
_CLIENT_DELAY_MS = 500.0
"""The summary reports the writers' delay in finding the new primary if it is at least this long.

Such a delay means that the writers were waiting for a timeout.
"""
_MAX_PAUSE_MS = 1000.0
"""Writes count as uninterrupted if no pause was longer than this."""
_MAX_NAMED_ARMS = 3


def summarize_run(run: Run) -> Answer:
    """Summarize the outage and the lost rows for the fault and replication mode that cover the most managers."""
    results = _apply_display_names(run, summarize_by_manager_and_fault(run))
    shown = _select_rows_of_main_fault(results)[0]
    first, managers = shown.iloc[0], _exclude_builtin_failover(shown)
    fault = str(first["fault"]).replace("-", " ")
    outage_sentence, outage_phrase = _describe_outage(run, managers)
    rows, preset = list(iter_rows(shown)), _find_shared_preset(run)
    summary = Answer(
        question=QUESTION,
        says=f"{fault[0].upper()}{fault[1:]}: {outage_sentence}.",
        adds=_describe_split_brain_or_loss(results, managers),
        short=f"{fault}: {outage_phrase}",
        setup=f"{first['fault']}, {first['mode']}/{first['level']}" + (f", preset {preset}" if preset else ""),
        rows=tuple(map(_build_outage_row, rows if len(rows) <= MAX_SUMMARY_ROWS else [*rows[:3], *rows[-3:]])),
        doubts=tuple(_build_summary_warnings(run, managers)),
        next=(
            _build_loss_follow_up(results),
            _build_split_brain_follow_up(results),
            _build_fastest_manager_follow_up(run),
        ),
        notes=tuple(_build_summary_notes(run, results, managers)),
    )
    if external_cluster_summary.uses_fault_command_or_proxy(run):
        summary = external_cluster_summary.adapt_summary_to_external_cluster(run, summary)
    return mention_omitted_labels(summary, len(rows), "managers")


def _find_shared_preset(run: Run) -> str:
    """Return the preset that all managers were tested with if there is exactly one, and otherwise an empty string."""
    presets_by_manager = _exclude_builtin_failover(summarize_by_manager_and_fault(run)).groupby("manager")["preset"]
    shared = set.intersection(*(set(presets) for _, presets in presets_by_manager))
    return str(shared.pop()) if len(shared) == 1 else ""


def _apply_display_names(run: Run, rows: pd.DataFrame) -> pd.DataFrame:
    """Shorten the `arm` column for display, from `Patroni fastest` to `Patroni`, if all managers ran that preset.

    Readers could take `Patroni fastest` to mean that Patroni was the fastest manager.
    """
    names = rows["arm"].str.removesuffix(f" {_find_shared_preset(run)}")
    return rows.assign(arm=names.mask(rows["manager"] == BUILTIN_MANAGER, "the built-in failover"))


def _exclude_builtin_failover(rows: pd.DataFrame) -> pd.DataFrame:
    """Drop the rows of the built-in failover, unless there are no other rows."""
    managers = rows[rows["manager"] != BUILTIN_MANAGER]
    return managers if len(managers) else rows


def _select_rows_of_main_fault(results: pd.DataFrame) -> list[pd.DataFrame]:
    """Choose the fault that the summary reports, and return its result rows as one DataFrame per replication mode.

    Pick the fault and replication mode for which the most managers have a measured outage. On a tie, prefer faults that
    take the primary down, then `node-killed`, then synchronous replication.

    The picked mode comes first in the list. Each DataFrame is sorted by outage, with the built-in failover last.
    """
    is_builtin = results["manager"] == BUILTIN_MANAGER

    def rank_fault_and_mode(group: pd.DataFrame) -> tuple[int, ...]:
        managers, first = group[(group["manager"] != BUILTIN_MANAGER) | bool(is_builtin.all())], group.iloc[0]
        timed = managers.loc[managers["timed"] > 0, "manager"].nunique()
        tie_breakers = (
            first["fatal"],
            first["fault"] == _PREFERRED_FAULT,
            managers["stopped"].any(),
            is_synchronous(group)[0],
        )
        return timed, len(managers) > 0, *map(int, tie_breakers)

    ordered = results.assign(is_builtin=is_builtin).sort_values(["is_builtin", "rto_p50_ms"], kind="stable")
    groups = [group for _, group in ordered.groupby(["fault", "mode", "level"])]
    groups.sort(key=rank_fault_and_mode, reverse=True)
    return [group for group in groups if group["fault"].iloc[0] == groups[0]["fault"].iloc[0]]


def _describe_outage(run: Run, managers: pd.DataFrame) -> tuple[str, str]:
    """Describe the outage in a long form for the heading, and in a short form for lists of runs."""
    timed = managers[managers["timed"] > 0]
    if timed.empty:
        return "how long writes stopped is unknown", "outage unknown"
    if not timed["stopped"].any():
        # The median pause was too short to count as an outage, but a single trial may still have had a long one.
        longest = float(timed["rto_max_ms"].max())
        continued = "writes mostly continued" if longest > _MAX_PAUSE_MS else "writes continued"
        return continued + (f" (longest stop: {format_outage(longest)})" if longest > _MAX_PAUSE_MS else ""), continued
    ended, endless = timed[np.isfinite(timed["rto_p50_ms"])], timed[np.isinf(timed["rto_p50_ms"])]
    clauses, phrases = [], []
    if len(ended):
        groups = _group_by_display_name(run, ended)
        outages = (f"{_format_duration_range(group['rto_p50_ms'])} ({name})" for name, group in groups)
        clauses.append(f"stopped for {', '.join(outages)}")
        phrases.append(f"no writes for {_format_duration_range(pd.concat(group for _, group in groups)['rto_p50_ms'])}")
    if len(endless):
        no_recovery = f"did not {'always ' if (endless['endless'] < endless['timed']).any() else ''}come back"
        clauses.append(f"{no_recovery} with {', '.join(endless['arm'])}")
        phrases.append("or never resumed" if len(ended) else f"writes {no_recovery}")
    return f"writes {', and '.join(clauses)}", ", ".join(phrases)


def _group_by_display_name(run: Run, rows: pd.DataFrame) -> list[tuple[str, pd.DataFrame]]:
    """Group the result rows for the summary's heading, and return (display name, rows) pairs.

    There is one group per manager and preset, or one per manager if the heading would otherwise list too many names.
    If one preset was tested with all managers, only the rows of that preset are used.
    """
    shared = rows[rows["preset"] == _find_shared_preset(run)]
    if shared["manager"].nunique() == rows["manager"].nunique():
        rows = shared
    if len(rows) <= _MAX_NAMED_ARMS or rows["manager"].is_unique:
        return [(str(arm), group) for arm, group in rows.groupby("arm", sort=False)]
    titles = {name: preset.title for (name, _), preset in get_manager_presets(run).items()}
    return [(titles.get(str(name), str(name)), group) for name, group in rows.groupby("manager", sort=False)]


def _format_duration_range(times: pd.Series[float]) -> str:
    return format_min_to_max(times.tolist(), format_duration)


def _describe_split_brain_or_loss(results: pd.DataFrame, shown: pd.DataFrame) -> str:
    """Return one sentence on split brain or data loss.

    `shown` holds the results for the fault that the summary reports, and these are checked first. If they show neither
    problem, check the other faults and modes in `results`.
    """
    if split_brains := int(shown["divided"].sum()):
        return f"Two primaries took writes in {split_brains} of {format_quantity(int(shown['trials'].sum()), 'trial')}."
    if losing := int(shown["losing"].sum()):
        return f"Rows were lost in {losing} of {format_quantity(int(shown['judged'].sum()), 'trial')}."
    if shown["unknown"].any():
        return "Whether rows were lost is unknown."
    lossy_rows = results[results["losing"] > 0]
    lost_by_managers = lossy_rows[lossy_rows["manager"].isin(_exclude_builtin_failover(results)["manager"])]
    if len(same_fault := lost_by_managers[lost_by_managers["fault"].isin(shown["fault"])]):
        return f"With {' and '.join(sorted(set(same_fault['mode'])))}, rows were lost."
    if len(lost_by_managers):
        return "No rows were lost; with other faults some were."
    if len(lossy_rows):
        return "Only the built-in failover lost rows."
    if results["divided"].any():
        return "Other trials had two primaries."
    return "Other trials have no verdict." if results["unknown"].any() else "No row was lost."


def _format_arm_label(row: Any) -> str:
    return "labkit (lower bound)" if row.manager == BUILTIN_MANAGER else str(row.arm)


def _build_outage_row(row: Any) -> KeyFigure:
    value, low, high = (finite_or_none(ms / 1e3) for ms in (row.rto_p50_ms, row.rto_low_ms, row.rto_high_ms))
    remarks = [f"{row.timed} of {format_quantity(row.trials, 'trial')} timed"]
    if row.timed > 1 and math.isfinite(row.rto_max_ms):
        remarks.append(f"longest {format_outage(row.rto_max_ms)}")
    remarks += [f"{row.endless} without an end"] if row.endless else []
    remarks += [f"{row.losing} with lost rows"] if row.losing else []
    low = None if high is None else low
    label, remark = _format_arm_label(row), ", ".join(remarks)
    return KeyFigure(label=label, measure=measures.MEDIAN_OUTAGE, value=value, low=low, high=high, remark=remark)


def _build_summary_warnings(run: Run, shown: pd.DataFrame) -> list[Caveat]:
    all_trials, timed, warnings = tabulate_managed_trials(run), shown[shown["timed"] > 0], []
    if len(endless := all_trials[np.isinf(all_trials["rto_ms"])]):
        waited = format_duration(float(endless["watched_ms"].min()), math.floor)
        phrase = f"In {len(endless)} of {format_quantity(len(all_trials), 'trial')} writes were not back after {waited}"
        warnings.append(Caveat(phrase=phrase, tag="no end"))
    if (shown["manager"] == BUILTIN_MANAGER).all():
        phrase = "No manager was tested: the built-in failover is only a lower bound"
        warnings.append(Caveat(phrase=phrase, tag="no manager"))
    if (timed["stopped"] & timed["fault"].isin(_UNRESPONSIVE_FAULTS) & timed["writable_ms"].isna()).any():
        phrase = "These times include the writers' own timeouts; how much they add is unknown"
        warnings.append(Caveat(phrase=phrase, tag="with timeouts"))
    if (timed["client_ms"] >= _CLIENT_DELAY_MS).any():
        delay = format_duration(float(timed["client_ms"].max()))
        phrase = f"These times include up to {delay} that writers needed to find the new primary"
        warnings.append(Caveat(phrase=phrase, tag="writers later"))
    if timed["rto_low_ms"].isna().any():
        trial_count = format_quantity(int(timed["timed"].min()), "timed trial")
        phrase = f"Only {trial_count} per manager: a confidence interval needs 6"
        warnings.append(Caveat(phrase=phrase, tag="few trials"))
    if without_writes := int(all_trials["rto_ms"].isna().sum()):
        trial_count = format_quantity(without_writes, "trial")
        phrase = f"No row was acknowledged before the fault in {trial_count}: their outage is unknown"
        warnings.append(Caveat(phrase=phrase, tag="no writes"))
    return warnings


def _name_worst_arm_and_fault(rows: pd.DataFrame, column: str) -> str:
    """Name the manager and fault with the largest total in `column`, such as `Patroni, node-killed`."""
    summed = rows[rows[column] > 0].groupby(["arm", "fault"], sort=False)[column].sum().reset_index()
    worst = summed.sort_values(column, ascending=False, kind="stable").iloc[0]
    return f"{worst['arm']}, {worst['fault']}" + (", and elsewhere" if len(summed) > 1 else "")


def _build_loss_follow_up(results: pd.DataFrame) -> FollowUp:
    is_sync, clauses = is_synchronous(results), []
    for group, waiting in ((results[is_sync], "waited for a replica"), (results[~is_sync], "did not wait")):
        if audited := int(group["judged"].sum()):
            losing = int(group["losing"].sum())
            # Synchronous replication should lose no rows. If it did, name the manager and the fault.
            worst_case = (
                f" ({_name_worst_arm_and_fault(group, 'losing')})" if losing and is_synchronous(group).all() else ""
            )
            clauses.append(f"in {losing} of {format_quantity(audited, 'trial')} where commits {waiting}{worst_case}")
    text = f"I{'; '.join(clauses)[1:]}." if clauses else "Unknown: no trial has a verdict."
    if clauses and not results["losing"].any():
        text += f" {_describe_loss_bound(results)}"
    return FollowUp(question="Were acknowledged rows lost?", answer=text, section="What was lost?")


def _describe_loss_bound(results: pd.DataFrame) -> str:
    """For a run that lost no rows, state what share of failovers could still lose some (upper confidence bound).

    The bound must hold for each combination of manager, fault and mode separately. So compute it for the combination
    with the fewest failovers, ignoring those with none.
    """
    if not results["failovers"].any():
        return "No trial had a failover."
    min_failovers = int(results.loc[results["failovers"] > 0, "failovers"].min())
    bound = format_percent(proportion_upper_bound(0, min_failovers), math.ceil)
    return f"With {format_quantity(min_failovers, 'failover')} per setting, up to {bound} could still lose rows."


def _build_split_brain_follow_up(results: pd.DataFrame) -> FollowUp:
    trial_count, split_brains = format_quantity(int(results["trials"].sum()), "trial"), results[results["divided"] > 0]
    text = f"In none of {trial_count} did two nodes acknowledge rows at the same time."
    if len(split_brains):
        survived = float(split_brains["by_two_survived"].sum(skipna=False))
        survival_note = "how many survived is unknown" if np.isnan(survived) else f"{survived:,.0f} survived"
        worst_case = f" ({_name_worst_arm_and_fault(split_brains, 'divided')})" if len(results) > 1 else ""
        text = (
            f"In {split_brains['divided'].sum()} of {trial_count}{worst_case}. They acknowledged "
            f"{format_quantity(int(split_brains['by_two'].sum()), 'row')} meanwhile; {survival_note}."
        )
    return FollowUp(question="Did writers reach two primaries?", answer=text, section="Were there two primaries?")


def _build_fastest_manager_follow_up(run: Run) -> FollowUp:
    question, all_arms = "Which manager recovers first?", _apply_display_names(run, summarize_by_manager_preset(run))
    fastest = [choice for choice in recommend_managers(all_arms) if choice.goal == SHORTEST_OUTAGE_GOAL]
    if not fastest:
        text = "A ranking needs two managers, timed after the same primary failure."
        return FollowUp(question=question, answer=text, command="labkit run managed-failover -p trials=6")
    text = f"Comparing each manager's worst fault: {fastest[0].recommended}."
    if fastest[0].recommended == INCONCLUSIVE:
        timed = _exclude_builtin_failover(all_arms[all_arms["timed"] > 0])
        extremes = timed.sort_values("net_p50_ms").iloc[[0, -1]]
        time_range = " to ".join(f"{format_outage(row.net_p50_ms)} ({row.arm})" for row in iter_rows(extremes))
        lacks_intervals = timed["net_low_ms"].isna().any()
        reason = "there are too few trials to rank them" if lacks_intervals else "their confidence intervals overlap"
        text = f"No clear winner: {reason}. After their worst faults, the failover took {time_range}."
    return FollowUp(question=question, answer=text, section="Which one to choose?")


def _build_summary_notes(run: Run, results: pd.DataFrame, shown: pd.DataFrame) -> list[str]:
    notes = []
    # Add a note if writers were slow to find the new primary. Skip the note if they were slow after the fault that the
    # summary reports (`shown`), because a warning already covers that case.
    if results["client_ms"].max() >= _CLIENT_DELAY_MS and not shown["client_ms"].max() >= _CLIENT_DELAY_MS:
        delay = format_duration(float(results["client_ms"].max()))
        notes.append(f"Writers found the new primary up to {delay} later (a median). The outages include that.")
    could_serve = results[results["able"]]
    if needless := int(could_serve["false_failovers"].sum()):
        trial_count = format_quantity(int(could_serve["watched_over"].sum()), "trial")
        notes.append(
            f"Another node took over in {needless} of the {trial_count} in which the old primary could still serve."
        )
    if (results["manager"] == BUILTIN_MANAGER).any():
        notes.append(
            "The built-in failover is a lower bound, not a manager to choose: one watcher without a quorum, which can "
            "kill the old primary only because both are on one machine."
        )
    return notes + caveats.describe_skipped_cases(run)


def build_summary_chart(run: Run) -> Chart | None:
    """Chart each manager's outage after the fault that the summary reports, for up to two replication modes."""
    if external_cluster_summary.uses_fault_command_or_proxy(run):
        return external_cluster_summary.build_outage_per_trial_chart(run)
    results = _apply_display_names(run, summarize_by_manager_and_fault(run))
    panels = [list(iter_rows(panel)) for panel in _select_rows_of_main_fault(results)[:2]]
    times = [ms for rows in panels for row in rows for ms in (row.rto_p50_ms, row.rto_high_ms) if np.isfinite(ms)]
    if not times:
        return None
    return SideBySideCharts([_build_outage_bar_chart(rows, max(times), _find_shared_preset(run)) for rows in panels])


def _build_outage_bar_chart(rows: Sequence[Any], axis_max_ms: float, preset: str) -> BarChart:
    # Split the bars into detection and promotion only if every trial was a failover with a logged detection time.
    # A trial in which the manager restarted the old primary has different phases.
    split_bars = all(
        row.fatal and row.failovers == row.trials and np.isfinite([row.detected_ms, row.rto_p50_ms]).all()
        for row in rows
        if row.manager != BUILTIN_MANAGER
    )
    bars = [
        Bar(
            _format_arm_label(row),
            row.rto_p50_ms,
            format_outage(row.rto_p50_ms),
            low=row.rto_low_ms,
            high=row.rto_high_ms,
            tone="grey" if row.manager == BUILTIN_MANAGER else "blue",
            parts=_split_bar_into_phases(row) if split_bars and row.manager != BUILTIN_MANAGER else (),
        )
        for row in rows
    ]
    awaited = "a replica" if is_synchronous(pd.DataFrame(rows))[0] else "no replica"
    timed = [int(row.timed) for row in rows if row.timed] or [0]
    trial_count = f"{format_min_to_max(timed)} {'trial' if max(timed) == 1 else 'trials'}"
    hint = f"time without an acknowledged row, median of {trial_count}; {rows[0].mode}"
    hint += f"; preset {preset}" if preset else ""
    return BarChart(f"Commits wait for {awaited}", bars, hint, axis_max_ms)


def _split_bar_into_phases(row: Any) -> list[Segment]:
    client_ms = float(np.clip(np.nan_to_num(row.client_ms), 0, row.rto_p50_ms))
    detection_ms = float(np.clip(row.detected_ms - row.silent_ms, 0, row.rto_p50_ms - client_ms))
    promotion_ms = row.rto_p50_ms - client_ms - detection_ms
    segments = [
        Segment("until failure is detected", detection_ms, format_duration(detection_ms), "blue"),
        Segment("until a new primary takes writes", promotion_ms, format_duration(promotion_ms), "sky"),
    ]
    if client_ms:
        segments.append(Segment("until writers reach it", client_ms, format_duration(client_ms), "grey"))
    return segments
