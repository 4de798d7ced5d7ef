"""Lesson 07: a user who reads from a replica can miss her own write."""

from __future__ import annotations

from typing import Any

from labkit._internal.names import Anomaly
from labkit.analysis.answers import digits
from labkit.analysis.charts import Bar, Bars, Beside, Chart
from labkit.analysis.frames.rows import each
from labkit.course.runtime.declared import Lesson, Question, Told
from labkit.experiments.read_consistency.rates import anomalies, costs, first_scenario
from labkit.results.checkers.comparisons import IN_TURN
from labkit.results.store import Run

_OWN: Anomaly = "stale-own-write"
_WAITS = "token-wait"
_YES, _NO = "yes", "no"


def _by_policy(run: Run, anomaly: Anomaly) -> dict[str, Any]:
    return {row.policy: row for row in each(first_scenario(anomalies(run))) if row.anomaly == anomaly}


def _on_primary(run: Run) -> dict[str, float]:
    return {row.policy: row.on_primary for row in each(first_scenario(costs(run)))}


def _uncounted(policy: str) -> Told:
    return Told(None, f"This run counted no reads with `{policy}`.")


def _missed(run: Run) -> Told:
    row = _by_policy(run, _OWN).get(IN_TURN)
    if row is None or not row.chances:
        return _uncounted(IN_TURN)
    said = f"With `{IN_TURN}`, {row.count:,} of {row.chances:,} reads missed the user's own write"
    if not row.count:
        return Told(0, f"{said}. That is no promise: a replica that falls behind brings it back.")
    return Told(100 * row.share, f"{said}, on healthy servers without a network between them.")


def _cured(run: Run) -> Told:
    row = _by_policy(run, _OWN).get(_WAITS)
    if row is None or not row.chances:
        return _uncounted(_WAITS)
    return Told(
        _YES if row.count else _NO,
        f"With `{_WAITS}`, {row.count:,} of {row.chances:,} reads missed it. The primary answered "
        f"{digits.percent(_on_primary(run)[_WAITS])} of the reads. The price is that some reads wait.",
    )


def _same_order(run: Run) -> Told:
    rows = _by_policy(run, "long-fork").values()
    found, looks = sum(row.count for row in rows), sum(row.chances for row in rows)
    if not found:
        return Told(
            None, f"None of {looks:,} looks contradicted another one. It is rare, so that does not rule it out."
        )
    return Told(
        _NO,
        f"Readers looked {looks:,} times at two rows that were being written. In {found:,} of these looks, one reader "
        "saw only the first change, and another only the second. A replica shows commits in the order in which the "
        "primary logged them, the primary in the order in which they finish.",
    )


def _picture(run: Run) -> Chart:
    missed = [
        Bar(policy, row.share, digits.percent(row.share), f"{row.count:,} of {row.chances:,}", tone="red")
        if row.chances
        else Bar(policy, None, "not counted")
        for policy, row in _by_policy(run, _OWN).items()
    ]
    left = [Bar(policy, share, digits.percent(share)) for policy, share in _on_primary(run).items()]
    return Beside(
        [Bars("Reads that missed the user's own write", missed), Bars("Reads that the primary answered", left, most=1)]
    )


LESSON = Lesson(
    experiment="read-consistency",
    shown={
        "policies": "where users read",
        "think_s": "seconds that a user waits before each write and read",
        "levels": 'synchronous_commit: "on" waits for the disk of a replica, "off" for nothing',
    },
    questions=(
        Question(
            "Users save, and read at once from all servers in turn. How many of 100 reads miss what they saved?",
            _missed,
            unit="%",
        ),
        Question(
            "Now each read waits until its replica has the user's last write. Can it still be missed?",
            _cured,
            choices=(_YES, _NO),
        ),
        Question(
            "Two commits happen at nearly the same time. Do all servers show them in the same order?",
            _same_order,
            choices=(_YES, _NO),
        ),
    ),
    quick_s=30,
    picture=_picture,
)
