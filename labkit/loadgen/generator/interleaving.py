"""The load generator's side of interleaved turns: closed-loop loads that pause and resume with their connections open.

A machine's speed drifts within seconds, so arms that are measured one after the other run under different conditions.
If they alternate several times a second, the drift affects them alike. New connections would be cold for most of such
a turn, so each arm's load engine stays in the generator process from `connect_arms` until `disconnect_arms`.
"""

from __future__ import annotations

import dataclasses
import math
import os
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from labkit.loadgen.generator import records
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.connections import BUSY
from labkit.loadgen.generator.engine import LoadEngine
from labkit.loadgen.generator.spec import LoadSpec
from labkit.results.schema import LoadStats

MAX_SERVICE_TIME_S = 0.025
"""Arms are interleaved only if a connection serves a request within this time, so that a turn has many requests."""
_PROBE_S, _MIN_WARMUP_S = 0.1, 0.1
_MAX_PROBES, _MAX_PROBING_S = 4, 2.0
_LEAD_OUT_STEP_NS = 5_000_000


@dataclass(frozen=True)
class ArmLoads:
    """The loads to interleave, by arm. Each is a closed loop without think time, and is not recorded yet."""

    loads: Mapping[str, LoadSpec]
    stop_file: Path | None


@dataclass(frozen=True)
class Turn:
    """One turn of a connected arm. The warm-up of `load` is the turn's lead-in."""

    arm: str
    load: LoadSpec

    @property
    def stop_file(self) -> Path | None:
        return self.load.stop_file


class ArmSpeed(NamedTuple):
    """An arm's mean time per request after its warm-up: with the wait for a connection, and without."""

    latency_s: float
    service_s: float


class _ResumableEngine(LoadEngine):
    """A closed-loop load that runs in turns. Between turns, its users keep their places in the nodes' queues."""

    def __init__(self, spec: LoadSpec) -> None:
        super().__init__(spec, _create_discarding_recorder(spec))
        self._requests_by_pool = [0] * len(self._pools)

    def warm_up(self, should_stop: Callable[[], bool]) -> ArmSpeed:
        """Run the load without recording it, and derive its speed from the throughput by Little's law.

        A stall of the machine can make fast requests look slow, so a slow result is checked again.
        """
        spec, until = self._spec, time.monotonic() + _MAX_PROBING_S
        assert isinstance(spec.arrivals, ClosedLoop)
        users, speed = spec.arrivals.users, ArmSpeed(math.inf, math.inf)
        for warmup_s in (max(spec.warmup_s, _MIN_WARMUP_S), *[_MIN_WARMUP_S] * (_MAX_PROBES - 1)):
            probe = dataclasses.replace(spec, warmup_s=warmup_s, duration_s=_PROBE_S)
            stats = self.run_turn(probe, _create_discarding_recorder(probe), should_stop)
            per_request_s = _PROBE_S / max(stats.measured, 1)
            speed = min(speed, ArmSpeed(users * per_request_s, min(users, spec.total_connections) * per_request_s))
            if speed.service_s <= MAX_SERVICE_TIME_S or stats.interrupted or time.monotonic() > until:
                break
        return speed

    def run_turn(self, spec: LoadSpec, recorder: records.RequestRecorder, should_stop: Callable[[], bool]) -> LoadStats:
        """Run the load with the times of `spec`. A node that has gone down meanwhile gives failed requests."""
        self._spec, self._sqlstates, self._problems, self._last_sent_count = spec, Counter(), {}, 0
        self._use_recorder(recorder)
        return self.measure(lambda: 0, should_stop)

    def _start_arrivals(self) -> None:
        """Restore each node's queue. Under round-robin the queues drift apart, and short turns must not hide that."""
        self._users = self._outstanding = sum(self._requests_by_pool)
        for pool, requests in zip(self._pools, self._requests_by_pool, strict=True):
            pool.waiting.extend([self._start_ns] * requests)
            self._send_queued_requests(pool, self._start_ns)
        super()._start_arrivals()

    def _end_arrivals(self) -> None:
        """Keep up the full load until the measured requests have completed, then withdraw the unsent ones.

        Otherwise the last requests of every turn would be served by a machine that is becoming idle.
        """
        deadline_ns = self._to + self._timeout_ns
        while not self._stopped and self._has_measured_requests_outstanding() and time.monotonic_ns() < deadline_ns:
            self._loop(until=time.monotonic_ns() + _LEAD_OUT_STEP_NS)
        super()._end_arrivals()
        self._requests_by_pool = [
            len(pool.waiting) + sum(slot.state == BUSY for slot in pool.slots) for pool in self._pools
        ]
        for pool in self._pools:
            while pool.waiting and pool.waiting[-1] >= self._to:
                pool.waiting.pop()
                self._outstanding -= 1

    def _has_measured_requests_outstanding(self) -> bool:
        return any(
            (pool.waiting and pool.waiting[0] < self._to)
            or any(slot.state == BUSY and slot.start_ns < self._to for slot in pool.slots)
            for pool in self._pools
        )


_engines: dict[str, _ResumableEngine] = {}
"""The connected arms of this generator process."""


def connect_arms(arms: ArmLoads) -> dict[str, ArmSpeed]:
    """Open the connections of all arms, warm them up, and return each arm's speed. Raises LoadError."""
    for arm, load in arms.loads.items():
        _engines[arm] = _ResumableEngine(load)
        _engines[arm].connect()
    with records.disable_garbage_collection():
        return {arm: _engines[arm].warm_up(_make_stop_check(arms.stop_file)) for arm in arms.loads}


def run_turn(turn: Turn) -> LoadStats:
    """Run and record one turn of an arm that `connect_arms` has connected."""
    with records.open_recorder(turn.load) as recorder, records.disable_garbage_collection():
        return _engines[turn.arm].run_turn(turn.load, recorder, _make_stop_check(turn.stop_file))


def disconnect_arms(arms: ArmLoads) -> None:
    """Close the connections of the arms."""
    for arm in arms.loads.keys() & _engines.keys():
        _engines.pop(arm).close()


def _create_discarding_recorder(spec: LoadSpec) -> records.RequestRecorder:
    return records.RequestRecorder(None, spec.block, [target.name for target in spec.targets])


def _make_stop_check(stop_file: Path | None) -> Callable[[], bool]:
    parent = os.getppid()
    return lambda: os.getppid() != parent or bool(stop_file and stop_file.exists())
