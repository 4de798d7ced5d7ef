"""Short rounds after the measured ones, with one thing changed in each: what raises throughput was the limit."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Iterator, Sequence

import psutil

from labkit.clusters.providers.declared import ProviderName
from labkit.errors import ClusterError, LoadError
from labkit.experiments.load_parameters import InRounds
from labkit.experiments.paired import in_round
from labkit.experiments.quota import current_limit
from labkit.experiments.read_load import ReadLoad
from labkit.experiments.room import most_connections
from labkit.experiments.rounds import drive
from labkit.experiments.run_sampling import note_host_cpu
from labkit.loadgen.generator.arrivals import Arrivals, Closed
from labkit.loadgen.generator.blocks import Planned
from labkit.loadgen.generator.shards import Generators
from labkit.loadgen.routing import Serving
from labkit.results.checkers import offered
from labkit.results.checkers.host_cpu import pooled
from labkit.results.schema import Intervention, LoadBlock

ROUNDS = 4
"""Rounds for each change: with fewer an interval says little, with more each is too short."""
LEAST_ROUNDS = 3
"""The fewest rounds that give an interval, used if a busy machine takes longer than planned."""
LEAST_S = 9.0
"""What the short rounds of one workload on one arm need."""
_WARMUP, _MEASURED = 0.17, 0.38  # of a short round's time; the rest opens connections, and starts generators


def intervene(reads: ReadLoad, plan: Sequence[Planned[Serving]], p: InRounds) -> None:
    """Drive short rounds of what a plan asked, for about `interventions_s` in all, with one thing changed in each.

    The workloads have their turn on the plan's first arm, then on the others, as far as time suffices; in a sweep with
    the most users. Where the load that was offered was the limit, requests failed, a node is down, or other programs
    used the machine, there is nothing to find out. Raises LoadInterrupted.
    """
    cells = _cells(reads, plan)[: max(1, int(p.interventions_s // LEAST_S))]
    if not p.interventions_s or not cells:
        return
    with _one_more(reads) as more:
        for planned in cells:
            _intervene(reads, planned, p, p.interventions_s / len(cells), more)
    note_host_cpu(reads.run, reads.sampler)


def _cells(reads: ReadLoad, plan: Sequence[Planned[Serving]]) -> list[Planned[Serving]]:
    """A block of each workload and arm that something other than the load may have limited, first arms first."""
    most: dict[tuple[str, str], Planned[Serving]] = {}
    for planned in plan:
        key = planned.cell.workload, planned.cell.arm
        if key not in most or _users(planned.when) > _users(most[key].when):
            most[key] = planned
    arms = list(dict.fromkeys(planned.cell.arm for planned in plan))
    chosen = sorted(most.values(), key=lambda planned: arms.index(planned.cell.arm))
    return [planned for planned in chosen if _open_question(_measured(reads, planned))]


def _open_question(blocks: Sequence[LoadBlock]) -> bool:
    known = [(block.host_cpu, block.measured_s) for block in blocks if block.host_cpu is not None]
    disturbed = bool(known) and pooled(known).disturbed
    return not disturbed and not offered.failing(blocks) and offered.limit(blocks) is None


def _users(when: Arrivals) -> int:
    return when.users if isinstance(when, Closed) else 0


def _measured(reads: ReadLoad, planned: Planned[Serving]) -> list[LoadBlock]:
    """The blocks that count of one workload, arm and number of users."""
    cell, users = planned.cell, _users(planned.when)
    blocks = [block for block in reads.run.blocks_of(LoadBlock) if block.counts]
    mine = [block for block in blocks if (block.workload, block.arm) == (cell.workload, cell.arm)]
    return [block for block in mine if block.vus == users] or mine


def _intervene(
    reads: ReadLoad, planned: Planned[Serving], p: InRounds, seconds: float, more: Generators | None
) -> None:
    try:
        changes = _changes(reads, planned, more, p.provider)
    except ClusterError:  # a node is down, which the run's summary reports
        return
    slot_s = seconds / (ROUNDS * len(changes))
    began = time.monotonic()
    for number in range(ROUNDS):
        if number >= LEAST_ROUNDS and (time.monotonic() - began) * (number + 1) / number > seconds:
            return
        for name in in_round(number, changes):
            cell = planned.cell.changed(round=number, phase="intervention", intervention=name)
            short = dataclasses.replace(changes[name], cell=cell, duration_s=_MEASURED * slot_s)
            generators = more if more and name == "one load generator more" else reads.generators
            changed = _limits_doubled(short) if name == "CPU limit doubled" else contextlib.nullcontext(short)
            # A short round that fails is missing; that is no reason to lose what was measured.
            with contextlib.suppress(LoadError), changed as asked:
                drive(dataclasses.replace(reads, generators=generators, warmup_s=_WARMUP * slot_s), asked)


def _changes(
    reads: ReadLoad, planned: Planned[Serving], more: Generators | None, provider: ProviderName
) -> dict[Intervention, Planned[Serving]]:
    """What can be changed, one thing each, and how the blocks are then asked; first the same without a change."""
    found: dict[Intervention, Planned[Serving]] = {"nothing": planned}
    doubled = dataclasses.replace(planned.serving, connections=2 * planned.serving.connections)
    if all(count <= most_connections(node, provider) for node, count in doubled.by_node):
        found["connections doubled"] = dataclasses.replace(planned, serving=doubled)
    users = _users(planned.when)
    if users >= 2 * reads.generators.shards:
        found["users halved"] = dataclasses.replace(planned, when=planned.when.split(2)[0])
    if more is not None and _can_be_shared(planned, more.shards):
        found["one load generator more"] = planned
    planned.before()
    if any(current_limit(node) for node in planned.serving.nodes):
        found["CPU limit doubled"] = planned
    return found


def _can_be_shared(planned: Planned[Serving], generators: int) -> bool:
    users, serving = _users(planned.when), planned.serving
    return (users == 0 or users >= generators) and serving.connections >= len(serving.nodes) * generators


@contextlib.contextmanager
def _one_more(reads: ReadLoad) -> Iterator[Generators | None]:
    """One load generator more than measured; None if they are workers that were given, or one that works alone."""
    if not reads.generators.own or reads.generators.alone:
        yield None
        return
    with Generators(reads.generators.shards + 1) as more:
        reads.sampled_pids.extend(more.pids)
        reads.sampler.sample_now()  # what starting them took belongs to no short round
        yield more


@contextlib.contextmanager
def _limits_doubled(planned: Planned[Serving]) -> Iterator[Planned[Serving]]:
    """The same block with twice the CPU limit of each node that serves; afterwards the limits are as before."""

    def double() -> None:
        planned.before()
        for node, cpus in limits.items():
            node.limit_cpu(min(2 * cpus, float(psutil.cpu_count() or 1)))

    planned.before()
    limits = {node: cpus for node in planned.serving.nodes if (cpus := current_limit(node))}
    try:
        yield dataclasses.replace(planned, before=double)
    finally:
        for node, cpus in limits.items():
            node.limit_cpu(cpus)
