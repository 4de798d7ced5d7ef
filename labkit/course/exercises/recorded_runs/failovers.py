"""Exercises on recorded failovers: outage duration, lost rows and the cost of synchronous replication."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import pandas as pd

from labkit.analysis.statistics.intervals import proportion_upper_bound
from labkit.course.exercises.recorded_runs.grading import (
    RecordedRunExercise,
    RunParameterInputField,
    RunResultsTable,
    build_missing_data_error,
    build_number_check,
    build_prediction_check,
    parse_number,
    require_choice,
    tolerance_bounds,
)
from labkit.course.exercises.rubric import CriterionResult, TeachingNotes
from labkit.experiments.durability_matrix.findings import summarize_by_mode_level_and_fault
from labkit.experiments.failover import findings as failover
from labkit.experiments.managed_failover import findings as managed
from labkit.experiments.quorum_commit import findings as quorum_commit
from labkit.results.schema.blocks import BuiltinFailoverBlock
from labkit.results.store import Run

_LATENCY_TOLERANCE = 1.25
"""Commit latencies within this factor of the lowest count as equal, since a few trials cannot separate them."""
_PHASES = ("notice", "choose", "promote", "reconnect")
_PHASE_END_COLUMNS = ["detected_ms", "elected_ms", "promoted_ms", "written_ms"]


def _read_outage_bounds_ms(run: Run) -> tuple[float, float]:
    block = next((block for block in run.blocks if isinstance(block, BuiltinFailoverBlock)), None)
    if block is None or block.rto_ms is None:
        raise build_missing_data_error(run, "an outage that was measured")
    return block.rto_ms, block.rto_ms


def _read_sync_latency_ratio_bounds(run: Run) -> tuple[float, float]:
    """Return the lower and upper confidence limit for the ratio of synchronous to asynchronous commit latency."""
    ratio_bounds = quorum_commit.compute_slowdown_confidence_limits(run)
    if ratio_bounds is None:
        raise build_missing_data_error(run, "what waiting for a replica costs", "with three rounds or more measures it")
    return ratio_bounds


def _count_rows_missing_on_other_replica(run: Run) -> tuple[float, float]:
    other = failover.audit_all_servers(run).get("other")
    lost = other.counts["lost"] if other is not None else None
    if not lost:
        missing_data = "which rows the other replica had" if lost is None else "a row that the other replica lacked"
        raise build_missing_data_error(run, missing_data, "with two replicas and `fault=kill-one-behind` shows it")
    return float(lost), float(lost)


@dataclass(frozen=True)
class _ReplicationSettingResult:
    """The failover results of one replication setting (mode and synchronous_commit level), over all faults.

    `audited_trials` counts the failovers that were checked for lost rows, and `lossy_trials` those that lost some.
    `commit_ms` is the median commit latency.
    """

    name: str
    audited_trials: int
    lossy_trials: int
    commit_ms: float

    @property
    def lost_no_rows(self) -> bool:
        return self.audited_trials > 0 and not self.lossy_trials

    def grade_no_rows_lost(self) -> CriterionResult:
        return CriterionResult(
            f"{self.name} lost no acknowledged row in this run",
            self.lost_no_rows,
            "Count the trials that lost rows, over all faults.",
            f"this run does not show that {self.name} loses no rows",
        )


def _summarize_by_replication_setting(run: Run) -> dict[str, _ReplicationSettingResult]:
    settings = {}
    for (mode, level), group in summarize_by_mode_level_and_fault(run).groupby(["mode", "level"], sort=False):
        name, commit_ms = f"{mode}/{level}", float(group["commit_p50_ms"].median())
        audited, lossy = int(group["judged"].sum()), int(group["losing"].sum())
        settings[name] = _ReplicationSettingResult(name, audited, lossy, commit_ms)
    return settings


def _check_fastest_safe_setting(run: Run, answer: Sequence[str]) -> list[CriterionResult]:
    settings = _summarize_by_replication_setting(run)
    setting = settings[require_choice(settings, answer[0])]
    safe = [other.commit_ms for other in settings.values() if other.lost_no_rows]
    if not safe:
        raise build_missing_data_error(run, "a mode and level that lost nothing", "with the mode `ANY 1` may show one")
    return [
        setting.grade_no_rows_lost(),
        CriterionResult(
            "no other safe setting has clearly faster commits",
            setting.commit_ms <= _LATENCY_TOLERANCE * min(safe),
            "Compare the median commit latencies.",
            "another setting that lost nothing has clearly faster commits",
        ),
    ]


def _check_loss_bound(run: Run, answer: Sequence[str]) -> list[CriterionResult]:
    """Check the student's 95 % upper confidence bound on the share of failovers that lose rows."""
    settings = _summarize_by_replication_setting(run)
    setting, percent = settings[require_choice(settings, answer[0])], parse_number(answer[1])
    low, high = tolerance_bounds(100 * proportion_upper_bound(setting.lossy_trials, setting.audited_trials), 0.15)
    return [
        setting.grade_no_rows_lost(),
        CriterionResult(
            f"up to {answer[1]} % of such failovers could still lose a row",
            low <= percent <= high,
            "If losses were that common, how often would you see none in as many trials as this run has, all faults "
            "together? The bound is the loss rate at which that chance is 5 %. More trials lower the bound.",
            f"{answer[1]} % is not the bound that these trials give",
        ),
    ]


