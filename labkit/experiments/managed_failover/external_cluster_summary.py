"""The summary of a run on the user's own cluster, with their `fault_command` or their proxy (`through`).

Unlike the standard summary, it recommends no manager.
"""

import math
from typing import Any

import numpy as np

from labkit._internal.number_formatting import format_percent, format_quantity
from labkit.analysis.frames.managed_trials import tabulate_managed_trials
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.html_charts import Bar, BarChart, Chart, Segment
from labkit.analysis.statistics.intervals import proportion_upper_bound
from labkit.experiments.managed_failover.findings import format_outage, summarize_by_manager_and_fault
from labkit.results.checkers.outages import PAUSE_NS
from labkit.results.schema import ManagedFailoverBlock
from labkit.results.schema.answer import Answer, Caveat, FollowUp
from labkit.results.store import Run

QUESTION = "How long do writes stop when your cluster fails, and what is lost?"
_MAX_BARS = 12


def uses_fault_command_or_proxy(run: Run) -> bool:
    """Return whether the run was given a `fault_command`, or a proxy for the writers (the parameter `through`)."""
    return bool(run.parameters.get("fault_command") or run.parameters.get("through"))


def adapt_summary_to_external_cluster(run: Run, general_summary: Answer) -> Answer:
    """Rewrite the standard summary of a run so that it describes the user's own cluster."""
    (result,), through = iter_rows(summarize_by_manager_and_fault(run)), run.parameters.get("through")
    outage = format_outage(result.rto_p50_ms)
    if not result.timed or math.isinf(result.rto_p50_ms):
        heading = "Writes did not come back." if result.timed else "How long writes stopped is unknown."
    elif not tabulate_managed_trials(run)["failed_over"].any() and result.rto_max_ms <= PAUSE_NS / 1e6:
        heading = f"Writes continued: their longest pause took {format_outage(result.rto_max_ms)}."
    elif result.timed == 1:
        heading = f"Writes stopped for {outage}."
    else:
        longest = format_outage(result.rto_max_ms)
        heading = f"Writes stopped for {outage} (median of {result.timed} trials; longest: {longest})."
    lost, split_brain, _ = general_summary.next
    return general_summary.with_changes(
        question=QUESTION,
        says=heading,
        short=f"no writes for {outage}" if math.isfinite(result.rto_p50_ms) else "outage unknown",
        setup=f"{result.mode}/{result.level}" + (f", through {through}" if through else ""),
        rows=[row.with_changes(label="your cluster") for row in general_summary.rows],
        doubts=[
            *_build_summary_warnings(run, result),
            *(warning for warning in general_summary.doubts if warning.tag in ("no end", "no writes")),
        ],
        next=(lost, split_brain, _build_longest_outage_follow_up(result)),
        notes=(),
    )


def _build_summary_warnings(run: Run, result: Any) -> list[Caveat]:
    warnings, trial_count = [], format_quantity(result.trials, "trial")
    if count := int((~tabulate_managed_trials(run)["failed_over"]).sum()):
        warnings.append(Caveat(phrase=f"In {count} of {trial_count} no other server became primary", tag="no failover"))
    # One entry per outage that ended after the repair command started. The entry is True if the outage also began after
    # the command started, and False if writes had stopped earlier.
    began_after_repair = [
        (block.last_before_ns or 0) > block.healed_ns
        for block in run._blocks_of(ManagedFailoverBlock)
        if block.healed_ns is not None and block.healed_ns < (block.first_after_ns or 0)
    ]
    if count := began_after_repair.count(False):
        phrase = f"In {count} of {trial_count} the outage lasted into the repair: it includes the wait for the repair"
        warnings.append(Caveat(phrase=phrase, tag="until repair"))
    if count := began_after_repair.count(True):
        phrase = f"In {count} of {trial_count} the longest pause came after the repair began, not with the fault"
        warnings.append(Caveat(phrase=phrase, tag="in repair"))
    if result.timed and math.isnan(result.rto_low_ms):
        phrase = f"Only {format_quantity(result.timed, 'timed trial')}: a confidence interval needs 6"
        warnings.append(Caveat(phrase=phrase, tag="few trials"))
    return warnings


def _build_longest_outage_follow_up(result: Any) -> FollowUp:
    text = "Unknown: no trial was timed."
    if result.timed:
        # Estimate what share of future outages could exceed the longest one measured. None of the n measured outages
        # did, so use the upper confidence bound of the proportion 0 out of n.
        longer_share = format_percent(proportion_upper_bound(0, result.timed), math.ceil)
        text = f"The shortest outage took {format_outage(result.rto_min_ms)}."
        if math.isfinite(result.rto_max_ms):
            longest = (
                f"The longest of {format_quantity(result.timed, 'outage')} took {format_outage(result.rto_max_ms)}."
            )
            text = f"{longest} Up to {longer_share} of such outages could take longer."
    return FollowUp(question="How long can an outage last?", answer=text, section="How long could nobody write?")


def build_outage_per_trial_chart(run: Run) -> Chart | None:
    """Chart each trial's outage, shortest first. If there are many trials, show an evenly spaced selection."""
    all_trials = tabulate_managed_trials(run)
    is_timed = np.isfinite(all_trials["rto_ms"])
    timed = list(iter_rows(all_trials[is_timed].sort_values("rto_ms")))
    if not timed:
        return None
    indexes = np.linspace(0, len(timed) - 1, min(len(timed), _MAX_BARS)).round().astype(int)
    hint = "time without an acknowledged row"
    if len(indexes) < len(timed):
        hint += f"; {len(indexes)} of {len(timed)} trials, from the shortest to the longest"
    return BarChart("The outage in each trial", [_build_trial_bar(timed[index]) for index in indexes], hint)


def _build_trial_bar(trial: Any) -> Bar:
    parts = []
    if np.isfinite(client_delay_ms := trial.client_ms):
        server_outage_ms = trial.rto_ms - client_delay_ms
        client_label = "until writers reach it" + (" through your proxy" if trial.through else "")
        parts = [
            Segment("until a primary takes writes", server_outage_ms, format_outage(server_outage_ms), "blue"),
            Segment(client_label, client_delay_ms, format_outage(client_delay_ms), "sky"),
        ]
    loss_note = f"{format_quantity(trial.lost, 'row')} lost" if trial.lost else ""
    return Bar(f"trial {trial.block}", trial.rto_ms, format_outage(trial.rto_ms), loss_note, parts=parts)
