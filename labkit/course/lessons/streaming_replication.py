"""Lesson 06: a replica always lags a little behind its primary."""

from labkit._internal.number_formatting import MIB, format_duration, format_number
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question
from labkit.experiments.streaming_replication import findings
from labkit.results.schema.events import ReplicaRebuilt, SlotSample
from labkit.results.store import Run

_DEFAULT, _APPLY, _NONE = "on", "remote_apply", "none of them"
_STOPS, _LOST, _KEPT = "the primary stops", "the replica cannot catch up", "the slot keeps the WAL anyway"


def _answer_stale_read_share(run: Run) -> MeasuredAnswer:
    visibility = findings.tabulate_stale_reads(run)
    level = _DEFAULT if (visibility["level"] == _DEFAULT).any() else visibility["level"].iloc[0]
    rows = visibility[visibility["level"] == level]
    reads, missed = int(rows["reads"].sum()), int(rows["stale_reads"].sum())
    text = f"At the level `{level}`, {missed:,} of {reads:,} reads missed the row"
    if not missed:
        return MeasuredAnswer(
            0, f"{text}. Only `{_APPLY}` guarantees this result, and only on the replica that commits wait for."
        )
    longest = format_duration(float(rows["longest_stale_ms"].max()))
    return MeasuredAnswer(100 * missed / reads, f"{text}, for {longest} at most.")


def _answer_which_level_guarantees_visibility(run: Run) -> MeasuredAnswer:
    visibility = findings.tabulate_stale_reads(run)
    waited_for = visibility[(visibility["level"] == _APPLY) & visibility["synchronous"]]
    if waited_for.empty:
        return MeasuredAnswer(None, f"This run did not try `{_APPLY}`.")
    row = next(iter_rows(waited_for))
    text = f"On {row.node}, {row.reads - row.stale_reads:,} of {row.reads:,} rows were found at once."
    if row.stale_reads:
        return MeasuredAnswer(_NONE, text)
    return MeasuredAnswer(
        _APPLY, f"`{_APPLY}` waits for replay, `on` only for the flush. {text} Other replicas give no guarantee."
    )


def _answer_slot_limit_outcome(run: Run) -> MeasuredAnswer:
    steps = findings.read_required_events(run, SlotSample)
    kept = f"The slot kept {format_number(max(step.retained_bytes or 0 for step in steps) / MIB)} MiB"
    if steps[-1].wal_status != "lost":
        return MeasuredAnswer(None, f"{kept}, and the run ended before the slot was invalidated.")
    rebuilt = findings.read_required_events(run, ReplicaRebuilt)[0]
    return MeasuredAnswer(
        _LOST,
        f"{kept}, then the primary deleted that WAL. {rebuilt.node} needed a new base backup, which took "
        f"{format_duration(1e3 * rebuilt.seconds)}; a WAL archive would have avoided that. "
        "By default a slot has no limit, and the primary's disk fills up instead.",
    )


LESSON = Lesson(
    experiment="streaming-replication",
    main_parameters={
        "replicas": "number of replicas; only the first is synchronous",
        "levels": "synchronous_commit: what a commit waits for before it returns",
        "interval_ms": "milliseconds between two commits",
        "slot_keep_mb": "how much WAL the primary keeps for a replica that is down",
    },
    questions=(
        Question(
            "You commit a row and read it on a replica at once. How many of 100 reads miss it?",
            _answer_stale_read_share,
            unit="%",
        ),
        Question(
            "Which level of synchronous_commit guarantees that the synchronous replica shows the row?",
            _answer_which_level_guarantees_visibility,
            choices=("remote_write", _DEFAULT, _APPLY, _NONE),
        ),
        Question(
            "A replica is down, and misses more WAL than the primary may keep for it. What happens?",
            _answer_slot_limit_outcome,
            choices=(_STOPS, _LOST, _KEPT),
        ),
    ),
    quick_s=20,
)
