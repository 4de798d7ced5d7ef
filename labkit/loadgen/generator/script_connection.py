"""A connection that runs pgbench-style scripts, one script per request.

`LoadEngine` treats a script as one request that takes several round trips. The connection stays busy until the last
statement completes, so the same event loop serves both scripts and single statements.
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
from labkit.loadgen.generator.connections import RequestFailure
from labkit.loadgen.generator.postgres import HostSelector, PostgresConnection
from labkit.loadgen.generator.script_steps import CompiledScript, StatementStep
from labkit.loadgen.generator.socket_polling import IN, OUT, Poller
from labkit.loadgen.workloads.script.evaluation import Variables
from labkit.loadgen.workloads.script.steps import Statement
from labkit.loadgen.workloads.script.values import ScriptError
from labkit.loadgen.workloads.script.workload import ScriptWorkload

_SYNC: Final = int(pq.ExecStatus.PIPELINE_SYNC)
TUPLES_OK: Final = int(pq.ExecStatus.TUPLES_OK)
_FATAL_ERROR: Final = int(pq.ExecStatus.FATAL_ERROR)
# Stand-ins for libpq's `busy` and `get` that return a constant. LoadEngine calls them for every response, and these
# C-level callables are cheaper than Python functions.
_BUSY: Final = itertools.repeat(1).__next__
_DONE: Final = itertools.repeat(0).__next__
_NO_MORE_RESULTS: Final = itertools.repeat(None).__next__
_ROLLBACK: Final = StatementStep(Statement("ROLLBACK", (), 0), b"", 0, in_pipeline=False)
_NO_TRANSACTION: Final = int(pq.TransactionStatus.IDLE)

SetupStatement = tuple[bytes | None, bytes, *tuple[int, ...]]
"""A statement for each new connection: (name, SQL, *parameter types).

The statement is executed if the name is None, and otherwise prepared under that name.
"""


class SleepAwarePoller:
    """A poller that also reports a connection as readable when its script's sleep is over."""

    def __init__(self, inner: Poller) -> None:
        self.register, self.modify, self.unregister = inner.register, inner.modify, inner.unregister
        self.close, self._wait = inner.close, inner.wait
        self._wakeups: list[tuple[int, int, ScriptConnection]] = []
        self._order = itertools.count()

    def schedule_wakeup(self, slot: ScriptConnection) -> None:
        heapq.heappush(self._wakeups, (slot.wakes_ns, next(self._order), slot))

    def wait(self, timeout_s: float, exact: bool = False) -> list[tuple[int, int]]:
        wakeups = self._wakeups
        if not wakeups:
            return self._wait(timeout_s, exact)
        next_wakeup_s = max(0.0, (wakeups[0][0] - time.monotonic_ns()) / 1e9)
        events = self._wait(min(timeout_s, next_wakeup_s), exact or next_wakeup_s < timeout_s)
        now = time.monotonic_ns()
        while wakeups and wakeups[0][0] <= now:
            wakes_ns, _, slot = heapq.heappop(wakeups)
            if slot.wakes_ns == wakes_ns:  # Ignore the timer if the connection was abandoned during the sleep.
                events.append((slot.fd, IN))
        return events


class _ScriptResult:
    """The result that a finished script returns to `LoadEngine`: the total row count and a status."""

    __slots__ = ("ntuples", "status")

    def __init__(self) -> None:
        self.ntuples = self.status = 0


