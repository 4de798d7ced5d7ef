"""Lesson 14: an HA manager spends most of a failover confirming that the primary is down."""

import math
from typing import Any

from labkit._internal.number_formatting import format_duration, format_quantity
from labkit.analysis.frames.failover_trials import is_synchronous
from labkit.analysis.frames.managed_trials import BUILTIN_MANAGER
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question
from labkit.experiments.managed_failover.findings import summarize_by_manager_and_fault
from labkit.managers.manager_metadata import FASTEST_PRESET
from labkit.results.store import Run

_NOTICE, _CHOOSE, _PROMOTE = "detecting the failure", "choosing a replica", "promoting it"
_YES, _NO = "yes", "no"


def _list_measured_outages(run: Run) -> list[Any]:
    """Return the results with a measured outage, with the lesson's example (Patroni, node-killed, ANY 1) first."""
    results = summarize_by_manager_and_fault(run)
    rows = [row for row in iter_rows(results) if row.timed and math.isfinite(row.rto_p50_ms)]
    return sorted(rows, key=lambda row: (row.manager != "patroni", row.fault != "node-killed", row.mode != "ANY 1"))


def _format_manager_label(row: Any) -> str:
    return str(row.arm).removesuffix(f" {FASTEST_PRESET}")


def _explain_missing_outage(run: Run) -> MeasuredAnswer:
    results = summarize_by_manager_and_fault(run)
    managers = results[results["manager"] != BUILTIN_MANAGER]
    if managers.empty:
        return MeasuredAnswer(None, "No manager was tried. `labkit doctor` says how to install one.")
    if managers["timed"].any():
        return MeasuredAnswer(None, "Writes did not resume.")
    return MeasuredAnswer(None, "No trial of a manager acknowledged a row before the fault, so none was timed.")


def _answer_outage_duration(run: Run) -> MeasuredAnswer:
    rows = _list_measured_outages(run)
    if (row := next((row for row in rows if row.manager != BUILTIN_MANAGER), None)) is None:
        return _explain_missing_outage(run)
    text = f"Measured with {_format_manager_label(row)} after `{row.fault}`, in {format_quantity(row.timed, 'trial')}."
    for builtin in rows:
        if (builtin.manager, builtin.fault, builtin.mode) == (BUILTIN_MANAGER, row.fault, row.mode):
            text += f" The built-in failover, which waits for no lease, took {format_duration(builtin.rto_p50_ms)}."
    return MeasuredAnswer(row.rto_p50_ms / 1e3, text)


def _answer_longest_failover_phase(run: Run) -> MeasuredAnswer:
    if (row := next((row for row in _list_measured_outages(run) if row.manager != BUILTIN_MANAGER), None)) is None:
        return _explain_missing_outage(run)
    durations_ms = {
        _NOTICE: row.detected_ms,
        _CHOOSE: row.elected_ms - row.detected_ms,
        _PROMOTE: row.promoted_ms - row.elected_ms,
    }
    manager = _format_manager_label(row)
    if not all(map(math.isfinite, durations_ms.values())):
        return MeasuredAnswer(None, f"The log of {manager} does not show all three phases in this run.")
    parts = ", ".join(f"{format_duration(max(ms, 0.0))} on {name}" for name, ms in durations_ms.items())
    return MeasuredAnswer(max(durations_ms, key=durations_ms.__getitem__), f"{manager} spent {parts}.")


def _answer_whether_sync_commits_lose_rows(run: Run) -> MeasuredAnswer:
    results = summarize_by_manager_and_fault(run)
    synchronous = results[is_synchronous(results)]
    asynchronous, async_note = results[~is_synchronous(results)], ""
    if async_trials := int(asynchronous["judged"].sum()):
        trials = format_quantity(async_trials, "trial")
        async_note = f" Where no commit waited, rows were lost in {asynchronous['losing'].sum()} of {trials}."
    if not (sync_trials := int(synchronous["judged"].sum())):
        return MeasuredAnswer(None, f"No trial was checked in which commits waited for a replica.{async_note}")
    lossy_trials = int(synchronous["losing"].sum())
    text = "Every acknowledged row was looked up. "
    text += f"Rows were lost in {lossy_trials} of {format_quantity(sync_trials, 'such trial')}."
    for row in list(iter_rows(synchronous[synchronous["losing"] > 0]))[:1]:
        text += f" Rows were lost with {_format_manager_label(row)}, after `{row.fault}`."
    if not lossy_trials:
        text += " Rows are safe only if the manager promotes a replica that has them all."
    return MeasuredAnswer(_YES if lossy_trials else _NO, text + async_note)


LESSON = Lesson(
    experiment="managed-failover",
    main_parameters={
        "manager": "the HA manager",
        "faults": "how the primary fails; primary-cut-off partitions it",
        "modes": 'which replicas a commit waits for: "ANY 1" is any one, "async" is none',
    },
    questions=(
        Question(
            "The primary dies, and the manager uses its shortest timeouts. For how many seconds can nobody write?",
            _answer_outage_duration,
            unit="s",
        ),
        Question("Which phase takes longest?", _answer_longest_failover_phase, choices=(_NOTICE, _CHOOSE, _PROMOTE)),
        Question(
            "Commits wait for one replica. Are acknowledged rows lost?",
            _answer_whether_sync_commits_lose_rows,
            choices=(_YES, _NO),
        ),
    ),
    quick_s=60,
    quick={"manager": "labkit,patroni", "faults": "node-killed", "modes": "ANY 1", "before_s": 1, "after_s": 1},
)
