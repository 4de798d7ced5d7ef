"""Compare the throughput of several arms by alternating between them every few tens of milliseconds.

A machine's speed drifts within seconds, so arms that are measured one after the other run under different conditions.
Here all arms keep their connections open and run in short time slices, in random order. The drift then
cancels out of their throughput ratio. Every switch costs some throughput, so absolute numbers must come from
continuous load. docs/statistics.md describes how the method was validated.
"""

from __future__ import annotations

import contextlib
import math
import os
import random
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from labkit.clusters.system.cpu_throttle import PERIOD_S
from labkit.loadgen.generator import records
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.connections import open_all_connections
from labkit.loadgen.generator.engine import LoadEngine
from labkit.loadgen.generator.spec import LoadSpec
from labkit.results.schema import ArmTimeSlices, InterleavedResult

BATCHES_PER_ARM = 10
"""Each arm's time slices are summed into this many batches.

Adjacent slices are correlated, but batches are nearly independent, as a confidence interval requires.
"""
MIN_TIME_SLICE_S, MAX_TIME_SLICE_S = 0.02, 0.2
_REQUESTS_PER_TURN = 8
"""A time slice lasts at least as long as this many requests in a row, so that starting and stopping cost little."""
_MIN_WARMUP_S = 0.2
_WARMUP_SLICES = 4


@dataclass(frozen=True)
class InterleavedSpec:
    """The closed-loop loads to compare, one for each arm (a configuration under test).

    The loads have no think time, and their requests are not recorded. Each arm runs for `duration_s` in total.
    `node_cpus` is the nodes' CPU quota during the comparison, if they have one.
    """

    workload: str
    arms: Mapping[str, LoadSpec]
    duration_s: float
    seed: int
    stop_file: Path | None
    node_cpus: float | None = None


class _PausableEngine(LoadEngine):
    """A closed-loop load that can be paused while other loads run. Queued requests keep their node during a pause."""

    def __init__(self, spec: LoadSpec, should_stop: Callable[[], bool]) -> None:
        super().__init__(spec, records.RequestRecorder(None, spec.block, [target.name for target in spec.targets]))
        assert isinstance(spec.arrivals, ClosedLoop)
        self._should_stop, self._user_count = should_stop, spec.arrivals.users
        self._queued = [0] * len(self._pools)
        self._start_ns = self._to = time.monotonic_ns()

    @property
    def is_stopped(self) -> bool:
        return self._stopped

    def connect(self) -> None:
        open_all_connections(self._pools, self._poller, self._by_fd)
        next(self._parameters)  # a workload prepares its data on first use

    def warm_up(self) -> float:
        """Warm up the connections, and return the mean time in seconds that a connection needs for one request.

        By Little's law, this time is the number of busy connections divided by the throughput. The estimate uses the
        fastest part of the warm-up, because the connections are still cold at first.
        """
        length_s = max(self._spec.warmup_s, _MIN_WARMUP_S) / _WARMUP_SLICES
        busy_connections = min(self._user_count, self._spec.total_connections)
        service_s, until = math.inf, time.monotonic() + 2 * length_s * _WARMUP_SLICES
        for _ in range(_WARMUP_SLICES):
            failures_before = self._sqlstates.total()
            responses, seconds = self.run_time_slice(length_s)
            completed = responses + self._sqlstates.total() - failures_before
            service_s = min(service_s, busy_connections * seconds / max(completed, 1))
            if time.monotonic() > until:  # Stop early if slow requests have prolonged the warm-up.
                break
        return service_s

    def run_time_slice(self, length_s: float, lead_in_s: float = 0.0) -> tuple[int, float]:
        """Run the load for one time slice, wait for the last responses, and return (correct responses, seconds).

        If `lead_in_s` is set, the load first runs for that long without being measured. With a lead-in, the final wait
        for responses is also left out of the measurement.
        """
        responses, began_ns = self._count_successes(), time.monotonic_ns()
        self._to = began_ns + int((lead_in_s + length_s) * 1e9)
        self._resume_load(began_ns)
        if lead_in_s:
            self._loop(until=began_ns + int(lead_in_s * 1e9))
            responses, began_ns = self._count_successes(), time.monotonic_ns()
        self._loop(until=self._to)
        at_end = self._count_successes(), time.monotonic_ns()
        self._pause_load()
        total, ended_ns = at_end if lead_in_s else (self._count_successes(), time.monotonic_ns())
        self._recorder.flush()
        return total - responses, (ended_ns - began_ns) / 1e9

    def result(self, slices: list[tuple[int, float]]) -> ArmTimeSlices:
        batches = np.array_split(np.array(slices), min(BATCHES_PER_ARM, len(slices)))
        nodes = (name for target in self._spec.targets for name in target.behind or (target.name,))
        return ArmTimeSlices(
            nodes=list(dict.fromkeys(nodes)),
            connections=self._spec.total_connections,
            responses=[int(batch[:, 0].sum()) for batch in batches],
            seconds=[float(batch[:, 1].sum()) for batch in batches],
            sqlstates=dict(self._sqlstates),
            problems=self._problems,
        )

    def _count_successes(self) -> int:
        return self._recorder.record_count - self._sqlstates.total()

    def _resume_load(self, now: int) -> None:
        self._users = self._outstanding = sum(self._queued)
        for pool, queued in zip(self._pools, self._queued, strict=True):
            pool.waiting.extend([now] * queued)
            self._send_queued_requests(pool, now)
        self._add_users_up_to(self._user_count, now)

    def _pause_load(self) -> None:
        self._queued = [len(pool.waiting) for pool in self._pools]
        for pool in self._pools:
            pool.waiting.clear()
        self._outstanding -= sum(self._queued)
        self._timers = []
        self._loop(until=time.monotonic_ns() + self._timeout_ns, drain=True)
        if not self._stopped:
            self._time_out_remaining_requests()


