"""What one connection may take. uvicorn waits for its clients without end, and keeps what they do not read."""

from __future__ import annotations

import asyncio
import socket

from uvicorn.protocols.http.h11_impl import H11Protocol

PATIENCE_S = 10.0
"""For a request to arrive whole, and for a client to read what it was sent."""
MOST_CONNECTIONS = 64
_UNREAD_BYTES = 65_536  # Linux would take megabytes, which are minutes of frames, before it lets anybody notice


class Impatient(H11Protocol):
    """Ends if its client does not ask, or does not read. A page that is still there connects again."""

    _until_asked: asyncio.TimerHandle
    _until_read: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _UNREAD_BYTES)
        self._until_asked = self.loop.call_later(PATIENCE_S, self._look)
        if len(self.connections) > MOST_CONNECTIONS:
            # Not the new one: silent connections of anybody would then keep the page out.
            silent = [each for each in self.connections if isinstance(each, Impatient) and not each._is_answered()]
            min(silent, key=lambda each: each._until_asked.when()).transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._until_asked.cancel()
        if self._until_read is not None:
            self._until_read.cancel()
        super().connection_lost(exc)

    def on_response_complete(self) -> None:
        self._until_asked.cancel()
        self._until_asked = self.loop.call_later(PATIENCE_S, self._look)
        super().on_response_complete()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._until_read = self.loop.call_later(PATIENCE_S, self.transport.abort)

    def resume_writing(self) -> None:
        if self._until_read is not None:
            self._until_read.cancel()
        super().resume_writing()

    def _is_answered(self) -> bool:
        return self.cycle is not None and self.cycle.response_started and not self.cycle.response_complete

    def _look(self) -> None:
        if not self._is_answered():
            self.transport.abort()
