"""The HTTP/1.1 transport of the load generator: keep-alive connections with one request at a time.

A connection mimics libpq's nonblocking calls, so one event loop serves both protocols. A request costs one `send`
and, if the response arrives in one piece, one `recv`. Responses are parsed by llhttp, through httptools. Headers are
collected only for the sample of responses that is verified in full. A response whose length and headers equal those of
an earlier one is not parsed again.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import select
import socket
import time
from collections.abc import Callable, Container
from errno import EADDRNOTAVAIL, EINPROGRESS
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar
from urllib.parse import urlsplit

import numpy as np
from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from labkit._internal.remedies import make_text_remedy
from labkit.errors import BadInput, LoadError
from labkit.loadgen.generator import records
from labkit.loadgen.generator.connections import ConnectionSlot, RequestFailure, RequestNotSent
from labkit.loadgen.generator.records import RowBuffer
from labkit.loadgen.generator.socket_polling import OUT, Poller, create_poller
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.workloads.base import HttpRequest, HttpResponse, HttpWorkload
from labkit.results.parquet import ParquetFileWriter

if TYPE_CHECKING:
    from labkit.loadgen.generator.postgres import HostSelector

RECV_BYTES = 1 << 16
# Before reusing a connection that has been idle this long, do a cheap check that the server has not closed it.
IDLE_CHECK_NS = 1_000_000_000
MIN_KEEP_ALIVE_NS = 100_000_000  # An idle connection that is closed sooner has not hit a keep-alive timeout.
SUCCEEDED, FAILED = 2, 7  # libpq's PGRES_TUPLES_OK and PGRES_FATAL_ERROR
_SAMPLE_CYCLE_LENGTH = 1 << 16
MIB = 1 << 20
_MAX_RESPONSE_MIB = 256
_MAX_HEAD_BYTES = 1 << 18
_MAX_KNOWN_HEADS = 4096
_MAX_BODY_CHARS = 200  # At most this many characters of an error response's body are reported.

KnownHeads = dict[int, tuple[slice, bytes, slice, int]]
"""The length of a successful response -> the slice of its headers, these bytes, the slice of its body, its status."""

_TIMING_COLUMNS = ("start_ns", "latency_ns", "wait_ns", "way_in_ns", "handler_ns", "pool_ns", "query_ns", "way_out_ns")
_SERVER_TIMING = re.compile(rb"([\w-]+)\s*;\s*dur=([\d.]+)")


class HttpTransport:
    """The transport for a load on HTTP services. It holds the state that all connections share.

    For the fraction `spec.checked_share` of the requests, it verifies the JSON body and records the timing headers.
    """

    def __init__(self, spec: LoadSpec, workload: HttpWorkload) -> None:
        self.generate_requests, self.make_result_checker = workload.generate_http_requests, workload.make_http_checker
        sampled = np.random.default_rng([spec.seed, 1]).random(_SAMPLE_CYCLE_LENGTH) < spec.checked_share
        self.is_next_sampled: Callable[[], bool] = itertools.cycle(sampled.tolist()).__next__
        """Return whether to verify the next response's JSON body. Only a random sample of responses is verified."""
        self.known_heads: KnownHeads = {}
        self.check = workload.make_http_checker()
        self.check_json = workload.make_json_checker() if spec.checked_share else None
        self.timings = (
            TimingRecorder(spec.extra_table_file, spec.block, spec.epoch_ns) if spec.extra_table_file else None
        )

    def create_connections(self, target: Target, hosts: HostSelector | None = None) -> list[ConnectionSlot]:
        """Create the connections to a service. Raises BadInput for an invalid URL, LoadError for an unknown host."""
        if hosts is not None:
            raise BadInput("an HTTP service picks the node itself, so its clients cannot use a list of hosts")
        url = urlsplit(target.conninfo)
        try:
            port = url.port or 80
        except ValueError:
            port = 0
        if not (url.hostname and port) or url.username or url.query or url.fragment:
            raise BadInput(
                f"{target.name}: {target.conninfo!r} is not the address of a service, like http://127.0.0.1:8000"
            )
        try:
            addresses = socket.getaddrinfo(url.hostname, port, type=socket.SOCK_STREAM)
        except OSError as error:
            remedy = make_text_remedy("check the host name")
            raise LoadError(f"{target.name}: host {url.hostname} is unknown: {error}", remedy=remedy) from error
        family, _, _, _, address = addresses[0]
        prefix = f"GET {url.path.rstrip('/')}".encode()
        suffix = f" HTTP/1.1\r\nHost: {url.netloc}\r\n\r\n".encode()
        return [HttpConnection(self, family, address, prefix, suffix) for _ in range(target.connections)]

    def provide_poller(self) -> Poller:
        return create_poller()

    def close(self) -> None:
        if self.timings is not None:
            self.timings.close()