def run_interleaved_loads(spec: InterleavedSpec) -> InterleavedResult:
    """Connect all arms, choose the length of a time slice, and run the arms alternately. Raises LoadError."""
    parent = os.getppid()
    result = InterleavedResult(workload=spec.workload, node_cpus=spec.node_cpus)

    def should_stop() -> bool:
        return os.getppid() != parent or bool(spec.stop_file and spec.stop_file.exists())

    with contextlib.ExitStack() as stack:
        engines = {
            arm: stack.enter_context(contextlib.closing(_PausableEngine(load, should_stop)))
            for arm, load in spec.arms.items()
        }
        for engine in engines.values():
            engine.connect()
        stack.enter_context(records.disable_garbage_collection())
        service_s = max(engine.warm_up() for engine in engines.values())
        slice_s, lead_in_s = max(MIN_TIME_SLICE_S, _REQUESTS_PER_TURN * service_s), 0.0
        if slice_s > min(MAX_TIME_SLICE_S, spec.duration_s / BATCHES_PER_ARM):
            return result.with_changes(skipped=f"a request takes {1000 * service_s:,.0f} ms, too long for interleaving")
        if spec.node_cpus is not None:
            # An idle server has its full CPU quota left, which would inflate its throughput at the start of a slice.
            # So each slice begins with one unmeasured quota period. The measured part lasts a whole number of periods,
            # so that the server gets the same CPU time wherever in a period the slice starts.
            slice_s, lead_in_s = math.ceil(slice_s / PERIOD_S) * PERIOD_S, PERIOD_S
        slices: dict[str, list[tuple[int, float]]] = {arm: [] for arm in engines}
        rng, until = random.Random(spec.seed), time.monotonic() + spec.duration_s * len(engines)
        while True:
            for arm in rng.sample(list(engines), len(engines)):
                slices[arm].append(engines[arm].run_time_slice(slice_s, lead_in_s))
            if any(engine.is_stopped for engine in engines.values()):
                return result.with_changes(skipped="the run was interrupted")
            if time.monotonic() >= until:
                arms = {arm: engine.result(slices[arm]) for arm, engine in engines.items()}
                return InterleavedResult(workload=spec.workload, node_cpus=spec.node_cpus, turn_s=slice_s, arms=arms)
