"""The transport for a load on the user's own HTTP API: any method, expected statuses, TLS and the key log."""

import contextlib
import json
import socket
import ssl
import threading
from collections.abc import Callable
from typing import Any

from labkit.errors import BadInput, LoadError
from labkit.loadgen.generator import records
from labkit.loadgen.generator.connections import RequestFailure, RequestNotSent
from labkit.loadgen.generator.http import (
    FAILED,
    IDLE_CHECK_NS,
    MIB,
    SUCCEEDED,
    BaseHttpConnection,
    KnownHeads,
    parse_headers,
)
from labkit.loadgen.generator.postgres import HostSelector
from labkit.loadgen.generator.socket_polling import IN, OUT, Poller, create_poller
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.http_api.origin import Origin, Route
from labkit.loadgen.http_api.responses import contains_text, decompress_body, excerpt_response
from labkit.loadgen.http_api.workload import ApiWorkload, NamedRequest
from labkit.loadgen.workloads.base import HttpResponse
from labkit.results.key_log import KeyLogFile

_PROBE_TIMEOUT_S = 1.5
_LOOKUP_INTERVAL_S = 0.25
_REFUSING_ADDRESS = ("127.0.0.1", 0)
_MAX_BUFFERED_MIB = 1024
_REDIRECT_STATUSES = (301, 302, 303, 307, 308)


class ApiTransport:
    """The transport for an `ApiWorkload`. It holds the state that all connections share."""

    def __init__(self, spec: LoadSpec, workload: ApiWorkload) -> None:
        self.generate_requests, self.make_result_checker = workload.generate_requests, workload.make_result_checker
        self.workload, self.tls = workload, workload.origin.create_tls_context()
        self.key_log = KeyLogFile(spec.part.parents[1], spec.epoch_ns) if workload.logs_keys else None
        self.known_heads: KnownHeads = {}
        self.buffering: set[ApiConnection] = set()
        """The connections that have kept more than 1 MiB of a body."""
        self.follower: _ContainerFollower | None = None
        self.quoted_statuses: set[int] = set()
        """The failure statuses for which a response body has been quoted."""
        self.rejected_writes_ns: list[int] = []  # see `report_acknowledged_writes`
        self.closing_statuses: set[int] = set(range(500, 600)) if workload.writes else set()
        """The statuses after which the server may close the connection without notice, which would lose a write.

        uvicorn does so after an unhandled exception, whichever status the application's error handler has sent.
        """

    def create_connections(self, target: Target, hosts: HostSelector | None = None) -> list[ApiConnection]:  # noqa: ARG002
        """Create the connections, for the host's first address that can be reached. Raises LoadError."""
        try:
            route = self.workload.origin.find_route()
            family, address = self._choose_address(route)
        except (BadInput, OSError) as error:
            raise LoadError(str(error)) from None
        if route and route.may_move and self.follower is None:
            self.follower = _ContainerFollower(self.workload.origin, address)
        return [ApiConnection(self, family, address) for _ in range(target.connections)]

    def _choose_address(self, route: Route | None) -> tuple[int, Any]:
        """Return the family and the address to connect to. Raises BadInput or OSError.

        A timeout does not rule an address out, because another load generator may have filled the server's backlog.
        """
        origin, unresponsive = self.workload.origin, []
        server = route or origin
        for family, _, _, _, address in socket.getaddrinfo(server.host, server.port, type=socket.SOCK_STREAM):
            with contextlib.suppress(OSError), socket.socket(family) as probe:
                probe.settimeout(_PROBE_TIMEOUT_S)
                try:
                    probe.connect(address)
                except TimeoutError:
                    unresponsive.append((family, address))
                else:
                    return family, address
        if unresponsive:
            return unresponsive[0]
        with origin.connect() as probe:  # This raises an error that explains the refusal.
            return probe.family, probe.getpeername()

    def provide_poller(self) -> Poller:
        return create_poller()

    def close(self) -> None:
        if self.key_log is not None:
            self.key_log.close()
        if self.follower is not None:
            self.follower.close()


