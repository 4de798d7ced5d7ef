"""The schedule of the sampler's ticks: at a fixed interval, and at the boundaries of each measured block."""

from __future__ import annotations

import math
from collections import deque

_BEFORE_END_S = 0.1
"""A block's last sample is taken up to this much early, while the load's connections are still open."""


class TickSchedule:
    """The due times of ticks, in seconds on the monotonic clock. `missed` counts the ticks that were skipped."""

    def __init__(self, interval_s: float, start: float) -> None:
        self.missed = 0
        self._interval_s = interval_s
        self._regular = start + interval_s
        self._in_block: deque[float] = deque()
        self._block_start = math.inf

    @property
    def next_due(self) -> float:
        return self._in_block[0] if self._in_block else self._regular

    @property
    def is_at_block_start(self) -> bool:
        return self.next_due == self._block_start

    def align(self, start: float, end: float) -> None:
        """Put ticks at both boundaries of a block, and space them evenly in between, close to the usual interval."""
        spans = max(1, round((end - start) / self._interval_s))
        warmup_ticks = math.floor((start - self.next_due) / self._interval_s + 0.5)  # none right before the start
        warmup = (self.next_due + tick * self._interval_s for tick in range(warmup_ticks))
        inner = (start + (end - start) * span / spans for span in range(spans))
        self._in_block = deque([*warmup, *inner, end - min(_BEFORE_END_S, (end - start) / spans / 5)])
        self._block_start, self._regular = start, end + self._interval_s

    def advance(self, began: float, ended: float) -> None:
        """Move past a tick. A regular tick that became due meanwhile is skipped, but a block's tick is taken late."""
        was_due, passed = self.next_due <= began, 0
        while self._in_block and self._in_block[0] <= began:
            self._in_block.popleft()
            passed += 1
        if self._regular <= ended:
            skipped = math.floor((ended - self._regular) / self._interval_s) + 1
            self._regular += skipped * self._interval_s
            passed += skipped
        self.missed += passed - was_due
