"""A bare endpoint: one answer, made beforehand, to whatever is asked. `python -m benchmarks.bare SEED MS` says where.

It costs less than any real service, so that load generators show what they can do. With a mean delay, in ms, it takes
its time and notes how long each answer took: what a load generator should find. It ends with the process that started
it, when its standard input does.
"""

from __future__ import annotations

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

_REST = {"birthdate": "1970-01-01", "biography": "Likes tea.", "city": "Rome"}
_TAKEN = "/taken"
_SHAPE = 4.0  # of the gamma distribution that delays have: the slowest percent takes two and a half times the mean


class _Endpoint(asyncio.Protocol):
    """Clients that wait for an answer before they ask again send one request at a time, in one piece."""

    def __init__(self, answer: bytes, delay_s: float, taken_ms: list[float]) -> None:
        self._answer, self._delay_s, self._taken_ms = answer, delay_s, taken_ms

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.WriteTransport, transport)
        self._write = self._transport.write

    def data_received(self, data: bytes) -> None:
        if not data.endswith(b"\r\n\r\n"):
            return
        if not self._delay_s:
            self._write(self._answer)
        elif data.startswith(b"GET %s " % _TAKEN.encode()):
            self._write(_ok(json.dumps(self._taken_ms).encode()))
            self._taken_ms.clear()
        else:
            delay_s = random.gammavariate(_SHAPE, self._delay_s / _SHAPE)
            asyncio.get_running_loop().call_later(delay_s, self._answer_late, time.perf_counter())

    def _answer_late(self, began: float) -> None:
        if not self._transport.is_closing():  # clients hang up when their time is over
            self._taken_ms.append(1e3 * (time.perf_counter() - began))
            self._write(self._answer)


def _ok(body: bytes) -> bytes:
    return b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body)


def answer(data: dataset.DatasetSpec) -> bytes:
    """The first user of a dataset, as a service answers."""
    first, second = dataset.generate_names(data).of(0)
    user = {
        "id": str(uuid.UUID(bytes=dataset.generate_ids(data)[:16])),
        "first_name": first,
        "second_name": second,
        **_REST,
    }
    return _ok(json.dumps(user, separators=(",", ":")).encode())


def taken(url: str, *percents: float) -> list[float]:
    """Percentiles of how long an endpoint with a delay took for its answers since this was asked last, ms."""
    with urlopen(url + _TAKEN, timeout=30) as answered:
        return [float(value) for value in percentiles(json.load(answered), *percents)]


async def _serve(said: bytes, delay_s: float) -> None:
    loop, taken_ms = asyncio.get_running_loop(), list[float]()
    server = await loop.create_server(lambda: _Endpoint(said, delay_s, taken_ms), "127.0.0.1", 0, backlog=4096)
    print(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", flush=True)
    await loop.run_in_executor(None, sys.stdin.read)


@contextlib.contextmanager
def running(seed: int, delay_ms: float = 0.0) -> Iterator[str]:
    """The endpoint in a process of its own: its address."""
    words = [sys.executable, "-m", "benchmarks.bare", str(seed), str(delay_ms)]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            yield process.stdout.readline().strip()
        finally:
            process.stdin.close()


if __name__ == "__main__":
    _, seed, delay_ms = sys.argv
    uvloop.run(_serve(answer(dataset.DatasetSpec(1, seed=int(seed))), float(delay_ms) / 1e3))
