"""A connection that runs pgbench-style scripts, one script per request.

`LoadEngine` treats a script as one request that takes several round trips. The connection stays busy until the last
statement completes, so the same event loop serves both scripts and single statements.
"""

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
from labkit.loadgen.generator.script_steps import CompiledScript, Result, StatementStep, Values
from labkit.loadgen.generator.socket_polling import IN, OUT, Poller
from labkit.loadgen.generator.wire_protocol import EncodedRequest, SimpleResponseParser
from labkit.loadgen.workloads.script.evaluation import Variables
from labkit.loadgen.workloads.script.steps import Statement
from labkit.loadgen.workloads.script.values import ScriptError
from labkit.loadgen.workloads.script.workload import ScriptWorkload

_SYNC: Final = int(pq.ExecStatus.PIPELINE_SYNC)
TUPLES_OK: Final = int(pq.ExecStatus.TUPLES_OK)
_FATAL_ERROR: Final = int(pq.ExecStatus.FATAL_ERROR)
# A stand-in for libpq's `get`. LoadEngine calls it for every script, and it is cheaper than a Python function.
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
    """The result that a finished script returns to `LoadEngine`: the total row count, a status and any failure."""

    __slots__ = ("failure", "ntuples", "status")

    def __init__(self) -> None:
        self.ntuples = self.status = 0
        self.failure: RequestFailure | None = None


