"""PostgreSQL's protocol for the load generator: one prepared statement on nonblocking connections.

Built on `psycopg.pq`, the thin layer over libpq: a request costs no more than libpq's own work, the system calls
and a few function calls. Short reads cost less than that: wire.py.
"""

from __future__ import annotations

import contextlib
import itertools
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, ClassVar

import numpy as np
from psycopg import OperationalError, pq

from labkit.loadgen.generator import records
from labkit.loadgen.generator.connections import BROKEN, Refusal, Slot
from labkit.loadgen.generator.given_up import GivenUp, is_under_way
from labkit.loadgen.generator.polling import IN, OUT, Poller, poller
from labkit.loadgen.generator.spec import Target
from labkit.loadgen.generator.wire import PreparedStatement, Ready, Wire, ahead, is_in_the_clear
from labkit.loadgen.workloads.base import Keys, Parameters, Workload, keys_of

STATEMENT = b"labkit"
BINARY = 1
_MOST_OPEN = 2
"""Connections of one slot to one host: its own, and one that was given up and is about to end."""


class Postgres:
    """A load of statements."""

    def __init__(self, workload: Workload) -> None:
        self._workload, self._keys = workload, keys_of(workload)
        self._prepared = PreparedStatement(STATEMENT, [BINARY] * len(workload.types), BINARY)

    def requests(self, rng: np.random.Generator) -> Iterator[Sequence[Any]]:
        requests, keys = self._workload.requests(rng), self._keys
        return requests if keys is None else ahead(requests, lambda some: self._made(some, keys))

    def _made(self, some: list[Parameters], keys: Keys) -> Iterable[Ready]:
        prepared = self._prepared
        return zip(some, some, itertools.repeat(0), itertools.repeat(prepared), prepared.messages(some), keys(some))

    def checker(self) -> Callable[[Any, Any], bool]:
        check = self._workload.checker()
        return check if self._keys is None else lambda answer, request: check(answer, request[0])

    def slots(self, target: Target, hosts: Hosts | None = None) -> list[Slot]:
        there = hosts or Hosts(target.conninfo)
        return [PostgresSlot(there, self._workload) for _ in range(target.connections)]

    def poller(self) -> Poller:
        return poller()

    def close(self) -> None:
        """Nothing to close."""


class Hosts:
    """Where connections may lead: here to one server, which is known."""

    question: ClassVar[bytes | None] = None
    """What a new connection asks to learn where it leads; `node` reads the answer."""

    def __init__(self, conninfo: str) -> None:
        self._conninfo = conninfo

    def to_try(self) -> list[tuple[int | None, str]]:
        """What a new connection tries, the last one first: the target's number, None if it has one anyway, and how to
        connect."""
        return [(None, self._conninfo)]

    def until_ns(self) -> int:
        """When a connection that is open now is to take no more requests, on the monotonic clock."""
        return sys.maxsize

    def node(self, answer: pq.abc.PGresult) -> int:
        """The target's number. Raises OperationalError if it is none."""
        raise NotImplementedError


