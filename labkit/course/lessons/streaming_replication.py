"""Lesson 06: a replica lives a little in the past."""

from __future__ import annotations

from labkit._internal.units import MIB
from labkit.analysis.answers import digits
from labkit.analysis.frames.rows import each
from labkit.course.runtime.declared import Lesson, Question, Told
from labkit.experiments.streaming_replication import findings
from labkit.results.schema.events import Rebuilt, SlotStep
from labkit.results.store import Run

_DEFAULT, _APPLY, _NONE = "on", "remote_apply", "none of them"
_STOPS, _LOST, _KEPT = "the primary stops", "the replica cannot catch up", "the slot keeps it all the same"


def _missed(run: Run) -> Told:
    every = findings.differences(run)
    level = _DEFAULT if (every["level"] == _DEFAULT).any() else every["level"].iloc[0]
    rows = every[every["level"] == level]
    reads = int(rows["commits"].sum())
    missed = reads - round(float((rows["visible_share"] * rows["commits"]).sum()))
    said = f"At the level `{level}`, {missed:,} of {reads:,} reads missed it"
    if not missed:
        return Told(0, f"{said}. Only `{_APPLY}` promises that, and only of the replica that commits wait for.")
    return Told(100 * missed / reads, f"{said}, for {digits.duration(float(rows['max_ms'].max()))} at most.")


def _promise(run: Run) -> Told:
    every = findings.differences(run)
    waited_for = every[(every["level"] == _APPLY) & every["synchronous"]]
    if waited_for.empty:
        return Told(None, f"This run did not try `{_APPLY}`.")
    row = next(each(waited_for))
    found = f"On {row.node}, {round(row.visible_share * row.commits):,} of {row.commits:,} rows were found at once."
    if row.visible_share < 1:
        return Told(_NONE, found)
    return Told(_APPLY, f"It waits for the replay, `on` only for the disk. {found} Other replicas promise nothing.")


def _slot(run: Run) -> Told:
    steps = findings.noted(run, SlotStep)
    kept = f"The slot kept {digits.figure(max(step.retained_bytes or 0 for step in steps) / MIB)} MiB"
    if steps[-1].wal_status != "lost":
        return Told(None, f"{kept}, and the run ended before it was lost.")
    rebuilt = findings.noted(run, Rebuilt)[0]
    return Told(
        _LOST,
        f"{kept}, then the primary deleted that WAL. {rebuilt.node} had to be copied anew, which took "
        f"{digits.duration(1e3 * rebuilt.seconds)}; an archive of the WAL would have spared that. By default a slot "
        "has no limit, and the primary's disk fills up instead.",
    )


LESSON = Lesson(
    experiment="streaming-replication",
    shown={
        "replicas": "commits wait for the first of them only",
        "levels": "how far a commit must have come before it returns",
        "slot_keep_mb": "how much WAL the primary keeps for a replica that is down",
    },
    questions=(
        Question(
            "You commit a row and read it on a replica at once. How many of 100 reads miss it?", _missed, unit="%"
        ),
        Question(
            "Which level of synchronous_commit promises that the replica which commits wait for shows the row?",
            _promise,
            choices=("remote_write", _DEFAULT, _APPLY, _NONE),
        ),
        Question(
            "A replica is down, and misses more WAL than the primary may keep for it. What happens?",
            _slot,
            choices=(_STOPS, _LOST, _KEPT),
        ),
    ),
    quick_s=20,
)
