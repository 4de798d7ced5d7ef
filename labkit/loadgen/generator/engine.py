"""The load generator: one thread, nonblocking connections, one event loop.

Every user, connection and timer lives in this loop, so nothing is locked and a request costs little more than its
two system calls. What one request does on its way: it is asked for (`start`), waits for a connection of the node that
the router picked, is sent, answered and checked, becomes a record; then its user asks again. Trouble never raises
out of the loop: it becomes a record with outcome `fail` or `unknown` and the connection is opened again.
"""

from __future__ import annotations

import contextlib
import heapq
import os
import time
from collections import Counter
from collections.abc import Callable, Container, Iterator
from typing import Any

import numpy as np
from psycopg import pq

from labkit.loadgen.generator import records
from labkit.loadgen.generator.arrivals import Closed, Open
from labkit.loadgen.generator.clients import pools
from labkit.loadgen.generator.connections import BROKEN, BUSY, IDLE, NodePool, Slot, Unsent, open_all
from labkit.loadgen.generator.given_up import CANCEL_S
from labkit.loadgen.generator.ledger_entries import intents
from labkit.loadgen.generator.live import LiveWriter
from labkit.loadgen.generator.polling import OUT, ROUNDED_NS, punctual
from labkit.loadgen.generator.records import Recorder, recording
from labkit.loadgen.generator.route import RouteFile, chooser, timed
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.generator.straight import Straight
from labkit.loadgen.generator.transports import protocol
from labkit.results.schema import LoadFigures

_TICK_NS = 10_000_000
_LONG_NS = 5_000_000_000  # a deadline that 100 ms more do not change
_STOPPING_NS, _SETTLING_NS = 400_000_000, 1_000_000_000  # for the last answers when told to stop: reads, writes
_PAUSE_NS = (100_000_000, 1_000_000_000)  # shortest and longest, of a user whose requests are only refused
_MAX_FREE_REFUSALS = 100  # in a row without that pause: more than a random policy gives by chance
_RIGHT = int(pq.ExecStatus.TUPLES_OK)


def run_load(spec: LoadSpec, meet: Callable[[], int] = lambda: 0) -> LoadFigures:
    """Run one load from connect to the last answer; once connected, `meet` says when to begin. Raises LoadError."""
    parent = os.getppid()
    with recording(spec) as recorder, contextlib.closing(LoadEngine(spec, recorder)) as engine, records.uncollected():
        return engine.run(meet, lambda: os.getppid() != parent or bool(spec.stop_file and spec.stop_file.exists()))


