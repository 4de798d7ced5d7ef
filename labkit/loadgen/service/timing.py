"""How long a request took, and where: said in the answer's headers, so that a client can tell its own share.

`Server-Timing` (https://www.w3.org/TR/server-timing/) has the milliseconds that the request waited for a connection,
`pool`, those of its queries, `query`, and of the whole application, `app`. `X-Monotonic-Ns` has the two moments between
which the application had the request, in nanoseconds of CLOCK_MONOTONIC, which all processes of a machine share: what
lies before and after them is the way in and out.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from time import monotonic_ns
from typing import Any

from prometheus_client import Counter
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

KEY = "labkit.timing"
"""Where a request's scope has its Timing."""
_METHODS = ("GET", "HEAD")


class Timing:
    """Nanoseconds that one request has spent in pools and in queries so far."""

    __slots__ = ("pool_ns", "query_ns")

    def __init__(self) -> None:
        self.pool_ns = self.query_ns = 0


class TimedEndpoint:
    """What answers the requests of one route, as an ASGI application: each is timed and counted, errors too.

    Starlette's own way from a function to its answer leads through nine more, and each is entered again at every await.
    """

    def __init__(
        self,
        path: str,
        answer: Callable[[Request], Awaitable[Response]],
        explain: Callable[[Request, Exception], Response],
        requests: Counter,
    ) -> None:
        self._path, self._answer, self._explain, self._requests = path, answer, explain, requests
        self._counters: dict[tuple[str, int], Any] = {}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        began_ns = monotonic_ns()
        timing = scope[KEY] = Timing()
        request, method = Request(scope), scope["method"]
        try:
            if method not in _METHODS:
                raise HTTPException(405, headers={"Allow": ", ".join(_METHODS)})
            response = await self._answer(request)
        except Exception as error:
            response = self._explain(request, error)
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
