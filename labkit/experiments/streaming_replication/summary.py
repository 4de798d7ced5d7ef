"""The summary of a `streaming-replication` run: how often a read on a replica misses a row that was just committed."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from labkit._internal.number_formatting import MIB, format_duration, format_number, format_quantity
from labkit._internal.percentiles import percentile
from labkit.analysis.html_charts import Axis, Bar, BarChart, Chart, Plot, Series, SideBySideCharts, Tone
from labkit.analysis.summaries.caveats import warn_about_unflushed_commits
from labkit.experiments.streaming_replication.findings import compute_visibility_delay_ms, read_required_events
from labkit.results.schema import Event
from labkit.results.schema.answer import Answer, FollowUp, KeyFigure
from labkit.results.schema.events import (
    CommitLatencies,
    CommitVisibilityDelays,
    RecoveryConflict,
    ReplicaRebuilt,
    SlotSample,
)
from labkit.results.store import Run

_QUESTION = "Does a read on a replica find the row that was just committed?"
_DEFAULT_LEVEL, _REMOTE_APPLY = "on", "remote_apply"
_TONES: dict[str, Tone] = {
    "off": "red",
    "local": "yellow",
    "remote_write": "purple",
    _DEFAULT_LEVEL: "blue",
    _REMOTE_APPLY: "green",
}
_AXIS_START_MS = 0.01


@dataclass(frozen=True)
class _ReadsAtCommitLevel:
    """The results at one synchronous_commit level. `missed_ms` is how long each row was invisible on each replica."""

    name: str
    commit_ms: float
    missed_ms: npt.NDArray[np.float64]
    missed_on_synchronous: bool

    @property
    def missed_count(self) -> int:
        return int((self.missed_ms > 0).sum())

    @property
    def missed_of_total_text(self) -> str:
        return f"{self.missed_count:,} of {len(self.missed_ms):,}"

    @property
    def longest_lag_text(self) -> str:
        return format_duration(float(self.missed_ms.max()))


def summarize_run(run: Run) -> Answer:
    """Summarize the stale reads at PostgreSQL's default level, `on`, or else at the first level measured."""
    levels = _group_reads_by_commit_level(run)
    follow_ups = (
        *_build_remote_apply_follow_up(run),
        *_build_recovery_conflict_follow_up(run),
        *_build_lost_slot_follow_up(run),
    )
    if not levels:
        return Answer(
            question=_QUESTION, says="Unknown: the run ended before any read.", short="unknown", next=follow_ups
        )
    main = next((level for level in levels if level.name == _DEFAULT_LEVEL), levels[0])
    setting = f"synchronous_commit = {main.name}"
    verdict = "No" if main.missed_count == len(main.missed_ms) else "Not always"
    says = f"{verdict}: {main.missed_of_total_text} reads missed the row, at {setting}."
    adds = f"The longest lag was {main.longest_lag_text}."
    if not main.missed_count:
        says, adds = f"All {len(main.missed_ms):,} reads found the row, at {setting}.", "Other reads may still miss it."
    replicas = {visibility.node for visibility in run._events_of(CommitVisibilityDelays)}
    return Answer(
        question=_QUESTION,
        says=says,
        adds=adds,
        short=f"{main.missed_of_total_text} reads missed the new row ({setting})",
        setup=format_quantity(len(replicas), "replica"),
        rows=tuple(map(_build_commit_level_row, levels)),
        doubts=tuple(warn_about_unflushed_commits(run)),
        next=follow_ups,
    )


def build_summary_chart(run: Run) -> Chart | None:
    """Chart how many replica reads missed a just-committed row, and for how long, per synchronous_commit level."""
    if not (levels := _group_reads_by_commit_level(run)):
        return None
    bars = [
        Bar(
            level.name,
            level.missed_count / len(level.missed_ms),
            level.missed_of_total_text,
            _describe_stale_reads(level),
            tone=_TONES[level.name],
        )
        for level in levels
    ]
    until_ms = 2 * max(1.0, *(level.missed_ms.max() for level in levels))
    delays_ms = np.geomspace(_AXIS_START_MS, until_ms, 80).tolist()
    lines = [
        Series(
            level.name, delays_ms, [100 * float((level.missed_ms > ms).mean()) for ms in delays_ms], _TONES[level.name]
        )
        for level in levels
    ]
    time_axis = Axis("time since the commit", "ms", log=True, low=_AXIS_START_MS, high=until_ms)
    return SideBySideCharts(
        [
            BarChart("Reads that missed the new row", bars, hint="by synchronous_commit", most=1.0),
            Plot("Rows still missing, %", lines, time_axis, Axis(unit="%", high=105), height=10),
        ]
    )


