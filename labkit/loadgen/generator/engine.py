"""The load engine: a single-threaded event loop over nonblocking connections.

All users, connections and timers live in this loop, so there are no locks and a request costs little more than its two
system calls. A request's latency counts from the time it is issued (`start`). The request waits for a connection to the
node that the routing policy picked, and is sent. Its response is checked and recorded. In a closed-loop load, its user
then issues the next one. Errors never escape the loop: each becomes a record with outcome `fail` or `unknown`, and a
broken connection is reopened.
"""

import contextlib
import heapq
import os
import ssl
import time
from collections import Counter
from collections.abc import Callable, Container, Iterator
from pathlib import Path
from typing import Any

import numpy as np
from psycopg import pq

from labkit.loadgen.generator import records
from labkit.loadgen.generator.acknowledged_writes import report_acknowledged_writes
from labkit.loadgen.generator.agreed_time import NOTICE_NS, AgreedTime
from labkit.loadgen.generator.arrivals import ClosedLoop, OpenLoop
from labkit.loadgen.generator.client_pools import build_connection_pools
from labkit.loadgen.generator.connections import (
    BUSY,
    CONNECTION_ERRORS,
    IDLE,
    ConnectionSlot,
    NodeConnectionPool,
    RequestNotSent,
    open_all_connections,
)
from labkit.loadgen.generator.live_stats import LiveStatsWriter
from labkit.loadgen.generator.own_time import OwnTimes, SuspensionDetector
from labkit.loadgen.generator.query_cancellation import CANCEL_TIMEOUT_S
from labkit.loadgen.generator.records import RequestRecorder, open_recorder
from labkit.loadgen.generator.socket_polling import OUT, WAIT_GRANULARITY_NS, minimise_timer_slack
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.generator.target_selection import (
    RouteFileNodePicker,
    add_latency_tracking,
    build_node_picker_factory,
)
from labkit.loadgen.generator.transports import create_transport
from labkit.loadgen.generator.wire_protocol import LEFT_TO_LIBPQ, NO_KNOWN_RESPONSE
from labkit.loadgen.generator.write_log_writer import open_write_log
from labkit.results.client_write_log import WriteLogCost
from labkit.results.schema import CLIENT_TIMEOUT_SQLSTATES, LoadStats

_TICK_NS = 10_000_000
_FIRST_POLL_NS = 1_000_000
_LONG_TIMEOUT_NS = 5_000_000_000  # a request timeout of at least this length is checked only every 100 ms
_STOP_GRACE_NS = 1_000_000_000  # a load that is stopped early waits this long for its outstanding requests
# A request hangs if it has waited for the grace period, and for this many times the usual service time of its script.
_HANG_FACTOR = 3
# The shortest and the longest pause of a virtual user whose requests fail because the nodes refuse connections.
_REFUSAL_BACKOFF_NS = (100_000_000, 1_000_000_000)
# Users back off only after this many consecutive refused requests. While another node is up, a random routing policy is
# unlikely to pick the refusing node that many times in a row.
_MAX_REFUSALS_WITHOUT_BACKOFF = 100
_RESET_ERRORS = (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError, ssl.SSLZeroReturnError)
_TUPLES_OK = int(pq.ExecStatus.TUPLES_OK)


def run_load(
    spec: LoadSpec, wait_for_start: Callable[[], int] = lambda: 0, warmup_end: AgreedTime | None = None
) -> LoadStats:
    """Run one load in this thread and return its result. Raises LoadError.

    `wait_for_start` is called once the pools have connected, and returns the earliest start time in monotonic ns.
    `spec.max_warmup_s` applies only if `warmup_end` is given.
    """
    should_stop = make_stop_check(spec.stop_file)
    with (
        open_recorder(spec) as recorder,
        contextlib.closing(LoadEngine(spec, recorder, warmup_end)) as engine,
        records.disable_garbage_collection(),
    ):
        return engine.run(wait_for_start, should_stop)


def make_stop_check(stop_file: Path | None) -> Callable[[], bool]:
    """Return a function that is true once the stop file exists or the parent process has died."""
    parent = os.getppid()
    return lambda: os.getppid() != parent or bool(stop_file and stop_file.exists())


