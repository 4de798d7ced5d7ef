"""What a client gives up ends on the server too.

To close the connection is not enough. A backend notices that only when it reads or writes, and one whose commit waits
for a replica ends by a cancel request or not at all: neither statement_timeout nor client_connection_check_interval
reaches it. Such a commit then succeeds with a warning, so whatever the server still answers is thrown away.
"""

from __future__ import annotations

import contextlib
import select
import threading
import time

import psycopg
from psycopg import pq

CANCEL_S = 2.0
"""A server that takes no cancel request within this time hangs, or is out of reach."""
_BY_ITSELF_S = 0.05  # most statements end sooner, and a cancel request costs the server a process
_AGAIN_S = 0.5  # a cancel request has no effect between two statements
_COPYING = (pq.ExecStatus.COPY_IN, pq.ExecStatus.COPY_OUT)


def is_under_way(pgconn: pq.abc.PGconn) -> bool:
    """Whether the server still works on what was sent."""
    return pgconn.transaction_status == pq.TransactionStatus.ACTIVE


class GivenUp(threading.Thread):
    """Takes over a connection, cancels what is under way on it, and closes it. It lives as long as that takes."""

    def __init__(self, pgconn: pq.abc.PGconn, conninfo: str) -> None:
        super().__init__(name="labkit-given-up", daemon=True)
        pgconn.notice_handler = None
        self._pgconn, self.conninfo, self._over = pgconn, conninfo, False
        self.start()

    def wait(self, until: float) -> None:
        """Wait for its end until then, on the monotonic clock. No further cancel request is begun afterwards."""
        self.join(max(0.0, until - time.monotonic()))
        self._over = True

    def run(self) -> None:
        with contextlib.suppress(psycopg.Error, OSError):
            if self._pgconn.pipeline_status:
                self._pgconn.send_flush_request()
            patience_s = _BY_ITSELF_S
            while not self._ends(time.monotonic() + patience_s) and not self._over and self._cancel():
                patience_s = _AGAIN_S
        self._pgconn.finish()

    def _ends(self, until: float) -> bool:
        pgconn = self._pgconn
        while is_under_way(pgconn):
            if not pgconn.is_busy():
                if (result := pgconn.get_result()) is not None and result.status in _COPYING:
                    break
            elif _ready(pgconn.socket, select.POLLIN | select.POLLOUT * pgconn.flush(), until):
                pgconn.consume_input()
            else:
                return False
        return True

    def _cancel(self) -> bool:
        """Whether the server took the request."""
        request, until, wanted = self._pgconn.cancel_conn(), time.monotonic() + CANCEL_S, select.POLLOUT
        request.start()
        while _ready(request.socket, wanted, until):
            step = request.poll()
            if step in (pq.PollingStatus.OK, pq.PollingStatus.FAILED):
                return step == pq.PollingStatus.OK
            wanted = select.POLLIN if step == pq.PollingStatus.READING else select.POLLOUT
        return False


def _ready(fd: int, events: int, until: float) -> bool:
    waiting = select.poll()  # select() takes no file numbered above 1023
    waiting.register(fd, events)
    left_s = until - time.monotonic()
    return left_s > 0 and bool(waiting.poll(1000 * left_s))
