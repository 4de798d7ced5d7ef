"""A minimal HTTP server that returns one prebuilt response to every request.

`python -m benchmarks.stub_http_server SEED DELAY_MS` prints its URL. It is cheaper than any real service, so the load
generator is the bottleneck. With a mean delay, it delays each response and records the true response time, against
which a load generator's latencies can be checked. It exits when its standard input is closed.
"""

import asyncio
import contextlib
import json
import random
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from typing import cast
from urllib.request import urlopen

import uvloop

from labkit._internal.percentiles import percentiles
from labkit.loadgen import dataset

_OTHER_USER_FIELDS = {"birthdate": "1970-01-01", "biography": "Likes tea.", "city": "Rome"}
_RESPONSE_TIMES_PATH = "/taken"
_GAMMA_SHAPE = 4.0  # of the gamma distribution of delays: p99 is 2.5 times the mean


class _StubProtocol(asyncio.Protocol):
    """One client connection. Assumes closed-loop clients, whose requests each arrive in a single read."""

    def __init__(self, response: bytes, delay_s: float, response_times_ms: list[float]) -> None:
        self._response, self._delay_s, self._response_times_ms = response, delay_s, response_times_ms

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.WriteTransport, transport)
        self._write = self._transport.write

    def data_received(self, data: bytes) -> None:
        if not data.endswith((b"\r\n\r\n", b"}")):  # the end of the headers, or of a JSON body
            return
        if not self._delay_s:
            self._write(self._response)
        elif data.startswith(b"GET %s " % _RESPONSE_TIMES_PATH.encode()):
            self._write(_http_200(json.dumps(self._response_times_ms).encode()))
            self._response_times_ms.clear()
        else:
            delay_s = random.gammavariate(_GAMMA_SHAPE, self._delay_s / _GAMMA_SHAPE)
            asyncio.get_running_loop().call_later(delay_s, self._send_delayed_response, time.perf_counter())

    def _send_delayed_response(self, began: float) -> None:
        if not self._transport.is_closing():  # clients disconnect at the end of their run
            self._response_times_ms.append(1e3 * (time.perf_counter() - began))
            self._write(self._response)


def _http_200(body: bytes) -> bytes:
    return b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body)


def build_user_response(data: dataset.DatasetSpec) -> bytes:
    """Build the HTTP response with which the real service would return the dataset's first user."""
    first, second = dataset.generate_names(data).get_full_name(0)
    user = {
        "id": str(uuid.UUID(bytes=dataset.generate_ids(data)[:16])),
        "first_name": first,
        "second_name": second,
        **_OTHER_USER_FIELDS,
    }
    return _http_200(json.dumps(user, separators=(",", ":")).encode())


def fetch_response_time_percentiles(url: str, *percents: float) -> list[float]:
    """Return percentiles, in ms, of the server's true response times since the previous call."""
    with urlopen(url + _RESPONSE_TIMES_PATH, timeout=30) as response:
        return [float(value) for value in percentiles(json.load(response), *percents)]


async def _serve(response: bytes, delay_s: float) -> None:
    loop, response_times_ms = asyncio.get_running_loop(), list[float]()
    server = await loop.create_server(
        lambda: _StubProtocol(response, delay_s, response_times_ms), "127.0.0.1", 0, backlog=4096
    )
    print(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", flush=True)
    await loop.run_in_executor(None, sys.stdin.read)


@contextlib.contextmanager
def run_server(seed: int, delay_ms: float = 0.0) -> Iterator[str]:
    """Run the server in a subprocess, and yield its URL."""
    command = [sys.executable, "-m", "benchmarks.stub_http_server", str(seed), str(delay_ms)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            yield process.stdout.readline().strip()
        finally:
            process.stdin.close()


if __name__ == "__main__":
    _, seed, delay_ms = sys.argv
    uvloop.run(_serve(build_user_response(dataset.DatasetSpec(1, seed=int(seed))), float(delay_ms) / 1e3))