class PostgresSlot(Slot):
    """A connection that is ready when the workload's statement is prepared on it.

    Whenever it is opened, it tries its hosts until one serves as it should.
    """

    __slots__ = (
        "_brief",
        "_clear",
        "_conninfo",
        "_given_up",
        "_hosts",
        "_left",
        "_pgconn",
        "_problems",
        "_statement",
        "_step",
        "_types",
        "_wire",
    )

    at_once: ClassVar[int] = 8

    def __init__(self, hosts: Hosts, workload: Workload) -> None:
        super().__init__()
        self._hosts, self._statement, self._types = hosts, workload.statement.encode(), workload.types
        self._brief = keys_of(workload) is not None
        """Whether its requests are `Ready`, and may go past libpq."""
        self._pgconn: pq.abc.PGconn | None = None
        self._wire: Wire | None = None
        self._step: Callable[[], int]
        self._left: list[tuple[int | None, str]] = []
        self._problems: list[str] = []
        self._given_up: list[GivenUp] = []

    def begin(self) -> None:
        self._left, self._problems = self._hosts.to_try(), []
        self._next_host()

    def advance(self) -> int:
        try:
            mask = self._step()
        except BROKEN as error:
            self.elsewhere(str(error))
            return OUT
        if not mask:
            self.until_ns = self._hosts.until_ns()
        return mask

    def elsewhere(self, problem: str) -> None:
        self._problems.append(problem.strip())
        self.finish()
        self._next_host()

    def _next_host(self) -> None:
        """Raises OperationalError with what every host said, if none is left."""
        while self._left:
            node, conninfo = self._left.pop()
            self.node = self.node if node is None else node
            self.since_ns = time.monotonic_ns()
            try:
                self._connect(conninfo)
                return
            except BROKEN as error:
                self._problems.append(str(error).strip())
                self.finish()
        raise OperationalError("; ".join(self._problems))

    def _connect(self, conninfo: str) -> None:
        self._given_up = [each for each in self._given_up if each.is_alive()]
        if sum(each.conninfo == conninfo for each in self._given_up) >= _MOST_OPEN:
            raise OperationalError("the server has not ended the statements that were given up and cancelled")
        self._conninfo, self._clear = conninfo, False
        self._pgconn = pgconn = pq.PGconn.connect_start(conninfo.encode())
        if pgconn.status == pq.ConnStatus.BAD:
            raise OperationalError(_said(pgconn))
        pgconn.notice_handler = self._noticed
        self._step = self._connected

    # -- the steps of opening: what to wait for then; 0 after the last one ------------------------------------

    def _connected(self) -> int:
        assert self._pgconn is not None
        step = self._pgconn.connect_poll()
        if step == pq.PollingStatus.FAILED:
            raise OperationalError(_said(self._pgconn))
        if step != pq.PollingStatus.OK:
            return OUT if step == pq.PollingStatus.WRITING else IN
        self._pgconn.nonblocking = 1
        self.consume, self.busy, self.get = self._pgconn.consume_input, self._pgconn.is_busy, self._pgconn.get_result
        self.flush = self._pgconn.flush
        if self._hosts.question is None:
            return self._prepare()
        self._step = self._told
        self._pgconn.send_query_params(self._hosts.question, None)
        return IN | OUT if self.flush() else IN

    def _told(self) -> int:
        mask, answer = self._answered(pq.ExecStatus.TUPLES_OK)
        if answer is None:
            return mask
        self.node = self._hosts.node(answer)
        return self._prepare()

    def _prepare(self) -> int:
        assert self._pgconn is not None
        self._step = self._prepared
        self._pgconn.send_prepare(STATEMENT, self._statement, self._types)
        return IN | OUT if self.flush() else IN

    def _prepared(self) -> int:
        if self._brief and not self._clear:
            self._clear = is_in_the_clear(self.fileno())
        mask, _ = self._answered(pq.ExecStatus.COMMAND_OK)
        return mask or self._prepare_more() or self._opened()

    def _prepare_more(self) -> int:
        return 0

    def _opened(self) -> int:
        assert self._pgconn is not None
        self.warning = ""  # one at login, as of a password that expires, is about no request
        self._take_requests(self._pgconn)
        if self._clear:
            self._wire = Wire(self, self._pgconn)
            self.send, self.consume = self._wire.send, self._wire.consume
        return 0

    def _take_requests(self, pgconn: pq.abc.PGconn) -> None:
        send_prepared, flush = pgconn.send_query_prepared, pgconn.flush

        def send(parameters: Parameters) -> int:
            send_prepared(STATEMENT, parameters, [BINARY] * len(parameters), BINARY)
            return flush()

        def send_ready(request: Ready) -> int:
            _, values, self.script, statement, _, _ = request
            send_prepared(statement.name, values, statement.formats, statement.result_format)
            return flush()

        self.send = send_ready if self._brief else send

    # ----------------------------------------------------------------------------------------------------------

    @property
    def is_wired(self) -> bool:
        return self._wire is not None

    def fileno(self) -> int:
        assert self._pgconn is not None
        return self._pgconn.socket

    def lives(self) -> bool:
        with contextlib.suppress(OperationalError):
            self.consume()
            return not self.busy() and self._usable  # it was a notice or a changed setting
        return False

    def refusal(self, result: pq.abc.PGresult | None, now: int) -> Refusal | None:
        """The server answered with an error, wrongly, or with a warning: a commit that may be lost yet."""
        del now
        if result is None:
            return Refusal(records.CONNECTION_LOST, "the server closed the connection", lost=True)
        if result.status <= pq.ExecStatus.TUPLES_OK:
            if self.warning:
                return Refusal(records.WARNED, self.warning, result.ntuples, records.UNKNOWN)
            return Refusal(
                records.WRONG_ANSWER, repr(self.parameters[0] if self._brief else self.parameters), result.ntuples
            )
        sqlstate = (result.error_field(pq.DiagnosticField.SQLSTATE) or b"").decode() or records.CONNECTION_LOST
        severity = result.error_field(pq.DiagnosticField.SEVERITY_NONLOCALIZED)
        # Without the detail, which may quote a row.
        said = result.error_field(pq.DiagnosticField.MESSAGE_PRIMARY)
        text = said.decode(errors="replace") if said else _said(result)
        return Refusal(sqlstate, text, lost=severity != b"ERROR" or not self._usable)

    def finish(self) -> None:
        pgconn, self._pgconn = self._pgconn, None
        wire, self._wire = self._wire, None
        if wire is not None:
            with contextlib.suppress(*BROKEN):
                wire.hand_back()  # libpq cancels only what it knows of
        if pgconn is not None and is_under_way(pgconn):
            self._given_up.append(GivenUp(pgconn, self._conninfo))
        elif pgconn is not None:
            pgconn.finish()

    def wait_ended(self, until: float) -> None:
        for each in self._given_up:
            each.wait(until)

    @property
    def _usable(self) -> bool:
        return self._pgconn is not None and self._pgconn.status == pq.ConnStatus.OK

    def _answered(self, status: pq.ExecStatus) -> tuple[int, pq.abc.PGresult | None]:
        """What to wait for, or 0 and the answer. Raises OperationalError if it has another status."""
        unsent = self.flush()
        self.consume()
        while not self.busy():
            result = self.get()
            if result is None:
                break
            self.result = result
        else:
            return IN | OUT if unsent else IN, None
        result, self.result = self.result, None
        if result is None or result.status != status:
            raise OperationalError(_said(result) if result else "the server closed the connection")
        return 0, result

    def _noticed(self, notice: pq.abc.PGresult) -> None:
        severity = notice.error_field(pq.DiagnosticField.SEVERITY_NONLOCALIZED)
        if severity == b"WARNING":
            self.warning = notice.error_message.decode(errors="replace").strip()
        elif severity == b"FATAL":  # to an idle connection, as of idle_session_timeout: its socket closes later
            self.until_ns = 0


def _said(of: pq.abc.PGconn | pq.abc.PGresult) -> str:
    return of.error_message.decode(errors="replace").strip()
