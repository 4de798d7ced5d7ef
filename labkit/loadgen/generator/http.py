"""HTTP/1.1 for the load generator: one request at a time on connections that are kept alive.

A connection answers to the names of libpq's nonblocking calls, so the engine's loop has one way for both protocols. A
request costs one `send` and, if the answer comes in one piece, one `recv`; llhttp reads it, through httptools, and
only of the share that is looked at closely the headers too.
"""

from __future__ import annotations

import itertools
import json
import os
import socket
from collections.abc import Callable
from errno import EINPROGRESS
from typing import Any, ClassVar
from urllib.parse import urlsplit

import numpy as np
from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser
from psycopg import pq

from labkit._internal.remedies import advice
from labkit.errors import BadInput, LoadError
from labkit.loadgen.generator import records
from labkit.loadgen.generator.connections import Refusal, Slot, Unsent
from labkit.loadgen.generator.polling import OUT, Poller, poller
from labkit.loadgen.generator.postgres import Hosts
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.generator.timings import Timings
from labkit.loadgen.workloads.base import HttpAnswer, HttpRequest, OverHttp

_RECEIVE = 1 << 16
_RESTED_NS = 1_000_000_000  # after so long without a request a look at the connection costs nothing
_GOOD, _ELSE = int(pq.ExecStatus.TUPLES_OK), int(pq.ExecStatus.FATAL_ERROR)
_DRAWN = 1 << 16
_SHOWN = 200  # characters of a refusal's body


class Http:
    """A load of requests to services, and what its connections share.

    Of `spec.checked_share` of the requests the answer's JSON is compared, and what the service says of its time noted.
    """

    def __init__(self, spec: LoadSpec, workload: OverHttp) -> None:
        self.requests, self.checker = workload.http_requests, workload.http_checker
        drawn = np.random.default_rng([spec.seed, 1]).random(_DRAWN) < spec.checked_share
        self.chosen: Callable[[], bool] = itertools.cycle(drawn.tolist()).__next__
        """Whether the next request is one of the share."""
        self.check = workload.http_checker()
        self.judge = workload.http_judge() if spec.checked_share else None
        self.timings = Timings(spec.beside, spec.block, spec.epoch_ns) if spec.beside else None

    def slots(self, target: Target, hosts: Hosts | None = None) -> list[Slot]:
        """Raises BadInput if the address is none, LoadError if its host is unknown."""
        if hosts is not None:
            raise BadInput("a service finds the nodes for its clients: they have no hosts to choose from")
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
            found = socket.getaddrinfo(url.hostname, port, type=socket.SOCK_STREAM)
        except OSError as error:
            known = advice("check its name")
            raise LoadError(f"{target.name}: host {url.hostname} is unknown: {error}", remedy=known) from error
        family, _, _, _, address = found[0]
        before = f"GET {url.path.rstrip('/')}".encode()
        after = f" HTTP/1.1\r\nHost: {url.netloc}\r\n\r\n".encode()
        return [HttpSlot(self, family, address, before, after) for _ in range(target.connections)]

    def poller(self) -> Poller:
        return poller()

    def close(self) -> None:
        if self.timings is not None:
            self.timings.close()


class _ParserCalls:
    """The calls that a parser makes: only those for which there is an attribute."""

    __slots__ = ("on_body", "on_header", "on_message_complete")

    on_body: Callable[[bytes], None]
    on_header: Callable[[bytes, bytes], None]
    on_message_complete: Callable[[], None]


