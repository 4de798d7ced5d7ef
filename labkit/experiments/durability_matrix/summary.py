"""The summary of a `durability-matrix` run: which commits survive a failover."""

import math

import pandas as pd

from labkit._internal.number_formatting import (
    format_min_to_max,
    format_number,
    format_percent,
    format_quantity,
    format_two_significant_digits,
)
from labkit.analysis.frames.failover_trials import is_synchronous, tabulate_durability_trials
from labkit.analysis.html_charts import Chart, GridCell, GridChart, SideBySideCharts, StackedCharts, Tone
from labkit.analysis.html_charts.grid_chart import Legend
from labkit.analysis.statistics.intervals import proportion_upper_bound
from labkit.analysis.summaries.caveats import warn_about_unflushed_commits
from labkit.experiments.durability_matrix import findings
from labkit.experiments.durability_matrix.findings import WAITING_LABELS
from labkit.results.schema.answer import Answer, Caveat, FollowUp, KeyFigure
from labkit.results.store import Run

QUESTION = "Which commits survive a failover?"
_LOSS_SECTION = "What is lost, and what does it cost?"
_MAX_FAULTS = 3
"""The summary lists up to this many faults separately. With more, it shows only the totals over all faults."""
_LEGEND_BY_TONE: dict[Tone, str] = {
    "green": "waited for a replica, none lost",
    "grey": "did not wait, none lost this time",
    "red": "acknowledged rows lost",
}
_FAULT_TITLES = {
    "kill": "Primary killed",
    "kill-one-behind": "Primary killed, one replica behind",
    "kill-all-behind": "Primary killed, all replicas behind",
}


def summarize_run(run: Run) -> Answer:
    """Summarize the rows lost under synchronous and under asynchronous commit.

    Trials on a busy machine are included, because other programs' CPU use does not affect the row counts.
    """
    results = _load_results_with_sync_flag(run)
    groups = _split_sync_from_async(results)
    (first_waited, subset), *others = groups.items()
    largest_loss = int(subset["lost_max"].max())
    adds = f"The largest loss was {format_quantity(largest_loss, 'row')}." if largest_loss else ""
    if not first_waited and not largest_loss and subset["judged"].any():
        adds = "That is no guarantee: another failover may lose some."
    return Answer(
        question=QUESTION,
        says=f"Commits that {WAITING_LABELS[first_waited]} {_describe_losses(subset)}.",
        adds=f"The others {_describe_losses(others[0][1])}." if others else adds,
        short="; ".join(
            f"{'waiting' if waited else 'not waiting'}: {_describe_losses_briefly(group)}"
            for waited, group in groups.items()
        ),
        setup=f"{format_quantity(int(results['trials'].sum()), 'failover')}: "
        f"{', '.join(dict.fromkeys(results['fault']))}",
        rows=tuple(_build_loss_rows(results)),
        doubts=(*_warn_of_slow_kill(run), *warn_about_unflushed_commits(run)),
        next=(
            _build_confidence_follow_up(results),
            _build_latency_follow_up(run),
            _build_machine_crash_follow_up(results),
        ),
        notes=tuple(_build_summary_notes(run, results)),
    )


def _load_results_with_sync_flag(run: Run) -> pd.DataFrame:
    results = findings.summarize_by_mode_level_and_fault(run)
    return results.assign(waited=is_synchronous(results))


def _split_sync_from_async(rows: pd.DataFrame) -> dict[bool, pd.DataFrame]:
    """Split the results by commit type: {True: synchronous, False: asynchronous}. An empty group is left out."""
    return {waited: rows[rows["waited"] == waited] for waited in WAITING_LABELS if (rows["waited"] == waited).any()}


def _count_trials(subset: pd.DataFrame) -> tuple[int, int, int]:
    """Return (trials that lost rows, trials with a conclusive row audit, trials with an inconclusive one)."""
    return int(subset["losing"].sum()), int(subset["judged"].sum()), int(subset["unknown"].sum())


