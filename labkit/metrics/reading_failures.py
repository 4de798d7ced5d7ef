"""The log of a sampler's failed readings."""

import math
from collections.abc import Iterable

from labkit.results.checkers.host_cpu import COUNTERS
from labkit.results.schema.events import ReadingFailed
from labkit.results.store import Run


class ReadingFailureLog:
    """A log that records each missing figure once in the run, and tracks the gaps in the CPU counters."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._recorded: set[tuple[str, str]] = set()  # (node, figure)
        self._last_read_ns: dict[tuple[str, str], int] = {}  # by (node, counter)
        self._open_gaps: dict[tuple[str, str], int] = {}
        self._closed_gaps: list[tuple[float, float]] = []
        self._started_ns = run.now_ns()

    def add_failures(self, failures: Iterable[ReadingFailed]) -> None:
        for failure in failures:
            for counter in set(failure.metrics).intersection(COUNTERS):
                key = failure.node, counter
                self._open_gaps[key] = self._last_read_ns.get(key, self._started_ns)
            if (failure.node, failure.figure) not in self._recorded:
                self._recorded.add((failure.node, failure.figure))
                self._run.record_event(failure)

    def add_counter_reading(self, node: str, counter: str, t_ns: int) -> None:
        self._last_read_ns[node, counter] = t_ns
        if (from_ns := self._open_gaps.pop((node, counter), None)) is not None:
            self._closed_gaps.append((from_ns, t_ns))

    def mark_stopped(self, node: str, metrics: Iterable[str], t_ns: int) -> None:
        """End the gaps of a process or container that is not running, and so is known to use no CPU."""
        for counter in set(metrics).intersection(COUNTERS):
            self.add_counter_reading(node, counter, t_ns)

    def list_cpu_gaps_ns(self) -> list[tuple[float, float]]:
        """List the spans from a CPU counter's last reading before a failure to its next one."""
        return [*self._closed_gaps, *((from_ns, math.inf) for from_ns in self._open_gaps.values())]