class LoadEngine:
    """The event loop of one load, with its connection pools, virtual users and timers."""

    def __init__(self, spec: LoadSpec, recorder: RequestRecorder, warmup_end: AgreedTime | None = None) -> None:
        self._spec, self._shared_warmup_end = spec, warmup_end
        self._by_fd: dict[int, ConnectionSlot] = {}
        self._transport = create_transport(spec)
        self._poller = self._transport.provide_poller()
        self._names = spec.list_target_labels()
        self._pools = build_connection_pools(spec, self._transport, self._poller)
        make_picker = build_node_picker_factory(spec)
        self._route = RouteFileNodePicker(spec.route, self._pools, make_picker) if spec.route else None
        self._pick = self._route.pick if self._route else make_picker(self._pools)
        self._use_recorder(recorder)
        self._write_log = open_write_log(spec)
        rng = np.random.default_rng(spec.seed)
        self._parameters, self._check = self._transport.generate_requests(rng), self._transport.make_result_checker()
        self._timeout_ns = int(spec.timeout_s * 1e9)
        self._timers: list[int] = []  # a heap of the times at which sleeping users send their next request
        self._refusing_pools: list[NodeConnectionPool] = []
        self._backoff_exemptions, self._last_sent_count = _MAX_REFUSALS_WITHOUT_BACKOFF, 0
        self._outstanding = 0
        self._sqlstates: Counter[str] = Counter()
        self._problems: dict[str, str] = {}
        self._live_texts: dict[str, str] = {}
        self._stopped = self._is_draining = False
        self._has_lost_connection = False  # since the last tick
        self._cut_short = self._resets = 0
        self._next_slow_tick_ns = self._reported_records = 0
        self._late_ns = 0
        self._arrivals: Iterator[float] = iter(())
        self._next_arrival_ns = 0  # The time of the next open-loop arrival, or 0 if there is none.
        self._users = 0
        self._schedule = spec.arrivals.build_ramp_schedule()
        if isinstance(spec.arrivals, OpenLoop):
            self._arrivals = spec.arrivals.generate_arrival_times(rng)

    # -- lifecycle --------------------------------------------------------------------------------------------

    def run(self, wait_for_start: Callable[[], int], should_stop: Callable[[], bool]) -> LoadStats:
        """Connect, warm up, measure and drain, then return the result. The load ends early if `should_stop()`."""
        self.connect()
        return self.measure(wait_for_start, should_stop)

    def connect(self) -> None:
        """Open the connections that the load needs at its start. Raises LoadError."""
        open_all_connections(self._pools, self._poller, self._by_fd)
        next(self._parameters)  # keep the workload's lazy initialisation out of the measurement

    @minimise_timer_slack()
    def measure(self, wait_for_start: Callable[[], int], should_stop: Callable[[], bool]) -> LoadStats:
        """Warm up, measure and drain on the open connections, then return the result."""
        spec, self._should_stop, self._is_draining = self._spec, should_stop, False
        start_ns = max(spec.start_ns, wait_for_start())
        while (remaining_ns := start_ns - time.monotonic_ns()) > 0:
            time.sleep(remaining_ns / 1e9)
        self._start_ns, self._suspensions = self._choose_start_ns(start_ns), SuspensionDetector()
        self._set_measured_part(self._start_ns + int(spec.warmup_s * 1e9))
        self._start_arrivals()
        if self._shared_warmup_end is not None and spec.max_warmup_s > spec.warmup_s:
            self._wait_for_first_responses(self._shared_warmup_end)
        warmup_end_ns, epoch = self._warmup_end_ns, spec.epoch_ns
        self._run_warmup(warmup_end_ns)
        self._take_write_log_cost()  # discard that of the warm-up
        times_before = OwnTimes.read()
        self._loop(until=self._to)
        if self._stopped:
            self._set_measured_part(warmup_end_ns, time.monotonic_ns())
        own_times = OwnTimes.read() - times_before
        log_cost = self._take_write_log_cost()
        self._end_arrivals()
        interrupted = self._stopped
        self._loop(until=time.monotonic_ns() + self._timeout_ns, drain=True)
        if self._stopped and self._outstanding:
            interrupted, timeouts = True, self._count_timeouts()
            self._loop(until=time.monotonic_ns() + min(self._timeout_ns, _STOP_GRACE_NS), drain=True, stopped=True)
            # After a timeout, a connection has a young request, which would pass for progress.
            if self._timeout_ns > _STOP_GRACE_NS and timeouts == self._count_timeouts():
                self._discard_requests_in_progress()
        self._suspensions.check()
        self._time_out_remaining_requests()
        self._recorder.flush()
        connections = sum(len(pool.slots) for pool in self._pools)
        port_errors, closing_responses, resets = self._take_connection_counts()
        stats = LoadStats(
            from_ns=self._start_ns - epoch,
            warm_until_ns=warmup_end_ns - epoch,
            to_ns=self._to - epoch,
            requests=self._recorder.flushed_rows,
            measured=self._recorder.measured,
            dropped=self._sqlstates[records.SQLSTATE_DROPPED],
            generator_cpu_percent=own_times.cpu_percent,
            generator_idle_fraction=own_times.idle_fraction,
            write_log_median_ns=log_cost.median_ns,
            write_log_fraction=min(log_cost.median_ns * log_cost.writes / max(own_times.elapsed_ns, 1), 1.0),
            suspended_ns=self._suspensions.suspended_ns,
            pool_busy_fraction=self._recorder.busy_ns / max(connections * (self._to - warmup_end_ns), 1),
            late_ns=self._late_ns,
            interrupted=interrupted,
            cut_short=self._cut_short,
            sqlstates=self._sqlstates,
            problems=self._problems,
            port_errors=port_errors,
            closing_responses=closing_responses,
            resets=resets,
        )
        stats._live_texts = self._live_texts
        return stats

    def _take_write_log_cost(self) -> WriteLogCost:
        return WriteLogCost() if self._write_log is None else self._write_log.take_cost()

    def _take_connection_counts(self) -> tuple[int, int, int]:
        """Return `port_errors`, `closing_responses` and `resets` of `LoadStats`, and clear them for the next turn."""
        resets, self._resets = self._resets, 0
        slots = [slot for pool in self._pools for slot in pool.slots]
        counts = sum(slot.port_errors for slot in slots), sum(slot.closing_responses for slot in slots)
        for slot in slots:
            slot.port_errors = slot.closing_responses = 0
        return *counts, resets

    def close(self) -> None:
        slots, until = [slot for pool in self._pools for slot in pool.slots], time.monotonic() + CANCEL_TIMEOUT_S
        for slot in slots:
            slot.pool.close_connection(slot, self._by_fd)
        for slot in slots:
            slot.wait_for_cancellation(until)
        self._poller.close()
        self._transport.close()
        if self._write_log is not None:
            self._write_log.close()

    def _choose_start_ns(self, planned_ns: int) -> int:
        """Return the time from which the warm-up counts, once the planned start (0 for none) has passed."""
        del planned_ns
        return time.monotonic_ns()

    def _use_recorder(self, recorder: RequestRecorder) -> None:
        self._recorder, self._live_stats = recorder, LiveStatsWriter(self._spec.live_file, recorder)
        if self._spec.policy == "latency-weighted":
            recorder.pack_into = add_latency_tracking(recorder.pack_into, self._pools)

    def _set_measured_part(self, from_ns: int, to_ns: int | None = None) -> None:
        self._warmup_end_ns, self._to = from_ns, to_ns or from_ns + int(self._spec.duration_s * 1e9)
        self._recorder.window = (from_ns - self._spec.epoch_ns, self._to - self._spec.epoch_ns)

    def _wait_for_first_responses(self, shared: AgreedTime) -> None:
        """Run the load until every user of every shard has had a response, and postpone the measured part if needed."""
        earliest_ns, latest_ns = self._warmup_end_ns, self._start_ns + int(self._spec.max_warmup_s * 1e9)
        all_started_ns = max(self._timers, default=self._start_ns) + 1
        self._set_measured_part(latest_ns)
        self._loop(until=min(all_started_ns, latest_ns - NOTICE_NS))
        self._run_while(lambda: self._has_requests_older_than(all_started_ns), latest_ns - NOTICE_NS)
        shared.propose(max(earliest_ns, min(time.monotonic_ns() + NOTICE_NS, latest_ns)))
        self._run_while(lambda: shared.agreed_ns is None, latest_ns)
        self._set_measured_part(shared.agreed_ns or latest_ns)

    def _run_while(self, condition: Callable[[], bool], until: int) -> None:
        """Run the load while `condition` holds. Check it often at first, because most such waits are brief."""
        step_ns = _FIRST_POLL_NS
        while not self._stopped and (now := time.monotonic_ns()) < until and condition():
            self._loop(until=min(now + step_ns, until))
            step_ns = min(2 * step_ns, 2 * _TICK_NS)  # long enough to include a tick

    def _has_requests_older_than(self, time_ns: int) -> bool:
        return any(
            (pool.waiting and pool.waiting[0] < time_ns)
            or any(slot.state == BUSY and slot.start_ns < time_ns for slot in pool.slots)
            for pool in self._pools
        )

    def _run_warmup(self, until: int) -> None:
        self._loop(until=until)

    def _end_arrivals(self) -> None:
        self._timers, self._next_arrival_ns, self._is_draining = [], 0, True

    def _start_arrivals(self) -> None:
        if isinstance(self._spec.arrivals, ClosedLoop):
            self._add_users_up_to(round(self._schedule.value_at(0.0)), self._start_ns)
        else:
            self._schedule_next_arrival()

    def _count_timeouts(self) -> int:
        return sum(self._sqlstates[state] for state in CLIENT_TIMEOUT_SQLSTATES)

    def _discard_requests_in_progress(self) -> None:
        """Discard the outstanding requests of a stopped load that are merely slow, and keep those that hang.

        A slow request has neither failed nor finished, so it gets no record. In the write log its outcome is unknown.

        A closed loop with more users than connections always has a queue, so time in that queue counts as a hang only
        if none of the node's connections makes progress. In an open loop, a long wait in the queue is a backlog.
        """
        now, is_open_loop = time.monotonic_ns(), isinstance(self._spec.arrivals, OpenLoop)
        usual_ns = self._recorder.estimate_usual_service_times_ns()
        longest_usual_ns = max(usual_ns.values(), default=0)

        def hangs(since_ns: int, service_ns: int) -> bool:
            return now - since_ns >= max(_STOP_GRACE_NS, _HANG_FACTOR * service_ns)

        def is_backlogged(start_ns: int) -> bool:
            return is_open_loop and hangs(start_ns, longest_usual_ns)

        for pool in self._pools:
            busy = [slot for slot in pool.slots if slot.state == BUSY]
            progressing = [slot for slot in busy if not hangs(slot.sent_ns, usual_ns.get(slot.script, 0))]
            for slot in progressing:
                if not is_backlogged(slot.start_ns):
                    self._cut_short += 1
                    if self._write_log is not None:
                        self._write_log.record_failure(slot, now, records.UNKNOWN, records.DEADLINE_EXCEEDED)
                    pool.close_connection(slot, self._by_fd)
            if progressing:
                backlog = list(filter(is_backlogged, pool.waiting))
                self._cut_short += len(pool.waiting) - len(backlog)
                pool.waiting.clear()
                pool.waiting.extend(backlog)

    def _time_out_remaining_requests(self) -> None:
        """Record every request that is still outstanding after the drain period as timed out, with its wait so far."""
        now = time.monotonic_ns()
        for pool in self._pools:
            if self._stopped and (pool.waiting or any(slot.state == BUSY for slot in pool.slots)):
                self._problems.setdefault(records.DEADLINE_EXCEEDED, f"{pool.name}: no response when the load stopped")
            for start in pool.waiting:
                self._record_failure(start, now - start, now, pool.index, records.DEADLINE_EXCEEDED)
            pool.waiting.clear()
            for slot in pool.slots:
                if slot.state == BUSY:
                    self._abandon_request(slot, records.DEADLINE_EXCEEDED, now)

    # -- event loop -------------------------------------------------------------------------------------------

    def _loop(self, until: int, drain: bool = False, stopped: bool = False) -> None:
        """Process events until the monotonic time `until`, or until the load is asked to stop.

        With `drain`, issue no new requests, and return as soon as all requests have completed. Pass `stopped` to keep
        running although the load has already been asked to stop.

        The usual event is a known response to a statement that bypassed libpq (see wire_protocol.py). Its handling
        is inlined, for speed. Sending wakes the server, which evicts the interpreter from the CPU caches, so
        the loop first reads all responses, and then writes the statements and HTTP requests that follow them.
        """
        clock, wait, find_slot, pools = time.monotonic_ns, self._poller.wait, self._by_fd.get, self._pools
        recorder, pick, requests, write_log = self._recorder, self._pick, self._parameters, self._write_log
        pack, buffer, size, limit = recorder.pack_into, recorder.buffer, recorder.record_size, recorder.limit
        read, write, epoch = os.read, os.write, self._spec.epoch_ns
        # A load is `plain` if it has a constant number of users and no think time. The loop then sends each user's next
        # request immediately, without calling _schedule_next_user_request.
        plain = not drain and isinstance(self._spec.arrivals, ClosedLoop) and not self._spec.arrivals.think_s
        plain = plain and not self._spec.arrivals.stages
        now = clock()
        tick = now + _TICK_NS
        while now < until and not (drain and not self._outstanding) and (stopped or not self._stopped):
            # These conditions avoid min() and max(), each of which costs as much as checking a response.
            due_ns = self._next_arrival_ns if 0 < self._next_arrival_ns < until else until
            if self._timers and self._timers[0] < due_ns:
                due_ns = self._timers[0]
            # An ordinary wait may overshoot by 1 ms, so wait precisely if a timer or an arrival is due soon.
            exact = due_ns < tick + WAIT_GRANULARITY_NS
            wait_ns = (due_ns if exact else tick) - now
            unsent: list[tuple[int, bytes]] = []
            for fd, mask in wait(wait_ns / 1e9 if wait_ns > 0 else 0, exact):
                slot = find_slot(fd)
                if slot is None:
                    continue
                rows: int | None = None
                if slot.is_bypassing_libpq:
                    # An EncodedRequest: [2] is the script, [3] the statement, [4] the message and [5] the key.
                    request = slot.parameters
                    statement, following = request[3], request[6]
                    try:
                        data = read(fd, statement.read_bytes)
                    except LEFT_TO_LIBPQ:
                        data = b""
                    except OSError as error:
                        self._drop_connection(slot, records.CONNECTION_LOST, str(error), clock())
                        continue
                    head, prefix, tail, suffix, known_rows = statement.known_responses.get(len(data), NO_KNOWN_RESPONSE)
                    if data[head] == prefix + request[5] and data[tail] == suffix:
                        if following is None:
                            rows, slot.earlier_rows = known_rows + slot.earlier_rows, 0
                        elif following[4] and not following[3].libpq_countdown:
                            slot.parameters = following
                            slot.earlier_rows += known_rows
                            unsent.append((fd, following[4]))
                            continue
                    if rows is None:
                        slot.unread = data
                if rows is not None:
                    now = clock()
                elif completed := self._handle_event(slot, mask):
                    rows, now = completed
                else:
                    continue
                pool = slot.pool
                pool.is_returning_errors = False
                if write_log is not None:
                    write_log.record_acknowledged(slot, now)
                start, at = slot.start_ns, recorder.offset
                pack(buffer, at, start - epoch, slot.sent_ns - start, now - start, rows, 0, slot.node, slot.script)
                recorder.offset = at = at + size
                if at == limit:
                    recorder.flush()
                if plain:
                    pool.finished_count = 1
                    target = pools[pick()]
                    pool.finished_count = 0
                    target.waiting.append(now)
                else:
                    target = pool
                    self._outstanding -= 1
                    self._schedule_next_user_request(now)
                if not pool.waiting:
                    slot.state, slot.is_bypassing_libpq = IDLE, False
                    pool.idle.append(slot)
                elif now > slot.expires_ns:
                    slot.is_bypassing_libpq = False
                    self._requeue_and_reconnect(slot, pool.waiting.popleft(), now)
                else:
                    slot.parameters = request = next(requests)
                    slot.start_ns, slot.sent_ns = pool.waiting.popleft(), now
                    if slot.is_bypassing_libpq:
                        slot.script, message = request[2], b"" if request[3].libpq_countdown else request[4]
                    else:
                        message = slot.encode_next_request(request)
                    if message:
                        if write_log is not None:
                            write_log.record_intent(slot, now)
                        unsent.append((fd, message))
                    else:
                        slot.is_bypassing_libpq = False
                        self._send_request(slot, slot.start_ns, now, request)
                if target.idle and target.waiting:
                    self._send_queued_requests(target, now)
            for fd, message in unsent:
                try:
                    written = write(fd, message)
                except OSError:
                    written = 0
                if written < len(message):
                    slot = self._by_fd[fd]
                    self._send_or_fail(slot, slot.handle_incomplete_send, (message, written), now)
            now = clock()
            if self._next_arrival_ns and now >= self._next_arrival_ns:
                self._issue_due_arrivals(now)
            while self._timers and self._timers[0] <= now:
                self._issue_request(heapq.heappop(self._timers), now)
            for pool in self._refusing_pools:
                self._fail_queued_requests(pool, now)
            if now >= tick:
                self._run_periodic_tasks(now, drain)
                tick = now + _TICK_NS

    def _handle_event(self, slot: ConnectionSlot, mask: int) -> tuple[int, int] | None:
        """Handle any event but a known response. If a request has succeeded, return its row count and end time."""
        if slot.state != BUSY:
            self._handle_connection_event(slot, time.monotonic_ns())
            return None
        try:
            if mask & OUT and not slot.flush():
                slot.pool.set_write_polling(slot, False)
            result = slot.consume()
            if result is None:
                busy, get = slot.busy, slot.get
                while not busy():
                    got = get()
                    if got is None:
                        break
                    # A query may return several results. Keep the first error, such as a failed commit.
                    if slot.result is None or slot.result.status <= _TUPLES_OK:
                        slot.result = got
                else:
                    return None
                result, slot.result = slot.result, None
        except CONNECTION_ERRORS as error:
            self._drop_broken_connection(slot, error, time.monotonic_ns())
            return None
        now = time.monotonic_ns()
        is_correct = result is not None and result.status <= _TUPLES_OK and self._check(result, slot.parameters)
        if (not is_correct or (slot.warning and self._write_log)) and self._handle_suspect_response(slot, result, now):
            return None
        return result.ntuples, now

    def _send_request(self, slot: ConnectionSlot, start: int, now: int, request: Any = None) -> None:
        slot.start_ns, slot.sent_ns, slot.state = start, now, BUSY
        if now > slot.expires_ns:
            self._requeue_and_reconnect(slot, start, now)
            return
        slot.parameters = parameters = request or next(self._parameters)
        if self._write_log is not None:
            self._write_log.record_intent(slot, now)
        self._send_or_fail(slot, slot.send, parameters, now)

    def _send_or_fail(self, slot: ConnectionSlot, send: Callable[[Any], int], data: Any, now: int) -> None:
        try:
            if send(data):
                slot.pool.set_write_polling(slot, True)
        except RequestNotSent:
            self._requeue_and_reconnect(slot, slot.start_ns, now)
        except CONNECTION_ERRORS as error:
            self._drop_broken_connection(slot, error, now)

    def _requeue_and_reconnect(self, slot: ConnectionSlot, start: int, now: int) -> None:
        """Reopen an expired or closed connection, and put its unsent request back at the front of the queue."""
        slot.pool.waiting.appendleft(start)
        slot.pool.reconnect(slot, now, self._by_fd)

    def _send_queued_requests(self, pool: NodeConnectionPool, now: int) -> None:
        while pool.idle and pool.waiting:
            self._send_request(pool.idle.pop(), pool.waiting.popleft(), now)

    # -- users and arrivals -----------------------------------------------------------------------------------

    def _issue_request(self, start: int, now: int) -> None:
        """Route and queue a request whose latency counts from `start`."""
        self._outstanding += 1
        pool = self._pools[self._pick()]
        pool.waiting.append(start)
        if pool.idle:
            self._send_queued_requests(pool, now)
        elif pool.opens_on_demand:
            self._open_for_queued_requests(pool, now)

    def _open_for_queued_requests(self, pool: NodeConnectionPool, now: int) -> None:
        """Start connecting now, because waiting for the next tick would add to the latency.

        After a lost connection, do wait. Otherwise the loop would spin on a proxy that closes every new connection.
        """
        if not self._has_lost_connection and pool.open_missing_connections(now, self._by_fd):
            self._fail_queued_requests(pool, now)

    def _schedule_next_user_request(self, now: int, pause_ns: int = 0) -> None:
        """Schedule a closed-loop user's next request. If the load is ramping down, remove the user instead."""
        arrivals = self._spec.arrivals
        if isinstance(arrivals, OpenLoop) or self._is_draining or self._stopped:
            return
        if self._users > self._get_scheduled_user_count(now):
            self._users -= 1
        else:
            heapq.heappush(self._timers, now + max(int(arrivals.think_s * 1e9), pause_ns))

    def _get_scheduled_user_count(self, now: int) -> int:
        return round(self._schedule.value_at((now - self._start_ns) / 1e9))

    def _add_users_up_to(self, user_count: int, now: int) -> None:
        assert isinstance(self._spec.arrivals, ClosedLoop)
        while self._users < user_count:
            delay_ns = int(self._spec.arrivals.compute_start_delay_s(self._users) * 1e9)
            self._users += 1
            if delay_ns:
                heapq.heappush(self._timers, now + delay_ns)
            else:
                self._issue_request(now, now)

    def _schedule_next_arrival(self) -> None:
        arrival_s = next(self._arrivals, None)
        self._next_arrival_ns = 0 if arrival_s is None else self._start_ns + int(arrival_s * 1e9)

    def _issue_due_arrivals(self, now: int) -> None:
        """Issue all open-loop arrivals that are due. Latency counts from the scheduled time, not from `now`."""
        assert isinstance(self._spec.arrivals, OpenLoop)
        max_in_flight = self._spec.arrivals.max_in_flight
        while self._next_arrival_ns and self._next_arrival_ns <= now:
            due = self._next_arrival_ns
            if due >= self._to or self._stopped:
                self._next_arrival_ns = 0
                return
            self._late_ns = max(self._late_ns, now - due)
            if self._outstanding < max_in_flight:
                self._issue_request(due, now)
            else:
                pool = self._pools[self._pick()]
                self._outstanding += 1
                self._record_failure(due, now - due, now, pool.index, records.SQLSTATE_DROPPED)
            self._schedule_next_arrival()

    # -- failure handling -------------------------------------------------------------------------------------

    def _handle_connection_event(self, slot: ConnectionSlot, now: int) -> None:
        """Handle an event on a connection without a request: it is still opening, or the server has closed it."""
        pool = slot.pool
        ready = pool.handle_event(slot, self._by_fd)
        if ready:
            self._send_queued_requests(pool, now)
            if pool.opens_on_demand:
                self._open_for_queued_requests(pool, now)
        elif ready is False:
            self._fail_queued_requests(pool, now)

    def _fail_queued_requests(self, pool: NodeConnectionPool, now: int) -> None:
        """Fail the queued requests of a node that has no open connection and cannot be reached."""
        if pool.open_count:
            return
        if records.CANNOT_CONNECT not in self._problems:
            self._problems[records.CANNOT_CONNECT] = f"{pool.name}: {pool.connect_error}"
        for start in [pool.waiting.popleft() for _ in range(len(pool.waiting))]:
            self._record_failure(start, now - start, now, pool.index, records.CANNOT_CONNECT)

    def _compute_refusal_backoff_ns(self) -> int:
        """Return how long a user pauses, in ns, after its request failed because the node refuses connections.

        Such requests fail instantly, so without a pause the loop would spin. The pause is 1 ms times the number of
        users, clamped to `_REFUSAL_BACKOFF_NS`.

        A pause would also lower the load on the nodes that are still healthy. To avoid that, each request that reaches
        a node lets a few refused requests skip the pause. Users thus pause only while hardly any request gets through.
        """
        sent = self._recorder.record_count - self._sqlstates[records.CANNOT_CONNECT]
        new_exemptions, self._last_sent_count = 2 * len(self._pools) * (sent - self._last_sent_count), sent
        self._backoff_exemptions = min(self._backoff_exemptions + new_exemptions, _MAX_REFUSALS_WITHOUT_BACKOFF)
        if self._backoff_exemptions:
            self._backoff_exemptions -= 1
            return 0
        shortest, longest = _REFUSAL_BACKOFF_NS
        return min(max(self._users * 1_000_000, shortest), longest)

    def _handle_suspect_response(self, slot: ConnectionSlot, result: Any, now: int) -> bool:
        """Examine a response that may be an error or a wrong result. If so, record the failure and return True."""
        failure = slot.classify_failure(result, now)
        if failure is None:
            return False
        sqlstate, text, rows, outcome, lost, live_text = failure
        if live_text and sqlstate not in self._live_texts:
            self._live_texts[sqlstate] = f"{self._names[slot.node]}: {live_text}"
        if lost:
            self._drop_connection(slot, sqlstate, text, now)
            return True
        self._problems.setdefault(sqlstate, f"{self._names[slot.node]}: {text}")
        slot.state = IDLE
        slot.pool.idle.append(slot)
        slot.pool.is_returning_errors = True
        self._fail_request(slot, now, sqlstate, rows, outcome)
        self._send_queued_requests(slot.pool, now)
        return True

    def _drop_broken_connection(self, slot: ConnectionSlot, error: Exception, now: int) -> None:
        if isinstance(error, _RESET_ERRORS):
            self._resets += 1
        self._drop_connection(slot, records.CONNECTION_LOST, str(error), now)

    def _drop_connection(self, slot: ConnectionSlot, sqlstate: str, text: str, now: int) -> None:
        """Close a broken or abandoned connection and fail its request. The outcome of a write is unknown."""
        self._problems.setdefault(sqlstate, f"{self._names[slot.node]}: {text.strip()}")
        slot.pool.close_connection(slot, self._by_fd)
        self._has_lost_connection = True
        may_have_committed = self._spec.workload.writes and not slot.is_reading_only
        self._fail_request(slot, now, sqlstate, 0, records.UNKNOWN if may_have_committed else records.FAIL)

    def _abandon_request(self, slot: ConnectionSlot, sqlstate: str, now: int) -> None:
        self._drop_connection(slot, sqlstate, records.CLIENT_ERROR_MESSAGES[sqlstate], now)

    def _fail_request(self, slot: ConnectionSlot, now: int, sqlstate: str, rows: int, outcome: int) -> None:
        if self._write_log is not None:
            self._write_log.record_failure(slot, now, outcome, sqlstate)
        wait_ns = slot.sent_ns - slot.start_ns
        self._record_failure(slot.start_ns, wait_ns, now, slot.node, sqlstate, rows, outcome, slot.script)

    def _record_failure(self, start: int, wait: int, now: int, node: int, sqlstate: str, *details: int) -> None:
        """Record a failed request. `details` is (row count, outcome, script number), or empty for an unsent request."""
        rows, outcome, script = details or (0, records.FAIL, 0)
        self._sqlstates[sqlstate] += 1
        if sqlstate == records.DEADLINE_EXCEEDED:
            self._problems.setdefault(sqlstate, f"{self._names[node]}: {records.CLIENT_ERROR_MESSAGES[sqlstate]}")
        self._recorder.add(start - self._spec.epoch_ns, wait, now - start, rows, sqlstate, node, outcome, script)
        self._outstanding -= 1
        is_refused = sqlstate == records.CANNOT_CONNECT and self._spec.fails_fast_if_node_down
        self._schedule_next_user_request(now, self._compute_refusal_backoff_ns() if is_refused else 0)

    def _apply_route_change(self, serving: Container[int], now: int) -> None:
        """Take the nodes not in `serving` out of use: reroute their queued requests and abandon writes in flight."""
        for pool in [pool for pool in self._pools if pool.index not in serving]:
            while pool.waiting:
                self._pools[self._pick()].waiting.append(pool.waiting.popleft())
            for slot in pool.slots if self._spec.workload.writes else ():
                if slot.state == BUSY:
                    self._abandon_request(slot, records.ROUTED_AWAY, now)
        for pool in self._pools:
            self._send_queued_requests(pool, now)

    def _run_periodic_tasks(self, now: int, drain: bool) -> None:
        """Do the periodic work of the loop.

        Every 10 ms, reload the route file, reopen connections and adjust the number of users. Every 100 ms, check long
        request timeouts, connect timeouts and the stop request. These checks run less often because scanning a thousand
        connections costs as much as ten requests.
        """
        is_slow_tick = now >= self._next_slow_tick_ns
        if self._route is not None and self._route.reload():
            self._apply_route_change(self._route.serving, now)
        for pool in self._pools:
            oldest = now - self._timeout_ns
            for slot in pool.slots if is_slow_tick or self._timeout_ns < _LONG_TIMEOUT_NS else ():
                if slot.state == BUSY and slot.start_ns < oldest:
                    self._abandon_request(slot, records.DEADLINE_EXCEEDED, now)
            while pool.waiting and pool.waiting[0] < oldest:
                start = pool.waiting.popleft()
                self._record_failure(start, now - start, now, pool.index, records.DEADLINE_EXCEEDED)
            connect_timed_out = is_slow_tick and pool.expire_connect_attempts(now, self._by_fd)
            connect_failed = pool.open_due_connections(now, self._by_fd)
            if connect_timed_out or connect_failed:
                self._fail_queued_requests(pool, now)
        self._refusing_pools = [pool for pool in self._pools if pool.is_node_unreachable]
        self._has_lost_connection = False
        if isinstance(self._spec.arrivals, ClosedLoop) and not drain and self._spec.arrivals.stages:
            self._add_users_up_to(self._get_scheduled_user_count(now), now)
        if is_slow_tick:
            self._next_slow_tick_ns = now + 100_000_000
            self._suspensions.check()
            self._live_stats.write_if_due(now)
            rejected_ns = getattr(self._transport, "rejected_writes_ns", [])
            report_acknowledged_writes(self._spec, self._recorder, self._reported_records, rejected_ns)
            self._reported_records = self._recorder.record_count
            self._stopped |= self._should_stop()