def _describe_losses(subset: pd.DataFrame) -> str:
    losing, judged, unknown = _count_trials(subset)
    if losing:
        return f"lost rows in {losing:,} of {format_quantity(judged, 'failover')}"
    if not judged:
        return "could not be checked"
    rest = f"; {unknown:,} more could not be checked" if unknown else ""
    return f"survived {'all ' if judged > 2 and not unknown else ''}{format_quantity(judged, 'failover')}{rest}"


def _describe_losses_briefly(subset: pd.DataFrame) -> str:
    losing, judged, _ = _count_trials(subset)
    return f"{losing:,} of {judged:,} lost rows" if judged else "unknown"


def _build_loss_rows(results: pd.DataFrame) -> list[KeyFigure]:
    rows = []
    for waited, subset in _split_sync_from_async(results).items():
        by_fault = subset["fault"] if results["fault"].nunique() <= _MAX_FAULTS else ["all faults"] * len(subset)
        for fault, group in subset.assign(fault=by_fault).groupby("fault", sort=False):
            losing, judged, _ = _count_trials(group)
            lost = f"up to {format_quantity(int(group['lost_max'].max()), 'row')}"
            kept = f"{format_quantity(int(group['acknowledged'].sum()), 'row')} kept"
            rows.append(
                KeyFigure(
                    label=f"{WAITING_LABELS[waited]}, {fault}",
                    measure="trials with loss",
                    value=losing if judged else None,
                    remark=f"of {judged:,}, {lost if losing else kept}" if judged else "not checked",
                )
            )
    return rows


def _warn_of_slow_kill(run: Run) -> list[Caveat]:
    """Warn if rows were lost in a run of an older labkit version, which killed the primary's processes one by one.

    That version killed the WAL senders up to 15 ms before the other processes, so commits could continue without being
    replicated. Its runs are recognized by their missing `signalled_ms`.
    """
    is_embedded = run.parameters.get("provider") == "embedded"
    if not is_embedded or not _find_kill_trials_with_loss(run)["signalled_ms"].isna().any():
        return []
    phrase = "This run killed a server's processes one by one, which loses rows more often than a crash"
    return [Caveat(phrase=phrase, tag="slow kill")]


def _find_kill_trials_with_loss(run: Run) -> pd.DataFrame:
    return tabulate_durability_trials(run).query("lost > 0 and fault in ('kill', 'server-killed')")


def _build_confidence_follow_up(results: pd.DataFrame) -> FollowUp:
    """Answer "How sure is this?" with an upper bound on the share of failovers that lose rows.

    The bound applies separately to each combination of replication mode, synchronous_commit level and fault that lost
    no rows.
    """
    lossless = results[(results["judged"] > 0) & (results["losing"] == 0)]
    text = "Every acknowledged row was looked up by its key on the new primary."
    if len(lossless):
        min_trials = int(lossless["judged"].min())
        bound = format_percent(proportion_upper_bound(0, min_trials), math.ceil)
        text = (
            f"Rows were looked up by key. But a setting with no loss in {format_quantity(min_trials, 'trial')} "
            f"may still lose rows, in at most {bound} of its failovers (95 % confidence)."
        )
    elif unknown := int(results["unknown"].sum()):
        text = f"{format_quantity(unknown, 'trial has', 'trials have')} no verdict, so more rows may be lost."
    return FollowUp(question="How sure is this?", answer=text, section=_LOSS_SECTION)


def _build_latency_follow_up(run: Run) -> FollowUp:
    undisturbed = findings.select_trials_without_cpu_interference(run).dropna(subset="commit_p50_ms")
    spans = []
    for waited, group in _split_sync_from_async(undisturbed.assign(waited=is_synchronous(undisturbed))).items():
        ms = group.groupby(["mode", "level"])["commit_p50_ms"].median()
        span = format_min_to_max(ms.tolist(), format_two_significant_digits)
        spans.append(f"{span} ms {'with' if waited else 'without'} waiting")
    text = f"A commit took {' and '.join(spans)}." if spans else "No undisturbed trial measured the commit latency."
    return FollowUp(
        question="What does waiting cost?",
        answer=f"{text} For confidence intervals:",
        command="labkit run quorum-commit",
    )


