"""The HTTP server for the playground's page. It listens on loopback only.

The server stops on a signal, or once no page is open any more. It admits only requests that have the access token and a
loopback Host header.
"""

import asyncio
import contextlib
import os
import secrets
import socket
import sys
import threading
import time
import webbrowser
from collections.abc import Callable, Iterator

import uvicorn
import uvloop
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

from labkit import managers
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.relays.connection_owner import query_sock_diag
from labkit.clusters.system.local_ports import HOST
from labkit.course.playground.settings import PlaygroundStartupOptions
from labkit.course.playground.ui.lesson_pages import LessonPageCache
from labkit.course.playground.ui.session import POLL_INTERVAL_S, PlaygroundSession, handle_exit_signals
from labkit.course.playground.ui.web_app import build_playground_app
from labkit.errors import BadInput

CLIENT_TIMEOUT_S = 10.0
"""The time allowed for a complete request to arrive, and for a client to read a response."""
MAX_CONNECTIONS = 64
# Keep the socket's send buffer small, to notice soon that a client has stopped reading. By default Linux buffers
# megabytes, which is minutes of animation frames.
_SEND_BUFFER_BYTES = 65_536

_TICKET_LIFETIME_S = 120.0
_SECURITY_HEADERS = [
    (b"cache-control", b"no-store"),
    (b"referrer-policy", b"no-referrer"),  # the URL contains the token
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"cross-origin-resource-policy", b"same-origin"),
]


class TokenAuth:
    """Authenticates browsers with an access token. A browser can also obtain the token with a one-time ticket.

    The token and the ticket are passed in the URL. A cookie would leak, because a browser sends a host's cookies to all
    of its ports.
    """

    def __init__(self, port: int) -> None:
        self.port, self.token = port, secrets.token_urlsafe(24)
        self._hosts = {f"{name}:{port}" for name in (HOST, "localhost")}
        self._ticket, self._ticket_expires_at = "", 0.0

    @property
    def url_with_token(self) -> str:
        return f"http://{HOST}:{self.port}/?token={self.token}"

    def issue_one_time_url(self) -> str:
        """Return a one-time URL that redirects to `url_with_token`, for use on the command line that starts a browser.

        All local users can read a command line, so it must not contain the token. On Linux, the one-time URL works only
        for a process of the same user.
        """
        self._ticket, self._ticket_expires_at = secrets.token_urlsafe(24), time.monotonic() + _TICKET_LIFETIME_S
        return f"http://{HOST}:{self.port}/?ticket={self._ticket}"

    def wrap_app(self, app: ASGIApp) -> ASGIApp:
        """Wrap an ASGI application so that it serves only authorized requests and sends security headers."""

        async def serve_if_authorized(scope: Scope, receive: Receive, send: Send) -> None:
            async def send_with_security_headers(message: Message) -> None:
                if message["type"] == "http.response.start":
                    message["headers"] = [*message["headers"], *_SECURITY_HEADERS]
                await send(message)

            await (self._reject_or_redirect(Request(scope)) or app)(scope, receive, send_with_security_headers)

        return serve_if_authorized

    def _reject_or_redirect(self, request: Request) -> Response | None:
        """Return a 403 response, or a redirect for a valid ticket. Return None if the request is authorized."""
        # Guard against DNS rebinding: another site's name may resolve to 127.0.0.1, but appears in the Host header.
        host = request.headers.get("host", "")
        if host not in self._hosts or request.headers.get("origin", f"http://{host}") != f"http://{host}":
            return _build_forbidden_response(f"This playground is served only at {HOST}:{self.port}.")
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
        return _build_forbidden_response("Open the full address that the playground printed, including its token.")

    def _is_same_user(self, request: Request) -> bool:
        if sys.platform != "linux":
            return True
        assert request.client is not None
        user, inode = query_sock_diag((request.client.host, request.client.port), (HOST, self.port))
        # Reject a closed socket, which has no inode. The kernel reports it as owned by root, whoever opened it.
        return bool(inode) and user == os.geteuid()


def _matches_secret(given: str, secret: str) -> bool:
    return bool(secret) and secrets.compare_digest(given.encode(errors="replace"), secret.encode())


def _build_forbidden_response(message: str) -> Response:
    return PlainTextResponse(f"{message}\n", 403, {"connection": "close"})