def _select_recovered_outages(run: Run) -> pd.DataFrame:
    """Return the results for faults that stopped writes, where writes later resumed."""
    results = managed.summarize_by_manager_and_fault(run)
    recovered: pd.DataFrame = results[results["stopped"] & np.isfinite(results["written_ms"])]
    if recovered.empty:
        raise build_missing_data_error(run, "that writes resumed")
    return recovered


def _check_longest_phase(run: Run, answer: Sequence[str]) -> list[CriterionResult]:
    """Check that the student named the failover phase with the longest median duration over all write outages."""
    recovered = _select_recovered_outages(run)
    manager = require_choice(list(dict.fromkeys(recovered["manager"])), answer[0])
    phase = require_choice(_PHASES, answer[1])
    ends = recovered.loc[recovered["manager"] == manager, _PHASE_END_COLUMNS].dropna()
    if ends.empty:
        raise build_missing_data_error(run, f"all phases of {manager}")
    durations = ends.diff(axis=1).fillna(ends).set_axis(list(_PHASES), axis=1).median()
    return [
        CriterionResult(
            f"with {manager}, the longest phase is `{phase}`",
            bool(durations[phase] >= 0.9 * durations.max()),
            "The phases follow one another, from the fault to the first row that is written again. Each begins "
            "where the one before it ends.",
            f"`{phase}` is not the longest phase with {manager}",
        )
    ]


def _build_audit_worksheet(run: Run) -> RunResultsTable:
    other = failover.audit_all_servers(run).get("other")
    if other is None:
        raise build_missing_data_error(run, "which rows the other replica had", "with two replicas shows it")
    kept, lost = other.counts["kept"] or 0, other.counts["lost"] or 0
    headers = ["acknowledged by the old primary", "found on the other replica"]
    rows = [[f"{kept + lost:,}", f"{kept:,}"]]
    return RunResultsTable("Numbers of rows, from looking up each acknowledged key.", headers, rows)


def _build_settings_worksheet(run: Run) -> RunResultsTable:
    settings = _summarize_by_replication_setting(run)
    rows = [
        [setting.name, f"{setting.audited_trials}", f"{setting.lossy_trials}", f"{setting.commit_ms:.3f}"]
        for setting in settings.values()
    ]
    headers = ["mode/level", "failovers", "failovers with a loss", "median commit, ms"]
    return RunResultsTable("Each row covers the trials of all faults.", headers, rows, {"MODE/LEVEL": list(settings)})


