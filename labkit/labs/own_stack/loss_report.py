"""What lab 4 says about its kills. Each function takes the write loads by mode, whose audits have the results."""

from collections.abc import Mapping, Sequence

import pandas as pd

from labkit._internal.number_formatting import join_with_and
from labkit.analysis.formatting import capitalize_first
from labkit.labs import kill_finding
from labkit.labs.own_stack.step_runs import get_start
from labkit.labs.sync_rep_waits import shows_no_waiting_commit
from labkit.results import stored_audits
from labkit.results.store import Run

_NO_COMMIT_AT_RISK = (
    "With {modes}, no commit was seen at risk (waiting in `SyncRep`) before the kill, so losing no row proves nothing."
)
_NO_LOSS_WARNING = "**Warning: the homework needs an experiment that loses rows.**"


def find_leading_audit(run: Run) -> stored_audits.StoredAudit | None:
    """Return the audit of a run that counts; None if none is valid."""
    return stored_audits.find_leading_audit(stored_audits.read_audits(run.path))


def list_audited_roles(run: Run) -> set[str]:
    return {each.role for each in stored_audits.read_audits(run.path)}


def select_audited(kills: Mapping[str, Run], modes: Sequence[str]) -> dict[str, Run]:
    """Return the kills that have a valid audit, beginning with those of `modes`."""
    ordered = {mode: kills[mode] for mode in (*modes, *kills) if mode in kills}
    return {mode: run for mode, run in ordered.items() if find_leading_audit(run)}


def describe_audit(run: Run, mode: str) -> str:
    """Describe a kill's leading audit, and what became of the rows if the old primary was restarted."""
    if (leading := find_leading_audit(run)) is None:
        return " ".join(["No result: the last kill has no valid audit.", *run.audits()["text"]])
    sentences = [leading.describe()]
    if mode == "async" and not leading.lost:
        sentences.append(_NO_LOSS_WARNING)
    elif _ended_without_promotion(run):
        sentences.append("The old primary was restarted, so its rows came back; a promotion would have lost them.")
    return " ".join(sentences)


def tabulate_losses(kills: Mapping[str, Run], modes: Sequence[str]) -> pd.DataFrame:
    """Return each kill's leading audit as text. One of `modes` without it has no result."""
    rows = {mode: ["no result"] * 4 for mode in (*modes, *kills)}
    for mode, run in kills.items():
        if audit := find_leading_audit(run):
            rows[mode] = [f"{audit.acknowledged:,}", f"{audit.lost:,}", audit.node, f"{audit.time:%Y-%m-%d %H:%M %Z}"]
    return pd.DataFrame(rows, index=["acknowledged", "lost", "audited node", "time"]).T.rename_axis("mode")


def answer_losses(kills: Mapping[str, Run], modes: Sequence[str], since: str) -> str:
    """Give each audit's figures in one sentence. A kill that began before the UTC time `since` is a separate run."""
    if not (audited := select_audited(kills, modes)):
        return "No kill has a result."
    losses: list[str] = []
    for mode, run in audited.items():
        unit = "" if losses else " acknowledged rows"
        losses.append(_describe_loss(run, mode, unit, is_separate=get_start(run) < since))
    return kill_finding.describe_losses(losses, audited.values())


def explain_losses(kills: Mapping[str, Run], modes: Sequence[str]) -> dict[str, str]:
    """Return the finding's lines on the kills, by label: causes, commits without a replica, and missing results."""
    audited = select_audited(kills, modes)
    missing = [_explain_missing_result(kills.get(mode), mode) for mode in modes if mode not in audited]
    return {
        "Lost rows": " ".join([*_describe_causes(audited), *missing]),
        "Without a replica": " ".join(_describe_isolated_commits(audited)),
    }


def _describe_causes(kills: Mapping[str, Run]) -> list[str]:
    """Name the modes whose audits blame the backend for the loss, in one sentence; in none if there are none."""
    names = [kill_finding.name_mode(mode) for mode, run in kills.items() if _has_skipped_wait(run)]
    return [f"With {join_with_and(names)}, {stored_audits.SKIPPED_WAIT_CAUSE}."] if names else []


def _describe_loss(run: Run, mode: str, unit: str, *, is_separate: bool) -> str:
    """Return a phrase such as "0 of 202 with `ANY 1`", and in brackets what a reader must know to trust it."""
    result = find_leading_audit(run)
    assert result is not None
    remarks = []
    if result.skipped_wait:
        remarks.append("the backend did not wait for a replica")
    if _ended_without_promotion(run):
        remarks.append("on the freshest replica, without a promotion")
    if is_separate:
        remarks.append(f"in a separate run on {result.time:%Y-%m-%d}")
    loss = f"{result.lost:,} of {result.acknowledged:,}{unit} with {kill_finding.name_mode_briefly(mode)}"
    return f"{loss} ({'; '.join(remarks)})" if remarks else loss


def _explain_missing_result(run: Run | None, mode: str) -> str:
    start = f"There is no result with {kill_finding.name_mode(mode)}"
    if run is None or run.audits().empty:
        return f'{start}, because that experiment has not run to its end; run it with `mode = "{mode}"`.'
    return f"{start}. {run.audits()['text'].iloc[-1]}"


def _describe_isolated_commits(runs: Mapping[str, Run]) -> list[str]:
    """Say what each mode's commits did after the last disconnection, and name the kills at which none waited."""
    without_waits = {mode: run for mode, run in runs.items() if _had_no_waiting_commit(run, mode)}
    if without_waits:  # "Synchronous commits stopped" would not be true of these modes.
        runs = {mode: run for mode, run in runs.items() if mode == "async"}
    clauses = [
        f"{'asynchronous' if mode == 'async' else 'synchronous'} commits {verdict}"
        for mode, run in runs.items()
        if (verdict := kill_finding.judge_isolated_commits(run, mode))
    ]
    sentences = [capitalize_first(f"{', and '.join(dict.fromkeys(clauses))}.")] if clauses else []
    if untested := [f"`{mode}`" for mode, run in without_waits.items() if not _has_lost_rows(run)]:
        sentences.append(_NO_COMMIT_AT_RISK.format(modes=join_with_and(untested)))
    return sentences


def _had_no_waiting_commit(run: Run, mode: str) -> bool:
    """Return whether a synchronous primary without replicas had no commit in SyncRep before the kill."""
    if mode in ("async", "keep") or not kill_finding.find_isolation_s(run):
        return False
    return shows_no_waiting_commit(run)


def _has_lost_rows(run: Run) -> bool:
    return bool(run.audits().query("leading")["lost"].any())


def _has_skipped_wait(run: Run) -> bool:
    leading = find_leading_audit(run)
    return leading is not None and leading.skipped_wait


def _ended_without_promotion(run: Run) -> bool:
    roles = list_audited_roles(run)
    return "freshest replica" in roles and "promoted node" not in roles
