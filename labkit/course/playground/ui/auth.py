"""Access control for the playground's page: a request needs the token and a loopback Host header."""

from __future__ import annotations

import os
import secrets
import sys
import time

from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from labkit.clusters.relays.connection_owner import query_sock_diag
from labkit.clusters.system.local_ports import HOST

_TICKET_LIFETIME_S = 120.0
_SECURITY_HEADERS = [
    (b"cache-control", b"no-store"),
    (b"referrer-policy", b"no-referrer"),  # the URL contains the token
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"cross-origin-resource-policy", b"same-origin"),
]


class TokenAuth:
    """The access token and one-time ticket of a playground.

    They travel in the URL and not in a cookie, because a browser sends cookies to every port of a host.
    """

    def __init__(self, port: int) -> None:
        self.port, self.token = port, secrets.token_urlsafe(24)
        self._hosts = {f"{name}:{port}" for name in (HOST, "localhost")}
        self._ticket, self._ticket_expires_at = "", 0.0

    @property
    def address(self) -> str:
        return f"http://{HOST}:{self.port}/?token={self.token}"

    def issue_ticket(self) -> str:
        """Return a one-time URL that is safe on a browser's command line, which all local users can read.

        The URL redirects to `address` once. On Linux it works only for a process of the same user.
        """
        self._ticket, self._ticket_expires_at = secrets.token_urlsafe(24), time.monotonic() + _TICKET_LIFETIME_S
        return f"http://{HOST}:{self.port}/?ticket={self._ticket}"

    def protect(self, app: ASGIApp) -> ASGIApp:
        """Wrap an ASGI application so that it serves only authorized requests and sends security headers."""

        async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
            async def with_headers(message: Message) -> None:
                if message["type"] == "http.response.start":
                    message["headers"] = [*message["headers"], *_SECURITY_HEADERS]
                await send(message)

            await (self._intercept(Request(scope)) or app)(scope, receive, with_headers)

        return guarded

    def _intercept(self, request: Request) -> Response | None:
        """Return a 403 response, or a redirect for a valid ticket. Return None if the request is authorized."""
        # Guard against DNS rebinding: another site's name may resolve to 127.0.0.1, but appears in the Host header.
        host = request.headers.get("host", "")
        if host not in self._hosts or request.headers.get("origin", f"http://{host}") != f"http://{host}":
            return _forbidden(f"This playground is served only at {HOST}:{self.port}.")
        if _matches_secret(request.query_params.get("token", ""), self.token):
            return None
        ticket = request.query_params.get("ticket", "")
        if (
            _matches_secret(ticket, self._ticket)
            and time.monotonic() < self._ticket_expires_at
            and self._is_same_user(request)
        ):
            self._ticket = ""
            return RedirectResponse(f"/?token={self.token}", 303)
        return _forbidden("Open the full address that the playground printed, including its token.")

    def _is_same_user(self, request: Request) -> bool:
        if sys.platform != "linux":
            return True
        assert request.client is not None
        user, inode = query_sock_diag((request.client.host, request.client.port), (HOST, self.port))
        return bool(inode) and user == os.geteuid()  # the kernel reports a closed socket as owned by root


def _matches_secret(given: str, secret: str) -> bool:
    return bool(secret) and secrets.compare_digest(given.encode(errors="replace"), secret.encode())


def _forbidden(message: str) -> Response:
    return PlainTextResponse(f"{message}\n", 403, {"connection": "close"})
