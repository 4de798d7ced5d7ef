"""`labkit.replay`: the choice of failover trials to replay, and their display in notebooks and reports."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from html import escape

from labkit.analysis.animation import Clip, replay_html, replay_output, to_plain_text
from labkit.analysis.charts.notebook_output import CellOutput, display_outputs, html_output
from labkit.analysis.replay import run_reader
from labkit.analysis.replay.clip_builder import build_clip
from labkit.errors import BadInput
from labkit.results.schema import AuditedBlock, Block, ManagedBlock, TrialBlock
from labkit.results.store import Run, open_run

_MAX_LISTED = 12
_MAX_CLIPS = 6


@dataclass(frozen=True, repr=False)
class Replay:
    """The failovers of a run as animations. A notebook shows them with a time slider. False if there are none."""

    run_id: str
    reels: Sequence[Clip]

    def __bool__(self) -> bool:
        return bool(self.reels)

    def html(self, *, with_script: bool = True) -> str:
        """Return self-contained HTML. Without the script, the page must include `animation.build_script()` below it."""
        return replay_html(self.reels, with_script=with_script) if self else f"<p>{escape(repr(self))}</p>"

    def _repr_html_(self) -> str:
        return self.html()

    def _ipython_display_(self) -> None:
        """Show the replay, and below it how each failover ended: that text remains where scripts are removed."""
        replays = [CellOutput(replay_output(self.reels))] if self else []
        display_outputs([*replays, html_output(*repr(self).splitlines())])

    def __repr__(self) -> str:
        lines = [f"{clip.label}: {to_plain_text(clip.frames[-1].story)}" for clip in self.reels]
        return "\n".join(lines) or f"{self.run_id} has no failover to replay."


def replay(run: Run | str, trial: int | None = None) -> Replay:
    """Replay a run's failover with a time slider, showing at each moment what promoting each replica would lose.

    Of many trials, a few of the most instructive are offered; `trial` selects one by its block number. The replay uses
    only recorded data and needs no server. Raises BadInput if there is no such trial, RunNotFound, RunUnreadable.
    """
    if not isinstance(run, Run | str):
        raise BadInput(f"run: a {type(run).__name__} is not a run, nor the id of one")
    run = open_run(run) if isinstance(run, str) else run
    blocks = run_reader.find_failovers(run)
    requested = [(block.cell, block) for block in blocks if block.block == trial and not isinstance(trial, bool)]
    if trial is not None and not requested:
        known = [str(block.block) for block in blocks]
        listed = ", ".join(known if len(known) <= _MAX_LISTED else [*known[:3], "…", known[-1]])
        raise BadInput(
            f"trial: {trial!r} is not a failover of {run.id}; " + (f"there are {listed}" if known else "it has none")
        )
    records = ((label, run_reader.read_failover(run, block)) for label, block in requested or _select_trials(blocks))
    several = len(blocks) > 1
    return Replay(
        run.id,
        [
            build_clip(record, label, f"Trial {record.block}: {record.title}." * several)
            for label, record in records
            if record
        ],
    )


def _select_trials(blocks: Sequence[Block]) -> list[tuple[str, Block]]:
    """Choose a few instructive trials, each with a short label."""
    trials = [block for block in blocks if isinstance(block, AuditedBlock)]
    if len(blocks) == 1 or not trials:
        kinds = {getattr(block, "trouble", None) or block.cell: block for block in reversed(blocks)}
        return sorted(kinds.items(), key=lambda item: item[1].block)[:_MAX_CLIPS]
    losing = [trial for trial in trials if _lost_rows(trial)]
    lossless = [trial for trial in trials if trial.counts and not _lost_rows(trial) and trial.new != trial.old]
    criteria: list[tuple[str, Sequence[AuditedBlock], Callable[[AuditedBlock], object]]] = [
        (
            "Synchronous, yet rows lost",
            [trial for trial in losing if trial.replication.guaranteed_replicas],
            _lost_rows,
        ),
        ("Most rows lost", losing, _lost_rows),
        (
            "Synchronous, none lost",
            [trial for trial in lossless if trial.replication.guaranteed_replicas],
            _lossless_rank,
        ),
        ("Two primaries", [trial for trial in trials if _split_brain_rows(trial)], _split_brain_rows),
        ("Fewest rows lost", losing, lambda trial: -_lost_rows(trial)),
        ("Longest outage", trials, _outage_ms),
        (
            "Asynchronous, none lost",
            [trial for trial in lossless if not trial.replication.guaranteed_replicas],
            _lossless_rank,
        ),
        ("Shortest outage", trials, lambda trial: -_outage_ms(trial)),
    ]
    chosen: dict[int, tuple[str, Block]] = {}
    for label, candidates, key in criteria:
        if candidates:
            best = max(candidates, key=key)  # type: ignore[arg-type]
            chosen.setdefault(best.block, (label, best))
    for trial in trials if len(trials) <= _MAX_CLIPS else ():
        chosen.setdefault(trial.block, (f"Trial {trial.block}: {trial.fault}", trial))
    return list(chosen.values())[:_MAX_CLIPS]


def _lost_rows(trial: AuditedBlock) -> int:
    return trial.counts.lost if trial.counts else 0


def _lossless_rank(trial: AuditedBlock) -> tuple[int, bool, bool]:
    """Rank a lossless trial: first by the other replica's loss, then lagging replicas, then `synchronous_commit=on`."""
    other = trial.other_lost or 0 if isinstance(trial, TrialBlock) else 0
    return other, trial.fault.endswith(("behind", "cut-off")), trial.level == "on"


def _split_brain_rows(trial: AuditedBlock) -> int:
    """Return the rows acknowledged by the less used primary of a split brain; 0 without a split brain."""
    both = trial.split_brain if isinstance(trial, ManagedBlock) else None
    return min(both.acknowledged.values(), default=0) if both else 0


def _outage_ms(trial: AuditedBlock) -> float:
    return math.inf if trial.rto_ms is None else trial.rto_ms
