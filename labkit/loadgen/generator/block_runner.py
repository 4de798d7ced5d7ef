"""Runs blocks and stores their results in run.json.

A block is one timed period of load on one arm. An arm is one of the configurations that an experiment compares.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol, Self, runtime_checkable

import numpy as np
import numpy.typing as npt

from labkit._internal.error_text import escape_control_characters
from labkit._internal.notices import print_to_stderr
from labkit._internal.progress import Progress
from labkit._internal.secret_masking import redact_passwords
from labkit.loadgen.generator.arrivals import Arrivals, OpenLoop
from labkit.loadgen.generator.generator_pool import GeneratorPool, LoadInterrupted
from labkit.loadgen.generator.interleaving import Turn, run_turn
from labkit.loadgen.generator.live_history import LiveHistory
from labkit.loadgen.generator.records import list_mixed_names
from labkit.loadgen.generator.spec import LoadSpec, merge_shard_results
from labkit.loadgen.generator.targets import Target, uses_http
from labkit.loadgen.http_api.workload import ApiWorkload
from labkit.loadgen.workloads.append_rows import InsertWorkload
from labkit.loadgen.workloads.base import Workload
from labkit.results import client_write_log, layout, throughput
from labkit.results.layout import Table
from labkit.results.schema import (
    ALL_TIMEOUT_SQLSTATES,
    BLOCK_CLASSES,
    BlockSchedulePosition,
    LoadBlock,
    LoadStats,
    OfferedLoad,
)
from labkit.results.store import Run

_KEYS_PER_BLOCK = 10**12
_MAX_FAILURE_CHARS = 500
_TURN_RAMP_UP_NS = 20_000_000  # after this time, all connections of a turn are busy
_BACKEND_RAMP_UP_NS = 100_000_000  # after this time, a backend has also used up the CPU quota left from its rest
_MAX_WARMUP_SHARE_OF_TIMEOUT = 0.9  # a longer warm-up would hide the timeouts of the first requests


class TargetProvider(Protocol):
    """A provider of a load's targets: either a set of nodes or an HTTP service."""

    @property
    def targets(self) -> tuple[Target, ...]: ...


@runtime_checkable
class RoutingStrategy(Protocol):
    """A target provider that decides how requests are routed. Providers without `apply_routing` get round-robin."""

    def apply_routing(self, load: LoadSpec) -> LoadSpec:
        """Return a copy of the load spec that uses this routing."""
        ...


def build_block_spec(
    run: Run,
    block: int,
    load: Workload,
    targets: tuple[Target, ...],
    arrivals: Arrivals,
    duration_s: float,
    timeout_s: float,
    seed: int,
) -> LoadSpec:
    """Build the load specification for one block of a run. The load has no warm-up, and ends if the run is stopped."""
    part, stop = run.tables.reserve_file_path("ops", block), layout.make_stop_file_path(run.path)
    return LoadSpec(
        load, targets, arrivals, duration_s, 0.0, timeout_s, seed, part, block, run.epoch_ns, stop_file=stop
    )


def read_latencies_ms(run: Run, block: LoadBlock) -> npt.NDArray[np.float64]:
    """Read the latencies of a block's measured requests that succeeded or timed out."""
    latencies = [np.empty(0)]
    for batch in run.iter_table_batches("ops", ["start_ns", "latency_ns", "outcome", "sqlstate"], block.block):
        latency_ns, ok = batch["latency_ns"].to_numpy(), (batch["outcome"] == "ok").to_numpy()
        is_timed = ok | batch["sqlstate"].isin(ALL_TIMEOUT_SQLSTATES).to_numpy()
        is_included = block.counted_mask(batch["start_ns"].to_numpy(), latency_ns, ok) & is_timed
        latencies.append(latency_ns[is_included] / 1e6)
    return np.concatenate(latencies)


def count_responses(run: Run, block: LoadBlock) -> float:
    """Count a block's correct responses as its throughput does; see `results/throughput.py`."""
    responses, limit_ns = 0.0, throughput.estimate_service_limits_ns(run, [block], block.block).get(block.block)
    for batch in run.iter_table_batches("ops", ["start_ns", "latency_ns", "outcome"], block.block):
        shares = throughput.weigh_responses(
            block, batch["start_ns"].to_numpy(), batch["latency_ns"].to_numpy(), limit_ns
        )
        responses += float(shares[(batch["outcome"] == "ok").to_numpy()].sum())
    return responses


