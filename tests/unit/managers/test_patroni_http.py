"""HTTP requests to Patroni and etcd, which may exit or be paused while they respond."""

import socket
import threading
from collections.abc import Callable, Iterator

import pytest

from labkit.managers.patroni.http import HttpStatusError, NoHttpResponse, request_json

ServeOnce = Callable[[bytes], int]


@pytest.fixture
def serve_once() -> Iterator[ServeOnce]:
    """Yield a function that starts a server and returns its port. The server sends the bytes and stays connected."""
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


def test_json_response_is_parsed_and_http_error_includes_the_body(serve_once: ServeOnce) -> None:
    assert request_json(serve_once(b'HTTP/1.0 200 OK\r\nContent-Length: 8\r\n\r\n{"a": 1}'), "/") == {"a": 1}
    with pytest.raises(HttpStatusError, match="503: no leader"):
        request_json(serve_once(b"HTTP/1.0 503 Unavailable\r\nContent-Length: 9\r\n\r\nno leader"), "/")


@pytest.mark.parametrize("status", ["200 OK", "503 Unavailable"])
def test_response_that_stalls_midway_times_out(serve_once: ServeOnce, status: str) -> None:
    """Like a paused agent, the server sends the status line but never completes the body."""
    port = serve_once(f"HTTP/1.0 {status}\r\nContent-Length: 9\r\n\r\nno".encode())
    with pytest.raises(NoHttpResponse, match="timed out"):
        request_json(port, "/", timeout_s=0.1)


def test_proxy_of_the_environment_is_ignored(serve_once: ServeOnce, monkeypatch: pytest.MonkeyPatch) -> None:
    proxy = serve_once(b"HTTP/1.0 200 OK\r\nContent-Length: 5\r\n\r\nproxy")
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy}")
    monkeypatch.setenv("no_proxy", "example.org")
    assert request_json(serve_once(b"HTTP/1.0 200 OK\r\nContent-Length: 5\r\n\r\nagent"), "/") == "agent"
    assert request_json(proxy, "/") == "proxy"


def test_redirect_is_not_followed(serve_once: ServeOnce) -> None:
    port = serve_once(b"HTTP/1.0 307 Moved\r\nLocation: /other\r\nContent-Length: 0\r\n\r\n")
    with pytest.raises(HttpStatusError, match="307"):
        request_json(port, "/", auth=("user", "secret"))


def test_refused_connection_is_reported_in_a_few_words() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with pytest.raises(NoHttpResponse, match=r"^\[Errno \d+\] Connection refused$"):
        request_json(port, "/")