class TimingRecorder:
    """Writes the table `timings`: a latency breakdown of HTTP requests, from the service's response headers.

    `X-Monotonic-Ns: BEGAN ENDED` gives the handler's start and end on this machine's monotonic clock. `Server-Timing`
    gives `pool` (the wait for a database connection) and `query`, in ms. A response that has no timestamps, or comes
    from a machine with another clock, is skipped.
    """

    def __init__(self, part: Path, block: int, epoch_ns: int) -> None:
        self._writer = ParquetFileWriter(part, "timings")
        self._rows, self._epoch_ns = RowBuffer(self._writer, block, dict.fromkeys(_TIMING_COLUMNS, "i8")), epoch_ns

    def record(self, headers: dict[bytes, bytes], start: int, sent: int, now: int) -> None:
        """Record one request. It was issued at `start`, sent at `sent` and completed at `now`, all in monotonic ns."""
        timestamps = headers.get(b"x-monotonic-ns", b"").split()
        if len(timestamps) != 2 or not all(timestamp.isdigit() for timestamp in timestamps):
            return
        began, ended = map(int, timestamps)
        if not sent <= began <= ended <= now:
            return
        durations_ns = {
            name: int(float(ms) * 1e6) for name, ms in _SERVER_TIMING.findall(headers.get(b"server-timing", b""))
        }
        pool, query = durations_ns.get(b"pool", 0), durations_ns.get(b"query", 0)
        breakdown = sent - start, began - sent, ended - began - pool - query, pool, query, now - ended
        self._rows.add(start - self._epoch_ns, now - start, *breakdown)

    def close(self) -> None:
        self._rows.flush()
        self._writer.close()


def _create_lenient_parser(**callbacks: Callable[..., None] | None) -> HttpResponseParser:
    """Create a parser that tolerates common deviations, such as bare line feeds and folded headers."""
    protocol: Any = SimpleNamespace(**callbacks)
    parser = HttpResponseParser(protocol)
    # These are dangerous only in a proxy, whose peer might split the messages differently.
    parser.set_dangerous_leniencies(
        lenient_headers=True,
        lenient_chunked_length=True,
        lenient_optional_cr_before_lf=True,
        lenient_spaces_after_chunk_size=True,
    )
    return parser


def parse_headers(head: bytes) -> list[tuple[bytes, bytes]] | None:
    """Return the headers at the start of a response, or None if they are incomplete. Skip 1xx responses."""
    headers: list[tuple[bytes, bytes]] = []
    final: list[list[tuple[bytes, bytes]]] = []
    parser: HttpResponseParser | None

    def end_headers() -> None:
        if parser and parser.get_status_code() >= 200:
            final.append(headers.copy())
        headers.clear()

    parser = _create_lenient_parser(on_header=lambda *header: headers.append(header), on_headers_complete=end_headers)
    with contextlib.suppress(HttpParserError, HttpParserUpgrade):
        parser.feed_data(head)
    parser = None  # Break the reference cycle, because a load runs without garbage collection.
    return final[0] if final else None