@dataclass(frozen=True)
class ScheduledBlock[S: TargetProvider]:
    """A block (one timed period of load) that has not run yet. `cell` is its position in the run's schedule.

    `checked_share` is the fraction of an HTTP service's responses that are verified in full.
    """

    cell: BlockSchedulePosition
    load: Workload
    target_provider: S
    arrivals: Arrivals
    duration_s: float
    prepare_servers: Callable[[], None] = lambda: None
    checked_share: float = 0.05


@dataclass(frozen=True)
class BlockRunner:
    """Runs the blocks of a run in sequence. To change a setting, copy the runner with `dataclasses.replace`."""

    run: Run
    generators: GeneratorPool
    bar: Progress
    warmup_s: float
    timeout_s: float
    seed: int
    live: LiveHistory | None
    widened_by: float = field(default=1.0, kw_only=True)
    """The factor by which the run's confidence intervals are widened.

    A run that may stop early, as soon as its result is significant, needs wider intervals. The factor is stored with
    each block, so that it is also available if the run is interrupted.
    """
    stop_file: Path | None = field(default=None, kw_only=True)
    """A block ends early when this file appears. By default, each block gets its own stop file."""
    waits_folder: Path | None = field(default=None, kw_only=True)
    prolongs_warmup: bool = field(default=False, kw_only=True)
    """Whether a constant number of users warms up for longer than `warmup_s`, until each has had a response."""
    has_one_generator_in_turns: bool = field(default=False, kw_only=True)
    """Whether one generator runs the turns alone, because their load is too small to share."""
    samples_lead_in: bool = field(default=True, kw_only=True)
    """Whether a turn's first sample is taken in its lead-in, where its CPU time does not slow the measured part."""

    @property
    def shards_in_turns(self) -> int:
        return 1 if self.has_one_generator_in_turns else self.generators.shards

    def with_fixed_warmup(self, warmup_s: float) -> Self:
        """Return a copy whose blocks warm up for exactly this time."""
        return replace(self, warmup_s=warmup_s, prolongs_warmup=False)

    def _choose_max_warmup_s(self, planned: ScheduledBlock[TargetProvider]) -> float:
        if not self.generators.is_local or self.generators.uses_external_generator:
            return 0.0
        if not self.prolongs_warmup or isinstance(planned.arrivals, OpenLoop) or planned.arrivals.stages:
            return 0.0
        return min(planned.duration_s, _MAX_WARMUP_SHARE_OF_TIMEOUT * self.timeout_s)

    def _list_live_files(self, spec: LoadSpec, cell: BlockSchedulePosition) -> list[Path]:
        shards = spec.split(self.generators.shards if cell.batch is None else self.shards_in_turns)
        return [shard.live_file for shard in shards if shard.live_file]

    def on_block_start(self, from_ns: int, to_ns: int) -> None:
        """Called with the measurement window in monotonic ns when the load starts, and again if the window moves."""

    def on_turn_start(self, from_ns: int, to_ns: int) -> None:
        """Called like `on_block_start` for a turn, with the times of its first and its last sample."""

    def run_block(self, planned: ScheduledBlock[TargetProvider]) -> LoadBlock:
        """Run one block and record it in the run, even if it is interrupted. Raises LoadError, LoadInterrupted.

        A load on an HTTP service also fills the run's table `timings`, with a latency breakdown of sampled responses. A
        load with several scripts or HTTP requests also fills the table `scripts`, with the name of each request.

        A block with a `batch` is a turn, which uses the connections that `interleaving.connect_arms` has opened.
        """
        planned.prepare_servers()
        block_number, cell = len(self.run.blocks), planned.cell
        live = self._get_history_tracked_per_second(planned)
        spec = self._build_spec(planned, block_number, live)
        live_files = self._list_live_files(spec, cell)
        if live:
            live.begin_block(cell, planned.arrivals, live_files)
        progress = _BlockProgress(self, planned, spec, live)
        try:
            shards = self._run_on_generators(spec, cell, progress)
        except LoadInterrupted as interrupt:
            if interrupt.results:
                self._record_block(spec, cell, interrupt.results)
            raise
        finally:
            if spec.stop_file is not None:
                spec.stop_file.unlink(missing_ok=True)
            if live:
                live.end_block(live_files)
        progress.finish()
        # Move the client's log of write transactions into the run's tables. Ctrl-C skips this step; the analysis then
        # reads the log file instead.
        if spec.write_log is not None:
            client_write_log.move_write_log_to_table(spec.write_log, self.run, block_number)
        block = self._record_block(spec, cell, shards)
        if self.live and not live:
            self.live.add_short_block(block)
        return block

    def _get_history_tracked_per_second(self, planned: ScheduledBlock[TargetProvider]) -> LiveHistory | None:
        """Return the live history if the generators report to it every second during this block."""
        if not self.generators.is_local or self.generators.uses_external_generator:
            return None
        if not self.live or not self.live.is_tracked_per_second(planned.duration_s):
            return None
        return self.live

    def _build_spec(
        self, planned: ScheduledBlock[TargetProvider], block_number: int, live: LiveHistory | None
    ) -> LoadSpec:
        run, load, serving = self.run, planned.load, planned.target_provider
        extra_table = _choose_extra_table(planned)
        seed = self.seed + planned.cell.round  # all arms of a round get the same arrival times, and the same SQL values
        spec = replace(
            build_block_spec(
                run, block_number, load, serving.targets, planned.arrivals, planned.duration_s, self.timeout_s, seed
            ),
            warmup_s=self.warmup_s,
            max_warmup_s=self._choose_max_warmup_s(planned),
            live_file=live.get_stats_path(block_number) if live else None,
            checked_share=planned.checked_share,
            extra_table_file=run.tables.reserve_file_path(extra_table, block_number) if extra_table else None,
        )
        if self.stop_file is not None:
            spec = replace(spec, stop_file=self.stop_file, waits_folder=self.waits_folder)
        if isinstance(load, InsertWorkload):
            inserts = replace(load, first_key=block_number * _KEYS_PER_BLOCK)
            spec = replace(spec, workload=inserts, write_log=layout.write_log_path(run.path, block_number))
        if isinstance(serving, RoutingStrategy):
            spec = serving.apply_routing(spec)
        return spec

    def _run_on_generators(
        self, spec: LoadSpec, cell: BlockSchedulePosition, progress: _BlockProgress
    ) -> list[LoadStats]:
        if cell.batch is None:
            return self.generators.run_sharded_load(spec, progress.show, progress.on_start, progress.on_warmup_end)
        turn = Turn.from_load(cell, self.shards_in_turns, spec)
        return self.generators.run_on_each_worker(run_turn, turn, progress.show, progress.on_turn_start)

    def _record_block(self, spec: LoadSpec, cell: BlockSchedulePosition, shards: Sequence[LoadStats]) -> LoadBlock:
        extra = {} if self.widened_by == 1 else {"widened_by": self.widened_by}
        block = build_block_record(self.run, spec, cell, shards, **extra)
        if cell.batch is None:
            self.run.record_blocks(block)
        else:
            self.run._record_turn(block)
        _print_unstored_failures(self.run, cell.arm, shards)
        return block


