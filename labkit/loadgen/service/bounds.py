"""What one HTTP client may take: uvicorn reads heads of any length, and waits for its clients without end."""

from __future__ import annotations

import asyncio
import json
from http import HTTPStatus
from typing import Any

from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from labkit.loadgen.service.app import RETRY_AFTER_S
from labkit.loadgen.service.spec import ServiceSpec

MOST_HEAD_BYTES = 32_768
"""The largest size of a request line and its headers."""


class _TooLarge(Exception):
    """The head of a request is too long."""


class _InOnePiece:
    """Where uvicorn writes an answer, until it is whole.

    uvicorn writes the head and the body apart: two system calls, two packets, and a client that wakes up twice.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._pieces: list[bytes] = []
        self.write, self.is_closing = self._pieces.append, transport.is_closing

    def flush(self) -> None:
        if self._pieces:
            self._transport.write(b"".join(self._pieces))
            self._pieces.clear()

    def close(self) -> None:
        self.flush()
        self._transport.close()


def bounded(spec: ServiceSpec) -> type[HttpToolsProtocol]:
    """The protocol of a connection, which ends if its client sends too much, too slowly, or does not read.

    A client has `client_timeout_s` to send the head of its first request, to send one that it has begun, and to read
    what it was sent. Between two requests it may be silent for as long as uvicorn's `timeout_keep_alive` says.
    """

    class Bounded(HttpToolsProtocol):
        _head_bytes = 0
        _in_head = True
        _answering: RequestResponseCycle | None = None
        _until_sent: asyncio.TimerHandle | None = None
        _until_read: asyncio.TimerHandle | None = None

        def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
            super().connection_made(transport)
            self._answer = _InOnePiece(transport)
            if len(self.connections) > spec.max_clients:
                self._refuse(HTTPStatus.SERVICE_UNAVAILABLE, "too many clients are connected")
            else:
                self._until_sent = self._deadline()

        def connection_lost(self, exc: Exception | None) -> None:
            for deadline in (self._until_sent, self._until_read):
                if deadline is not None:
                    deadline.cancel()
            self._give_up_answer()
            super().connection_lost(exc)

        def _start_asgi_task(self, cycle: RequestResponseCycle, app: Any) -> None:
            self._answering = cycle
            cycle.transport = self._answer  # type: ignore[assignment]
            super()._start_asgi_task(cycle, app)

        def on_response_complete(self) -> None:
            self._answer.flush()
            super().on_response_complete()

        def _give_up_answer(self) -> None:
            """uvicorn tells only the last request that its client is gone: an earlier one would log a traceback."""
            if self._answering is not None:
                self._answering.disconnected = True

        def data_received(self, data: bytes) -> None:
            self._head_bytes += len(data)
            super().data_received(data)
            if self.transport.is_closing():
                return
            if not self._in_head:
                self._head_bytes = 0
            elif self._head_bytes > MOST_HEAD_BYTES:
                self.send_400_response("")
                return
            # To uvicorn every byte ends the pause between two requests, also one that begins none.
            if self._until_sent is None and (self._in_head or self.cycle.response_complete):
                self._until_sent = self._deadline()

        def on_message_begin(self) -> None:
            self._in_head = True
            super().on_message_begin()

        def on_headers_complete(self) -> None:
            self._in_head = False
            if self._until_sent is not None:
                self._until_sent.cancel()
                self._until_sent = None
            if self._head_bytes > MOST_HEAD_BYTES:
                # It may have come with a body, or with the requests after it.
                if len(self.url) + sum(len(name) + len(value) for name, value in self.headers) > MOST_HEAD_BYTES:
                    raise _TooLarge
                self._head_bytes = 0
            super().on_headers_complete()

        def send_400_response(self, msg: str) -> None:
            """Called for whatever the parser does not take; a callback that raises is among that."""
            if self._head_bytes > MOST_HEAD_BYTES:
                self._refuse(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, f"over {MOST_HEAD_BYTES} bytes of headers")
            else:
                self._refuse(HTTPStatus.BAD_REQUEST, msg)

        def pause_writing(self) -> None:
            super().pause_writing()
            self._until_read = self._deadline()

        def resume_writing(self) -> None:
            if self._until_read is not None:
                self._until_read.cancel()
            super().resume_writing()

        def timeout_keep_alive_handler(self) -> None:
            if self.transport.get_write_buffer_size():
                self.transport.abort()  # closing would wait for the client to read
            else:
                super().timeout_keep_alive_handler()

        def _deadline(self) -> asyncio.TimerHandle:
            return self.loop.call_later(spec.client_timeout_s, self.transport.abort)

        def _refuse(self, status: HTTPStatus, message: str) -> None:
            if self.transport.is_closing():
                return
            self._give_up_answer()
            body = json.dumps({"message": message})
            lines: list[Any] = [f"HTTP/1.1 {status.value} {status.phrase}", "content-type: application/json"]
            lines += [f"content-length: {len(body)}", "connection: close"]
            if status is HTTPStatus.SERVICE_UNAVAILABLE:
                lines.append(f"retry-after: {RETRY_AFTER_S}")
            self.transport.write("\r\n".join([*lines, "", body]).encode())
            self.transport.close()

    return Bounded
