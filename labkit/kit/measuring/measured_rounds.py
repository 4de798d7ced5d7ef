"""Planning and execution of a load's rounds, including repeats of rounds in which other programs used CPU."""

import dataclasses
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from labkit.kit.measuring.metrics_sampling import record_host_cpu
from labkit.kit.measuring.prepared_load import PreparedLoad
from labkit.kit.parameters.paired_rounds import reverse_in_odd_rounds
from labkit.loadgen.generator.arrivals import Arrivals
from labkit.loadgen.generator.block_runner import ScheduledBlock, TargetProvider
from labkit.loadgen.routing import ServingNodes
from labkit.results.schema import BlockSchedulePosition, LoadBlock
from labkit.results.store import Run

BlockVariant = Callable[[ScheduledBlock[ServingNodes]], ScheduledBlock[ServingNodes]]


def plan_rounds(
    load: PreparedLoad,
    rounds: int,
    when: Arrivals,
    duration_s: float,
    variants: Sequence[BlockVariant] = (lambda same: same,),
) -> list[ScheduledBlock[ServingNodes]]:
    """Plan a block (one measured period) for each workload, round, variant and arm.

    Every other round runs in reverse order. Each of `variants` is a function that returns a modified copy of a block,
    for example with another number of users or another CPU quota.
    """
    plan = []
    for (name, workload), number in itertools.product(load.workloads.items(), range(rounds)):
        for variant in reverse_in_odd_rounds(number, variants):
            for arm in reverse_in_odd_rounds(number, load.serving):
                position = BlockSchedulePosition(workload=name, arm=str(arm), round=number)
                of_arm = load.arm_workloads.get(arm, workload)
                plan.append(variant(ScheduledBlock(position, of_arm, load.serving[arm], when, duration_s)))
    return plan


def measure_rounds(load: PreparedLoad, plan: Sequence[ScheduledBlock[TargetProvider]], repeats: int) -> None:
    """Run the planned blocks, then repeat up to `repeats` rounds that were disturbed by other programs' CPU use.

    A round consists of one block per arm, all with the same load. A disturbed round is repeated on all arms under a new
    round number. The repeat replaces the original, unless it was disturbed too. Raises LoadError and LoadInterrupted.
    """
    measure_rounds_incrementally(load, [plan], repeats)


def measure_rounds_incrementally(
    load: PreparedLoad, parts: Iterable[Sequence[ScheduledBlock[TargetProvider]]], repeats: int
) -> None:
    """Run and repeat blocks like `measure_rounds`, but take them in batches from the iterable `parts`.

    The next batch is requested only after the previous one has run. `parts` can therefore be a Python generator that
    checks the results so far and stops early.
    """
    plan = list[ScheduledBlock[TargetProvider]]()
    rounds: dict[tuple[str, int, Arrivals], list[tuple[ScheduledBlock[TargetProvider], int]]] = {}
    for part in parts:
        plan += part
        record_planned_blocks(load.run, plan)
        for planned in part:
            key = planned.cell.workload, planned.cell.round, planned.arrivals
            rounds.setdefault(key, []).append((planned, run_block(load, planned).block))
    next_round = 1 + max(planned.cell.round for planned in plan)
    record_host_cpu(load.run, load.sampler)
    for number in range(next_round, next_round + repeats):
        disturbed = [
            key for key, blocks in rounds.items() if _is_any_block_disturbed(load, (number for _, number in blocks))
        ]
        if not disturbed:
            return
        original = rounds.pop(disturbed[0])
        repeat = []
        for planned, _ in original:
            renumbered = dataclasses.replace(planned, cell=planned.cell.with_changes(round=number))
            load.bar.add_to_total(load.warmup_s + planned.duration_s)
            repeat.append((renumbered, run_block(load, renumbered).block))
        record_host_cpu(load.run, load.sampler)
        # The repeat replaces the original round in the results, unless the repeat was disturbed too.
        discarded, kept = (
            (repeat, original) if _is_any_block_disturbed(load, (block for _, block in repeat)) else (original, repeat)
        )
        rounds[disturbed[0]] = kept
        for block in _get_blocks_by_number(load, (block for _, block in discarded)):
            load.run.record_blocks(block.with_changes(replaced=True))


def record_planned_blocks(run: Run, plan: Iterable[ScheduledBlock[TargetProvider]]) -> None:
    """Record how many blocks each workload and arm of `plan` should have, so that missing ones can be reported."""
    run.update(planned={**(run.record.planned or {}), **Counter(planned.cell.name for planned in plan)})


def run_block(load: PreparedLoad, planned: ScheduledBlock[TargetProvider]) -> LoadBlock:
    """Run one block, then sample the metrics before the next one starts. Raises LoadError and LoadInterrupted."""
    block = load.run_block(planned)
    load.sampler.sample_between_loads()
    return block


def _is_any_block_disturbed(load: PreparedLoad, numbers: Iterable[int]) -> bool:
    return any(block.disturbed for block in _get_blocks_by_number(load, numbers))


def _get_blocks_by_number(load: PreparedLoad, numbers: Iterable[int]) -> list[LoadBlock]:
    wanted = set(numbers)
    return [block for block in load.run._blocks_of(LoadBlock) if block.block in wanted]
