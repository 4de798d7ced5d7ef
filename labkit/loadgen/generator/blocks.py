"""Blocks: one load of one arm for some seconds, driven and noted in run.json with what came of it."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Generic, Protocol, TypeVar, runtime_checkable

import numpy as np
import numpy.typing as npt

from labkit._internal.progress import Progress
from labkit.loadgen.generator.arrivals import Arrivals, Open
from labkit.loadgen.generator.live_view import LiveView
from labkit.loadgen.generator.shards import Generators, LoadInterrupted
from labkit.loadgen.generator.spec import LoadSpec, merge
from labkit.loadgen.generator.targets import Target, over_http
from labkit.loadgen.workloads.append_rows import Inserts
from labkit.loadgen.workloads.base import Workload
from labkit.loadgen.workloads.script.workload import Scripted
from labkit.results import layout, ledger
from labkit.results.layout import Table
from labkit.results.schema import BLOCKS, Asked, Cell, LoadBlock, LoadFigures
from labkit.results.store import Run

_KEYS_PER_BLOCK = 10**12


class Serves(Protocol):
    """Who serves a load: nodes, or a service."""

    @property
    def targets(self) -> tuple[Target, ...]: ...


S = TypeVar("S", bound=Serves, covariant=True)


@runtime_checkable
class Sends(Protocol):
    """For those that choose how a request finds its node. For all others, the nodes serve in turn."""

    def sends(self, load: LoadSpec) -> LoadSpec:
        """The load, routed in that way."""
        ...


def block_spec(
    run: Run,
    block: int,
    load: Workload,
    targets: tuple[Target, ...],
    when: Arrivals,
    duration_s: float,
    timeout_s: float,
    seed: int,
) -> LoadSpec:
    """A load without a warm-up that is recorded as a block of the run, and ends early at the run's stop file."""
    part, stop = run.tables.new("ops", block), layout.stop(run.path)
    return LoadSpec(load, targets, when, duration_s, 0.0, timeout_s, seed, part, block, run.epoch_ns, stop_file=stop)


def latencies_ms(run: Run, block: LoadBlock) -> npt.NDArray[np.float64]:
    """The latencies of the right answers to what was due in a block's measured part, read back from its records."""
    found = [np.empty(0)]
    for batch in run.batches("ops", ["start_ns", "latency_ns", "outcome"], block.block):
        latency_ns = batch["latency_ns"].to_numpy()
        due = block.asked_for(batch["start_ns"].to_numpy(), latency_ns) & (batch["outcome"] == "ok").to_numpy()
        found.append(latency_ns[due] / 1e6)
    return np.concatenate(found)


@dataclass(frozen=True)
class Planned(Generic[S]):
    """A block to be driven: its place in the plan, what is asked and of whom, when, and for how long.

    `before` puts the servers into the state that the block needs. Of a service's answers `checked_share` are compared
    in full.
    """

    cell: Cell
    load: Workload
    serving: S
    when: Arrivals
    duration_s: float
    before: Callable[[], None] = lambda: None
    checked_share: float = 0.05


