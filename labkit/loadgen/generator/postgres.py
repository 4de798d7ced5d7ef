"""The PostgreSQL transport of the load generator: one prepared statement on nonblocking connections.

It uses `psycopg.pq`, the thin wrapper around libpq, so a request costs only libpq's own work, the system calls and a
few function calls. Short reads and inserts bypass libpq and cost even less: see wire_protocol.py.
"""

import contextlib
import itertools
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, ClassVar

import numpy as np
from psycopg import OperationalError, pq

from labkit._internal.log_values import describe_raise, omit_values_from_error
from labkit.loadgen.generator import records
from labkit.loadgen.generator.connections import CONNECTION_ERRORS, ConnectionSlot, RequestFailure
from labkit.loadgen.generator.query_cancellation import QueryCanceller, is_query_in_flight
from labkit.loadgen.generator.socket_polling import IN, OUT, Poller, create_poller
from labkit.loadgen.generator.spec import Target
from labkit.loadgen.generator.wire_protocol import (
    DirectSocket,
    EncodedRequest,
    PreparedStatement,
    abort_connection,
    encode_in_batches,
    is_unencrypted,
)
from labkit.loadgen.workloads.base import ExpectedKeysFunction, Parameters, Workload, get_expected_keys_function

STATEMENT_NAME = b"labkit"
BINARY_FORMAT = 1
_MAX_ABANDONED_PER_HOST = 2
"""A client does not reconnect to a host while this many of its abandoned queries are still running there."""


class PostgresTransport:
    """The transport for a workload that consists of one prepared statement."""

    def __init__(self, workload: Workload) -> None:
        self._workload, self._expected_keys = workload, get_expected_keys_function(workload)
        self._prepared = PreparedStatement(STATEMENT_NAME, [BINARY_FORMAT] * len(workload.types), BINARY_FORMAT)

    def generate_requests(self, rng: np.random.Generator) -> Iterator[Sequence[Any]]:
        requests, keys = self._workload.generate_requests(rng), self._expected_keys
        return requests if keys is None else encode_in_batches(requests, lambda batch: self._encode_batch(batch, keys))

    def _encode_batch(self, batch: list[Parameters], keys: ExpectedKeysFunction) -> Iterable[EncodedRequest]:
        prepared, repeat = self._prepared, itertools.repeat
        messages = prepared.encode_messages(batch)
        return zip(batch, batch, repeat(0), repeat(prepared), messages, keys(batch), repeat(None), strict=False)

    def make_result_checker(self) -> Callable[[Any, Any], bool]:
        check = self._workload.make_result_checker()

        def check_and_remember(result: Any, request: EncodedRequest) -> bool:
            if not check(result, request[0]):
                return False
            self._prepared.remember_response(result, request[5])
            return True

        return check if self._expected_keys is None else check_and_remember

    def create_connections(self, target: Target, hosts: HostSelector | None = None) -> list[ConnectionSlot]:
        selector = hosts or HostSelector(target.conninfo)
        return [PostgresConnection(selector, self._workload) for _ in range(target.connections)]

    def provide_poller(self) -> Poller:
        return create_poller()

    def close(self) -> None:
        """Do nothing: this transport holds no resources."""


class HostSelector:
    """Chooses the hosts that a connection tries. This base class always uses one known server."""

    identity_query: ClassVar[bytes | None] = None
    """A query that each new connection runs to learn which node it has reached. `identify_node` reads the result."""

    def __init__(self, conninfo: str) -> None:
        self._conninfo = conninfo

    def list_candidate_hosts(self) -> list[tuple[int | None, str]]:
        """Return the hosts to try as (node index, conninfo). The last one is tried first.

        An index of None leaves the connection's node index (`ConnectionSlot.node`) unchanged.
        """
        return [(None, self._conninfo)]

    def compute_expiry_ns(self) -> int:
        """Return the monotonic time after which a connection opened now accepts no more requests."""
        return sys.maxsize

    def identify_node(self, result: pq.abc.PGresult) -> int:
        """Return the target index for a result of `identity_query`. Raises OperationalError for an unknown server."""
        raise NotImplementedError