class BaseHttpConnection(ConnectionSlot):
    """A keep-alive HTTP connection and its response parser. A subclass sets `send` and `consume`.

    A server may close a keep-alive connection while a request is on its way. If a reused connection ends before any
    byte of the response, a GET is therefore sent once more, on a new connection (RFC 9112, section 9.3.1).
    """

    __slots__ = (
        "_address",
        "_body_chunks",
        "_body_parser",
        "_closing_statuses",
        "_family",
        "_feed",
        "_head",
        "_headers",
        "_known_heads",
        "_last_head",
        "_last_used_ns",
        "_parser",
        "_receive",
        "_received_bytes",
        "_received_mib",
        "_repeated_request",
        "_response",
        "_server_closes",
        "_socket",
        "_unsent",
        "_write",
    )

    max_parallel_connects: ClassVar[int] = 64

    def __init__(self, family: int, address: Any, known_heads: KnownHeads) -> None:
        super().__init__()
        self._family, self._address, self._known_heads = family, address, known_heads
        self._socket: socket.socket | None = None
        self._response = HttpResponse()
        self._body_chunks: list[bytes] = []
        self._last_head = b""  # the start of the latest response that failed, or whose headers were wanted
        self._received_mib = 0  # the whole MiB of the incomplete response
        self._closing_statuses: Container[int] = ()  # After these statuses, the connection is not reused.
        self.busy, self.get = self._is_awaiting_response, self._get_no_further_result
        self.flush = self._send_unsent_bytes

    # -- opening and closing ----------------------------------------------------------------------------------

    def start_connect(self) -> None:
        self._adopt_socket(sock := socket.socket(self._family, socket.SOCK_STREAM))
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        code = sock.connect_ex(self._address)
        if code == EADDRNOTAVAIL and self._address[1]:  # macOS also returns this for port 0, a stopped backend's
            self.port_errors += 1
        _check_errno(code)

    def _adopt_socket(self, sock: socket.socket) -> None:
        self._socket = sock
        self._bind_socket_calls()
        self._body_parser = self._parser = self._create_parser()
        self._feed = self._parser.feed_data
        self._headers: dict[bytes, bytes] | None = None
        self._unsent = self._repeated_request = b""
        self._response.code = 0
        self._head = b""  # the start of a response that has not arrived in one piece
        self._received_bytes = 0  # its size so far beyond `_received_mib`, or 0 until its body has begun
        self._server_closes = False  # This is set if the server will close the connection after the current response.
        self._last_used_ns = self.connect_started_ns

    def _bind_socket_calls(self) -> None:
        assert self._socket is not None
        self._receive: Callable[..., bytes] = self._socket.recv
        self._write: Callable[[bytes], int] = self._socket.send

    def poll_connect(self) -> int:
        assert self._socket is not None
        _check_errno(self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
        try:
            self._socket.getpeername()
        except OSError:
            return OUT  # not connected yet: the event was for an earlier socket with the same descriptor
        return 0

    def is_syn_unanswered(self) -> bool:
        """Return whether the TCP handshake has neither succeeded nor failed yet."""
        poll = select.poll()
        poll.register(self.fileno(), OUT)
        return not poll.poll(0)

    @property
    def last_status(self) -> int:
        """The status of the latest response on the current socket, or 0 if there was none."""
        return self._response.code

    def fileno(self) -> int:
        assert self._socket is not None
        return self._socket.fileno()

    def is_alive(self) -> bool:
        """Return whether an idle connection is still open. Unsolicited data means that the server is closing it."""
        try:
            self._receive(1, socket.MSG_PEEK)
        except BlockingIOError:
            return True
        except OSError:
            return False
        return False

    def disconnect(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket, self._received_mib = None, 0
        self._body_chunks.clear()

    # -- libpq-style request interface ------------------------------------------------------------------------

    def _send_bytes(self, data: bytes) -> int:
        """Start sending a request. Return 1 if some of it remains. Raises RequestNotSent only if no byte was sent."""
        try:
            sent = self._write(data)
        except BlockingIOError:
            sent = 0
        except OSError:
            if self._last_used_ns > self.connect_started_ns:
                raise RequestNotSent from None
            raise  # a new connection cannot have hit the server's keep-alive timeout, so this error is real
        self._last_used_ns = self.sent_ns
        if sent < len(data):
            self._unsent = data[sent:]
            return 1
        return 0

    def handle_incomplete_send(self, attempt: tuple[bytes, int]) -> int:
        data, written = attempt
        if not written:
            return self._send_bytes(data)
        self._unsent = data[written:]
        return 1

    def _send_unsent_bytes(self) -> int:
        """Send the rest of a partly sent request. Return 1 if some of it still remains."""
        if not self._unsent:
            return 0
        try:
            self._unsent = self._unsent[self._write(self._unsent) :]
        except BlockingIOError:
            return 1
        return int(bool(self._unsent))

    def _is_awaiting_response(self) -> int:
        return self.result is None

    def _get_no_further_result(self) -> None:
        """Return None, like PQgetResult after the last result. An HTTP request's one response is in `self.result`."""

    # -- repeating a GET --------------------------------------------------------------------------------------

    def _encode_repeatable_request(self) -> bytes:
        """Return the bytes of the request in flight, or b"" if it must not be sent again."""
        return b""

    def _start_repeating_request(self) -> bool:
        """Reconnect after the connection has ended, if its request may be repeated. Raises CONNECTION_ERRORS."""
        # A connection that was opened in advance can hit the server's idle timeout before its first request.
        is_reused = self.last_status or self.sent_ns - self.connect_started_ns > MIN_KEEP_ALIVE_NS
        if self._head or not is_reused or not (data := self._encode_repeatable_request()):
            return False
        self.pool.replace_socket(self)
        self._repeated_request = data
        self._receive = self._continue_repeating_request
        return True

    def _continue_repeating_request(self, *_: int) -> bytes:
        """Stand in for `recv` while reconnecting, so that other reads need no check. Raises BlockingIOError."""
        if events := self.poll_connect():
            self.pool.set_write_polling(self, events == OUT)
        else:
            self._bind_socket_calls()
            self.pool.set_write_polling(self, bool(self._send_bytes(self._repeated_request)))
            self._last_used_ns = time.monotonic_ns()
        raise BlockingIOError

    # -- response parsing -------------------------------------------------------------------------------------

    def _read_response(self) -> HttpResponse | None:
        """Read from the socket, and return the response if it is complete. Raises CONNECTION_ERRORS."""
        try:
            data = self._receive(RECV_BYTES)
        except BlockingIOError:
            return None
        except OSError:
            if self._start_repeating_request():
                return None
            raise
        known = self._known_heads.get(len(data))
        if known and data[known[0]] == known[1] and not (self._head or self._unsent or self._headers is not None):
            response = self._response
            response.body, response.code, response.status = data[known[2]], known[3], SUCCEEDED
            return response
        return self._parse(data)

    def _parse(self, data: bytes) -> HttpResponse | None:
        if not data:
            if self._start_repeating_request():
                return None
            self._end_response_at_close()
        else:
            try:
                self._feed(data)
            except (HttpParserError, HttpParserUpgrade) as error:
                raise ConnectionError(f"the response is not HTTP: {error.__context__ or error}") from error
        response: HttpResponse | None = self.result
        if response is None:
            if self._received_bytes:
                self._received_bytes += len(data)
                if self._received_bytes > MIB:
                    self._limit_response_size()
            else:
                self._head += data
                if self._body_chunks:
                    self._received_bytes = len(self._head)
                elif len(self._head) > _MAX_HEAD_BYTES:
                    raise ConnectionError(f"the headers exceed labkit's limit of {_MAX_HEAD_BYTES >> 10} KiB")
            return None
        if response.status != SUCCEEDED:
            self._last_head = self._head + data
        elif not (self._head or self._server_closes):
            self._remember_head(data, response)
        self.result, self._head = None, b""
        self._received_bytes = self._received_mib = 0
        return response

    def _limit_response_size(self) -> None:
        """Count another MiB of a response, and join its chunks, which may be tiny. Raises ConnectionError."""
        self._body_chunks[self._received_mib :] = [b"".join(self._body_chunks[self._received_mib :])]
        self._received_bytes -= MIB
        self._received_mib += 1
        if self._received_mib >= _MAX_RESPONSE_MIB:
            raise ConnectionError(f"the response exceeds labkit's limit of {_MAX_RESPONSE_MIB} MiB")

    def _remember_head(self, data: bytes, response: HttpResponse) -> None:
        """Remember the headers of a successful response that arrived in one piece, if they alone give its length."""
        size = data.find(b"\r\n\r\n") + 4
        if size + len(response.body) == len(data) and data.endswith(response.body):
            if len(self._known_heads) >= _MAX_KNOWN_HEADS:
                self._known_heads.clear()
            self._known_heads[len(data)] = slice(size), data[:size], slice(size, None), response.code

    def _end_response_at_close(self) -> None:
        """Complete a response whose body ends with the connection. Raise ConnectionError for any other."""
        headers = parse_headers(self._head) if self._head else None
        values = {name.lower(): value.lower() for name, value in headers or ()}
        if headers is None or b"content-length" in values or b"chunked" in values.get(b"transfer-encoding", b""):
            if self._head:
                raise ConnectionError("the server closed the connection in the middle of its response")
            raise ConnectionResetError("the server closed the connection")
        self._on_message_complete()
        self._server_closes = True

    def _create_parser(self, on_header: Callable[[bytes, bytes], None] | None = None) -> HttpResponseParser:
        self._body_chunks.clear()
        return _create_lenient_parser(
            on_header=on_header, on_body=self._body_chunks.append, on_message_complete=self._on_message_complete
        )

    def _on_message_complete(self) -> None:
        parser, chunks, response = self._parser, self._body_chunks, self._response
        response.code = code = parser.get_status_code()
        if code < 200:
            return  # Skip an informational 1xx response and wait for the final response.
        if self.result is not None:
            raise ValueError("the server sent more than one response")
        response.body = chunks[0] if len(chunks) == 1 else b"".join(chunks)
        chunks.clear()
        if not (keeps_alive := parser.should_keep_alive()):
            self.closing_responses += 1
        # A response that precedes the end of its request, such as 413, also leaves the connection unusable.
        self._server_closes = not keeps_alive or self._unsent != b"" or code in self._closing_statuses
        response.status = SUCCEEDED if code < 300 and self._headers is None else FAILED
        self.result = response


class BlockingHttpConnection(BaseHttpConnection):
    """An open connection for requests outside a load. It parses and limits the response as a load does."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(sock.family, None, {})
        self._adopt_socket(sock)
        self._headers = {}  # Keep the headers of a successful response too.

    @property
    def is_reusable(self) -> bool:
        """Whether the server keeps the connection open after its last response."""
        return not self._server_closes

    def fetch_response(self, request: bytes, timeout_s: float) -> tuple[int, list[tuple[bytes, bytes]], bytes]:
        """Send a request, and return the status, the headers and the body. Raises OSError."""
        assert self._socket is not None
        deadline = time.monotonic() + timeout_s
        self._socket.settimeout(timeout_s)
        with contextlib.suppress(OSError):  # The server may respond, as with 413, and close before the request ends.
            self._socket.sendall(request)
        with contextlib.suppress(TimeoutError):
            while (remaining_s := deadline - time.monotonic()) > 0:
                self._socket.settimeout(remaining_s)
                if response := self._read_response():
                    body, response.body = response.body, b""  # Only the cycle collector frees this connection.
                    return response.code, parse_headers(self._last_head) or [], body
        raise TimeoutError(f"timed out after {timeout_s:g} s")

    def classify_failure(self, result: HttpResponse, now: int) -> None:
        """Report no failure, because the caller judges the response."""


class HttpConnection(BaseHttpConnection):
    """A connection to labkit's own HTTP service, whose responses are checked."""

    __slots__ = ("_prefix", "_suffix", "_transport")

    def __init__(self, http: HttpTransport, family: int, address: Any, prefix: bytes, suffix: bytes) -> None:
        super().__init__(family, address, http.known_heads)
        self._transport, self._prefix, self._suffix = http, prefix, suffix
        self.consume, self.send = self._read_response, self._send_request

    def _send_request(self, request: HttpRequest) -> int:
        if self._server_closes or (self.sent_ns - self._last_used_ns > IDLE_CHECK_NS and not self.is_alive()):
            raise RequestNotSent
        if self._headers is None and self._transport.is_next_sampled():
            self._collect_headers()
        return self._send_bytes(self._prefix + request[0] + self._suffix)

    def encode_next_request(self, request: HttpRequest) -> bytes:
        if self._server_closes or self.sent_ns - self._last_used_ns > IDLE_CHECK_NS:
            return b""
        if self._transport.is_next_sampled():
            self._collect_headers()
            return b""  # Send it at once, so that its timings do not count the event loop's other work as network time.
        self._last_used_ns = self.sent_ns
        data: bytes = self._prefix + request[0] + self._suffix
        return data

    def _encode_repeatable_request(self) -> bytes:
        return b"".join((self._prefix, self.parameters[0], self._suffix))

    def _collect_headers(self) -> None:
        """Switch to a parser that also collects the headers of the next response."""
        self._headers = headers = {}

        def on_header(name: bytes, value: bytes) -> None:
            headers[name.lower()] = value

        self._parser = self._create_parser(on_header)
        self._feed = self._parser.feed_data

    def classify_failure(self, result: HttpResponse | None, now: int) -> RequestFailure | None:
        """Report an error status or a wrong body. Verify a sampled response in full, and record its timings."""
        headers, self._headers = self._headers, None
        if headers is not None:
            self._parser, self._feed = self._body_parser, self._body_parser.feed_data
        # There is always a response here, because `consume` raises if the connection closes without one.
        assert result is not None
        if result.code >= 300:
            body = result.body[: 4 * _MAX_BODY_CHARS].decode(errors="replace")[:_MAX_BODY_CHARS]
            return RequestFailure(f"LK{result.code}", f"HTTP status {result.code}: {body}")
        if headers is None or not self._transport.check(result, self.parameters) or not self._is_json_correct(result):
            return RequestFailure(records.SQLSTATE_WRONG_RESPONSE, self.parameters[0].decode(), result.ntuples)
        if self._transport.timings is not None:
            self._transport.timings.record(headers, self.start_ns, self.sent_ns, now)
        return None

    def _is_json_correct(self, response: HttpResponse) -> bool:
        assert self._transport.check_json is not None
        try:
            return self._transport.check_json(json.loads(response.body), self.parameters)
        except ValueError:
            return False


def _check_errno(code: int) -> None:
    """Raise ConnectionError for an errno other than 0 and EINPROGRESS."""
    if code not in (0, EINPROGRESS):
        raise ConnectionError(os.strerror(code))