def _build_machine_crash_follow_up(results: pd.DataFrame) -> FollowUp:
    losing, judged, _ = _count_trials(results[(results["level"] == "remote_write") & results["waited"]])
    remote_write_remark = (
        " `remote_write` lost nothing here, but may in a machine crash." if judged and not losing else ""
    )
    text = f"Killing processes cannot simulate a machine crash.{remote_write_remark}"
    return FollowUp(question="What if the machines crash too?", answer=text, section=_LOSS_SECTION)


def _build_summary_notes(run: Run, results: pd.DataFrame) -> list[str]:
    notes = []
    if late := int(_find_kill_trials_with_loss(run)["lost_late"].fillna(0).sum()):
        notes.append(
            f"For {format_quantity(late, 'lost row')}, writers read the response after the first signal of the kill. "
            "These responses may already have been in flight."
        )
    if any(fault.endswith("all-behind") for fault in results.loc[results["waited"], "fault"]):
        notes.append(
            "Replicas that are held behind receive no WAL for "
            f"{format_number(run.parameter('behind_s', float))} s "
            "before the kill. Commits that wait for them block, so their outage includes that time."
        )
    if run.parameters.get("hold_writes") and len(_split_sync_from_async(results)) > 1:
        notes.append(
            "Where commits waited, the new primary also held writes until a replica followed it (`hold_writes`): "
            "their outages reflect both the replication mode and that setting."
        )
    return notes


def build_summary_chart(run: Run) -> Chart | None:
    """Chart the trials that lost rows, as a grid of replication modes by synchronous_commit levels per fault.

    With more than two faults, chart a single grid: a column per fault, and rows for synchronous and async commits.
    """
    results = _load_results_with_sync_flag(run)
    hint = "trials that lost rows"
    if results["fault"].nunique() <= 2:
        grids = [
            _build_loss_grid(_FAULT_TITLES.get(str(fault), f"Fault: {fault}"), hint, subset, "mode", "level")
            for fault, subset in results.groupby("fault", sort=False)
        ]
    else:
        labelled = results.assign(kind=results["waited"].map(WAITING_LABELS))
        grids = [_build_loss_grid("Commits that …", hint, labelled, "kind", "fault")]
    tones = {cell.tone for grid in grids for subset in grid.rows.values() for cell in subset}
    return StackedCharts(
        [SideBySideCharts(grids), Legend({label: tone for tone, label in _LEGEND_BY_TONE.items() if tone in tones})]
    )


def _build_loss_grid(title: str, hint: str, subset: pd.DataFrame, row_key: str, column_key: str) -> GridChart:
    columns = list(dict.fromkeys(subset[column_key]))
    rows = {
        str(name): [_build_loss_grid_cell(group[group[column_key] == column]) for column in columns]
        for name, group in subset.groupby(row_key, sort=False)
    }
    return GridChart(title, columns, rows, hint)


def _build_loss_grid_cell(subset: pd.DataFrame) -> GridCell:
    losing, judged, unknown = _count_trials(subset)
    if not judged:
        return GridCell("unknown" if unknown else "not tried")
    if losing:
        largest_loss = format_quantity(int(subset["lost_max"].max()), "row")
        return GridCell(f"{losing:,} of {judged:,}", f"≤ {largest_loss}" if losing > 1 else largest_loss, "red")
    if unknown:
        return GridCell(f"0 of {judged:,}", f"{unknown:,} unknown")
    return GridCell(f"0 of {judged:,}", tone="green" if subset["waited"].all() else "grey")