@dataclass(frozen=True)
class Blocks:
    """The blocks of a run, one after the other; a copy by `dataclasses.replace` goes on with them on other terms."""

    run: Run
    generators: Generators
    bar: Progress
    warmup_s: float
    timeout_s: float
    seed: int
    live: LiveView | None
    widened_by: float = field(default=1.0, kw_only=True)
    """The factor that widens ranges over rounds that may end early. Each block records it: a run may be cut off."""
    stop_file: Path | None = field(default=None, kw_only=True)
    """The file whose appearance ends a block early; by default a new one for each block."""

    def on_measuring(self, from_ns: int, to_ns: int) -> None:
        """React to the start of a block. The arguments are the boundaries of its measured part, in monotonic time."""

    def drive(self, planned: Planned[Serves]) -> LoadBlock:
        """Run one block and note it, also when it was interrupted.

        For a service, the table `timings` says where the time of the compared answers went. For several scripts, the
        table `scripts` says which of them each request was. Raises LoadError, LoadInterrupted.
        """
        planned.before()
        run, cell, load, serving, number = self.run, planned.cell, planned.load, planned.serving, len(self.run.blocks)
        beside: Table | None = "scripts" if isinstance(load, Scripted) and len(load.scripts) > 1 else None
        if planned.checked_share and over_http(serving.targets):
            beside = "timings"
        seed = self.seed + cell.round  # the arms of a round are asked the same at the same times
        live = self.live if self.live and self.live.follows(planned.duration_s) else None
        spec = replace(
            block_spec(run, number, load, serving.targets, planned.when, planned.duration_s, self.timeout_s, seed),
            warmup_s=self.warmup_s,
            live_file=live.file(number) if live else None,
            checked_share=planned.checked_share,
            beside=run.tables.new(beside, number) if beside else None,
        )
        if self.stop_file is not None:
            spec = replace(spec, stop_file=self.stop_file)
        if isinstance(load, Inserts):
            inserts = replace(load, first_key=number * _KEYS_PER_BLOCK)
            spec = replace(spec, workload=inserts, ledger=layout.ledger(run.path, number))
        if isinstance(serving, Sends):
            spec = serving.sends(spec)
        files = [shard.live_file for shard in spec.split(self.generators.shards) if shard.live_file]
        if live:
            live.begin(cell, planned.when, files)
        length_s, began, behind_s = spec.warmup_s + spec.duration_s, time.monotonic(), self.bar.done
        more = {} if self.widened_by == 1 else {"widened_by": self.widened_by}

        def show() -> None:
            self.bar.update(behind_s + min(time.monotonic() - began, length_s))
            if live:
                live.update()

        def on_start(start_ns: int) -> None:
            self.on_measuring(start_ns + int(spec.warmup_s * 1e9), start_ns + int(length_s * 1e9))

        try:
            shards = self.generators.load(spec, show, on_start)
        except LoadInterrupted as interrupt:
            if interrupt.results:
                run.note_block(told(run, spec, cell, interrupt.results, **more))
            raise
        finally:
            if spec.stop_file is not None:
                spec.stop_file.unlink(missing_ok=True)
            if live:
                live.end(files)
        self.bar.update(behind_s + length_s)
        if spec.ledger is not None:  # after an interrupt the ledger stays a file, which is read just as well
            ledger.settle_file(spec.ledger, run, number)
        block = told(run, spec, cell, shards, **more)
        run.note_block(block)
        if self.live and not live:
            self.live.add(block)
        return block


def told(run: Run, spec: LoadSpec, cell: Cell, shards: Sequence[LoadFigures], **more: Any) -> LoadBlock:
    """A load and what came of it as a block, to be noted, with `more` facts that its experiment's blocks have."""
    merged = merge(shards)
    if spec.policy != "round-robin":
        cell = cell.changed(policy=spec.policy)
    kind = BLOCKS.get(run.experiment, LoadBlock)
    block = (kind if issubclass(kind, LoadBlock) else LoadBlock)(
        block=spec.block,
        nodes=list(dict.fromkeys(name for target in spec.targets for name in target.behind or (target.name,))),
        connections=_connections(spec),
        **cell.as_json(),
        **_asked(spec, merged).as_json(),
        **vars(merged),
        **more,
    )
    if len(shards) > 1 or merged.clock_bound_ns:
        block = block.changed(shards=[vars(shard) for shard in shards])
    return block


def _connections(spec: LoadSpec) -> dict[str, int]:
    if spec.clients:
        return {spec.clients.name: spec.clients.connections}
    return {target.name: target.connections for target in spec.targets}


def _asked(spec: LoadSpec, result: LoadFigures) -> Asked:
    begin_s = (result.warm_until_ns - result.from_ns) / 1e9
    end_s = (result.to_ns - result.from_ns) / 1e9
    if end_s <= begin_s:  # interrupted in the warm-up
        begin_s, end_s = 0.0, max(end_s, 1e-9)
    mean = spec.arrivals.schedule().mean(begin_s, end_s)
    if isinstance(spec.arrivals, Open):
        return Asked(vus=None, offered_per_s=mean, arrival=spec.arrivals.kind)
    return Asked(vus=mean, think_s=spec.arrivals.think_s, offered_per_s=None)
