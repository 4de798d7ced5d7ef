"""Measured rounds: a plan of blocks, driven in order; rounds that other programs disturbed are repeated."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from labkit.experiments.paired import in_round
from labkit.experiments.read_load import ReadLoad
from labkit.experiments.run_sampling import note_host_cpu
from labkit.loadgen.generator.arrivals import Arrivals
from labkit.loadgen.generator.blocks import Planned, Serves
from labkit.loadgen.routing import Serving
from labkit.results.schema import Cell, LoadBlock

Variant = Callable[[Planned[Serving]], Planned[Serving]]


def plan_rounds(
    reads: ReadLoad, rounds: int, when: Arrivals, duration_s: float, variants: Sequence[Variant] = (lambda same: same,)
) -> list[Planned[Serving]]:
    """Plan a block for each workload, round, variant and arm. Every other round runs in reverse order.

    A variant changes a block, for example its number of users or its CPU quota.
    """
    return [
        variant(Planned(Cell(workload=name, arm=str(arm), round=number), load, reads.serving[arm], when, duration_s))
        for name, load in reads.loads.items()
        for number in range(rounds)
        for variant in in_round(number, variants)
        for arm in in_round(number, reads.serving)
    ]


def measure(reads: ReadLoad, plan: Sequence[Planned[Serves]], repeats: int) -> None:
    """Drive the blocks of a plan, then at most `repeats` turns of it once more: those that were disturbed.

    The blocks of a turn are asked the same, each on its arm, and compared with each other. One that was disturbed is
    driven again on all of its arms, as a round of its own, which replaces it if undisturbed.
    Raises LoadError, LoadInterrupted.
    """
    measure_in_parts(reads, [plan], repeats)


def measure_in_parts(reads: ReadLoad, parts: Iterable[Sequence[Planned[Serves]]], repeats: int) -> None:
    """As `measure`, of a plan that is decided as it goes: a part is asked for when those before it are driven."""
    known, plan = reads.run.record.planned or {}, list[Planned[Serves]]()
    turns: dict[tuple[str, int, Arrivals], list[tuple[Planned[Serves], int]]] = {}
    for part in parts:
        plan += part
        reads.run.update(planned={**known, **Counter(planned.cell.name for planned in plan)})
        for planned in part:
            turn = planned.cell.workload, planned.cell.round, planned.when
            turns.setdefault(turn, []).append((planned, drive(reads, planned).block))
    fresh = 1 + max(planned.cell.round for planned in plan)
    note_host_cpu(reads.run, reads.sampler)
    for number in range(fresh, fresh + repeats):
        disturbed = [turn for turn, blocks in turns.items() if _disturbed(reads, (number for _, number in blocks))]
        if not disturbed:
            return
        old = turns.pop(disturbed[0])
        new = []
        for planned, _ in old:
            moved = dataclasses.replace(planned, cell=planned.cell.changed(round=number))
            reads.bar.more(reads.warmup_s + planned.duration_s)
            new.append((moved, drive(reads, moved).block))
        note_host_cpu(reads.run, reads.sampler)
        # One of both is left out: the new one if it was disturbed as well.
        worse, better = (new, old) if _disturbed(reads, (block for _, block in new)) else (old, new)
        turns[disturbed[0]] = better
        for block in _blocks(reads, (block for _, block in worse)):
            reads.run.note_block(block.changed(replaced=True))


def drive(reads: ReadLoad, planned: Planned[Serves]) -> LoadBlock:
    """Drive one block, whose samples are then not mixed with those of the next. Raises LoadError, LoadInterrupted."""
    block = reads.drive(planned)
    reads.sampler.sample_between()
    return block


def _disturbed(reads: ReadLoad, numbers: Iterable[int]) -> bool:
    return any(block.disturbed for block in _blocks(reads, numbers))


def _blocks(reads: ReadLoad, numbers: Iterable[int]) -> list[LoadBlock]:
    chosen = set(numbers)
    return [block for block in reads.run.blocks_of(LoadBlock) if block.block in chosen]
