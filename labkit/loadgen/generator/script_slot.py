"""A connection that runs one script at a time, and that is one request.

To the engine a script is a request whose answer takes several turns: until its last statement has been answered the
connection is busy. The engine's loop has one way for both.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from psycopg import OperationalError, pq

from labkit.loadgen.generator import records
from labkit.loadgen.generator.connections import Refusal
from labkit.loadgen.generator.polling import IN, OUT, Poller
from labkit.loadgen.generator.postgres import Hosts, PostgresSlot
from labkit.loadgen.generator.script_steps import Ask, ScriptSteps
from labkit.loadgen.workloads.script.commands import Statement
from labkit.loadgen.workloads.script.evaluation import Variables
from labkit.loadgen.workloads.script.values import ScriptError
from labkit.loadgen.workloads.script.workload import Scripted

_SYNC: Final = int(pq.ExecStatus.PIPELINE_SYNC)
RIGHT: Final = int(pq.ExecStatus.TUPLES_OK)
_ELSE: Final = int(pq.ExecStatus.FATAL_ERROR)
# What the engine asks of a connection with every answer: calls that cost next to nothing.
_BUSY: Final = itertools.repeat(1).__next__
_DONE: Final = itertools.repeat(0).__next__
_NOTHING_MORE: Final = itertools.repeat(None).__next__
_ROLLBACK: Final = Ask(Statement("ROLLBACK", (), 0), b"", 0, in_pipeline=False)
_NO_TRANSACTION: Final = int(pq.TransactionStatus.IDLE)

First = tuple[bytes | None, bytes, *tuple[int, ...]]
"""What a new connection runs; with a name, what it prepares, and the types of the parameters."""


class Alarms:
    """A poller that also wakes the connections whose scripts sleep, as if their sockets had news."""

    def __init__(self, inner: Poller) -> None:
        self.register, self.modify, self.unregister = inner.register, inner.modify, inner.unregister
        self.close, self._wait = inner.close, inner.wait
        self._due: list[tuple[int, int, ScriptSlot]] = []
        self._order = itertools.count()

    def set(self, slot: ScriptSlot) -> None:
        heapq.heappush(self._due, (slot.wakes_ns, next(self._order), slot))

    def wait(self, timeout_s: float, exact: bool = False) -> list[tuple[int, int]]:
        due = self._due
        if not due:
            return self._wait(timeout_s, exact)
        alarm_s = max(0.0, (due[0][0] - time.monotonic_ns()) / 1e9)
        found = self._wait(min(timeout_s, alarm_s), exact or alarm_s < timeout_s)
        now = time.monotonic_ns()
        while due and due[0][0] <= now:
            wakes_ns, _, slot = heapq.heappop(due)
            if slot.wakes_ns == wakes_ns:  # else its connection was given up meanwhile
                found.append((slot.fd, IN))
        return found


class _Answer:
    """What the engine is given when a script has ended: its rows in all, and whether all went well."""

    __slots__ = ("ntuples", "status")

    def __init__(self) -> None:
        self.ntuples = self.status = 0


class ScriptSlot(PostgresSlot):
    """A connection that runs scripts. Its variables are its own, and keep their values from one script to the next."""

    __slots__ = (
        "_answer",
        "_at",
        "_course",
        "_got",
        "_open",
        "_refused",
        "_statements",
        "_syncs",
        "_unprepared",
        "alarms",
        "asked",
        "next_course",
        "queued",
        "send_prepared",
        "send_unprepared",
        "variables",
        "wakes_ns",
    )

    def __init__(
        self,
        hosts: Hosts,
        workload: Scripted,
        statements: Sequence[First],
        variables: Variables,
    ) -> None:
        super().__init__(hosts, workload)
        self.alarms: Alarms
        self._statements, self.variables = statements, variables
        self._unprepared: list[First] = []
        self._answer = _Answer()
        self._course: ScriptSteps
        self.next_course: Callable[[], ScriptSteps]
        self._open: pq.abc.PGconn

    def _connect(self, conninfo: str) -> None:
        self._at = self._syncs = self.wakes_ns = 0
        self.asked: Ask | None = None
        self.queued: deque[Ask] = deque()
        self._got: pq.abc.PGresult | None = None
        self._refused: Refusal | None = None
        self._unprepared = list(self._statements)
        super()._connect(conninfo)

    def _prepare_more(self) -> int:
        assert self._pgconn is not None
        if not self._unprepared:
            return 0
        name, sql, *types = self._unprepared.pop(0)
        if name is None:
            self._pgconn.send_query(sql)
        else:
            self._pgconn.send_prepare(name, sql, types)
        return IN | OUT if self.flush() else IN

    def _opened(self) -> int:
        assert self._pgconn is not None
        self._open, self.send_prepared = self._pgconn, self._pgconn.send_query_prepared
        self.send_unprepared = self._pgconn.send_query_params
        return super()._opened()

    def _take_requests(self, pgconn: pq.abc.PGconn) -> None:
        del pgconn
        self.send, self.consume, self.get = self._run, self._news, _NOTHING_MORE

    def lives(self) -> bool:
        with contextlib.suppress(OperationalError):
            self._open.consume_input()
            return not self._open.is_busy() and self._usable
        return False

    # -- what the engine calls --------------------------------------------------------------------------------

    def _run(self, _request: tuple[()]) -> int:
        self._course = course = self.next_course()
        self.script = course.number + 1
        self._at = self._answer.ntuples = self._answer.status = 0
        self._refused = None
        self.busy = _BUSY
        self._go_on()
        if self.result is not None:
            self.sleep(0)  # nothing was sent, so no answer will bring the engine back
        return 0

    def _news(self) -> None:
        """Read what has come, and go on with the script."""
        pgconn = self._open
        pgconn.consume_input()
        if self.wakes_ns and not self._awake():
            return  # it was a notice
        while (asked := self.asked) is not None and not pgconn.is_busy():
            if (got := pgconn.get_result()) is not None:
                self._got = got
            elif self._got is None:
                raise OperationalError("the server closed the connection")
            else:
                got, self._got, self.asked = self._got, None, None
                if got.status <= RIGHT and asked.is_plain:
                    self._answer.ntuples += got.ntuples
                    self._go_on()
                    if self.asked is not None:
                        return  # what has just been sent has no answer yet
                elif (refused := self._judged(got, asked)) is not None:
                    self._refuse(refused)
                else:
                    self._go_on()
        if self._syncs:
            self._news_of_pipeline()

    def _awake(self) -> bool:
        """Go on where the script slept, if it is time."""
        if time.monotonic_ns() < self.wakes_ns:
            return False
        self.wakes_ns = 0
        if self.result is None:
            self._go_on()
        return True

    def _news_of_pipeline(self) -> None:
        pgconn = self._open
        while self._syncs and not pgconn.is_busy():
            got = pgconn.get_result()
            if got is None:
                if self._got is None:
                    return  # between two answers
                got, self._got = self._got, None
                refused = self._judged(got, self.queued.popleft())
                self._refused = self._refused or refused  # what follows the first error was not done
            elif got.status != _SYNC:
                self._got = got
            else:
                self._syncs -= 1
        if not self._syncs:
            pgconn.exit_pipeline_mode()
            if self._refused is not None:
                self._refuse(self._refused)
            else:
                self._go_on()

    def refusal(self, result: Any, now: int) -> Refusal | None:
        del result, now
        return self._refused

    def unsent(self) -> None:
        """The socket did not take all: be told when it takes more."""
        self.pool.watch_writes(self, True)

    # -- what a step calls ------------------------------------------------------------------------------------

    def sleep(self, seconds: float) -> None:
        self.wakes_ns = time.monotonic_ns() + int(seconds * 1e9)
        self.alarms.set(self)

    def pipeline(self, does: str) -> bool:
        if does == "start":
            self._open.enter_pipeline_mode()
            return False
        self._open.pipeline_sync()
        self._syncs += 1
        return does == "end"

    def end(self) -> None:
        if self._open.transaction_status != _NO_TRANSACTION:
            self._refuse(Refusal(records.SCRIPT, f"{self._course.name} ends within a transaction; end it with END"))
        else:
            self._finish()

    # -- the course of a script -------------------------------------------------------------------------------

    def _go_on(self) -> None:
        """Take steps up to the next that has to wait."""
        steps, at = self._course.steps, self._at
        try:
            while (after := steps[at].take(self)) >= 0:
                at = after
        except ScriptError as error:
            self._refuse(Refusal(records.SCRIPT, f"{self._course.place(at)}: {error}"))
        else:
            self._at = ~after
        if self.flush():
            self.unsent()

    def _judged(self, got: pq.abc.PGresult, asked: Ask) -> Refusal | None:
        """What is wrong with an answer, if anything is."""
        if got.status > RIGHT:
            return self._explained(got, asked)
        self._answer.ntuples += got.ntuples
        if problem := asked.problem(got, self.variables):
            return Refusal(records.WRONG_ANSWER, f"{asked.where}: {problem}")
        return None

    def _explained(self, got: pq.abc.PGresult | None, asked: Ask) -> Refusal | None:
        refusal = super().refusal(got, 0)
        return refusal and refusal._replace(text=f"{asked.where}: {refusal.text}")

    def _refuse(self, why: Refusal) -> None:
        """End the script as failed, and its transaction with it."""
        self._refused = why
        if self._open.pipeline_status:
            self._open.pipeline_sync()
            self._syncs += 1
        elif not why.lost and self._open.transaction_status != _NO_TRANSACTION:
            self._open.send_query(b"ROLLBACK")
            self.asked, self._at = _ROLLBACK, len(self._course.steps) - 1
        else:
            self._finish()

    def _finish(self) -> None:
        if self._refused is not None:
            self._answer.status = _ELSE
        self.result, self.busy = self._answer, _DONE