class _BlockProgress:
    """Follows a running block: updates the progress bar and the live view, and reports the measurement window.

    `live` is the live history if it tracks this block every second.
    """

    def __init__(
        self, runner: BlockRunner, planned: ScheduledBlock[TargetProvider], spec: LoadSpec, live: LiveHistory | None
    ) -> None:
        self._runner, self._planned, self._spec, self._live = runner, planned, spec, live
        self._length_s = spec.warmup_s + spec.duration_s
        self._began_s = time.monotonic()
        self._progress_before_s = runner.bar.completed_units
        self._start_ns = 0
        self._is_warmup_open = spec.max_warmup_s > spec.warmup_s

    def show(self) -> None:
        if self._start_ns and self._is_warmup_open:
            self._extend_warmup(time.monotonic_ns())
        self._runner.bar.update(self._progress_before_s + min(time.monotonic() - self._began_s, self._length_s))
        is_turn = self._planned.cell.batch is not None
        if self._live:
            self._live.update()
        elif self._runner.live and not is_turn:  # Redraw only between turns, because a short turn would be slowed.
            self._runner.live.update()

    def on_start(self, start_ns: int) -> None:
        self._start_ns = start_ns
        self._runner.on_block_start(start_ns + int(self._spec.warmup_s * 1e9), start_ns + int(self._length_s * 1e9))

    def on_turn_start(self, start_ns: int) -> None:
        if self._runner.samples_lead_in:
            delay_ns = _estimate_ramp_up_ns(self._planned)
        else:
            delay_ns = int(self._spec.warmup_s * 1e9)
        self._runner.on_turn_start(start_ns + delay_ns, start_ns + int(self._length_s * 1e9))

    def on_warmup_end(self, from_ns: int) -> None:
        self._is_warmup_open = False
        self._extend_warmup(from_ns)
        self._runner.on_block_start(from_ns, from_ns + int(self._spec.duration_s * 1e9))

    def finish(self) -> None:
        self._runner.bar.update(self._progress_before_s + self._length_s)

    def _extend_warmup(self, end_ns: int) -> None:
        """Lengthen the block and the progress bar for a warm-up that lasts until `end_ns`."""
        added_s = max(0.0, (end_ns - self._start_ns) / 1e9 + self._spec.duration_s - self._length_s)
        self._length_s += added_s
        self._runner.bar.add_to_total(added_s)


