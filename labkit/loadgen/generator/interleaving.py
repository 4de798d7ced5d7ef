"""The load generator's side of interleaved turns: closed-loop loads that pause and resume with their connections open.

A machine's speed drifts within seconds, so arms that are measured one after the other run under different conditions.
If they alternate several times a second, the drift affects them alike. New connections would be cold for most of such
a turn, so each arm's load engine stays in the generator process from `connect_arms` until `disconnect_arms`.

The users of a PostgreSQL node queue in the generator, which can pause that queue. The users of an HTTP API queue inside
the backend, so each of their turns fills the queue first, and empties it afterwards.

Several generators each keep one shard of every arm. They start a turn together, and measure exactly the same period.
"""

import contextlib
import dataclasses
import math
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Self, cast

import numpy as np
import numpy.typing as npt

from labkit.loadgen.generator import records
from labkit.loadgen.generator.agreed_time import NOTICE_NS
from labkit.loadgen.generator.api_transport import ApiTransport
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.client_pools import ApiConnectionPool
from labkit.loadgen.generator.connections import BUSY
from labkit.loadgen.generator.engine import LoadEngine, make_stop_check
from labkit.loadgen.generator.local_worker import LocalWorker, publish_start_time
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.http_api.workload import ApiWorkload
from labkit.results.schema import TURN_LEAD_OUT_NS, BlockSchedulePosition, LoadStats

MAX_SERVICE_TIME_S = 0.025
"""Arms are interleaved only if a connection serves a request within this time, so that a turn has many requests."""
_PROBE_S, _MIN_WARMUP_S = 0.1, 0.1
_MAX_PROBES, _MAX_PROBING_S = 4, 2.0
_SLOW_REQUEST_NS, _MAX_SLOW_TIME_SHARE = 150_000_000, 0.1
"""Requests this slow do not reach a steady state within a turn. They may take up only this share of the busy time."""
_PROBED_REQUESTS = 1000  # A probe of this size misses a request that occurs once in 200 in under 1 % of runs.
_NEGLIGIBLE_TIME_SHARE = 0.02  # A lead-in need not cover the slowest requests that take up this share of the busy time.
_STALL_NS = 200_000_000  # A request that outlasts its turn by this time has stalled. A CPU quota delays it less.
_AGREEMENT_NS = 1_000_000_000  # how long a shard waits for the others, after the requests of a stall have timed out
_MAX_TIMEOUTS_PER_WARMUP = 5  # on a node that hangs, an arm's warm-up ends within this many request timeouts
_BACKEND_PROBE_S = 0.5, 8.0  # the first and the longest
_P99S_PER_PROBE = 3


class ArmPace(NamedTuple):
    """The seconds for which an arm's requests occupied a connection in the warm-up. Only an HTTP API has a p99."""

    mean_s: float
    p99_s: float = 0.0
    slow_s: float = 0.0
    """The time of the slowest requests that affect the throughput. They may be too rare to show in the p99."""
    connect_s: float = 0.0
    """The time in which an HTTP API accepted all connections."""


def merge_paces(paces: Iterable[ArmPace]) -> ArmPace:
    """Return the longest of each time."""
    return ArmPace(*map(max, zip(*paces, strict=True)))


@dataclass(frozen=True)
class ArmLoads:
    """The loads to interleave, by arm. Each is a closed loop without think time, and is not recorded yet."""

    loads: Mapping[str, LoadSpec]
    stop_file: Path | None
    shards: int = 1
    """The number of workers that share each load: all workers of the pool, or 1."""


@dataclass(frozen=True)
class Turn:
    """One turn of a connected arm: the fields of its `LoadSpec` that differ between turns. `warmup_s` is the lead-in.

    The workers already have the rest. A workload of a million users has 16 MB of keys, too much to send for each turn.
    """

    cell: BlockSchedulePosition
    shards: int
    block: int
    warmup_s: float
    duration_s: float
    part: Path
    stop_file: Path | None
    live_file: Path | None
    extra_table_file: Path | None

    @classmethod
    def from_load(cls, cell: BlockSchedulePosition, shards: int, load: LoadSpec) -> Self:
        return cls(cell, shards, **{name: getattr(load, name) for name in _LOAD_FIELDS_OF_TURN})

    def apply_to(self, load: LoadSpec) -> LoadSpec:
        """Return an arm's load with the times and files of this turn."""
        return dataclasses.replace(load, **{name: getattr(self, name) for name in _LOAD_FIELDS_OF_TURN})