class ScriptConnection(PostgresConnection):
    """A connection that runs scripts. It has its own variables, which keep their values between scripts."""

    __slots__ = (
        "_compiled",
        "_failure",
        "_in_transaction",
        "_last_result",
        "_pending_syncs",
        "_read_input",
        "_ready_pgconn",
        "_remaining_setup",
        "_script_result",
        "_setup_statements",
        "_step_index",
        "next_script",
        "pending",
        "queued",
        "scripts",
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
        self._pre_encoded = True
        self.sleep_poller: SleepAwarePoller
        self._setup_statements, self.variables = statements, variables
        self._remaining_setup: list[SetupStatement] = []
        self._script_result = _ScriptResult()
        self._compiled: CompiledScript
        self.next_script: Callable[[], CompiledScript]
        self.scripts: Sequence[CompiledScript]
        self._ready_pgconn: pq.abc.PGconn

    def _connect(self, conninfo: str) -> None:
        self._step_index = self._pending_syncs = self.wakes_ns = self.earlier_rows = 0
        self._in_transaction = False  # libpq's own transaction status misses the statements that bypass it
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

    def _bind_request_calls(self, pgconn: pq.abc.PGconn) -> None:
        self._ready_pgconn = pgconn
        self._read_input: Callable[[], SimpleResponseParser | None] = self.consume
        self.send, self.consume = self._start_script, self._consume_results
        self.busy, self.get = self._is_running_script, _NO_MORE_RESULTS

    def is_alive(self) -> bool:
        with contextlib.suppress(OperationalError):
            self._ready_pgconn.consume_input()
            return not self._ready_pgconn.is_busy() and self._is_usable
        return False

    def _on_notice(self, notice: pq.abc.PGresult) -> None:
        """Ignore all warnings but that of a cancelled wait for synchronous replication: a script may raise its own."""
        # That warning has no SQLSTATE of its own, and its text depends on lc_messages.
        is_from_commit = notice.error_field(pq.DiagnosticField.SOURCE_FUNCTION) == b"SyncRepWaitForLSN"
        if is_from_commit or notice.error_field(pq.DiagnosticField.SEVERITY_NONLOCALIZED) != b"WARNING":
            super()._on_notice(notice)

    # -- methods that LoadEngine calls ------------------------------------------------------------------------

    def _start_script(self, _request: Any) -> int:
        self._compiled = compiled = self.next_script()
        self.script, self._step_index = compiled.number + 1, 0
        self._run_steps()
        if self.result is not None:
            self.sleep(0)  # The script ended without sending anything, so no response will wake the event loop.
        return 0

    def _is_running_script(self) -> bool:
        return self.result is None

    def _consume_results(self) -> None:
        """Read the available results, and continue the script."""
        if (response := self._read_input()) is not None:
            self._in_transaction = response.in_transaction
            self._continue_after(response)
            return
        if self.wakes_ns and not self._resume_if_due():
            return  # The script is still sleeping, and the input was only a notice.
        pgconn = self._ready_pgconn
        while self.pending is not None and not self.is_bypassing_libpq and not pgconn.is_busy():
            if (result := pgconn.get_result()) is not None:
                self._last_result = result
            elif self._last_result is None:
                raise OperationalError("the server closed the connection")
            else:
                result, self._last_result = self._last_result, None
                self._in_transaction = pgconn.transaction_status != _NO_TRANSACTION
                self._continue_after(result)
        if self._pending_syncs:
            self._consume_pipeline()

    def _continue_after(self, result: Result) -> None:
        """Check the complete response to the pending statement, and run the next steps or fail the script."""
        step, self.pending = self.pending, None
        assert step is not None
        if result.status <= TUPLES_OK and step.needs_no_check:
            self.earlier_rows += result.ntuples
        elif (failure := self._check_result(result, step)) is not None:
            self._fail_script(failure)
            return
        self._on_correct_result(result, step)

    def _on_correct_result(self, result: Result, step: StatementStep) -> None:
        del result, step
        self._run_steps()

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
            self._in_transaction = pgconn.transaction_status != _NO_TRANSACTION
            if self._failure is not None:
                self._fail_script(self._failure)
            else:
                self._run_steps()

    def classify_failure(self, result: Any, now: int) -> RequestFailure | None:
        del result, now
        return self._script_result.failure

    def on_partial_send(self) -> None:
        """Ask the poller to report when the socket can take the rest of a partly sent statement."""
        self.pool.set_write_polling(self, True)

    # -- methods that script steps call -----------------------------------------------------------------------

    def send_statement(self, step: StatementStep, values: Values) -> None:
        may_bypass = self._direct_socket is not None and not self._ready_pgconn.pipeline_status
        message = step.encode_message(values) if may_bypass else b""
        self._send_encoded((step, values, self.script, step.prepared, message, b"", None))

    def _send_encoded(self, request: EncodedRequest) -> None:
        self.parameters, self.pending = request, request[0]
        if self._direct_socket is None or not self._direct_socket.try_send(request):
            step, values = request[:2]
            self.send_through_libpq(step, step.integer_format.decode_values(request[4]) if values is None else values)

    def send_through_libpq(self, step: StatementStep, values: Values) -> None:
        step.send_through_libpq(self._ready_pgconn, values)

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
        if self._in_transaction or self.queued:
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
            self._fail_script(describe_script_error(error).with_location(self._compiled.format_location(index)))
        else:
            self._step_index = ~next_index
        if self.flush():
            self.on_partial_send()

    def _check_result(self, result: Result, step: StatementStep) -> RequestFailure | None:
        """Check a statement's result. Return the failure, or None if the result is correct."""
        if result.status > TUPLES_OK:
            assert not isinstance(result, SimpleResponseParser)
            return self._describe_error(result, step)
        self.earlier_rows += result.ntuples
        if problem := step.check_result(result, self.variables):
            return RequestFailure(records.SQLSTATE_WRONG_RESPONSE, f"{step.where}: {problem}")
        return None

    def _describe_error(self, result: pq.abc.PGresult | None, step: StatementStep) -> RequestFailure | None:
        failure = super().classify_failure(result, 0)
        return failure and failure.with_location(step.where)

    def _fail_script(self, failure: RequestFailure) -> None:
        """Fail the script, and roll back its open transaction."""
        self._failure = failure
        if self._ready_pgconn.pipeline_status:
            self._ready_pgconn.pipeline_sync()
            self._pending_syncs += 1
        elif not failure.connection_lost and self._in_transaction:
            self._ready_pgconn.send_query(b"ROLLBACK")
            self.pending, self._step_index = _ROLLBACK, len(self._compiled.steps) - 1
        else:
            self._finish_script()

    def _finish_script(self) -> None:
        """Hand the result to `LoadEngine`, and reset the script's state: the engine may start the next one itself."""
        if self.warning:  # One of the script's commits is local only, so a failover may lose it.
            failure = self._failure or RequestFailure(records.COMMIT_WARNING, self.warning, self.earlier_rows)
            self._failure, self.warning = failure._replace(outcome=records.UNKNOWN), ""
        self.result = result = self._script_result
        result.ntuples, result.failure = self.earlier_rows, self._failure
        result.status = 0 if self._failure is None else _FATAL_ERROR
        self.earlier_rows, self._failure = 0, None


def describe_script_error(error: ScriptError) -> RequestFailure:
    """Return the failure of a script whose expression could not be evaluated."""
    if error.without_value:
        return RequestFailure(records.SCRIPT_ERROR, error.without_value, live_text=str(error))
    return RequestFailure(records.SCRIPT_ERROR, str(error))
