"""Lesson 06: a replica always lags a little behind its primary."""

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


def _stale_read_share(run: Run) -> Told:
    visibility = findings.differences(run)
    level = _DEFAULT if (visibility["level"] == _DEFAULT).any() else visibility["level"].iloc[0]
    rows = visibility[visibility["level"] == level]
    reads = int(rows["commits"].sum())
    missed = reads - round(float((rows["visible_share"] * rows["commits"]).sum()))
    text = f"At the level `{level}`, {missed:,} of {reads:,} reads missed it"
    if not missed:
        return Told(0, f"{text}. Only `{_APPLY}` guarantees that, and only on the replica that commits wait for.")
    return Told(100 * missed / reads, f"{text}, for {digits.duration(float(rows['max_ms'].max()))} at most.")


def _level_with_visibility(run: Run) -> Told:
    visibility = findings.differences(run)
    waited_for = visibility[(visibility["level"] == _APPLY) & visibility["synchronous"]]
    if waited_for.empty:
        return Told(None, f"This run did not try `{_APPLY}`.")
    row = next(each(waited_for))
    text = f"On {row.node}, {round(row.visible_share * row.commits):,} of {row.commits:,} rows were found at once."
    if row.visible_share < 1:
        return Told(_NONE, text)
    return Told(_APPLY, f"It waits for the replay, `on` only for the disk. {text} Other replicas give no guarantee.")


def _slot_limit_outcome(run: Run) -> Told:
    steps = findings.noted(run, SlotStep)
    kept = f"The slot kept {digits.figure(max(step.retained_bytes or 0 for step in steps) / MIB)} MiB"
    if steps[-1].wal_status != "lost":
        return Told(None, f"{kept}, and the run ended before it was lost.")
    rebuilt = findings.noted(run, Rebuilt)[0]
    return Told(
        _LOST,
        f"{kept}, then the primary deleted that WAL. {rebuilt.node} needed a new base backup, which took "
        f"{digits.duration(1e3 * rebuilt.seconds)}; an archive of the WAL would have spared that. By default a slot "
        "has no limit, and the primary's disk fills up instead.",
    )


LESSON = Lesson(
    experiment="streaming-replication",
    shown={
        "replicas": "commits wait for the first of them only",
        "levels": "synchronous_commit: what a commit waits for before it returns",
        "slot_keep_mb": "how much WAL the primary keeps for a replica that is down",
    },
    questions=(
        Question(
            "You commit a row and read it on a replica at once. How many of 100 reads miss it?",
            _stale_read_share,
            unit="%",
        ),
        Question(
            "Which level of synchronous_commit guarantees that the synchronous replica shows the row?",
            _level_with_visibility,
            choices=("remote_write", _DEFAULT, _APPLY, _NONE),
        ),
        Question(
            "A replica is down, and misses more WAL than the primary may keep for it. What happens?",
            _slot_limit_outcome,
            choices=(_STOPS, _LOST, _KEPT),
        ),
    ),
    quick_s=20,
)
