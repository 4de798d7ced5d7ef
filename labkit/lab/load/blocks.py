"""Blocks: one load of one arm for some seconds, driven and noted in run.json with what came of it."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any, Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt

from labkit.lab.load import live_view as live
from labkit.lab.load.arrivals import Arrivals, Open
from labkit.lab.load.shards import Generators, LoadInterrupted
from labkit.lab.load.spec import LoadResult, LoadSpec, merge
from labkit.lab.load.targets import Target, over_http
from labkit.lab.workloads.base import Workload
from labkit.lab.workloads.script.workload import Scripted
from labkit.progress import Progress
from labkit.run import layout
from labkit.run.layout import Table
from labkit.run.schema import BLOCKS, Asked, Cell, LoadBlock, LoadFigures
from labkit.run.store import Run


class LoadTerms(Protocol):
    """The parameters that every load has."""

    @property
    def warmup_s(self) -> float: ...
    @property
    def timeout_s(self) -> float: ...
    @property
    def seed(self) -> int: ...


class Serves(Protocol):
    """Who serves a load: nodes, or a service."""

    @property
    def targets(self) -> tuple[Target, ...]: ...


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


class Blocks:
    """The blocks of a run, one after the other, each driven on the same terms."""

    def __init__(self, run: Run, generators: Generators, bar: Progress, terms: LoadTerms) -> None:
        self._run, self._generators, self._bar, self._terms = run, generators, bar, terms
        self._live = live.view(run.path)

    def on_terms(self, terms: LoadTerms, generators: Generators | None = None) -> Blocks:
        """The same blocks, going on, with other terms, or with other load generators."""
        other = Blocks(self._run, generators or self._generators, self._bar, terms)
        other._live = self._live
        return other

    def drive(
        self,
        load: Workload,
        serving: Serves,
        when: Arrivals,
        duration_s: float,
        cell: Cell,
        checked_share: float = 0.05,
    ) -> LoadBlock:
        """Run one block, the one that `cell` names, and note it, also when it was interrupted.

        Of a service's answers `checked_share` are compared in full, and `timings` says where their time went.
        Of several scripts `scripts` says which of them each request was. Raises LoadError, LoadInterrupted.
        """
        run, p, number = self._run, self._terms, len(self._run.blocks)
        beside: Table | None = "scripts" if isinstance(load, Scripted) and len(load.scripts) > 1 else None
        if checked_share and over_http(serving.targets):
            beside = "timings"
        seed = p.seed + cell.round  # the arms of a round are asked the same at the same times
        spec = replace(
            block_spec(run, number, load, serving.targets, when, duration_s, p.timeout_s, seed),
            warmup_s=p.warmup_s,
            live_file=self._live.file(number) if self._live else None,
            checked_share=checked_share,
            beside=run.tables.new(beside, number) if beside else None,
        )
        if isinstance(serving, Sends):
            spec = serving.sends(spec)
        files = [shard.live_file for shard in spec.split(self._generators.shards) if shard.live_file]
        if self._live:
            self._live.begin(cell, when, files)
        length_s, began, behind_s = spec.warmup_s + spec.duration_s, time.monotonic(), self._bar.done

        def show() -> None:
            self._bar.update(behind_s + min(time.monotonic() - began, length_s))
            if self._live:
                self._live.update()

        try:
            shards = self._generators.load(spec, show)
        except LoadInterrupted as interrupt:
            if interrupt.results:
                note(run, spec, cell, interrupt.results)
            raise
        finally:
            if spec.stop_file is not None:
                spec.stop_file.unlink(missing_ok=True)
            if self._live:
                self._live.end(files)
        self._bar.update(behind_s + length_s)
        return note(run, spec, cell, shards)


def note(run: Run, spec: LoadSpec, cell: Cell, shards: Sequence[LoadResult]) -> LoadBlock:
    """Note a load in run.json, with what came of it."""
    block = told(run, spec, cell, shards)
    run.note_block(block)
    return block


def told(run: Run, spec: LoadSpec, cell: Cell, shards: Sequence[LoadResult], **more: Any) -> LoadBlock:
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
        **_figures(merged).as_json(),
        **more,
    )
    if len(shards) > 1 or merged.clock_bound_ns:
        block = block.changed(shards=[_figures(shard) for shard in shards])
    return block


def _connections(spec: LoadSpec) -> dict[str, int]:
    if spec.clients:
        return {spec.clients.name: spec.clients.connections}
    return {target.name: target.connections for target in spec.targets}


def _asked(spec: LoadSpec, result: LoadResult) -> Asked:
    begin_s = (result.warm_until_ns - result.from_ns) / 1e9
    end_s = (result.to_ns - result.from_ns) / 1e9
    if end_s <= begin_s:  # interrupted in the warm-up
        begin_s, end_s = 0.0, max(end_s, 1e-9)
    mean = spec.arrivals.schedule().mean(begin_s, end_s)
    if isinstance(spec.arrivals, Open):
        return Asked(vus=None, offered_per_s=mean, arrival=spec.arrivals.kind)
    return Asked(vus=mean, think_s=spec.arrivals.think_s, offered_per_s=None)


def _figures(result: LoadResult) -> LoadFigures:
    figures = asdict(result)
    return LoadFigures(generator_cpu_percent=figures.pop("cpu_percent"), **figures)