class TimeoutH11Protocol(H11Protocol):
    """uvicorn's HTTP/1.1 protocol, with timeouts for clients that send no request or stop reading the response.

    By default uvicorn waits for a client forever, and buffers whatever the client does not read. Dropping the
    connection of an open page does no harm, because the page reconnects.
    """

    _request_timer: asyncio.TimerHandle
    _read_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        self._request_timer = self.loop.call_later(CLIENT_TIMEOUT_S, self._abort_if_idle)
        if len(self.connections) > MAX_CONNECTIONS:
            # Drop the oldest idle connection instead of refusing the new one. Otherwise any local user could lock the
            # browser out by opening idle connections.
            idle = [
                connection
                for connection in self.connections
                if isinstance(connection, TimeoutH11Protocol) and not connection._is_responding()
            ]
            min(idle, key=lambda connection: connection._request_timer.when()).transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._request_timer.cancel()
        if self._read_timer is not None:
            self._read_timer.cancel()
        super().connection_lost(exc)

    def on_response_complete(self) -> None:
        self._request_timer.cancel()
        self._request_timer = self.loop.call_later(CLIENT_TIMEOUT_S, self._abort_if_idle)
        super().on_response_complete()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._read_timer = self.loop.call_later(CLIENT_TIMEOUT_S, self.transport.abort)

    def resume_writing(self) -> None:
        if self._read_timer is not None:
            self._read_timer.cancel()
        super().resume_writing()

    def _is_responding(self) -> bool:
        return self.cycle is not None and self.cycle.response_started and not self.cycle.response_complete

    def _abort_if_idle(self) -> None:
        if not self._is_responding():
            self.transport.abort()


def serve_playground(options: PlaygroundStartupOptions, *, browser: bool, say: Callable[[str], object]) -> None:
    """Run the playground and serve its page until the playground ends or Ctrl-C is pressed. Raises LabkitError.

    Call this within `interrupts.raise_on_sigterm()`.
    """
    if options.manager:
        managers.get_manager(options.manager).check_installed()
    session, lessons = PlaygroundSession(options), LessonPageCache()

    def announce_shutdown() -> None:
        with contextlib.suppress(OSError):  # the terminal may be gone
            say(f"{session.ended} Deleting its servers." if session.engine else "The playground has not started.")

    with (
        handle_exit_signals(),
        contextlib.suppress(KeyboardInterrupt),
        _listen_on_loopback(options.port or 0) as listener,
    ):
        auth = TokenAuth(listener.getsockname()[1])
        with (
            contextlib.closing(lessons),
            _serve_in_thread(auth.wrap_app(build_playground_app(session, lessons)), listener),
        ):
            say(f"The playground is at {auth.url_with_token}")
            say("Press Ctrl-C to stop it. It also stops a minute after you close its page.")
            if browser and _has_display():
                # Use a thread: with some browsers, webbrowser.open() blocks until the browser is closed.
                threading.Thread(target=webbrowser.open, args=(auth.issue_one_time_url(),), daemon=True).start()
            session.run(announce_shutdown)


def _has_display() -> bool:
    """Return whether a graphical browser can open. Otherwise Python would start a text browser without JavaScript."""
    return sys.platform == "darwin" or any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")))


def _listen_on_loopback(port: int) -> socket.socket:
    try:
        return socket.create_server((HOST, port))
    except OSError as error:
        remedy = make_text_remedy("choose another port, or omit it to use a free one")
        raise BadInput(f"port: {port} cannot be used ({os.strerror(error.errno or 0)})", remedy=remedy) from error


@contextlib.contextmanager
def _serve_in_thread(app: ASGIApp, listener: socket.socket) -> Iterator[None]:
    """Run uvicorn in a thread. The main thread starts the PostgreSQL servers, so it must receive the signals."""
    config = uvicorn.Config(
        app,
        http=TimeoutH11Protocol,
        ws="none",
        lifespan="off",
        # Every line of the access log would contain the token.
        access_log=False,
        log_config=None,
        log_level="error",  # uvicorn logs a warning for every bad request
        proxy_headers=False,
        server_header=False,
    )
    server, stop = uvicorn.Server(config), threading.Event()

    async def serve_until_stopped() -> None:
        serving = asyncio.create_task(server.serve([listener.dup()]))  # uvicorn closes the socket that it gets
        while not stop.is_set() and not serving.done():
            await asyncio.sleep(0.1)
        await asyncio.sleep(2 * POLL_INTERVAL_S)  # give the pages time to receive the "ended" event
        server.should_exit = True
        while not serving.done():
            for connection in list(server.server_state.connections):
                connection.transport.abort()  # uvicorn would wait for a client that has stopped reading
            await asyncio.wait([serving], timeout=0.05)
        serving.result()

    thread = threading.Thread(target=lambda: uvloop.run(serve_until_stopped()), name="labkit-page", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
