"""HTTP backends that only sleep, so that their throughput and latency follow from their definition."""

import asyncio
import contextlib
import heapq
import multiprocessing
import random
import select
import selectors
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

_GUNICORN_DELAY_S = 0.05


@dataclass(frozen=True)
class Backend:
    """The behaviour of one backend. All times are seconds.

    Attributes:
        delay_s: the usual service time.
        workers: how many requests are served at once, in the order of their arrival; 0 means all.
        slow_s, slow_share: the service time of a random share of the requests.
        miss_s: the extra time for a path that none of the backends has served before.
        pause_s, pause_interval_s: all work stops for `pause_s` at the start of each interval.
    """

    delay_s: float
    workers: int = 0
    slow_s: float = 0.0
    slow_share: float = 0.0
    miss_s: float = 0.0
    pause_s: float = 0.0
    pause_interval_s: float = 1.0


class _Scheduler:
    """Decides when a backend responds to each request."""

    def __init__(self, backend: Backend, cache: set[bytes]) -> None:
        self._backend, self._cache = backend, cache
        self._workers_free_at = [0.0] * backend.workers

    def admit(self, path: bytes, now: float) -> float:
        """Return the time of the response."""
        backend = self._backend
        service_s = backend.slow_s if random.random() < backend.slow_share else backend.delay_s
        if backend.miss_s and path not in self._cache:
            self._cache.add(path)
            service_s += backend.miss_s
        if not backend.workers:
            return self._add_pauses(now, service_s)
        done = self._add_pauses(max(now, self._workers_free_at[0]), service_s)
        heapq.heapreplace(self._workers_free_at, done)
        return done

    def _add_pauses(self, start: float, service_s: float) -> float:
        """Return when a request ends, which is the time at which the backend has run for `service_s` more."""
        pause_s, interval_s = self._backend.pause_s, self._backend.pause_interval_s
        intervals, offset_s = divmod(start, interval_s)
        more_intervals, running_s = divmod(max(offset_s - pause_s, 0) + service_s, interval_s - pause_s)
        return (intervals + more_intervals) * interval_s + pause_s + running_s


class _PreciseSelector(selectors.DefaultSelector):
    """Waits to the microsecond. With epoll's timeout, which is rounded up, a response can be 2 ms late."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        select.select([self], [], [], timeout)
        return super().select(0)


class _Client(asyncio.Protocol):
    """One connection, whose requests each arrive in a single read."""

    def __init__(self, scheduler: _Scheduler) -> None:
        self._scheduler = scheduler

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        loop = asyncio.get_running_loop()
        loop.call_at(self._scheduler.admit(data.split()[1], loop.time()), self._respond)

    def _respond(self) -> None:
        if not self._transport.is_closing():
            self._transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")


async def _listen(backends: Sequence[Backend], pipe: Connection) -> None:
    loop, cache = asyncio.get_running_loop(), set[bytes]()

    async def listen(scheduler: _Scheduler) -> str:
        server = await loop.create_server(lambda: _Client(scheduler), "127.0.0.1", 0, backlog=4096)
        return f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    pipe.send([await listen(_Scheduler(backend, cache)) for backend in backends])
    await loop.run_in_executor(None, pipe.poll, None)  # until the parent closes its end


def _run(backends: Sequence[Backend], pipe: Connection) -> None:
    asyncio.run(_listen(backends, pipe), loop_factory=lambda: asyncio.SelectorEventLoop(_PreciseSelector()))


@contextlib.contextmanager
def serve(backends: Sequence[Backend]) -> Iterator[list[str]]:
    """Run backends that share a cache in one further process, and yield their URLs."""
    context = multiprocessing.get_context("spawn")
    pipe, childs_end = context.Pipe()
    process = context.Process(target=_run, args=(backends, childs_end))
    process.start()
    childs_end.close()
    try:
        yield pipe.recv()
    finally:
        pipe.close()
        process.join()


def wsgi_app(_environ: object, start_response: Callable[[str, list[tuple[str, str]]], object]) -> list[bytes]:
    time.sleep(_GUNICORN_DELAY_S)
    start_response("200 OK", [("Content-Length", "0")])
    return []


@contextlib.contextmanager
def run_gunicorn() -> Iterator[str]:
    """Run `wsgi_app` in gunicorn with four threads, and yield its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = ["gunicorn", "--threads=4", f"--bind=fd://{listener.fileno()}", "--log-level=error"]
        command += [f"--chdir={Path(__file__).parents[1]}", "benchmarks.sleeping_backends:wsgi_app"]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=[listener.fileno()]) as process:
            try:
                yield f"http://127.0.0.1:{listener.getsockname()[1]}"
            finally:
                process.terminate()
