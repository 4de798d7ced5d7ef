"""A common interface for waiting on sockets: epoll on Linux, and poll elsewhere (macOS)."""

import contextlib
import ctypes
import select
import sys
import time
from collections.abc import Iterator
from typing import Protocol

IN, OUT = 1, 4
"""Event masks for both epoll and poll. POSIX does not fix the values, but Linux, macOS and the BSDs agree."""

WAIT_GRANULARITY_NS = 1_000_000
"""The maximum time by which `Poller.wait` overshoots its timeout, unless `exact` is set."""

_SLEEP_STEP_S = 0.00005
_FD_SETSIZE = 1024  # select() accepts only lower descriptors
_SET_TIMERSLACK, _GET_TIMERSLACK = 29, 30


class Poller(Protocol):
    """Waits for events on a set of sockets."""

    def register(self, fd: int, mask: int) -> None: ...

    def modify(self, fd: int, mask: int) -> None: ...

    def unregister(self, fd: int) -> None: ...

    def wait(self, timeout_s: float, exact: bool = False) -> list[tuple[int, int]]:
        """Return the ready (fd, mask) pairs, or [] after `timeout_s`. Without `exact`, the timeout may be 1 ms late."""
        ...

    def close(self) -> None: ...


class EpollPoller:
    def __init__(self) -> None:
        self._epoll = select.epoll()  # type: ignore[attr-defined, unused-ignore]  # macOS has no epoll
        self.register, self.modify, self.unregister = self._epoll.register, self._epoll.modify, self._epoll.unregister
        self.close, self.fileno = self._epoll.close, self._epoll.fileno

    def wait(self, timeout_s: float, exact: bool = False) -> list[tuple[int, int]]:
        if exact and timeout_s > 0:
            # epoll_wait counts in whole milliseconds; select() on the epoll descriptor has µs resolution.
            if not select.select([self._epoll], (), (), timeout_s)[0]:
                return []
            timeout_s = 0
        events: list[tuple[int, int]] = self._epoll.poll(timeout_s)
        return events


class PollPoller:
    def __init__(self) -> None:
        self._poll = select.poll()
        self.register, self.modify, self.unregister = self._poll.register, self._poll.modify, self._poll.unregister

    def wait(self, timeout_s: float, exact: bool = False) -> list[tuple[int, int]]:
        if not exact:
            return self._poll.poll(timeout_s * 1000)
        # poll has millisecond resolution, so spend the last milliseconds in short sleeps and poll after each.
        deadline = time.monotonic() + timeout_s
        ready = self._poll.poll(max(0, int(timeout_s * 1000) - 1))
        while not ready and (remaining_s := deadline - time.monotonic()) > 0:
            time.sleep(min(remaining_s, _SLEEP_STEP_S))
            ready = self._poll.poll(0)
        return ready

    def close(self) -> None:
        """Do nothing: poll has no descriptor to close."""


@contextlib.contextmanager
def minimise_timer_slack() -> Iterator[None]:
    """Minimise this thread's timer slack on Linux. The default 50 µs would add to the latency of timed requests."""
    if sys.platform != "linux":
        yield
        return
    prctl = ctypes.CDLL(None).prctl
    prctl.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]
    slack_ns = prctl(_GET_TIMERSLACK, 0, 0, 0, 0)
    prctl(_SET_TIMERSLACK, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(_SET_TIMERSLACK, max(slack_ns, 0), 0, 0, 0)


def create_poller() -> Poller:
    """Create the best poller available on this system."""
    if hasattr(select, "epoll"):
        if (poller := EpollPoller()).fileno() < _FD_SETSIZE:
            return poller
        poller.close()
    return PollPoller()
