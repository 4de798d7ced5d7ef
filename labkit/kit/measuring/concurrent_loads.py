"""Recording of the other loads that this process sends to a cluster while a run measures it."""

import contextlib
import math
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Self

from labkit.clusters.node import Node
from labkit.results.schema import BlockSchedulePosition
from labkit.results.schema.run_record import ConcurrentLoad
from labkit.results.store import Run

_NEARLY_ALL = 0.9
_open_trackers: list[ConcurrentLoadTracker] = []
_lock = threading.Lock()


@dataclass
class _LoadPeriod:
    """The time of one block, on the monotonic clock."""

    cell: BlockSchedulePosition
    from_ns: float
    to_ns: float = math.inf


class ConcurrentLoadTracker:
    """A context manager that stores in a run which loads of other runs overlapped its measurement."""

    def __init__(self, run: Run, nodes: Sequence[Node]) -> None:
        self._run, self._servers = run, {node._identity for node in nodes}
        self._periods: list[_LoadPeriod] = []
        self._periods_of_others: list[list[_LoadPeriod]] = []

    def __enter__(self) -> Self:
        with _lock:
            for other in _open_trackers:
                if self._servers & other._servers:
                    self._periods_of_others.append(other._periods)
                    other._periods_of_others.append(self._periods)
            _open_trackers.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        with _lock:
            _open_trackers.remove(self)
        if loads := [load for periods in self._periods_of_others for load in self._find_overlaps(periods)]:
            self._run.update(concurrent_loads=[*self._run.record.concurrent_loads, *loads])

    @contextlib.contextmanager
    def track_block(self, cell: BlockSchedulePosition) -> Iterator[None]:
        """Let the other runs see that this run sends load during the with-block."""
        self._periods.append(period := _LoadPeriod(cell, time.monotonic_ns()))
        try:
            yield
        finally:
            period.to_ns = time.monotonic_ns()

    def _find_overlaps(self, periods: Sequence[_LoadPeriod]) -> Iterator[ConcurrentLoad]:
        spans = [span for block in self._run.blocks if (span := block.measured_span_ns)]
        epoch_ns, overlaps_ns = self._run.epoch_ns, defaultdict[tuple[str, str], float](float)
        for period in periods:
            for from_ns, to_ns in spans:
                shared_ns = min(period.to_ns - epoch_ns, to_ns) - max(period.from_ns - epoch_ns, from_ns)
                if shared_ns > 0:
                    overlaps_ns[period.cell.workload, period.cell.arm] += shared_ns
        measured_ns = sum(to_ns - from_ns for from_ns, to_ns in spans)
        for (workload, target), overlap_ns in overlaps_ns.items():
            yield ConcurrentLoad(workload=workload, target=target, is_partial=overlap_ns < _NEARLY_ALL * measured_ns)
