"""Planning and execution of a read load's rounds, including repeats of rounds that other programs disturbed."""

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
    """Run the blocks of a plan, then repeat up to `repeats` rounds that other programs disturbed.

    A round consists of one block per arm, all with the same load. A disturbed round is repeated on all arms under a new
    round number, and the repeat replaces the original if it is undisturbed. Raises LoadError and LoadInterrupted.
    """
    measure_in_parts(reads, [plan], repeats)


def measure_in_parts(reads: ReadLoad, parts: Iterable[Sequence[Planned[Serves]]], repeats: int) -> None:
    """Run a plan like `measure_rounds`, but take each part from `parts` only after the previous part has run."""
    already_planned, plan = reads.run.record.planned or {}, list[Planned[Serves]]()
    rounds: dict[tuple[str, int, Arrivals], list[tuple[Planned[Serves], int]]] = {}
    for part in parts:
        plan += part
        reads.run.update(planned={**already_planned, **Counter(planned.cell.name for planned in plan)})
        for planned in part:
            key = planned.cell.workload, planned.cell.round, planned.when
            rounds.setdefault(key, []).append((planned, drive(reads, planned).block))
    next_round = 1 + max(planned.cell.round for planned in plan)
    note_host_cpu(reads.run, reads.sampler)
    for number in range(next_round, next_round + repeats):
        disturbed = [key for key, blocks in rounds.items() if _any_disturbed(reads, (number for _, number in blocks))]
        if not disturbed:
            return
        old = rounds.pop(disturbed[0])
        new = []
        for planned, _ in old:
            moved = dataclasses.replace(planned, cell=planned.cell.changed(round=number))
            reads.bar.more(reads.warmup_s + planned.duration_s)
            new.append((moved, drive(reads, moved).block))
        note_host_cpu(reads.run, reads.sampler)
        # Exclude the original round from the results, or the repeat if that was disturbed too.
        worse, better = (new, old) if _any_disturbed(reads, (block for _, block in new)) else (old, new)
        rounds[disturbed[0]] = better
        for block in _blocks_by_number(reads, (block for _, block in worse)):
            reads.run.note_block(block.changed(replaced=True))


def drive(reads: ReadLoad, planned: Planned[Serves]) -> LoadBlock:
    """Run one block, then take a sample that separates it from the next. Raises LoadError and LoadInterrupted."""
    block = reads.drive(planned)
    reads.sampler.sample_between()
    return block


def _any_disturbed(reads: ReadLoad, numbers: Iterable[int]) -> bool:
    return any(block.disturbed for block in _blocks_by_number(reads, numbers))


def _blocks_by_number(reads: ReadLoad, numbers: Iterable[int]) -> list[LoadBlock]:
    chosen = set(numbers)
    return [block for block in reads.run.blocks_of(LoadBlock) if block.block in chosen]