class PostgresConnection(ConnectionSlot):
    """A libpq connection that is ready once the workload's statement is prepared.

    On every connect, it tries its candidate hosts until one accepts it.
    """

    __slots__ = (
        "_cancellers",
        "_connect_errors",
        "_conninfo",
        "_direct_socket",
        "_hosts",
        "_pgconn",
        "_pre_encoded",
        "_remaining_hosts",
        "_statement",
        "_step",
        "_types",
        "_unencrypted",
    )

    max_parallel_connects: ClassVar[int] = 8

    def __init__(self, hosts: HostSelector, workload: Workload) -> None:
        super().__init__()
        self._hosts, self._statement, self._types = hosts, workload.statement.encode(), workload.types
        self._pre_encoded = get_expected_keys_function(workload) is not None
        """Whether `parameters` holds an `EncodedRequest`. Only such a request may bypass libpq."""
        self._pgconn: pq.abc.PGconn | None = None
        self._direct_socket: DirectSocket | None = None
        self._step: Callable[[], int]
        self._remaining_hosts: list[tuple[int | None, str]] = []
        self._connect_errors: list[str] = []
        self._cancellers: list[QueryCanceller] = []

    def start_connect(self) -> None:
        self._remaining_hosts, self._connect_errors = self._hosts.list_candidate_hosts(), []
        self._connect_to_next_host()

    def poll_connect(self) -> int:
        try:
            mask = self._step()
        except CONNECTION_ERRORS as error:
            self.try_next_host(str(error))
            return OUT
        if not mask:
            self.expires_ns = self._hosts.compute_expiry_ns()
        return mask

    def try_next_host(self, problem: str) -> None:
        self._connect_errors.append(problem.strip())
        self.disconnect()
        self._connect_to_next_host()

    def _connect_to_next_host(self) -> None:
        """Start connecting to the next host. Raises OperationalError with every host's error if none is left."""
        while self._remaining_hosts:
            node, conninfo = self._remaining_hosts.pop()
            self.node = self.node if node is None else node
            self.connect_started_ns = time.monotonic_ns()
            try:
                self._connect(conninfo)
                return
            except CONNECTION_ERRORS as error:
                self._connect_errors.append(str(error).strip())
                self.disconnect()
        raise OperationalError("; ".join(self._connect_errors))

    def _connect(self, conninfo: str) -> None:
        self._cancellers = [canceller for canceller in self._cancellers if canceller.is_alive()]
        if sum(canceller.conninfo == conninfo for canceller in self._cancellers) >= _MAX_ABANDONED_PER_HOST:
            raise OperationalError("the server is still running statements that were abandoned and cancelled")
        self._conninfo, self._unencrypted = conninfo, False
        self._pgconn = pgconn = pq.PGconn.connect_start(conninfo.encode())
        if pgconn.status == pq.ConnStatus.BAD:
            raise OperationalError(_decode_error_message(pgconn))
        pgconn.notice_handler = self._on_notice
        self._step = self._poll_login

    # -- connection steps: each returns the events to wait for, or 0 when ready -------------------------------

    def _poll_login(self) -> int:
        assert self._pgconn is not None
        step = self._pgconn.connect_poll()
        if step == pq.PollingStatus.FAILED:
            raise OperationalError(_decode_error_message(self._pgconn))
        if step != pq.PollingStatus.OK:
            return OUT if step == pq.PollingStatus.WRITING else IN
        self._pgconn.nonblocking = 1
        self.consume, self.busy, self.get = self._pgconn.consume_input, self._pgconn.is_busy, self._pgconn.get_result
        self.flush = self._pgconn.flush
        if self._hosts.identity_query is None:
            return self._prepare_statement()
        self._step = self._poll_identity_query
        self._pgconn.send_query_params(self._hosts.identity_query, None)
        return IN | OUT if self.flush() else IN

    def _poll_identity_query(self) -> int:
        mask, result = self._poll_result(pq.ExecStatus.TUPLES_OK)
        if result is None:
            return mask
        self.node = self._hosts.identify_node(result)
        return self._prepare_statement()

    def _prepare_statement(self) -> int:
        assert self._pgconn is not None
        self._step = self._poll_prepare
        self._pgconn.send_prepare(STATEMENT_NAME, self._statement, self._types)
        return IN | OUT if self.flush() else IN

    def _poll_prepare(self) -> int:
        if self._pre_encoded and not self._unencrypted:
            self._unencrypted = is_unencrypted(self.fileno())
        mask, _ = self._poll_result(pq.ExecStatus.COMMAND_OK)
        return mask or self._send_next_setup_statement() or self._on_ready()

    def _send_next_setup_statement(self) -> int:
        return 0

    def _on_ready(self) -> int:
        assert self._pgconn is not None
        self.warning = ""  # a warning at login, such as password expiry, belongs to no request
        self._direct_socket = DirectSocket(self, self._pgconn) if self._unencrypted else None
        if self._direct_socket is not None:
            self.consume = self._direct_socket.read_response
        self._bind_request_calls(self._pgconn)
        return 0

    def _bind_request_calls(self, pgconn: pq.abc.PGconn) -> None:
        send_prepared, flush, direct_socket = pgconn.send_query_prepared, pgconn.flush, self._direct_socket

        def send(parameters: Parameters) -> int:
            send_prepared(STATEMENT_NAME, parameters, [BINARY_FORMAT] * len(parameters), BINARY_FORMAT)
            return flush()

        def send_encoded(request: EncodedRequest) -> int:
            _, values, self.script, statement, _, _, _ = request
            if direct_socket is not None and direct_socket.try_send(request):
                return 0
            send_prepared(statement.name, values, statement.formats, statement.result_format)
            return flush()

        self.send = send_encoded if self._pre_encoded else send

    @property
    def workload_parameters(self) -> Sequence[bytes]:
        """The parameters of the current request, as the workload generated them."""
        parameters: Sequence[bytes] = self.parameters[0] if self._pre_encoded else self.parameters
        return parameters

    # -- using and closing the open connection ----------------------------------------------------------------

    def handle_incomplete_send(self, attempt: tuple[bytes, int]) -> int:  # noqa: ARG002
        abort_connection(self.fd)
        return 0

    def fileno(self) -> int:
        assert self._pgconn is not None
        return self._pgconn.socket

    def is_alive(self) -> bool:
        with contextlib.suppress(OperationalError):
            self.consume()
            return not self.busy() and self._is_usable  # The input may be only a notice or a ParameterStatus.
        return False

    def classify_failure(self, result: pq.abc.PGresult | None, now: int) -> RequestFailure | None:
        """Classify an error, a wrong result, or a warning that the commit is not replicated and may still be lost."""
        del now
        if result is None:
            return RequestFailure(records.CONNECTION_LOST, "the server closed the connection", connection_lost=True)
        if result.status <= pq.ExecStatus.TUPLES_OK:
            if self.warning:
                return RequestFailure(records.COMMIT_WARNING, self.warning, result.ntuples, records.UNKNOWN)
            return RequestFailure(records.SQLSTATE_WRONG_RESPONSE, repr(self.workload_parameters), result.ntuples)
        sqlstate = (result.error_field(pq.DiagnosticField.SQLSTATE) or b"").decode() or records.CONNECTION_LOST
        severity = result.error_field(pq.DiagnosticField.SEVERITY_NONLOCALIZED)
        # Omit the DETAIL field, which may quote a row.
        message = result.error_field(pq.DiagnosticField.MESSAGE_PRIMARY)
        text = message.decode(errors="replace") if message else _decode_error_message(result)
        is_lost = severity != b"ERROR" or not self._is_usable
        if raised := _describe_raise(result):
            return RequestFailure(sqlstate, raised, connection_lost=is_lost, live_text=text)
        return RequestFailure(sqlstate, omit_values_from_error(text), connection_lost=is_lost)

    def disconnect(self) -> None:
        pgconn, self._pgconn = self._pgconn, None
        direct_socket, self._direct_socket = self._direct_socket, None
        if direct_socket is not None:
            with contextlib.suppress(*CONNECTION_ERRORS):
                direct_socket.hand_back_to_libpq()  # libpq can cancel only a request that it has sent itself
        if pgconn is not None and is_query_in_flight(pgconn):
            self._cancellers.append(QueryCanceller(pgconn, self._conninfo))
        elif pgconn is not None:
            pgconn.finish()

    def wait_for_cancellation(self, until: float) -> None:
        for canceller in self._cancellers:
            canceller.wait(until)

    @property
    def _is_usable(self) -> bool:
        return self._pgconn is not None and self._pgconn.status == pq.ConnStatus.OK

    def _poll_result(self, status: pq.ExecStatus) -> tuple[int, pq.abc.PGresult | None]:
        """Poll for a command's result. Return (0, result) if it has arrived, else (events to wait for, None).

        Raises OperationalError unless the result has the expected `status`.
        """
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
            raise OperationalError(_decode_error_message(result) if result else "the server closed the connection")
        return 0, result

    def _on_notice(self, notice: pq.abc.PGresult) -> None:
        severity = notice.error_field(pq.DiagnosticField.SEVERITY_NONLOCALIZED)
        if severity == b"WARNING":
            self.warning = _describe_raise(notice) or omit_values_from_error(_decode_error_message(notice))
        elif severity == b"FATAL":
            # The server is closing this idle connection, for example after idle_session_timeout. Stop using it.
            self.expires_ns = 0


def _describe_raise(result: pq.abc.PGresult) -> str:
    source_function = result.error_field(pq.DiagnosticField.SOURCE_FUNCTION) or b""
    context = result.error_field(pq.DiagnosticField.CONTEXT) or b""
    return describe_raise(source_function.decode(errors="replace"), context.decode(errors="replace"))


def _decode_error_message(source: pq.abc.PGconn | pq.abc.PGresult) -> str:
    return source.error_message.decode(errors="replace").strip()
