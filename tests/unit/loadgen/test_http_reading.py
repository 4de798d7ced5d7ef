"""An HTTP response is parsed correctly however the network fragments it."""

import select
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from fixtures.http_servers import Echo
from hypothesis import given, settings
from hypothesis import strategies as st

from labkit.errors import BadInput, LoadError
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.http import HttpConnection, HttpTransport
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.workloads.base import HttpResponse


@dataclass
class Wire:
    """A connection to a service, and the service's end of it."""

    slot: HttpConnection
    served: socket.socket

    def send_request(self, path: bytes) -> bytes:
        """Send a request and return the bytes that the service receives."""
        self.slot.sent_ns = time.monotonic_ns()
        self.slot.send((path,))
        return self.served.recv(65536)

    def deliver(self, data: bytes) -> HttpResponse | None:
        self.served.sendall(data)
        assert select.select([self.slot], [], [], 5)[0], "nothing came"
        return self.slot.consume()


def http(target: Target) -> HttpConnection:
    spec = LoadSpec(Echo(), (target,), ClosedLoop(1), 1, 0, 1, seed=1, part=Path("none"), checked_share=0)
    slot = HttpTransport(spec, Echo()).create_connections(target)[0]
    assert isinstance(slot, HttpConnection)
    return slot


@pytest.fixture(scope="module")
def wire() -> Iterator[Wire]:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        slot = http(Target("service", f"http://127.0.0.1:{listening.getsockname()[1]}/api/", 1))
        slot.start_connect()
        served, _ = listening.accept()
        assert select.select([], [slot], [], 5)[1]
        assert slot.poll_connect() == 0
        with served:
            yield Wire(slot, served)
        slot.disconnect()


@st.composite
def responses(draw: st.DrawFn) -> tuple[int, bytes, bytes]:
    """Generate a status, a body and their encoding: with Content-Length or chunked, with or without Early Hints."""
    status, parts = (
        draw(st.integers(200, 599).filter(lambda s: s != 304 and s != 204)),
        draw(st.lists(st.binary(min_size=1))),
    )
    body = b"".join(parts)
    hint = draw(st.sampled_from([b"", b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"]))
    head = b"HTTP/1.1 %d Some Words\r\nServer: test\r\n" % status
    if draw(st.booleans()):
        return status, body, hint + head + b"content-length: %d\r\n\r\n%b" % (len(body), body)
    chunks = b"".join(b"%x\r\n%b\r\n" % (len(part), part) for part in (*parts, b""))
    return status, body, hint + head + b"Transfer-Encoding: chunked\r\n\r\n" + chunks


@settings(max_examples=40)
@given(responses(), st.lists(st.integers(min_value=1), max_size=12))
def test_response_is_parsed_the_same_however_it_is_fragmented(
    wire: Wire, made: tuple[int, bytes, bytes], cuts: list[int]
) -> None:
    status, body, data = made
    for pieces in (cuts, [], [], cuts):  # The last two deliveries have headers that the connection may know.
        assert wire.send_request(b"/some").startswith(b"GET /api/some HTTP/1.1\r\nHost: 127.0.0.1:")
        ends = [*sorted({cut % len(data) for cut in pieces} - {0}), len(data)]
        *incomplete, response = [wire.deliver(data[begin:end]) for begin, end in zip([0, *ends], ends, strict=False)]
        assert not any(incomplete)
        assert (response.code, response.body) == (status, body)


def test_known_headers_complete_only_a_response_that_begins_with_them(wire: Wire) -> None:
    def encode(body: bytes, status: int = 200) -> bytes:
        return b"HTTP/1.1 %d OK\r\ncontent-length: %d\r\n\r\n%b" % (status, len(body), body)

    for status, body in [(200, b"first"), (200, b"other"), (500, b"other"), (200, b"third")]:
        wire.send_request(b"/some")
        response = wire.deliver(encode(body, status))
        assert (response.code, response.body) == (status, body)

    wire.send_request(b"/some")
    nested = encode(b"inner")
    assert wire.deliver(encode(nested + b"!")[: -len(nested) - 1]) is None
    assert wire.deliver(nested) is None
    assert wire.deliver(b"!").body == nested + b"!"


def test_rest_of_a_partly_written_request_is_sent_once(wire: Wire) -> None:
    wire.slot.sent_ns = time.monotonic_ns()
    assert wire.slot.handle_incomplete_send((b"written rest", len(b"written "))) == 1
    assert wire.slot.flush() == 0
    assert wire.served.recv(99) == b"rest"


def test_malformed_url_and_unknown_host_are_refused() -> None:
    for address in ("http://", "http://user:word@host", "http://host/?a=b", "http://host:port"):
        with pytest.raises(BadInput, match=r"service: .* address"):
            http(Target("service", address, 1))
    with pytest.raises(LoadError, match=r"service: host nowhere\.invalid is unknown"):
        http(Target("service", "http://nowhere.invalid", 1))
