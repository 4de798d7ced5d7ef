"""Server-side cancellation of the queries that a client abandons.

Closing the connection is not enough, because a backend notices only when it next reads or writes. A commit that waits
for a synchronous replica ends only on a cancel request: neither statement_timeout nor client_connection_check_interval
affects it. The cancelled commit then succeeds with a warning, so any response that still arrives is discarded.
"""

import contextlib
import select
import threading
import time

import psycopg
from psycopg import pq

CANCEL_TIMEOUT_S = 2.0
"""A server that does not accept a cancel request within this time is unresponsive or unreachable."""
# Wait this long before cancelling: most statements finish sooner, and each cancel request starts a server process.
_CANCEL_DELAY_S = 0.05
_CANCEL_RETRY_S = 0.5  # Cancel requests are repeated, because one that arrives between two statements has no effect.
_COPYING = (pq.ExecStatus.COPY_IN, pq.ExecStatus.COPY_OUT)


def is_query_in_flight(pgconn: pq.abc.PGconn) -> bool:
    """Return whether a command is still in progress on the connection."""
    return pgconn.transaction_status == pq.TransactionStatus.ACTIVE


class QueryCanceller(threading.Thread):
    """A thread that takes over an abandoned connection, cancels its query, closes it and exits."""

    def __init__(self, pgconn: pq.abc.PGconn, conninfo: str) -> None:
        super().__init__(name="labkit-cancel", daemon=True)
        pgconn.notice_handler = None
        self._pgconn, self.conninfo, self._stop_cancelling = pgconn, conninfo, False
        self.start()

    def wait(self, until: float) -> None:
        """Wait for the thread until the monotonic time `until`. No new cancel request is started afterwards."""
        self.join(max(0.0, until - time.monotonic()))
        self._stop_cancelling = True

    def run(self) -> None:
        with contextlib.suppress(psycopg.Error, OSError):
            if self._pgconn.pipeline_status:
                self._pgconn.send_flush_request()
            delay_s = _CANCEL_DELAY_S
            while (
                not self._discard_results(time.monotonic() + delay_s)
                and not self._stop_cancelling
                and self._send_cancel_request()
            ):
                delay_s = _CANCEL_RETRY_S
        self._pgconn.finish()

    def _discard_results(self, until: float) -> bool:
        """Discard results until the query ends. Return False if it is still running at `until`."""
        pgconn = self._pgconn
        while is_query_in_flight(pgconn):
            if not pgconn.is_busy():
                if (result := pgconn.get_result()) is not None and result.status in _COPYING:
                    break
            elif _wait_for_socket(pgconn.socket, select.POLLIN | select.POLLOUT * pgconn.flush(), until):
                pgconn.consume_input()
            else:
                return False
        return True

    def _send_cancel_request(self) -> bool:
        """Send a cancel request, and return whether the server accepted it."""
        request, until, events = self._pgconn.cancel_conn(), time.monotonic() + CANCEL_TIMEOUT_S, select.POLLOUT
        request.start()
        while _wait_for_socket(request.socket, events, until):
            step = request.poll()
            if step in (pq.PollingStatus.OK, pq.PollingStatus.FAILED):
                return step == pq.PollingStatus.OK
            events = select.POLLIN if step == pq.PollingStatus.READING else select.POLLOUT
        return False


def _wait_for_socket(fd: int, events: int, until: float) -> bool:
    poller = select.poll()  # select() cannot handle descriptors above 1023
    poller.register(fd, events)
    remaining_s = until - time.monotonic()
    return remaining_s > 0 and bool(poller.poll(1000 * remaining_s))