class HttpSlot(Slot):
    """A connection to a service."""

    __slots__ = (
        "_address",
        "_after",
        "_answer",
        "_before",
        "_family",
        "_feed",
        "_headers",
        "_http",
        "_last",
        "_parser",
        "_pieces",
        "_plain",
        "_receive",
        "_rest",
        "_socket",
        "_used_ns",
        "_write",
    )

    at_once: ClassVar[int] = 64

    def __init__(self, http: Http, family: int, address: Any, before: bytes, after: bytes) -> None:
        super().__init__()
        self._http, self._family, self._address, self._before, self._after = http, family, address, before, after
        self._socket: socket.socket | None = None
        self._answer = HttpAnswer()
        self._pieces: list[bytes] = []
        self.consume, self.busy, self.get = self._consume, self._busy, self._get
        self.send, self.flush = self._send, self._flush

    # -- opening and closing ----------------------------------------------------------------------------------

    def begin(self) -> None:
        self._socket = opened = socket.socket(self._family, socket.SOCK_STREAM)
        opened.setblocking(False)
        opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._receive, self._write = opened.recv, opened.send
        self._plain = self._parser = self._reading()
        self._feed = self._parser.feed_data
        self._headers: dict[bytes, bytes] | None = None
        self._rest = b""
        self._last = False  # whether the server closes the connection after this answer
        self._used_ns = self.since_ns
        _raise(opened.connect_ex(self._address))

    def advance(self) -> int:
        assert self._socket is not None
        _raise(self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
        try:
            self._socket.getpeername()
        except OSError:
            return OUT  # the news were of an older socket with the same number
        return 0

    def fileno(self) -> int:
        assert self._socket is not None
        return self._socket.fileno()

    def lives(self) -> bool:
        """Data that arrives without a request means that the server is closing the connection."""
        try:
            self._receive(1, socket.MSG_PEEK)
        except BlockingIOError:
            return True
        except OSError:
            return False
        return False

    def finish(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None

    # -- a request, in libpq's words --------------------------------------------------------------------------

    def _send(self, request: HttpRequest) -> int:
        now = self.sent_ns
        if self._last or (now - self._used_ns > _RESTED_NS and not self.lives()):
            raise Unsent
        if self._http.chosen():
            self._look_closely()
        data = self._before + request[0] + self._after
        try:
            sent = self._write(data)
        except BlockingIOError:
            sent = 0
        except OSError:
            if self._used_ns > self.since_ns:
                raise Unsent from None
            raise  # a server that hangs up on a new connection does not serve
        self._used_ns = now
        if sent < len(data):
            self._rest = data[sent:]
            return 1
        return 0

    def _flush(self) -> int:
        """Send what did not fit into the socket's buffer; 1 if it still does not."""
        if not self._rest:
            return 0
        try:
            self._rest = self._rest[self._write(self._rest) :]
        except BlockingIOError:
            return 1
        return int(bool(self._rest))

    def _consume(self) -> None:
        try:
            data = self._receive(_RECEIVE)
        except BlockingIOError:
            return
        if not data:
            began = " in the middle of its answer" if self._pieces else ""
            raise ConnectionResetError(f"the server closed the connection{began}")
        try:
            self._feed(data)
        except (HttpParserError, HttpParserUpgrade) as error:
            raise ConnectionError(f"the answer is not HTTP: {error.__context__ or error}") from error

    def _busy(self) -> int:
        return self.result is None

    def _get(self) -> None:
        """The answer is the slot's result already; there is no other."""

    # -- an answer --------------------------------------------------------------------------------------------

    def _reading(self, on_header: Callable[[bytes, bytes], None] | None = None) -> HttpResponseParser:
        reader = _ParserCalls()
        reader.on_body, reader.on_message_complete = self._pieces.append, self._complete
        if on_header is not None:
            reader.on_header = on_header
        self._pieces.clear()
        return HttpResponseParser(reader)

    def _complete(self) -> None:
        parser, pieces, answer = self._parser, self._pieces, self._answer
        answer.code = code = parser.get_status_code()
        if code < 200:
            return  # a hint; the answer follows
        if self.result is not None:
            raise ValueError("more data arrived than was asked for")
        answer.body = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        pieces.clear()
        self._last = not parser.should_keep_alive()
        answer.status = _GOOD if code < 300 and self._headers is None else _ELSE
        self.result = answer

    def _look_closely(self) -> None:
        """Read the headers of the next answer too."""
        self._headers = headers = {}

        def noted(name: bytes, value: bytes) -> None:
            headers[name.lower()] = value

        self._parser = self._reading(noted)
        self._feed = self._parser.feed_data

    def refusal(self, result: HttpAnswer | None, now: int) -> Refusal | None:
        """The service refused, or answered wrongly; or the answer is one to look at closely."""
        headers, self._headers = self._headers, None
        if headers is not None:
            self._parser, self._feed = self._plain, self._plain.feed_data
        assert result is not None  # a connection that ends without an answer raises
        if result.code >= 300:
            said = result.body[: 4 * _SHOWN].decode(errors="replace")[:_SHOWN]
            return Refusal(f"LK{result.code}", f"HTTP status {result.code}: {said}")
        if headers is None or not self._http.check(result, self.parameters) or not self._holds(result):
            return Refusal(records.WRONG_ANSWER, self.parameters[0].decode(), result.ntuples)
        if self._http.timings is not None:
            self._http.timings.note(headers, self.start_ns, self.sent_ns, now)
        return None

    def _holds(self, answer: HttpAnswer) -> bool:
        assert self._http.judge is not None
        try:
            return self._http.judge(json.loads(answer.body), self.parameters)
        except ValueError:
            return False


def _raise(code: int) -> None:
    """Raises ConnectionError with the system's words for an error."""
    if code not in (0, EINPROGRESS):
        raise ConnectionError(os.strerror(code))