class LoadEngine:
    def __init__(self, spec: LoadSpec, recorder: Recorder) -> None:
        self._spec, self._recorder, self._live = spec, recorder, LiveWriter(spec.live_file, recorder)
        self._by_fd: dict[int, Slot] = {}
        self._protocol = protocol(spec)
        self._poller = self._protocol.poller()
        self._names = [target.name for target in spec.targets]
        self._pools = pools(spec, self._protocol, self._poller)
        choose = chooser(spec)
        self._route = RouteFile(spec.route, self._pools, choose) if spec.route else None
        self._pick = self._route.pick if self._route else choose(self._pools)
        if spec.policy == "latency-weighted":
            recorder.pack_into = timed(recorder.pack_into, self._pools)
        self._ledger = intents(spec)
        rng = np.random.default_rng(spec.seed)
        self._parameters, self._check = self._protocol.requests(rng), self._protocol.checker()
        self._timeout_ns = int(spec.timeout_s * 1e9)
        self._timers: list[int] = []  # when users who think will ask again
        self._refusing: list[NodePool] = []
        self._free_refusals, self._sent = _MAX_FREE_REFUSALS, 0
        self._unanswered = 0
        self._sqlstates: Counter[str] = Counter()
        self._problems: dict[str, str] = {}
        self._stopped = False
        self._next_stop_check = 0
        self._late_ns = 0
        self._arrivals: Iterator[float] = iter(())
        self._due = 0  # ns of the next open arrival, 0 if there is none
        self._users = 0
        self._schedule = spec.arrivals.schedule()
        if isinstance(spec.arrivals, Open):
            self._arrivals = spec.arrivals.times(rng)

    # -- the course of a load ---------------------------------------------------------------------------------

    @punctual()
    def run(self, meet: Callable[[], int], is_to_stop: Callable[[], bool]) -> LoadFigures:
        open_all(self._pools, self._poller, self._by_fd)
        spec, self._is_to_stop = self._spec, is_to_stop
        next(self._parameters)  # whatever the workload prepares on first use is not part of the load
        start_ns = max(spec.start_ns, meet())
        while (early := start_ns - time.monotonic_ns()) > 0:
            time.sleep(early / 1e9)
        self._t0 = time.monotonic_ns()
        warm = self._t0 + int(spec.warmup_s * 1e9)
        self._to = warm + int(spec.duration_s * 1e9)
        epoch = spec.epoch_ns
        self._recorder.window = (warm - epoch, self._to - epoch)
        self._begin()
        self._loop(until=warm)
        cpu, wall = time.process_time_ns(), time.monotonic_ns()
        self._loop(until=self._to)
        if self._stopped:
            self._to = time.monotonic_ns()
            self._recorder.window = (warm - epoch, self._to - epoch)
        span = max(time.monotonic_ns() - wall, 1)
        cpu_percent = 100 * (time.process_time_ns() - cpu) / span
        self._timers, self._due = [], 0
        interrupted = self._stopped
        self._loop(until=time.monotonic_ns() + self._timeout_ns, drain=True)
        if self._stopped and self._unanswered:
            interrupted, last = True, _STOPPING_NS if self._ledger is None else _SETTLING_NS
            self._loop(until=time.monotonic_ns() + min(self._timeout_ns, last), drain=True, stopped=True)
        self._give_up()
        self._recorder.flush()
        places = sum(len(pool.slots) for pool in self._pools)
        return LoadFigures(
            from_ns=self._t0 - epoch,
            warm_until_ns=warm - epoch,
            to_ns=self._to - epoch,
            requests=self._recorder.rows,
            measured=self._recorder.measured,
            dropped=self._sqlstates[records.DROPPED],
            generator_cpu_percent=cpu_percent,
            pool_busy_fraction=self._recorder.busy_ns / max(places * (self._to - warm), 1),
            late_ns=self._late_ns,
            interrupted=interrupted,
            sqlstates=self._sqlstates,
            problems=self._problems,
        )

    def close(self) -> None:
        slots, until = [slot for pool in self._pools for slot in pool.slots], time.monotonic() + CANCEL_S
        for slot in slots:
            slot.pool.close(slot, self._by_fd)
        for slot in slots:
            slot.wait_ended(until)
        self._poller.close()
        self._protocol.close()
        if self._ledger is not None:
            self._ledger.close()

    def _begin(self) -> None:
        if isinstance(self._spec.arrivals, Closed):
            self._set_users(round(self._schedule.at(0.0)), self._t0)
        else:
            self._next_arrival()

    def _give_up(self) -> None:
        """Record what is still unanswered when the time for the last answers is over."""
        now = time.monotonic_ns()
        for pool in self._pools:
            for start in pool.waiting:
                self._record(start, now - start, now, pool.index, records.DEADLINE)
            pool.waiting.clear()
            for slot in pool.slots:
                if slot.state == BUSY:
                    self._lose(slot, records.DEADLINE, records.CLIENT_STATES[records.DEADLINE], now)

    # -- the loop ---------------------------------------------------------------------------------------------

    def _loop(self, until: int, drain: bool = False, stopped: bool = False) -> None:
        """Go on until then, or until told to stop; `drain`: only for the last answers; `stopped`: beyond that order."""
        clock, wait, by_fd, pools = time.monotonic_ns, self._poller.wait, self._by_fd, self._pools
        recorder, check, pick, send, ledger = self._recorder, self._check, self._pick, self._send, self._ledger
        pack, buffer, size, limit = recorder.pack_into, recorder.buffer, recorder.size, recorder.limit
        epoch = self._spec.epoch_ns
        # Users ask again at once only in the plain closed workload; all else goes through _again.
        plain = not drain and isinstance(self._spec.arrivals, Closed) and not self._spec.arrivals.think_s
        plain = plain and not self._spec.arrivals.stages
        if plain and any(slot.is_wired for slot in by_fd.values()):
            wait = Straight(by_fd, pools, pick, self._parameters, check, recorder, epoch, send, self._dispatch).on(wait)
        now = clock()
        tick = now + _TICK_NS
        while now < until and not (drain and not self._unanswered) and (stopped or not self._stopped):
            moment = min(until, self._due or until, self._timers[0] if self._timers else until)
            exact = moment < tick + ROUNDED_NS  # else the wait for the tick might end after that moment
            for fd, mask in wait(max((moment if exact else tick) - now, 0) / 1e9, exact):
                slot = by_fd.get(fd)
                if slot is None:
                    continue
                pool = slot.pool
                if slot.state != BUSY:
                    self._attend(slot, clock())
                    continue
                try:
                    if mask & OUT and not slot.flush():
                        pool.watch_writes(slot, False)
                    result = slot.consume()
                    if result is None:
                        busy, get = slot.busy, slot.get
                        while not busy():
                            got = get()
                            if got is None:
                                break
                            if slot.result is None or slot.result.status <= _RIGHT:  # the commit may fail after it
                                slot.result = got
                        else:
                            continue
                        result, slot.result = slot.result, None
                except BROKEN as error:
                    self._lose(slot, records.CONNECTION_LOST, str(error), clock())
                    continue
                now = clock()
                doubtful = result is None or result.status > _RIGHT or not check(result, slot.parameters)
                if doubtful and self._refused(slot, result, now):
                    continue
                if ledger is not None:
                    if slot.warning and self._refused(slot, result, now):
                        continue
                    ledger.acknowledged(slot, now)
                start, sent, at = slot.start_ns, slot.sent_ns, recorder.offset
                pack(buffer, at, start - epoch, sent - start, now - start, result.ntuples, 0, slot.node, slot.script)
                recorder.offset += size
                if recorder.offset == limit:
                    recorder.flush()
                if plain:
                    target = pools[pick()]
                    target.waiting.append(now)
                else:
                    target = pool
                    self._unanswered -= 1
                    self._again(now)
                if pool.waiting:
                    send(slot, pool.waiting.popleft(), now)
                else:
                    slot.state = IDLE
                    pool.idle.append(slot)
                if target.idle and target.waiting:
                    self._dispatch(target, now)
            now = clock()
            if self._due and now >= self._due:
                self._arrive(now)
            while self._timers and self._timers[0] <= now:
                self._ask(heapq.heappop(self._timers), now)
            for pool in self._refusing:
                self._turn_away(pool, now)
            if now >= tick:
                self._housekeep(now, drain)
                tick = now + _TICK_NS

    def _send(self, slot: Slot, start: int, now: int, drawn: Any = None) -> None:
        slot.start_ns, slot.sent_ns, slot.state = start, now, BUSY
        if now > slot.until_ns:
            self._put_off(slot, start, now)
            return
        slot.parameters = parameters = drawn or next(self._parameters)
        if self._ledger is not None:
            self._ledger.intend(slot, now)
        try:
            if slot.send(parameters):
                slot.pool.watch_writes(slot, True)
        except Unsent:
            self._put_off(slot, start, now)
        except BROKEN as error:
            self._lose(slot, records.CONNECTION_LOST, str(error), now)

    def _put_off(self, slot: Slot, start: int, now: int) -> None:
        """The connection takes no more requests: another one is opened, and this request is the next that is sent."""
        slot.pool.waiting.appendleft(start)
        slot.pool.renew(slot, now, self._by_fd)

    def _dispatch(self, pool: NodePool, now: int) -> None:
        while pool.idle and pool.waiting:
            self._send(pool.idle.pop(), pool.waiting.popleft(), now)

    # -- users and arrivals -----------------------------------------------------------------------------------

    def _ask(self, start: int, now: int) -> None:
        """A request is wanted since `start`."""
        self._unanswered += 1
        pool = self._pools[self._pick()]
        pool.waiting.append(start)
        if pool.idle:
            self._dispatch(pool, now)

    def _again(self, now: int, pause_ns: int = 0) -> None:
        """The user of an answered request goes on, in the next turn of the loop at the earliest, or leaves."""
        arrivals = self._spec.arrivals
        if isinstance(arrivals, Open) or now >= self._to or self._stopped:
            return
        if self._users > self._wanted_users(now):
            self._users -= 1
        else:
            heapq.heappush(self._timers, now + max(int(arrivals.think_s * 1e9), pause_ns))

    def _wanted_users(self, now: int) -> int:
        return round(self._schedule.at((now - self._t0) / 1e9))

    def _set_users(self, wanted: int, now: int) -> None:
        while self._users < wanted:
            self._users += 1
            self._ask(now, now)

    def _next_arrival(self) -> None:
        at = next(self._arrivals, None)
        self._due = 0 if at is None else self._t0 + int(at * 1e9)

    def _arrive(self, now: int) -> None:
        """Begin every arrival that is due; measured from when it was due, not from when it was noticed."""
        assert isinstance(self._spec.arrivals, Open)
        most = self._spec.arrivals.max_in_flight
        while self._due and self._due <= now:
            due = self._due
            if due >= self._to or self._stopped:
                self._due = 0
                return
            self._late_ns = max(self._late_ns, now - due)
            if self._unanswered < most:
                self._ask(due, now)
            else:
                pool = self._pools[self._pick()]
                self._unanswered += 1
                self._record(due, now - due, now, pool.index, records.DROPPED)
            self._next_arrival()

    # -- what goes wrong --------------------------------------------------------------------------------------

    def _attend(self, slot: Slot, now: int) -> None:
        """Activity on a connection that carries no request: it is being opened, or the server has closed it."""
        pool = slot.pool
        ready = pool.advance(slot, self._by_fd)
        if ready:
            self._dispatch(pool, now)
        elif ready is False:
            self._turn_away(pool, now)

    def _turn_away(self, pool: NodePool, now: int) -> None:
        """Fail the requests that wait for a node to which no connection is open or can be opened."""
        if pool.live:
            return
        if records.CANNOT_CONNECT not in self._problems:
            self._problems[records.CANNOT_CONNECT] = f"{pool.name}: {pool.problem}"
        for start in [pool.waiting.popleft() for _ in range(len(pool.waiting))]:
            self._record(start, now - start, now, pool.index, records.CANNOT_CONNECT)

    def _pause_after_refusal(self) -> int:
        """Return the ns for which a user pauses after a refused request, so that instant failures cannot spin.

        Each request that reached a node pays for a few refusals without a pause: where other nodes serve, they set the
        pace. Beyond that, users pause for a millisecond per user, within `_PAUSE_NS`.
        """
        sent = self._recorder.count - self._sqlstates[records.CANNOT_CONNECT]
        earned, self._sent = 2 * len(self._pools) * (sent - self._sent), sent
        self._free_refusals = min(self._free_refusals + earned, _MAX_FREE_REFUSALS)
        if self._free_refusals:
            self._free_refusals -= 1
            return 0
        shortest, longest = _PAUSE_NS
        return min(max(self._users * 1_000_000, shortest), longest)

    def _refused(self, slot: Slot, result: Any, now: int) -> bool:
        """Record an answer that is not plainly right; False if a closer look finds that it is right after all."""
        refusal = slot.refusal(result, now)
        if refusal is None:
            return False
        sqlstate, text, rows, outcome, lost = refusal
        if lost:
            self._lose(slot, sqlstate, text, now)
            return True
        self._problems.setdefault(sqlstate, f"{self._names[slot.node]}: {text}")
        slot.state = IDLE
        slot.pool.idle.append(slot)
        self._ended(slot, now, sqlstate, rows, outcome)
        self._dispatch(slot.pool, now)
        return True

    def _lose(self, slot: Slot, sqlstate: str, text: str, now: int) -> None:
        """The connection died, or is given up, under a request: whether a write took place is not known."""
        self._problems.setdefault(sqlstate, f"{self._names[slot.node]}: {text.strip()}")
        slot.pool.close(slot, self._by_fd)
        self._ended(slot, now, sqlstate, 0, records.UNKNOWN if self._spec.workload.writes else records.FAIL)

    def _ended(self, slot: Slot, now: int, sqlstate: str, rows: int, outcome: int) -> None:
        if self._ledger is not None:
            self._ledger.ended(slot, now, outcome, sqlstate)
        self._record(slot.start_ns, slot.sent_ns - slot.start_ns, now, slot.node, sqlstate, rows, outcome, slot.script)

    def _record(self, start: int, wait: int, now: int, node: int, sqlstate: str, *sent: int) -> None:
        """Record what was not answered rightly; `sent`: its rows, outcome and script, unless it never left."""
        rows, outcome, script = sent or (0, records.FAIL, 0)
        self._sqlstates[sqlstate] += 1
        if sqlstate == records.DEADLINE:
            self._problems.setdefault(sqlstate, f"{self._names[node]}: {records.CLIENT_STATES[sqlstate]}")
        self._recorder.add(start - self._spec.epoch_ns, wait, now - start, rows, sqlstate, node, outcome, script)
        self._unanswered -= 1
        is_refused = sqlstate == records.CANNOT_CONNECT and self._spec.fails_fast
        self._again(now, self._pause_after_refusal() if is_refused else 0)

    def _follow(self, serving: Container[int], now: int) -> None:
        """Other nodes serve now: ask them what waited elsewhere, and give up what writers have under way there."""
        for pool in [pool for pool in self._pools if pool.index not in serving]:
            while pool.waiting:
                self._pools[self._pick()].waiting.append(pool.waiting.popleft())
            for slot in pool.slots if self._spec.workload.writes else ():
                if slot.state == BUSY:
                    self._lose(slot, records.ROUTED_AWAY, records.CLIENT_STATES[records.ROUTED_AWAY], now)
        for pool in self._pools:
            self._dispatch(pool, now)

    def _housekeep(self, now: int, drain: bool) -> None:
        """Every 10 ms: route, connections to open, number of users. Every 100 ms, as a look at a thousand connections
        costs ten requests: long deadlines, connections that take too long to open, the order to stop."""
        seldom = now >= self._next_stop_check
        if self._route is not None and self._route.changed():
            self._follow(self._route.serving, now)
        for pool in self._pools:
            oldest = now - self._timeout_ns
            for slot in pool.slots if seldom or self._timeout_ns < _LONG_NS else ():
                if slot.state == BUSY and slot.start_ns < oldest:
                    self._lose(slot, records.DEADLINE, records.CLIENT_STATES[records.DEADLINE], now)
            while pool.waiting and pool.waiting[0] < oldest:
                start = pool.waiting.popleft()
                self._record(start, now - start, now, pool.index, records.DEADLINE)
            if (seldom and pool.expire(now, self._by_fd)) | pool.open_some(now, self._by_fd):
                self._turn_away(pool, now)
        self._refusing = [pool for pool in self._pools if pool.refuses]
        if isinstance(self._spec.arrivals, Closed) and not drain and self._spec.arrivals.stages:
            self._set_users(self._wanted_users(now), now)
        if seldom:
            self._next_stop_check = now + 100_000_000
            self._live.tick(now)
            self._stopped |= self._is_to_stop()