_LOAD_FIELDS_OF_TURN = {field.name for field in dataclasses.fields(Turn)} - {"cell", "shards"}


class _ResumableEngine(LoadEngine):
    """A closed-loop load that runs in turns, as if their measured parts were joined end to end.

    Each measured part begins with the queues that the previous one ended with: the requests keep their node, their
    order and their waiting time so far. Latency therefore depends on the measured parts alone, as throughput does,
    and the queues are in their steady state even if a turn is shorter than the wait in them.
    """

    def __init__(self, spec: LoadSpec) -> None:
        super().__init__(spec, _create_discarding_recorder(spec))
        self._waited_ns: list[list[int]] = [[] for _ in self._pools]
        self._worker: LocalWorker | None = None  # set during a turn that other shards take too
        self._stall_ns: int | None = _STALL_NS  # None: the measured part is never extended
        self._prolonged_ns = 0
        self._is_probing = True  # The queues of a probe go on from its warm-up, which thus helps them to settle.

    def prepare_turn(self, cell: BlockSchedulePosition) -> None:
        """Adapt to the turn that follows."""
        self._stall_ns, self._is_probing = cell.drain_ns + _STALL_NS, False

    def warm_up(self, should_stop: Callable[[], bool], requests: int) -> ArmPace:
        """Run the load without recording it, and return the seconds for which a request occupies a connection.

        By Little's law, this time is the number of busy connections divided by the throughput. If a few slow requests
        take up much of the connections' time, return their service time instead. A stall of the machine can make fast
        requests look slow, so a slow result is checked again.

        Go on for about `requests` requests if there is time, to find the rare slow ones.
        """
        spec, service_s, until = self._spec, math.inf, time.monotonic() + _MAX_PROBING_S
        assert isinstance(spec.arrivals, ClosedLoop)
        busy_connections = min(spec.arrivals.users, spec.total_connections)
        for warmup_s in (max(spec.warmup_s, _MIN_WARMUP_S), *[_MIN_WARMUP_S] * (_MAX_PROBES - 1)):
            probe = dataclasses.replace(spec, warmup_s=warmup_s, duration_s=_PROBE_S)
            stats = self.run_turn(probe, recorder := _create_discarding_recorder(probe), should_stop)
            mean_s = busy_connections * stats.measured_s / max(stats.measured, 1)
            probed_ns = _take_service_times_ns(recorder)
            service_s = min(service_s, max(mean_s, _find_slow_service_time_s(probed_ns)))
            if service_s <= MAX_SERVICE_TIME_S or stats.interrupted or time.monotonic() > until:
                break
        # All users started at once on cold connections. Serve each twice, so that no turn inherits their waits.
        settling_s = min((2 * spec.arrivals.users - len(probed_ns)) * service_s / busy_connections, spec.timeout_s)
        missing_s = (requests - len(probed_ns)) * service_s / busy_connections
        duration_s = max(settling_s, min(missing_s, spec.duration_s / 2, _MAX_PROBING_S))
        if service_s <= MAX_SERVICE_TIME_S and duration_s > 0:
            settling = dataclasses.replace(spec, warmup_s=0.0, duration_s=duration_s)
            self.run_turn(settling, recorder := _create_discarding_recorder(settling), should_stop)
            probed_ns = np.concatenate([probed_ns, _take_service_times_ns(recorder)])
        return ArmPace(service_s, slow_s=_find_longest_notable_time_s(probed_ns))

    def run_turn(
        self,
        spec: LoadSpec,
        recorder: records.RequestRecorder,
        should_stop: Callable[[], bool],
        wait_for_start: Callable[[], int] = lambda: 0,
        worker: LocalWorker | None = None,
    ) -> LoadStats:
        """Run the load with the times of `spec`. A node that has gone down meanwhile gives failed requests.

        With `worker`, a stall in the shard of any worker extends the measured part of all.
        """
        self._worker = worker
        self._spec, self._sqlstates, self._problems, self._last_sent_count = spec, Counter(), {}, 0
        self._use_recorder(recorder)
        return self.measure(wait_for_start, should_stop).with_changes(prolonged_ns=self._prolonged_ns)

    def _choose_start_ns(self, planned_ns: int) -> int:
        """Keep the common start, so that a shard that wakes late has a shorter lead-in, and the same measured part."""
        return planned_ns or time.monotonic_ns()

    def _start_arrivals(self) -> None:
        publish_start_time(self._start_ns)
        self._restore_queues()

    def _run_warmup(self, until: int) -> None:
        super()._run_warmup(until)
        if not self._is_probing:
            self._restore_queues()

    def _restore_queues(self) -> None:
        """Replace the queues with those at the end of the previous measured part, and keep the number of users."""
        now, self._timers = time.monotonic_ns(), []
        users = self._get_scheduled_user_count(now)
        self._users = sum(slot.state == BUSY for pool in self._pools for slot in pool.slots)
        for pool, waited_ns in zip(self._pools, self._waited_ns, strict=True):
            pool.waiting.clear()
            pool.waiting.extend(now - ns for ns in waited_ns[: users - self._users])
            self._users += len(pool.waiting)
        self._outstanding = self._users
        for pool in self._pools:
            self._send_queued_requests(pool, now)
        self._add_users_up_to(users, now)

    def _end_arrivals(self) -> None:
        """Pause the load. If a request has stalled, first measure until the stall is over, as continuous load would.

        The users go on until that is known, so that an extended measured part has no time in which they were idle.
        """
        self._run_lead_out()
        if self._stall_ns is not None:
            self._run_while(self._has_unfinished_requests, self._to + self._stall_ns)
            if self._has_any_shard_stalled(self._has_unfinished_requests()) and not self._stopped:
                self._extend_measured_part()
                self._run_lead_out()
        self._prolonged_ns = max(0, time.monotonic_ns() - self._to - TURN_LEAD_OUT_NS)
        super()._end_arrivals()
        for pool in self._pools:  # Withdraw the unsent requests.
            self._outstanding -= len(pool.waiting)
            pool.waiting.clear()

    def _run_lead_out(self) -> None:
        """Save the queues for the next turn, and go on for the sampler."""
        now = time.monotonic_ns()
        self._waited_ns = [[now - start for start in pool.waiting] for pool in self._pools]
        self._loop(until=self._to + TURN_LEAD_OUT_NS)

    def _has_unfinished_requests(self) -> bool:
        """Return whether a request of the measured part is still in a server, or waits for a node that serves none."""
        for pool in self._pools:
            if sent_ns := [slot.sent_ns for slot in pool.slots if slot.state == BUSY]:
                if min(sent_ns) < self._to:
                    return True
            elif pool.waiting and pool.waiting[0] < self._to:
                return True
        return False

    def _has_any_shard_stalled(self, has_stalled: bool) -> bool:
        """Report whether this shard has stalled, and keep up the load until the others have reported too."""
        if (worker := self._worker) is None:
            return has_stalled
        seen = worker.stall.seen
        seen.propose(time.monotonic_ns() if has_stalled else 0)
        self._run_while(lambda: seen.agreed_ns is None and not worker.has_other_failed, sys.maxsize)
        return bool(seen.agreed_ns)

    def _extend_measured_part(self) -> None:
        """Measure until every request that has waited for a stalled node has completed or timed out."""
        noticed_ns = time.monotonic_ns()
        timed_out_ns = noticed_ns + self._timeout_ns + _STALL_NS
        self._set_measured_part(self._warmup_end_ns, timed_out_ns + _AGREEMENT_NS)
        self._run_while(lambda: self._has_requests_older_than(noticed_ns), timed_out_ns)
        self._set_measured_part(self._warmup_end_ns, self._run_until_all_shards_recover())

    def _run_until_all_shards_recover(self) -> int:
        """Keep up the load until the stall is over in every shard, and return that time."""
        if self._worker is None:
            return time.monotonic_ns()
        end = self._worker.stall.end
        end.propose(time.monotonic_ns() + NOTICE_NS)
        self._run_while(lambda: end.agreed_ns is None, self._to)
        end_ns = end.agreed_ns or time.monotonic_ns()
        self._loop(until=end_ns)
        return min(end_ns, time.monotonic_ns())


