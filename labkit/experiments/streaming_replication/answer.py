"""The answer of streaming-replication: how often a read on a replica misses a row that was just committed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeVar

import numpy as np
import numpy.typing as npt

from labkit._internal.percentiles import percentile
from labkit._internal.units import MIB, count
from labkit.analysis.answers import digits
from labkit.analysis.answers.wal_flush import unflushed_commits
from labkit.analysis.charts import Axis, Bar, Bars, Beside, Chart, Plot, Series, Tone
from labkit.experiments.streaming_replication.findings import missed_for_ms, noted
from labkit.results.schema import Event
from labkit.results.schema.answer import Answer, Next, Row
from labkit.results.schema.events import Commits, Conflict, Rebuilt, SlotStep, Visibility
from labkit.results.store import Run

E = TypeVar("E", bound=Event)
_QUESTION = "Does a read on a replica find the row that was just committed?"
_DEFAULT, _APPLY = "on", "remote_apply"
_TONES: dict[str, Tone] = {"off": "red", "local": "yellow", "remote_write": "purple", _DEFAULT: "blue", _APPLY: "green"}
_FROM_MS = 0.01


@dataclass(frozen=True)
class _Level:
    """The rows that were committed at one level, once for each replica."""

    name: str
    commit_ms: float
    missed_ms: npt.NDArray[np.float64]
    missed_on_synchronous: bool

    @property
    def missed(self) -> int:
        return int((self.missed_ms > 0).sum())

    @property
    def counted(self) -> str:
        return f"{self.missed:,} of {len(self.missed_ms):,}"

    @property
    def longest(self) -> str:
        return digits.duration(float(self.missed_ms.max()))


def answer(run: Run) -> Answer:
    """At PostgreSQL's default level if that was measured, else at the first."""
    levels = _levels(run)
    asked = (*_remote_apply(run), *_conflict(run), *_slot(run))
    if not levels:
        return Answer(question=_QUESTION, says="Unknown: the run ended before any read.", short="unknown", next=asked)
    main = next((level for level in levels if level.name == _DEFAULT), levels[0])
    at = f"synchronous_commit = {main.name}"
    no = "No" if main.missed == len(main.missed_ms) else "Not always"
    says, adds = f"{no}: {main.counted} reads missed it, at {at}.", f"The longest delay was {main.longest}."
    if not main.missed:
        says, adds = f"All {len(main.missed_ms):,} reads found it, at {at}.", "That is no promise for other reads."
    return Answer(
        question=_QUESTION,
        says=says,
        adds=adds,
        short=f"{main.counted} reads missed the new row ({at})",
        setup=count(len({seen.node for seen in run.events_of(Visibility)}), "replica"),
        rows=tuple(map(_row, levels)),
        doubts=tuple(unflushed_commits(run)),
        next=asked,
    )


def picture(run: Run) -> Chart | None:
    """How many reads missed the row at each level, and for how long."""
    if not (levels := _levels(run)):
        return None
    bars = [
        Bar(level.name, level.missed / len(level.missed_ms), level.counted, _remark(level), tone=_TONES[level.name])
        for level in levels
    ]
    until_ms = 2 * max(1.0, *(level.missed_ms.max() for level in levels))
    after = np.geomspace(_FROM_MS, until_ms, 80).tolist()
    lines = [
        Series(level.name, after, [100 * float((level.missed_ms > ms).mean()) for ms in after], _TONES[level.name])
        for level in levels
    ]
    time = Axis("time since the commit", "ms", log=True, low=_FROM_MS, high=until_ms)
    return Beside(
        [
            Bars("Reads that missed the new row", bars, hint="by synchronous_commit", most=1.0),
            Plot("Rows still missing, %", lines, time, Axis(unit="%", high=105), height=10),
        ]
    )


def _noted(run: Run, kind: type[E]) -> Sequence[E]:
    """A run that was cut off answers with what it has; in a complete one nothing may be missing."""
    return noted(run, kind) if run.status == "complete" else run.events_of(kind)


def _levels(run: Run) -> list[_Level]:
    every, found = _noted(run, Visibility), []
    for commits in _noted(run, Commits):
        if missed := {seen.node: missed_for_ms(seen) for seen in every if seen.level == commits.level}:
            there = any(ms.any() for node, ms in missed.items() if node == commits.synchronous)
            found.append(
                _Level(commits.level, percentile(commits.latency_ms, 50), np.hstack([*missed.values()]), there)
            )
    return found


def _remark(level: _Level) -> str:
    if level.name == _APPLY and level.missed and not level.missed_on_synchronous:
        return "on async replicas"
    return f"for up to {level.longest}" if level.missed else ""


def _row(level: _Level) -> Row:
    missed = f"of {len(level.missed_ms):,} {_remark(level)}".strip()
    remark = f"{missed}; a commit takes {digits.duration(level.commit_ms)}"
    return Row(label=level.name, measure="reads that missed it", value=level.missed, better="less", remark=remark)


def _remote_apply(run: Run) -> list[Next]:
    question = "Which level promises the row?"
    promise = f"Only `{_APPLY}`, on the synchronous replica."
    waited_for = {commits.synchronous for commits in run.events_of(Commits) if commits.level == _APPLY}
    for seen in run.events_of(Visibility):
        if seen.level == _APPLY and seen.node in waited_for:
            missed = missed_for_ms(seen)
            said = f"{promise} There, on {seen.node}, {(missed > 0).sum():,} of {len(missed):,} reads missed it."
            return [Next(question=question, answer=said, section="How stale is a read on a replica?")]
    return [Next(question=question, answer=promise, command=f"labkit run streaming-replication -p levels={_APPLY}")]


def _conflict(run: Run) -> list[Next]:
    return [
        Next(
            question="What happens to a long read?",
            answer=f"{read.node} cancelled it {digits.duration(1e3 * read.after_s)} after the primary had deleted and "
            f"vacuumed its rows (SQLSTATE {read.sqlstate}).",
            section="What happens to a long read on a replica?",
        )
        for read in _noted(run, Conflict)[:1]
    ]


def _slot(run: Run) -> list[Next]:
    if not (steps := _noted(run, SlotStep)):
        return []
    kept = [step.retained_bytes / MIB for step in steps if step.retained_bytes is not None]
    said = f"Its slot kept {digits.figure(max(kept))} MiB of WAL and" if kept else "Its slot"
    said += " was then lost." if steps[-1].wal_status == "lost" else " was not lost."
    for rebuilt in _noted(run, Rebuilt)[:1]:
        said += f" Rebuilding {rebuilt.node} took {digits.duration(1e3 * rebuilt.seconds)}."
    return [Next(question="What if a replica is down?", answer=said, section="What happens while a replica is down?")]