class ScriptConnection(PostgresConnection):
    """A connection that runs scripts. It has its own variables, which keep their values between scripts."""

    __slots__ = (
        "_compiled",
        "_failure",
        "_last_result",
        "_pending_syncs",
        "_ready_pgconn",
        "_remaining_setup",
        "_script_result",
        "_setup_statements",
        "_step_index",
        "next_script",
        "pending",
        "queued",
        "send_prepared",
        "send_unprepared",
        "sleep_poller",
        "variables",
        "wakes_ns",
    )

    def __init__(
        self,
        hosts: HostSelector,
        workload: ScriptWorkload,
        statements: Sequence[SetupStatement],
        variables: Variables,
    ) -> None:
        super().__init__(hosts, workload)
        self.sleep_poller: SleepAwarePoller
        self._setup_statements, self.variables = statements, variables
        self._remaining_setup: list[SetupStatement] = []
        self._script_result = _ScriptResult()
        self._compiled: CompiledScript
        self.next_script: Callable[[], CompiledScript]
        self._ready_pgconn: pq.abc.PGconn

    def _connect(self, conninfo: str) -> None:
        self._step_index = self._pending_syncs = self.wakes_ns = 0
        self.pending: StatementStep | None = None
        self.queued: deque[StatementStep] = deque()
        self._last_result: pq.abc.PGresult | None = None
        self._failure: RequestFailure | None = None
        self._remaining_setup = list(self._setup_statements)
        super()._connect(conninfo)

    def _send_next_setup_statement(self) -> int:
        assert self._pgconn is not None
        if not self._remaining_setup:
            return 0
        name, sql, *types = self._remaining_setup.pop(0)
        if name is None:
            self._pgconn.send_query(sql)
        else:
            self._pgconn.send_prepare(name, sql, types)
        return IN | OUT if self.flush() else IN

    def _on_ready(self) -> int:
        assert self._pgconn is not None
        self._ready_pgconn, self.send_prepared = self._pgconn, self._pgconn.send_query_prepared
        self.send_unprepared = self._pgconn.send_query_params
        return super()._on_ready()

    def _bind_request_calls(self, pgconn: pq.abc.PGconn) -> None:
        del pgconn
        self.send, self.consume, self.get = self._start_script, self._consume_results, _NO_MORE_RESULTS

    def is_alive(self) -> bool:
        with contextlib.suppress(OperationalError):
            self._ready_pgconn.consume_input()
            return not self._ready_pgconn.is_busy() and self._is_usable
        return False

    # -- methods that LoadEngine calls ------------------------------------------------------------------------

    def _start_script(self, _request: tuple[()]) -> int:
        self._compiled = compiled = self.next_script()
        self.script = compiled.number + 1
        self._step_index = self._script_result.ntuples = self._script_result.status = 0
        self._failure = None
        self.busy = _BUSY
        self._run_steps()
        if self.result is not None:
            self.sleep(0)  # The script ended without sending anything, so no response will wake the event loop.
        return 0

    def _consume_results(self) -> None:
        """Read the available results, and continue the script."""
        pgconn = self._ready_pgconn
        pgconn.consume_input()
        if self.wakes_ns and not self._resume_if_due():
            return  # The script is still sleeping, and the input was only a notice.
        while (step := self.pending) is not None and not pgconn.is_busy():
            if (result := pgconn.get_result()) is not None:
                self._last_result = result
            elif self._last_result is None:
                raise OperationalError("the server closed the connection")
            else:
                result, self._last_result, self.pending = self._last_result, None, None
                if result.status <= TUPLES_OK and step.needs_no_check:
                    self._script_result.ntuples += result.ntuples
                    self._run_steps()
                    if self.pending is not None:
                        return  # the statement just sent cannot have a result yet
                elif (failure := self._check_result(result, step)) is not None:
                    self._fail_script(failure)
                else:
                    self._run_steps()
        if self._pending_syncs:
            self._consume_pipeline()

    def _resume_if_due(self) -> bool:
        """Resume a sleeping script. Return False if its sleep is not over yet."""
        if time.monotonic_ns() < self.wakes_ns:
            return False
        self.wakes_ns = 0
        if self.result is None:
            self._run_steps()
        return True

    def _consume_pipeline(self) -> None:
        pgconn = self._ready_pgconn
        while self._pending_syncs and not pgconn.is_busy():
            result = pgconn.get_result()
            if result is None:
                if self._last_result is None:
                    return  # The next result has not arrived yet.
                result, self._last_result = self._last_result, None
                failure = self._check_result(result, self.queued.popleft())
                self._failure = self._failure or failure  # keep the first error: the server skips later statements
            elif result.status != _SYNC:
                self._last_result = result
            else:
                self._pending_syncs -= 1
        if not self._pending_syncs:
            pgconn.exit_pipeline_mode()
            if self._failure is not None:
                self._fail_script(self._failure)
            else:
                self._run_steps()

    def classify_failure(self, result: Any, now: int) -> RequestFailure | None:
        del result, now
        return self._failure

    def on_partial_send(self) -> None:
        """Ask the poller to report when the socket can take the rest of a partly sent statement."""
        self.pool.set_write_polling(self, True)

    # -- methods that script steps call -----------------------------------------------------------------------

    def sleep(self, seconds: float) -> None:
        self.wakes_ns = time.monotonic_ns() + int(seconds * 1e9)
        self.sleep_poller.schedule_wakeup(self)

    def run_pipeline_command(self, action: str) -> bool:
        if action == "start":
            self._ready_pgconn.enter_pipeline_mode()
            return False
        self._ready_pgconn.pipeline_sync()
        self._pending_syncs += 1
        return action == "end"

    def end_script(self) -> None:
        if self._ready_pgconn.transaction_status != _NO_TRANSACTION:
            problem = f"{self._compiled.name} ends within a transaction; end it with END"
            self._fail_script(RequestFailure(records.SCRIPT_ERROR, problem))
        else:
            self._finish_script()

    # -- script execution -------------------------------------------------------------------------------------

    def _run_steps(self) -> None:
        """Execute steps until one has to wait."""
        steps, index = self._compiled.steps, self._step_index
        try:
            while (next_index := steps[index].execute(self)) >= 0:
                index = next_index
        except ScriptError as error:
            self._fail_script(RequestFailure(records.SCRIPT_ERROR, f"{self._compiled.format_location(index)}: {error}"))
        else:
            self._step_index = ~next_index
        if self.flush():
            self.on_partial_send()

    def _check_result(self, result: pq.abc.PGresult, step: StatementStep) -> RequestFailure | None:
        """Check a statement's result. Return the failure, or None if the result is correct."""
        if result.status > TUPLES_OK:
            return self._describe_error(result, step)
        self._script_result.ntuples += result.ntuples
        if problem := step.check_result(result, self.variables):
            return RequestFailure(records.SQLSTATE_WRONG_RESPONSE, f"{step.where}: {problem}")
        return None

    def _describe_error(self, result: pq.abc.PGresult | None, step: StatementStep) -> RequestFailure | None:
        failure = super().classify_failure(result, 0)
        return failure and failure._replace(text=f"{step.where}: {failure.text}")

    def _fail_script(self, failure: RequestFailure) -> None:
        """Fail the script, and roll back its open transaction."""
        self._failure = failure
        if self._ready_pgconn.pipeline_status:
            self._ready_pgconn.pipeline_sync()
            self._pending_syncs += 1
        elif not failure.connection_lost and self._ready_pgconn.transaction_status != _NO_TRANSACTION:
            self._ready_pgconn.send_query(b"ROLLBACK")
            self.pending, self._step_index = _ROLLBACK, len(self._compiled.steps) - 1
        else:
            self._finish_script()

    def _finish_script(self) -> None:
        if self._failure is not None:
            self._script_result.status = _FATAL_ERROR
        self.result, self.busy = self._script_result, _DONE
