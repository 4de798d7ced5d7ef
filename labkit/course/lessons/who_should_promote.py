"""Lesson 14: an HA manager spends most of a failover confirming that the primary is down."""

from __future__ import annotations

import math
from typing import Any

from labkit._internal.units import count
from labkit.analysis.answers import digits
from labkit.analysis.frames.cells import waiting
from labkit.analysis.frames.managed import FLOOR
from labkit.analysis.frames.rows import each
from labkit.course.runtime.declared import Lesson, Question, Told
from labkit.experiments.managed_failover.findings import cells
from labkit.ha.managers.declared import FASTEST
from labkit.results.store import Run

_NOTICE, _CHOOSE, _PROMOTE = "being sure of the loss", "choosing a replica", "promoting it"
_YES, _NO = "yes", "no"


def _timed_outages(run: Run) -> list[Any]:
    """Return the results with a measured outage, with the lesson's example (Patroni, node-killed, ANY 1) first."""
    rows = [row for row in each(cells(run)) if row.timed and math.isfinite(row.net_p50_ms)]
    return sorted(rows, key=lambda row: (row.manager != "patroni", row.fault != "node-killed", row.mode != "ANY 1"))


def _manager_label(row: Any) -> str:
    return str(row.arm).removesuffix(f" {FASTEST}")


def _explain_missing_outage(run: Run) -> Told:
    results = cells(run)
    managers = results[results["manager"] != FLOOR]
    if managers.empty:
        return Told(None, "No manager was tried. `labkit doctor` says how to install one.")
    if managers["timed"].any():
        return Told(None, "Writes did not resume.")
    return Told(None, "Other programs disturbed every trial of a manager, so none was timed.")


def _outage(run: Run) -> Told:
    rows = _timed_outages(run)
    if (row := next((row for row in rows if row.manager != FLOOR), None)) is None:
        return _explain_missing_outage(run)
    text = f"That was {_manager_label(row)} after `{row.fault}`, in {count(row.timed, 'trial')}."
    for floor in rows:
        if (floor.manager, floor.fault, floor.mode) == (FLOOR, row.fault, row.mode):
            text += f" The built-in failover, which waits for no lease, took {digits.duration(floor.net_p50_ms)}."
    return Told(row.net_p50_ms / 1e3, text)


def _longest_phase(run: Run) -> Told:
    if (row := next((row for row in _timed_outages(run) if row.manager != FLOOR), None)) is None:
        return _explain_missing_outage(run)
    took = {
        _NOTICE: row.detected_ms,
        _CHOOSE: row.elected_ms - row.detected_ms,
        _PROMOTE: row.promoted_ms - row.elected_ms,
    }
    if not all(map(math.isfinite, took.values())):
        return Told(None, f"The log of {_manager_label(row)} does not show all three in this run.")
    parts = ", ".join(f"{digits.duration(max(ms, 0.0))} on {name}" for name, ms in took.items())
    return Told(max(took, key=took.__getitem__), f"{_manager_label(row)} spent {parts}.")


def _loss_with_sync_commits(run: Run) -> Told:
    results = cells(run)
    waited = results[waiting(results)]
    unwaited, others = results[~waiting(results)], ""
    if tried := int(unwaited["judged"].sum()):
        others = f" Where no commit waited, rows were lost in {unwaited['losing'].sum()} of {count(tried, 'trial')}."
    if not (judged := int(waited["judged"].sum())):
        return Told(None, f"No trial was checked in which commits waited for a replica.{others}")
    losing = int(waited["losing"].sum())
    text = f"Every acknowledged row was looked up. Rows were lost in {losing} of {count(judged, 'such trial')}."
    for row in list(each(waited[waited["losing"] > 0]))[:1]:
        text += f" It happened with {_manager_label(row)}, after `{row.fault}`."
    if not losing:
        text += " That lasts only as long as the manager promotes a replica that has them all."
    return Told(_YES if losing else _NO, text + others)


LESSON = Lesson(
    experiment="managed-failover",
    shown={
        "manager": "the HA manager; also pg_auto_failover and repmgr",
        "faults": "how the primary fails; also postgres-killed and primary-cut-off",
        "modes": 'which replicas a commit waits for: "ANY 1" is any one, "async" is none',
    },
    questions=(
        Question(
            "The primary dies, and the manager is set as fast as it allows. For how many seconds can nobody write?",
            _outage,
            unit="s",
        ),
        Question("What takes longest?", _longest_phase, choices=(_NOTICE, _CHOOSE, _PROMOTE)),
        Question(
            "Commits wait for one replica. Are acknowledged rows lost?", _loss_with_sync_commits, choices=(_YES, _NO)
        ),
    ),
    quick_s=60,
    quick={"manager": "labkit,patroni", "faults": "node-killed", "modes": "ANY 1", "before_s": 1, "after_s": 1},
)
