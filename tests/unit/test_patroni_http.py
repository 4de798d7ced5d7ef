"""Questions to Patroni's API and etcd's, which may end, or be stopped, while they answer."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator

import pytest

from labkit.ha.managers.patroni.http import HttpStatusError, NoResponse, request_json

Answering = Callable[[bytes], int]


@pytest.fixture
def answering() -> Iterator[Answering]:
    """`answering(bytes)`: the port of a program that sends these, and nothing more, while the connection stays open."""
    opened: list[socket.socket] = []

    def begin(answer: bytes) -> int:
        listener = socket.create_server(("127.0.0.1", 0))
        opened.append(listener)

        def serve() -> None:
            connection, _ = listener.accept()
            opened.append(connection)
            connection.recv(65536)
            connection.sendall(answer)

        threading.Thread(target=serve, daemon=True).start()
        return int(listener.getsockname()[1])

    yield begin
    for each in opened:
        each.close()


def test_an_answer_is_parsed_and_a_refusal_has_its_words(answering: Answering) -> None:
    assert request_json(answering(b'HTTP/1.0 200 OK\r\nContent-Length: 8\r\n\r\n{"a": 1}'), "/") == {"a": 1}
    with pytest.raises(HttpStatusError, match="503: no leader"):
        request_json(answering(b"HTTP/1.0 503 Unavailable\r\nContent-Length: 9\r\n\r\nno leader"), "/")


@pytest.mark.parametrize("status", ["200 OK", "503 Unavailable"])
def test_one_that_is_stopped_in_the_middle_is_silent(answering: Answering, status: str) -> None:
    """As a paused agent is: its status came, the rest does not."""
    port = answering(f"HTTP/1.0 {status}\r\nContent-Length: 9\r\n\r\nno".encode())
    with pytest.raises(NoResponse, match="timed out"):
        request_json(port, "/", timeout_s=0.1)
