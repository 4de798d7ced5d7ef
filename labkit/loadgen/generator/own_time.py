"""Accounting of a load generator's own time: how long it was idle, and how long it was suspended."""

import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from labkit._internal.optional_readings import OptionalReading

_SCHEDSTAT = Path("/proc/thread-self/schedstat")
_MIN_SUSPENSION_NS = 2_000_000_000
# The kernel of a paused virtual machine may count the pause as time on a core or on the run queue. No busy machine
# delays one pass of the event loop for this long.
_CERTAIN_SUSPENSION_NS = 10_000_000_000
# `time.monotonic` stops while the machine sleeps. These clocks go on.
if sys.platform == "linux":
    _CLOCK_WITH_SLEEP = time.CLOCK_BOOTTIME
else:
    _CLOCK_WITH_SLEEP = time.CLOCK_MONOTONIC


@dataclass(frozen=True)
class OwnTimes:
    """The clocks of this thread in ns, as one reading or as the difference of two."""

    elapsed_ns: int
    cpu_ns: int  # of the whole process, whose threads take turns in the interpreter
    run_queue_ns: int | None  # time spent waiting for a core; None if the system does not report it

    @classmethod
    def read(cls) -> Self:
        return cls(time.clock_gettime_ns(_CLOCK_WITH_SLEEP), time.process_time_ns(), _read_run_queue_ns())

    def __sub__(self, earlier: OwnTimes) -> OwnTimes:
        now_ns, before_ns = self.run_queue_ns, earlier.run_queue_ns
        run_queue_ns = None if now_ns is None or before_ns is None else now_ns - before_ns
        return OwnTimes(self.elapsed_ns - earlier.elapsed_ns, self.cpu_ns - earlier.cpu_ns, run_queue_ns)

    @property
    def blocked_ns(self) -> int:
        """The time in which the thread neither ran nor is known to have waited for a core."""
        return max(self.elapsed_ns - self.cpu_ns - (self.run_queue_ns or 0), 0)

    @property
    def cpu_percent(self) -> float:
        return 100 * self.cpu_ns / max(self.elapsed_ns, 1)

    @property
    def idle_fraction(self) -> float | None:
        """The share of the time in which the thread was blocked; None if the time waiting for a core is unknown."""
        return None if self.run_queue_ns is None else self.blocked_ns / max(self.elapsed_ns, 1)


class SuspensionDetector:
    """A sum of the pauses of an event loop that calls `check` several times a second, even if no server responds."""

    def __init__(self) -> None:
        self.suspended_ns = 0
        self._last = OwnTimes.read()

    def check(self) -> None:
        """Add the time since the last call, if it was long and a shortage of CPU does not explain it."""
        now = OwnTimes.read()
        gap, self._last = now - self._last, now
        if gap.blocked_ns >= _MIN_SUSPENSION_NS or gap.elapsed_ns >= _CERTAIN_SUSPENSION_NS:
            self.suspended_ns += gap.elapsed_ns


def _read_run_queue_ns() -> int | None:
    with OptionalReading():
        _, run_queue_ns, time_slices = map(int, _SCHEDSTAT.read_bytes().split())
        return run_queue_ns if time_slices else None  # a kernel that keeps no statistics reports zeros
    return None