class _BackendEngine(_ResumableEngine):
    """A closed-loop load on an HTTP API that runs in turns. No request is in the backend between two turns.

    The users of a turn start evenly over one mean latency. If they started together, their responses could come in
    waves, and every turn would measure the same part of a wave.
    """

    def __init__(self, spec: LoadSpec) -> None:
        super().__init__(spec)
        self._ramp_up_ns, self._stall_ns, self._connect_s = 0, None, 0.0

    def connect(self) -> None:
        began = time.monotonic()
        super().connect()
        self._connect_s = time.monotonic() - began
        self._close_unused_connections()

    def prepare_turn(self, cell: BlockSchedulePosition) -> None:
        super().prepare_turn(cell)
        self._ramp_up_ns = cell.expected_mean_ns

    def warm_up(self, should_stop: Callable[[], bool], requests: int) -> ArmPace:
        """Run the load without recording it, and return the latency of the warm backend, its queue included.

        A queue that is not served in order has waits that outlast a short probe, so the probes grow with the p99.
        """
        spec, (shortest_s, longest_s) = self._spec, _BACKEND_PROBE_S
        assert isinstance(spec.arrivals, ClosedLoop)
        cold = self._probe(max(spec.warmup_s, _MIN_WARMUP_S), should_stop)
        probing_s = min(requests * cold.mean_s / spec.arrivals.users, spec.duration_s / 2, longest_s)
        duration_s = max(shortest_s, probing_s)
        paces = [self._probe(duration_s, should_stop)]
        while duration_s < min(_P99S_PER_PROBE * merge_paces(paces).p99_s, longest_s) and not should_stop():
            duration_s = min(max(2 * duration_s, (_P99S_PER_PROBE + 1) * merge_paces(paces).p99_s), longest_s)
            paces.append(self._probe(duration_s, should_stop))
        # Another shard may have finished its probes, and then this one's last probe met a shorter queue.
        return merge_paces(paces)._replace(connect_s=self._connect_s)

    def _probe(self, duration_s: float, should_stop: Callable[[], bool]) -> ArmPace:
        probe = dataclasses.replace(self._spec, warmup_s=0.0, duration_s=duration_s)
        assert isinstance(probe.arrivals, ClosedLoop)
        self.run_turn(probe, recorder := _create_discarding_recorder(probe), should_stop)
        latency_ns = np.sort(recorder.take_new_records(), order="start_ns")["latency_ns"]
        if len(latency_ns) > probe.arrivals.users:  # The users' first requests met a queue that was still filling.
            latency_ns = latency_ns[probe.arrivals.users :]
        if not len(latency_ns):
            return ArmPace(0.0)
        p99_s = float(np.quantile(latency_ns, 0.99)) / 1e9
        return ArmPace(float(latency_ns.mean()) / 1e9, p99_s, max(p99_s, _find_longest_notable_time_s(latency_ns)))

    def measure(self, wait_for_start: Callable[[], int], should_stop: Callable[[], bool]) -> LoadStats:
        cast(ApiTransport, self._transport).quoted_statuses.clear()
        stats = super().measure(wait_for_start, should_stop)
        self._close_unused_connections()
        return stats

    def _close_unused_connections(self) -> None:
        """Close the new and the ended connections. A worker that waits for one cannot serve another arm."""
        (pool,) = self._pools
        cast(ApiConnectionPool, pool).close_unused_connections(self._by_fd)

    def _start_arrivals(self) -> None:
        publish_start_time(self._start_ns)
        self._users, self._outstanding = self._get_scheduled_user_count(self._start_ns), 0
        self._timers = [self._start_ns + self._ramp_up_ns * user // self._users for user in range(self._users)]

    def _run_warmup(self, until: int) -> None:
        self._loop(until=until)


_engines: dict[str, _ResumableEngine] = {}
"""The connected arms of this generator process."""
_loads: dict[str, LoadSpec] = {}
"""The load of each connected arm, before it is split into shards."""


def connect_arms(arms: ArmLoads, worker: LocalWorker) -> dict[str, ArmPace] | None:
    """Connect a worker's shard of every arm, warm them up, and return the pace of each. Raises LoadError."""
    worker.wait_for_others()
    if worker.index >= arms.shards:
        return None
    for arm, load in arms.loads.items():
        engine_class = _BackendEngine if isinstance(load.workload, ApiWorkload) else _ResumableEngine
        _loads[arm], _engines[arm] = load, engine_class(load.split(arms.shards)[worker.index])
        _engines[arm].connect()
    paces = {}
    with records.disable_garbage_collection():
        for arm, load in arms.loads.items():
            if arms.shards > 1:  # The service time depends on the load of all shards.
                worker.wait_for_others(_MAX_TIMEOUTS_PER_WARMUP * load.timeout_s)
            paces[arm] = _engines[arm].warm_up(make_stop_check(arms.stop_file), _PROBED_REQUESTS // arms.shards)
    return paces


def run_turn(turn: Turn, worker: LocalWorker) -> LoadStats | None:
    """Run and record a worker's shard of one turn of an arm that `connect_arms` has connected."""
    if worker.index >= turn.shards:
        worker.wait_for_others()
        return None
    load = turn.apply_to(_loads[turn.cell.arm]).split(turn.shards)[worker.index]
    should_stop = make_stop_check(turn.stop_file)
    with records.open_recorder(load) as recorder, records.disable_garbage_collection():
        engine = _engines[turn.cell.arm]
        engine.prepare_turn(turn.cell)
        return engine.run_turn(load, recorder, should_stop, worker.wait_for_others, worker if turn.shards > 1 else None)


def disconnect_arms(arms: ArmLoads, worker: LocalWorker) -> None:
    """Close a worker's connections of the arms."""
    worker.wait_for_others()
    for arm in arms.loads.keys() & _engines.keys():
        del _loads[arm]
        _engines.pop(arm).close()


def run_arm_alone(load: LoadSpec, worker: LocalWorker) -> LoadStats:
    """Connect a worker's shard of one arm, run it without recording it, and disconnect. Raises LoadError."""
    shard = load.split(worker.count)[worker.index]
    with contextlib.closing(_ResumableEngine(shard)) as engine:
        engine.connect()
        should_stop = make_stop_check(load.stop_file)
        return engine.run_turn(shard, _create_discarding_recorder(shard), should_stop, worker.wait_for_others)


def _create_discarding_recorder(spec: LoadSpec) -> records.RequestRecorder:
    return records.RequestRecorder(None, spec.block, [target.name for target in spec.targets], keep_fresh=True)


def _take_service_times_ns(recorder: records.RequestRecorder) -> npt.NDArray[np.int64]:
    recorded = recorder.take_new_records()
    return np.asarray(recorded["latency_ns"] - recorded["wait_ns"])


def _find_slow_service_time_s(service_ns: npt.NDArray[np.int64]) -> float:
    """Return the mean service time of the slow requests if they take up a notable share of the time; otherwise 0."""
    slow_ns = service_ns[service_ns > _SLOW_REQUEST_NS]
    return float(slow_ns.mean()) / 1e9 if slow_ns.sum() > _MAX_SLOW_TIME_SHARE * service_ns.sum() else 0.0


def _find_longest_notable_time_s(times_ns: npt.NDArray[np.int64]) -> float:
    """Return the longest of the requests' times, without the longest ones that add up to a negligible share."""
    ordered = np.sort(times_ns)
    notable = ordered[: np.searchsorted(ordered.cumsum(), (1 - _NEGLIGIBLE_TIME_SHARE) * ordered.sum()) + 1]
    return float(notable.max(initial=0)) / 1e9
