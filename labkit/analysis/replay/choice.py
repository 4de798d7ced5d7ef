"""Which of many trials are worth a replay."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from labkit.results.schema import AuditedBlock, Block, ManagedBlock, TrialBlock

MOST = 6


def telling(blocks: Sequence[Block]) -> list[tuple[str, Block]]:
    """A few, each with what it shows in a few words."""
    trials = [block for block in blocks if isinstance(block, AuditedBlock)]
    if len(blocks) == 1 or not trials:
        kinds = {getattr(block, "trouble", None) or block.cell: block for block in reversed(blocks)}
        return sorted(kinds.items(), key=lambda each: each[1].block)[:MOST]
    losing = [trial for trial in trials if _lost(trial)]
    kept = [trial for trial in trials if trial.counts and not _lost(trial) and trial.new != trial.old]
    questions: list[tuple[str, Sequence[AuditedBlock], Callable[[AuditedBlock], object]]] = [
        ("Lost though commits waited", [trial for trial in losing if trial.replication.promises], _lost),
        ("Most rows lost", losing, _lost),
        ("Commits waited, none lost", [trial for trial in kept if trial.replication.promises], _saved),
        ("Two primaries", [trial for trial in trials if _divided(trial)], _divided),
        ("Fewest rows lost", losing, lambda trial: -_lost(trial)),
        ("Longest outage", trials, _outage_ms),
        ("No commit waited, none lost", [trial for trial in kept if not trial.replication.promises], _saved),
        ("Shortest outage", trials, lambda trial: -_outage_ms(trial)),
    ]
    chosen: dict[int, tuple[str, Block]] = {}
    for label, among, key in questions:
        if among:
            best = max(among, key=key)  # type: ignore[arg-type]
            chosen.setdefault(best.block, (label, best))
    for trial in trials if len(trials) <= MOST else ():
        chosen.setdefault(trial.block, (f"Trial {trial.block}: {trial.fault}", trial))
    return list(chosen.values())[:MOST]


def _lost(trial: AuditedBlock) -> int:
    return trial.counts.lost if trial.counts else 0


def _saved(trial: AuditedBlock) -> tuple[int, bool, bool]:
    """Best where the choice mattered, or the copies were behind; then the usual level."""
    other = trial.other_lost or 0 if isinstance(trial, TrialBlock) else 0
    return other, trial.fault.endswith(("behind", "cut-off")), trial.level == "on"


def _divided(trial: AuditedBlock) -> int:
    """The rows of the primary that confirmed fewer."""
    both = trial.split_brain if isinstance(trial, ManagedBlock) else None
    return min(both.acknowledged.values(), default=0) if both else 0


def _outage_ms(trial: AuditedBlock) -> float:
    return math.inf if trial.rto_ms is None else trial.rto_ms
