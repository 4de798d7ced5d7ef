"""Scripted HTTP servers for tests of HTTP load."""

from __future__ import annotations

import contextlib
import re
import socket
import threading
from collections.abc import Callable, Iterator

import pytest

from labkit.loadgen.workloads.base import HttpResponse

Behaviour = Callable[[socket.socket, bytes], None]
"""Responds to one request, given the connection and the path. It may close the connection."""


def answer(body: bytes, status: str = "200 OK", headers: bytes = b"") -> bytes:
    """Build an HTTP response with a Content-Length header."""
    return b"HTTP/1.1 %b\r\n%bContent-Length: %d\r\n\r\n%b" % (status.encode(), headers, len(body), body)


class Scripted:
    """A server on loopback, one thread per connection, that may be stopped and started again on its port."""

    def __init__(self, behaviour: Behaviour) -> None:
        self.behaviour = behaviour
        self._open: list[socket.socket] = []
        self.accepted = 0
        self.asked = threading.Event()
        self._port = 0
        self.start()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._port}"

    def start(self) -> None:
        self._listening = socket.create_server(("127.0.0.1", self._port), backlog=128)
        self._port = self._listening.getsockname()[1]
        threading.Thread(target=self._accept, args=(self._listening,), daemon=True).start()

    def stop(self) -> None:
        """Close every socket at once, as if the process had died."""
        for one in (self._listening, *self._open):
            with contextlib.suppress(OSError):  # the client may have closed the socket
                one.shutdown(socket.SHUT_RDWR)
            one.close()
        self._open.clear()

    def _accept(self, listening: socket.socket) -> None:
        with contextlib.suppress(OSError):  # the server was stopped
            while True:
                connection, _ = listening.accept()
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self.accepted += 1
                self._open.append(connection)
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError), connection:  # the server was stopped, or the client disconnected
            while request := connection.recv(4096):
                found = re.match(rb"GET (\S+) HTTP/1.1\r\nHost: [^\r]+\r\n\r\n$", request)
                assert found, request
                self.asked.set()
                self.behaviour(connection, found[1])


@pytest.fixture
def scripted() -> Iterator[Callable[[Behaviour], Scripted]]:
    """Yield a factory for scripted servers, and stop them afterwards."""
    with contextlib.ExitStack() as stack:

        def start(behaviour: Behaviour) -> Scripted:
            server = Scripted(behaviour)
            stack.callback(server.stop)
            return server

        yield start


class Echo:
    """A workload whose correct response is the requested path."""

    name, writes = "echo", False

    def generate_http_requests(self, rng: object) -> Iterator[tuple[bytes]]:
        del rng
        for i in range(2**31):
            yield (b"/%d" % i,)

    def make_http_checker(self) -> Callable[[HttpResponse, tuple[bytes]], bool]:
        return lambda answer, request: answer.body == request[0]

    def make_json_checker(self) -> Callable[[object, tuple[bytes]], bool]:
        return lambda parsed, request: f"/{parsed}" == request[0].decode()
