"""Per-request timing, returned in response headers so that a client can break down its latency.

`Server-Timing` (https://www.w3.org/TR/server-timing/) gives the milliseconds spent waiting for a connection (`pool`),
in queries (`query`) and in the whole application (`app`). `X-Monotonic-Ns` gives the times at which the application
began and finished the request, in nanoseconds of CLOCK_MONOTONIC, which all processes on a machine share. The rest of
the client's latency is spent in transit.
"""

from collections.abc import Awaitable, Callable
from time import monotonic_ns
from typing import Any

from prometheus_client import Counter
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

TIMING_SCOPE_KEY = "labkit.timing"
"""The key under which a request's ASGI scope holds its RequestTiming."""
_METHODS = ("GET", "HEAD")


class RequestTiming:
    """The nanoseconds that one request has spent so far waiting for connections and running queries."""

    __slots__ = ("pool_ns", "query_ns")

    def __init__(self) -> None:
        self.pool_ns = self.query_ns = 0


class TimedEndpoint:
    """The ASGI application of one route. It times and counts every request, including failed ones.

    Starlette's own endpoint wrappers are bypassed for speed: their nine call frames are re-entered at every await.
    """

    def __init__(
        self,
        path: str,
        handler: Callable[[Request], Awaitable[Response]],
        on_error: Callable[[Request, Exception], Response],
        requests: Counter,
    ) -> None:
        self._path, self._handler, self._on_error, self._requests = path, handler, on_error, requests
        self._counters: dict[tuple[str, int], Any] = {}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        began_ns = monotonic_ns()
        timing = scope[TIMING_SCOPE_KEY] = RequestTiming()
        request, method = Request(scope), scope["method"]
        try:
            if method not in _METHODS:
                raise HTTPException(405, headers={"Allow": ", ".join(_METHODS)})
            response = await self._handler(request)
        except Exception as error:
            response = self._on_error(request, error)
        key = method, response.status_code
        if (counter := self._counters.get(key)) is None:
            counter = self._counters[key] = self._requests.labels(self._path, *key)
        counter.inc()
        ended_ns = monotonic_ns()
        spent = timing.pool_ns / 1e6, timing.query_ns / 1e6, (ended_ns - began_ns) / 1e6
        response.raw_headers += [
            (b"server-timing", b"pool;dur=%.6f, query;dur=%.6f, app;dur=%.6f" % spent),
            (b"x-monotonic-ns", b"%d %d" % (began_ns, ended_ns)),
        ]
        await response(scope, receive, send)
