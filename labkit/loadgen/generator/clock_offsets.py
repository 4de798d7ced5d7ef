"""Estimates of the offset between this machine's monotonic clock and those of remote workers, with error bounds.

Each machine's monotonic clock has its own origin. A worker reads its clock between our request and its response, so the
offset lies in an interval as wide as the round trip. The narrowest interval of several exchanges is used (D. L. Mills,
"Internet Time Synchronization: the Network Time Protocol", IEEE Transactions on Communications 39, 1991).
"""

import concurrent.futures
import platform
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Executor
from dataclasses import dataclass
from pathlib import Path

from labkit._internal.optional_readings import OptionalReading
from labkit._internal.remedies import make_text_remedy
from labkit.errors import LoadError

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_ROUNDS = 12
_PROBE_SLEEP_S = 0.02
_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class ClockOffset:
    """The offset of another machine's monotonic clock: it is ahead of the local one by offset_ns ± bound_ns."""

    offset_ns: int
    bound_ns: int


def read_host_id() -> str:
    """Return an ID for this machine's monotonic clock: the kernel's boot ID, which its containers share."""
    with OptionalReading():
        return _BOOT_ID.read_text(encoding="ascii").strip()
    return platform.node()


def find_own_clock_offset(clocks: Mapping[str, ClockOffset]) -> ClockOffset:
    """Return this machine's entry in `clocks`. Raises LoadError if its offset was not measured."""
    if (clock := clocks.get(read_host_id())) is None:
        reason = f"a shard was sent to a worker whose clock offset was not measured ({platform.node()})"
        raise LoadError(reason, remedy=make_text_remedy("run the load again"))
    return clock


def read_clock(nonce: int) -> tuple[str, int]:
    """Return this machine's host ID and monotonic time. `nonce` keeps an executor from caching the result."""
    del nonce
    time.sleep(_PROBE_SLEEP_S)  # Keep this worker busy, so that each probe goes to a different worker.
    return read_host_id(), time.monotonic_ns()


def measure_clock_offsets(
    executor: Executor, workers: int, read: Callable[[int], tuple[str, int]] = read_clock
) -> dict[str, ClockOffset]:
    """Measure the clock offsets of an executor's machines, by host ID. Raises LoadError if a worker times out."""
    offsets: dict[str, ClockOffset] = {}
    local_host = read_host_id()
    for _ in range(_ROUNDS):
        probes = [_ClockProbe(executor, read) for _ in range(workers)]
        if concurrent.futures.wait([probe.future for probe in probes], _TIMEOUT_S).not_done:
            reason = f"not all {workers} workers responded within {_TIMEOUT_S:g} s"
            raise LoadError(reason, remedy=make_text_remedy("check that the executor has that many workers"))
        for probe in probes:
            host, clock = probe.result()
            if host == local_host:
                offsets[host] = ClockOffset(0, 0)  # a local worker shares this clock
            elif host not in offsets or clock.bound_ns < offsets[host].bound_ns:
                offsets[host] = clock
    return offsets


class _ClockProbe:
    """One round trip that reads a worker's clock."""

    def __init__(self, executor: Executor, read: Callable[[int], tuple[str, int]]) -> None:
        self._received_ns: list[int] = []
        self._sent_ns = time.monotonic_ns()
        self.future = executor.submit(read, self._sent_ns)
        self.future.add_done_callback(lambda _: self._received_ns.append(time.monotonic_ns()))

    def result(self) -> tuple[str, ClockOffset]:
        host, reading = self.future.result()
        # If the response's arrival time is not recorded yet, use the current time, which only widens the error bound.
        latest = self._received_ns[0] if self._received_ns else time.monotonic_ns()
        earliest = self._sent_ns + int(_PROBE_SLEEP_S * 1e9)
        return host, ClockOffset(reading - (earliest + latest) // 2, (latest - earliest) // 2 + 1)