def _choose_extra_table(planned: ScheduledBlock[TargetProvider]) -> Table | None:
    """Return the table that a block fills besides `ops`, if any."""
    is_on_service = uses_http(planned.target_provider.targets) and not isinstance(planned.load, ApiWorkload)
    if planned.checked_share and is_on_service:
        return "timings"
    if _records_names(planned.load):
        return "scripts"
    return None


def _print_unstored_failures(run: Run, arm: str, shards: Sequence[LoadStats]) -> None:
    """Print the responses and error texts that the run omits, once for each arm and SQLSTATE."""
    for shard in shards:
        for sqlstate, text in shard._live_texts.items():
            if (arm, sqlstate) not in run._live_texts:
                line = escape_control_characters(redact_passwords(" ".join(text.split())))[:_MAX_FAILURE_CHARS]
                run._live_texts[arm, sqlstate] = line
                print_to_stderr(f"A request failed on {line}")


def _estimate_ramp_up_ns(turn: ScheduledBlock[TargetProvider]) -> int:
    """Return the time after which the servers use their resources as in the rest of a turn."""
    if isinstance(turn.load, ApiWorkload):
        return turn.cell.expected_mean_ns + _BACKEND_RAMP_UP_NS
    return _TURN_RAMP_UP_NS


def _records_names(load: Workload) -> bool:
    return len(list_mixed_names(load)) > 1 or (isinstance(load, ApiWorkload) and load.records_names)


def build_block_record(
    run: Run, spec: LoadSpec, cell: BlockSchedulePosition, shards: Sequence[LoadStats], **extra: Any
) -> LoadBlock:
    """Build a block's run.json entry from the workers' results. `extra` holds experiment-specific fields."""
    merged = merge_shard_results(shards)
    if spec.policy != "round-robin":
        cell = cell.with_changes(policy=spec.policy)
    block_class = BLOCK_CLASSES.get(run.experiment, LoadBlock)
    block = (block_class if issubclass(block_class, LoadBlock) else LoadBlock)(
        block=spec.block,
        nodes=list(dict.fromkeys(name for target in spec.targets for name in target.behind or (target.name,))),
        connections=_count_connections_per_target(spec),
        **cell.as_json(),
        **_compute_offered_load(spec, merged).as_json(),
        **vars(merged),
        **extra,
    )
    if len(shards) > 1 or merged.clock_bound_ns:
        block = block.with_changes(shards=[vars(shard) for shard in shards])
    return block


def _count_connections_per_target(spec: LoadSpec) -> dict[str, int]:
    if spec.clients:
        return {spec.clients.name: spec.clients.connections}
    return {target.name: target.connections for target in spec.targets}


def _compute_offered_load(spec: LoadSpec, result: LoadStats) -> OfferedLoad:
    begin_s = (result.warm_until_ns - result.from_ns) / 1e9
    end_s = (result.to_ns - result.from_ns) / 1e9
    if end_s <= begin_s:  # The load was interrupted during the warm-up.
        begin_s, end_s = 0.0, max(end_s, 1e-9)
    mean = spec.arrivals.build_ramp_schedule().mean_between(begin_s, end_s)
    if isinstance(spec.arrivals, OpenLoop):
        return OfferedLoad(vus=None, offered_per_s=mean, arrival=spec.arrivals.kind)
    return OfferedLoad(vus=mean, think_s=spec.arrivals.think_s, offered_per_s=None)