def _read_events[E: Event](run: Run, kind: type[E]) -> Sequence[E]:
    """Return the events of one kind; an interrupted run may have none. Raises RunDamaged if a complete run has none."""
    return read_required_events(run, kind) if run.status == "complete" else run._events_of(kind)


def _group_reads_by_commit_level(run: Run) -> list[_ReadsAtCommitLevel]:
    visibilities, levels = _read_events(run, CommitVisibilityDelays), []
    for commits in _read_events(run, CommitLatencies):
        if missed := {
            visibility.node: compute_visibility_delay_ms(visibility)
            for visibility in visibilities
            if visibility.level == commits.level
        }:
            missed_on_synchronous = any(ms.any() for node, ms in missed.items() if node == commits.synchronous)
            commit_ms, missed_ms = percentile(commits.latency_ms, 50), np.hstack([*missed.values()])
            levels.append(_ReadsAtCommitLevel(commits.level, commit_ms, missed_ms, missed_on_synchronous))
    return levels


def _describe_stale_reads(level: _ReadsAtCommitLevel) -> str:
    if level.name == _REMOTE_APPLY and level.missed_count and not level.missed_on_synchronous:
        return "on async replicas"
    return f"for up to {level.longest_lag_text}" if level.missed_count else ""


def _build_commit_level_row(level: _ReadsAtCommitLevel) -> KeyFigure:
    missed = f"of {len(level.missed_ms):,} {_describe_stale_reads(level)}".strip()
    remark = f"{missed}; a commit takes {format_duration(level.commit_ms)}"
    return KeyFigure(
        label=level.name, measure="reads that missed it", value=level.missed_count, better="less", remark=remark
    )


def _build_remote_apply_follow_up(run: Run) -> list[FollowUp]:
    question = "Which level guarantees the row is visible?"
    guarantee = f"Only `{_REMOTE_APPLY}`, on the synchronous replica."
    waited_for = {commits.synchronous for commits in run._events_of(CommitLatencies) if commits.level == _REMOTE_APPLY}
    for visibility in run._events_of(CommitVisibilityDelays):
        if visibility.level == _REMOTE_APPLY and visibility.node in waited_for:
            missed = compute_visibility_delay_ms(visibility)
            text = f"{guarantee} On {visibility.node}, {(missed > 0).sum():,} of {len(missed):,} reads missed the row."
            return [FollowUp(question=question, answer=text, section="How stale is a read on a replica?")]
    command = f"labkit run streaming-replication -p levels={_REMOTE_APPLY}"
    return [FollowUp(question=question, answer=guarantee, command=command)]


def _build_recovery_conflict_follow_up(run: Run) -> list[FollowUp]:
    return [
        FollowUp(
            question="What happens to a long read?",
            answer=f"{read.node} cancelled the query {format_duration(1e3 * read.after_s)} "
            f"after the primary had deleted and vacuumed its rows (SQLSTATE {read.sqlstate}).",
            section="What happens to a long read on a replica?",
        )
        for read in _read_events(run, RecoveryConflict)[:1]
    ]


def _build_lost_slot_follow_up(run: Run) -> list[FollowUp]:
    if not (steps := _read_events(run, SlotSample)):
        return []
    kept = [step.retained_bytes / MIB for step in steps if step.retained_bytes is not None]
    text = f"The slot retained {format_number(max(kept))} MiB of WAL and" if kept else "The slot"
    text += " was then lost." if steps[-1].wal_status == "lost" else " was not lost."
    for rebuilt in _read_events(run, ReplicaRebuilt)[:1]:
        text += f" Rebuilding {rebuilt.node} took {format_duration(1e3 * rebuilt.seconds)}."
    return [
        FollowUp(question="What if a replica is down?", answer=text, section="What happens while a replica is down?")
    ]
