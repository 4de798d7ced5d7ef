"""Who is let in: whoever has the token of the printed address, and calls this machine by its own name."""

from __future__ import annotations

import os
import secrets
import sys
import time

from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from labkit.clusters.system.local_ports import HOST
from labkit.ha.managers.callers import ask_kernel

_TICKET_S = 120.0
_ALWAYS = [
    (b"cache-control", b"no-store"),
    (b"referrer-policy", b"no-referrer"),  # the address holds the token
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"cross-origin-resource-policy", b"same-origin"),
]


class Entrance:
    """The secrets of one playground. No cookie holds them: a browser sends its cookies to every port of a host."""

    def __init__(self, port: int) -> None:
        self.port, self.token = port, secrets.token_urlsafe(24)
        self._hosts = {f"{name}:{port}" for name in (HOST, "localhost")}
        self._ticket, self._ticket_ends = "", 0.0

    @property
    def address(self) -> str:
        return f"http://{HOST}:{self.port}/?token={self.token}"

    def ticket(self) -> str:
        """An address for a browser's command line, which every user of the machine can read.

        It leads to `address` once, and on Linux only a program of this user.
        """
        self._ticket, self._ticket_ends = secrets.token_urlsafe(24), time.monotonic() + _TICKET_S
        return f"http://{HOST}:{self.port}/?ticket={self._ticket}"

    def before(self, app: ASGIApp) -> ASGIApp:
        """The same application, for those who are let in."""

        async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
            async def with_headers(message: Message) -> None:
                if message["type"] == "http.response.start":
                    message["headers"] = [*message["headers"], *_ALWAYS]
                await send(message)

            await (self._instead(Request(scope)) or app)(scope, receive, with_headers)

        return guarded

    def _instead(self, request: Request) -> Response | None:
        """The answer to a request that is not let in."""
        # Another site's name may be made to lead to 127.0.0.1; its pages then send that name.
        host = request.headers.get("host", "")
        if host not in self._hosts or request.headers.get("origin", f"http://{host}") != f"http://{host}":
            return _refusal(f"This playground answers only at {HOST}:{self.port}.")
        if _same(request.query_params.get("token", ""), self.token):
            return None
        ticket = request.query_params.get("ticket", "")
        if _same(ticket, self._ticket) and time.monotonic() < self._ticket_ends and self._is_own(request):
            self._ticket = ""
            return RedirectResponse(f"/?token={self.token}", 303)
        return _refusal("Open the whole address that the playground has printed, with its token.")

    def _is_own(self, request: Request) -> bool:
        if sys.platform != "linux":
            return True
        assert request.client is not None
        user, inode = ask_kernel((request.client.host, request.client.port), (HOST, self.port))
        return bool(inode) and user == os.geteuid()  # a socket that its program has closed is said to be root's


def _same(given: str, secret: str) -> bool:
    return bool(secret) and secrets.compare_digest(given.encode(errors="replace"), secret.encode())


def _refusal(words: str) -> Response:
    return PlainTextResponse(f"{words}\n", 403, {"connection": "close"})