class _ContainerFollower:
    """The address of a backend's container. A thread updates it as clients connect, so the event loop never waits."""

    def __init__(self, origin: Origin, address: Any) -> None:
        self._origin, self._address = origin, address
        self._requested, self._closed = threading.Event(), threading.Event()
        threading.Thread(target=self._update_on_request, name="labkit-backend-address", daemon=True).start()

    def request_address(self) -> tuple[int, Any]:
        """Return the latest known family and address, and have the address looked up again."""
        self._requested.set()
        address = self._address
        return socket.AF_INET6 if ":" in address[0] else socket.AF_INET, address

    def _update_on_request(self) -> None:
        while self._requested.wait() and not self._closed.wait(_LOOKUP_INTERVAL_S):
            self._requested.clear()
            with contextlib.suppress(BadInput):  # The backend may outlast the engine's API.
                route = self._origin.find_route()
                # Never keep a stopped container's address: Docker gives it to the next container that starts.
                self._address = (route.host, route.port) if route and route.may_move else _REFUSING_ADDRESS
            if self._address == _REFUSING_ADDRESS or self._closed.is_set():
                self._requested.set()

    def close(self) -> None:
        self._closed.set()
        self._requested.set()


class ApiConnection(BaseHttpConnection):
    """A connection to the user's API. A write of which any byte was sent is never sent again."""

    __slots__ = ("_request", "_requests", "_transport", "_write_number")

    def __init__(self, transport: ApiTransport, family: int, address: Any) -> None:
        super().__init__(family, address, transport.known_heads)
        self._transport, self._requests = transport, transport.workload.requests
        self._request: NamedRequest = self._requests[0]
        self._closing_statuses = transport.closing_statuses
        self._write_number = 0  # the request's number in the key log, or 0
        self.consume, self.send = self._read_and_classify_response, self._send_request
        if transport.key_log is not None or any(request.expected_text for request in self._requests):
            self.consume = self._read_response_and_examine_body

    @property
    def is_reading_only(self) -> bool:
        return not self._request.writes

    def start_connect(self) -> None:
        if (follower := self._transport.follower) is not None:
            self._family, self._address = follower.request_address()
        super().start_connect()

    def poll_connect(self) -> int:
        sock, tls = self._socket, self._transport.tls
        assert sock is not None
        if not isinstance(sock, ssl.SSLSocket):
            if (events := super().poll_connect()) or tls is None:
                return events
            host = self._transport.workload.origin.host
            self._socket = sock = tls.wrap_socket(sock, server_hostname=host, do_handshake_on_connect=False)
        try:
            sock.do_handshake()
        except ssl.SSLWantReadError:
            return IN
        except ssl.SSLWantWriteError:
            return OUT
        self._bind_socket_calls()
        return 0

    def _bind_socket_calls(self) -> None:
        super()._bind_socket_calls()
        if isinstance(self._socket, ssl.SSLSocket):
            self._receive, self._write = _raise_if_blocked(self._receive), _raise_if_blocked(self._write)

    def is_alive(self) -> bool:
        """Return whether an idle connection is still open. Reading also consumes the session tickets of TLS 1.3."""
        try:
            self._receive(1)
        except BlockingIOError:
            return not self._server_closes
        except OSError:
            return False
        return False

    def _send_request(self, parameters: tuple[bytes, int, int, bytes]) -> int:
        if self._server_closes or (self.sent_ns - self._last_used_ns > IDLE_CHECK_NS and not self.is_alive()):
            raise RequestNotSent
        return self._send_bytes(self._begin_request(parameters))

    def encode_next_request(self, request: tuple[bytes, int, int, bytes]) -> bytes:
        if self._server_closes or self.sent_ns - self._last_used_ns > IDLE_CHECK_NS or self._transport.tls:
            return b""
        self._last_used_ns = self.sent_ns
        return self._begin_request(request)

    def _begin_request(self, parameters: tuple[bytes, int, int, bytes]) -> bytes:
        data, self.script, row, number = parameters
        self._request = request = self._requests[self.script - 1]
        if (key_log := self._transport.key_log) is not None:
            sent_key = request.sent_key and json.loads(request.sent_key.render([row], [number])[0])
            self._write_number = key_log.record_sent(request.name, sent_key) if request.logs_keys else 0
        return data

    def _encode_repeatable_request(self) -> bytes:
        return b"" if self._request.writes else bytes(self.parameters[0])

    def _start_repeating_request(self) -> bool:
        if self.last_status >= 400 and not self._head and self._transport.workload.writes:
            self._transport.closing_statuses.add(self.last_status)
        return super()._start_repeating_request()

    def _read_and_classify_response(self) -> HttpResponse | None:
        if (response := self._read_response()) is None:
            return None
        response.status = SUCCEEDED if response.code in self._request.expected_statuses else FAILED
        if response.code >= 400 and response.status == SUCCEEDED and self._request.writes:
            self._transport.rejected_writes_ns.append(self.sent_ns)
        return response

    def _read_response_and_examine_body(self) -> HttpResponse | None:
        """Classify a response by its status and `expect_body`, and record its key."""
        if (response := self._read_response()) is None:
            return None
        request = self._request
        is_expected = response.code in request.expected_statuses
        try:
            body = decompress_body(response.body) if is_expected and (request.expected_text or request.key) else b""
        except LoadError as error:
            raise ConnectionError(error.reason) from None
        finally:
            response.body = response.body[:MIB]  # An idle connection must not hold a large body.
        if is_expected and request.expected_text is not None:
            _, _, row, number = self.parameters
            is_expected = contains_text(body, request.expected_text.render([row], [number])[0])
        response.status = SUCCEEDED if is_expected else FAILED
        if response.code >= 400 and response.status == SUCCEEDED and self._request.writes:
            self._transport.rejected_writes_ns.append(self.sent_ns)
        if self._write_number and (key_log := self._transport.key_log) is not None:
            key_log.record_response(self._write_number, response.code, is_expected, body, request.key)
        return response

    def _limit_response_size(self) -> None:
        """Also limit the memory of all connections together. Only `expect_body` and `key` need a whole body."""
        super()._limit_response_size()
        if not (self._request.expected_text or self._request.key):
            self._transport.buffering.discard(self)
            del self._body_chunks[1:]
            return
        self._transport.buffering.add(self)
        if sum(each._received_mib for each in self._transport.buffering) > _MAX_BUFFERED_MIB:
            raise ConnectionError(f"the responses in flight exceed labkit's limit of {_MAX_BUFFERED_MIB} MiB in total")

    def classify_failure(self, result: HttpResponse, now: int) -> RequestFailure:  # noqa: ARG002
        """Report an unexpected status or body. A write may have committed, unless it got a 4xx status."""
        request, status, live_text = self._request, result.code, ""
        # A body or a redirect's target may repeat the request in any encoding, or show other rows. Store neither.
        text = f"HTTP status {status}, first for {request.name}"
        if status not in self._transport.quoted_statuses:
            self._transport.quoted_statuses.add(status)
            live_text = f"{text}: {self._excerpt_response(result) or 'no body'}"
        if status in request.expected_statuses:
            text += ": the text of expect_body is missing"
        elif status in _REDIRECT_STATUSES:
            text += ": a redirect, which labkit does not follow"
        is_rejected = 400 <= status < 500 and status != 408
        outcome = records.UNKNOWN if request.writes and not is_rejected else records.FAIL
        return RequestFailure(f"LK{status}", text, outcome=outcome, live_text=live_text)

    def _excerpt_response(self, response: HttpResponse) -> str:
        _, _, row, number = self.parameters
        secrets = self._request.template.list_secrets([row], number)
        headers = {name.lower(): value for name, value in parse_headers(self._last_head) or ()}
        location = headers.get(b"location", b"").decode(errors="replace")
        lacks_text = response.code in self._request.expected_statuses
        return excerpt_response(response.code, location, response.body, secrets, lacks_text=lacks_text)


def _raise_if_blocked(call: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `recv` or `send` of a TLS socket so that it raises BlockingIOError, as that of a plain socket does."""

    def call_without_blocking(argument: Any) -> Any:
        try:
            return call(argument)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise BlockingIOError from None

    return call_without_blocking
