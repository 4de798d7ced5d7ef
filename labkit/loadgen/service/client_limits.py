"""Size and time limits for HTTP clients. By itself, uvicorn accepts headers of any length and waits indefinitely."""

import asyncio
import json
from http import HTTPStatus
from typing import Any

from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from labkit.loadgen.service.app import RETRY_AFTER_S
from labkit.loadgen.service.spec import ServiceSpec

MAX_HEADER_BYTES = 32_768
"""The maximum combined size of a request line and its headers."""


class _HeadersTooLarge(Exception):
    """The request line and headers exceed MAX_HEADER_BYTES."""


class _BufferedTransport:
    """A transport wrapper that buffers a response until it is complete.

    uvicorn writes headers and body separately, which costs two system calls, two packets and two client wake-ups.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._chunks: list[bytes] = []
        self.write, self.is_closing = self._chunks.append, transport.is_closing

    def flush(self) -> None:
        if self._chunks:
            self._transport.write(b"".join(self._chunks))
            self._chunks.clear()

    def close(self) -> None:
        self.flush()
        self._transport.close()


def make_http_protocol_with_limits(spec: ServiceSpec) -> type[HttpToolsProtocol]:
    """Return an HTTP protocol class that disconnects clients that send too much, send too slowly or do not read.

    A client has `client_timeout_s` to send the headers of its first request, to finish a request that it has begun, and
    to read a response. Between requests it may be idle for uvicorn's `timeout_keep_alive`.
    """

    class LimitedProtocol(HttpToolsProtocol):
        _head_bytes = 0
        _in_head = True
        _active_cycle: RequestResponseCycle | None = None
        _request_timer: asyncio.TimerHandle | None = None
        _response_timer: asyncio.TimerHandle | None = None

        def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
            super().connection_made(transport)
            self._response_buffer = _BufferedTransport(transport)
            if len(self.connections) > spec.max_clients:
                self._reject_request(HTTPStatus.SERVICE_UNAVAILABLE, "too many clients are connected")
            else:
                self._request_timer = self._start_abort_timer()

        def connection_lost(self, exc: Exception | None) -> None:
            for deadline in (self._request_timer, self._response_timer):
                if deadline is not None:
                    deadline.cancel()
            self._abandon_response()
            super().connection_lost(exc)

        def _start_asgi_task(self, cycle: RequestResponseCycle, app: Any) -> None:
            self._active_cycle = cycle
            cycle.transport = self._response_buffer  # type: ignore[assignment]
            super()._start_asgi_task(cycle, app)

        def on_response_complete(self) -> None:
            self._response_buffer.flush()
            super().on_response_complete()

        def _abandon_response(self) -> None:
            """Mark the request in progress as disconnected.

            If a client has pipelined several requests, uvicorn marks only the last as disconnected. Responding to an
            earlier request on the closed connection would then log a traceback.
            """
            if self._active_cycle is not None:
                self._active_cycle.disconnected = True

        def data_received(self, data: bytes | memoryview) -> None:
            self._head_bytes += len(data)
            super().data_received(data)
            if self.transport.is_closing():
                return
            if not self._in_head:
                self._head_bytes = 0
            elif self._head_bytes > MAX_HEADER_BYTES:
                self.send_400_response("")
                return
            # uvicorn cancels its keep-alive timer on any byte, even one that does not begin a request. Start a separate
            # timer, so that such a client cannot keep the connection open forever.
            if self._request_timer is None and (self._in_head or self.cycle.response_complete):
                self._request_timer = self._start_abort_timer()

        def on_message_begin(self) -> None:
            self._in_head = True
            super().on_message_begin()

        def on_headers_complete(self) -> None:
            self._in_head = False
            if self._request_timer is not None:
                self._request_timer.cancel()
                self._request_timer = None
            if self._head_bytes > MAX_HEADER_BYTES:
                # `_head_bytes` can include a body or pipelined requests, so check the size of the parsed headers too.
                if len(self.url) + sum(len(name) + len(value) for name, value in self.headers) > MAX_HEADER_BYTES:
                    raise _HeadersTooLarge
                self._head_bytes = 0
            super().on_headers_complete()

        def send_400_response(self, msg: str) -> None:
            """Reject a request that failed to parse. uvicorn also calls this when a parser callback raises."""
            if self._head_bytes > MAX_HEADER_BYTES:
                self._reject_request(
                    HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, f"over {MAX_HEADER_BYTES} bytes of headers"
                )
            else:
                self._reject_request(HTTPStatus.BAD_REQUEST, msg)

        def pause_writing(self) -> None:
            super().pause_writing()
            self._response_timer = self._start_abort_timer()

        def resume_writing(self) -> None:
            if self._response_timer is not None:
                self._response_timer.cancel()
            super().resume_writing()

        def timeout_keep_alive_handler(self) -> None:
            if self.transport.get_write_buffer_size():
                self.transport.abort()  # Abort the connection, because close() would wait for the client to read.
            else:
                super().timeout_keep_alive_handler()

        def _start_abort_timer(self) -> asyncio.TimerHandle:
            return self.loop.call_later(spec.client_timeout_s, self.transport.abort)

        def _reject_request(self, status: HTTPStatus, message: str) -> None:
            if self.transport.is_closing():
                return
            self._abandon_response()
            body = json.dumps({"message": message})
            lines: list[Any] = [f"HTTP/1.1 {status.value} {status.phrase}", "content-type: application/json"]
            lines += [f"content-length: {len(body)}", "connection: close"]
            if status is HTTPStatus.SERVICE_UNAVAILABLE:
                lines.append(f"retry-after: {RETRY_AFTER_S}")
            self.transport.write("\r\n".join([*lines, "", body]).encode())
            self.transport.close()

    return LimitedProtocol