def _build_phases_worksheet(run: Run) -> RunResultsTable:
    recovered = _select_recovered_outages(run).dropna(subset=_PHASE_END_COLUMNS)
    rows = [
        [row["manager"], row["fault"], *(f"{row[end]:,.0f}" for end in _PHASE_END_COLUMNS)]
        for _, row in recovered.iterrows()
    ]
    headers = ["manager", "fault", "noticed", "chosen", "promoted", "written again"]
    choices = {"MANAGER": list(dict.fromkeys(recovered["manager"])), "PHASE": list(_PHASES)}
    return RunResultsTable("When each phase ended, in milliseconds after the fault.", headers, rows, choices)


EXERCISES = (
    RecordedRunExercise(
        name="predict-the-outage",
        lesson="00_start_here.ipynb",
        task="The primary is killed once more. How many milliseconds will the write outage last? Predict it "
        "before the run, as `expect_outage_ms`. The prediction may be off by a factor of two.",
        experiment="failover",
        check=build_prediction_check(
            "expect_outage_ms", "ms", _read_outage_bounds_ms, "Which step of a failover takes the longest?"
        ),
        parameter_fields=(RunParameterInputField("expect_outage_ms", "I expect an outage of (ms)"),),
        guide=TeachingNotes(
            difficulty="easy",
            minutes=2,
            hint="Here a script detects the failure at once. The remaining steps are to choose a replica, to "
            "promote it, and to have the other one follow it, because commits wait for a replica.",
            explanation="An outage is a sum: the time to notice the failure, to choose and promote a replica, and for "
            "the writers to find it. Here it is short, because a killed server refuses connections at once and the "
            "replica has little WAL left to replay. In production the first part is usually the largest, since a "
            "manager waits for seconds to be sure that an unresponsive primary is dead.",
            solution="Predict the outage that the lesson's run measured on your machine: the steps are the same. "
            "docs/results.md, under 'Data loss and outage', has the time of the longest steps.",
        ),
    ),
    RecordedRunExercise(
        name="predict-the-cost",
        repeats_lesson_question=True,
        task="By what factor does commit latency rise when the commit waits for a replica? Predict it before the run "
        "(`expect_times`). The increase may be off by a factor of two: for a measured 1.4, you pass with 1.2 to 1.8.",
        experiment="quorum-commit",
        check=build_prediction_check(
            "expect_times",
            "times",
            _read_sync_latency_ratio_bounds,
            "Which steps does a synchronous commit wait for before it is acknowledged?",
            above=1.0,
        ),
        parameter_fields=(RunParameterInputField("expect_times", "I expect commit latency to rise by (factor)"),),
        guide=TeachingNotes(
            difficulty="medium",
            minutes=3,
            hint="A commit on the primary alone waits for one flush of WAL. List what else has to happen "
            "before a replica can acknowledge it.",
            explanation="The primary sends WAL only after it has flushed it, so the wait for a replica comes on top "
            "of the local flush. That wait is one round trip and the replica's own write, and at the level `on` its "
            "flush too. On one machine the round trip is tiny; between regions it is tens of milliseconds, and every "
            "commit pays it.",
            solution="Time with a replica = local commit + round trip + the replica's write. On one machine the "
            "last two together take 50 to 100 % of the local commit's time: predict 1.5 to 2.",
        ),
    ),
    RecordedRunExercise(
        name="promote-the-other",
        repeats_lesson_question=True,
        task="With `fault=kill-one-behind`, one replica is disconnected before the primary dies. The failover promotes "
        "the replica that has received the most WAL. How many acknowledged rows would have been lost with the other "
        "one?",
        experiment="failover",
        check=build_number_check(
            "{} rows would have been lost",
            _count_rows_missing_on_other_replica,
            "Every row that was acknowledged was looked up on both replicas.",
        ),
        answer=("ROWS",),
        parameters=("fault=kill-one-behind",),
        worksheet=_build_audit_worksheet,
        guide=TeachingNotes(
            difficulty="easy",
            minutes=3,
            hint="A row is lost if its commit was acknowledged and the new primary does not have it.",
            explanation="Each replica receives the same WAL at its own pace, so when the primary dies they have "
            "different amounts of it. What the promoted one has not received is lost, even if another replica has it. "
            "That is why a failover compares the positions of all replicas first, and promotes the one with the "
            "most WAL.",
            solution="Subtract the rows that the other replica has from those that were acknowledged.",
        ),
    ),
    RecordedRunExercise(
        name="pay-for-safety",
        task="Of the modes and levels that lost no acknowledged row in this run: which has the lowest commit latency? "
        "Answer with mode and level, such as 'async/local'.",
        experiment="durability-matrix",
        check=_check_fastest_safe_setting,
        answer=("MODE/LEVEL",),
        caution="A few trials without a loss are no guarantee. `local` can lose rows in any failover, and "
        "`remote_write` if the replica's machine crashes too. If commits wait for all replicas, no commit returns "
        "while one is down.",
        worksheet=_build_settings_worksheet,
        guide=TeachingNotes(
            difficulty="easy",
            minutes=3,
            hint="First rule out every setting that lost rows. Then compare the commit latencies.",
            explanation="A commit survives a failover only if the promoted replica had received it, and only "
            "waiting for a replica guarantees that. Each further step that a commit waits for (the replica's write, "
            "flush and replay) adds time, and so does each further replica. So first decide which failures you must "
            "survive, and then take the cheapest setting that guarantees it.",
            solution="Keep the settings with which no failover lost a row, and take the one with the shortest median "
            "commit.",
        ),
    ),
    RecordedRunExercise(
        name="doubt-a-zero",
        task="Choose a mode and level that lost nothing. With 95 % confidence, at most what percentage of such "
        "failovers could still lose a row? Take the trials of all faults together.",
        experiment="durability-matrix",
        check=_check_loss_bound,
        answer=("MODE/LEVEL", "PERCENT"),
        caution="This bound is for this mix of faults. For one fault, count only its trials.",
        worksheet=_build_settings_worksheet,
        guide=TeachingNotes(
            difficulty="hard",
            minutes=6,
            hint="If a share p of failovers loses rows, n failovers in a row lose nothing with the probability "
            "(1 − p) to the power of n. For which p is that 0.05?",
            explanation="Seeing no loss in n trials does not prove that losses never happen: they may be too rare to "
            "appear in n trials. With 95 % confidence their share is below 1 − 0.05^(1/n), which for many trials is "
            "about 3/n. Trials can refute a guarantee quickly, but trust in it has to come from how the commit works.",
            solution="Let n be the number of failovers of a setting that lost nothing, and compute "
            "100 × (1 − 0.05^(1/n)). For n = 2 that is 78 %, for n = 30 it is 9.5 %.",
        ),
    ),
    RecordedRunExercise(
        name="find-the-longest-phase",
        task="Choose a manager. Which phase of its failover takes longest: noticing the failure, choosing a replica, "
        "promoting it, or reconnecting the writers? Take the median of all faults that stopped writes. Answer with the "
        f"manager's name and one word: {', '.join(_PHASES[:-1])} or {_PHASES[-1]}.",
        experiment="managed-failover",
        check=_check_longest_phase,
        answer=("MANAGER", "PHASE"),
        caution="Results vary by fault and timing: an unresponsive host is detected later than one that refuses "
        "connections. The last phase includes the wait for a synchronous replica, and the writers' own `timeout_s`.",
        worksheet=_build_phases_worksheet,
        guide=TeachingNotes(
            difficulty="medium",
            minutes=4,
            hint="The numbers are points in time, not durations. Subtract from each the one before it.",
            explanation="A failover is a chain: notice the failure, choose a replica, promote it, and let the writers "
            "find it. A manager cannot tell a dead primary from a slow one, so most wait out a timeout or a lease, "
            "which often takes far longer than the promotion. Shorter timeouts shorten the outage, and make it "
            "likelier that a primary that was only slow is replaced.",
            solution="For each fault of one manager: notice = noticed, choose = chosen − noticed, promote = "
            "promoted − chosen, reconnect = written again − promoted. Take the median of each, and name the largest.",
        ),
    ),
)
