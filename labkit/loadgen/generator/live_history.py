"""The recent statistics of a running load, collected in the caller's process from the files of all shards."""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from labkit.loadgen.generator.arrivals import Arrivals
from labkit.loadgen.generator.live_stats import LiveStatsReader, PerSecondStats
from labkit.results import layout
from labkit.results.schema import BlockSchedulePosition, LoadBlock

WINDOW_S = 120
_SHARD_DELAY_S = 0.25  # by this time after a second has ended, every shard has written its line
_REFRESH_S = 1.0
_MIN_BLOCK_S = 2.0
_MAX_SHORT_BLOCKS = 72


@dataclass
class LiveBlock:
    """A running or recent block: its schedule position, its load, and its per-second statistics."""

    cell: BlockSchedulePosition
    arrivals: Arrivals
    seconds: dict[int, PerSecondStats] = field(default_factory=dict)


class LiveHistory:
    """The last two minutes of a run's load. It passes itself to `on_update` once a second, and after each block."""

    def __init__(self, folder: Path, on_update: Callable[[LiveHistory], None]) -> None:
        self.blocks: list[LiveBlock] = []
        self.short_blocks: list[LoadBlock] = []
        """The latest finished blocks that were too short for per-second values."""
        self.arms: list[str] = []
        """All arms so far, in the order of their first blocks."""
        self.created_second = int(time.monotonic())
        self.first_second = 0
        """The first second of the monotonic clock that has statistics; 0 until there is one."""
        self._folder, self._on_update = folder, on_update
        self._reader: LiveStatsReader | None = None
        self._shards, self._updated_at = 0, 0.0
        self._earlier_errors = Counter[str]()

    def is_tracked_per_second(self, duration_s: float) -> bool:
        """Return whether a block of this length is long enough for per-second values."""
        return duration_s >= _MIN_BLOCK_S

    def add_short_block(self, block: LoadBlock) -> None:
        """Add a finished block that has no per-second values. If an earlier block had some, only count the errors."""
        self._earlier_errors.update(block.sqlstates)
        if not self.blocks:
            self.short_blocks = [*self.short_blocks, block][-_MAX_SHORT_BLOCKS:]
            self._add_arm(block.arm)
            self.update()

    def get_stats_path(self, block: int) -> Path:
        """Return the path of a block's statistics file. Each shard adds its number to the name."""
        return layout.live_stats_path(self._folder, block)

    def begin_block(self, cell: BlockSchedulePosition, arrivals: Arrivals, files: Sequence[Path]) -> None:
        """Start a new block, whose generators write their statistics to `files`."""
        self._earlier_errors = self.count_errors()
        self._reader, self._shards = LiveStatsReader(files, WINDOW_S), len(files)
        newest = max((second for block in self.blocks for second in block.seconds), default=0)
        self.blocks = [block for block in self.blocks if any(second > newest - WINDOW_S for second in block.seconds)]
        self.blocks.append(LiveBlock(cell, arrivals))
        self._add_arm(cell.arm)

    def update(self) -> None:
        """Read the new statistics and call `on_update`, at most once a second."""
        now = time.monotonic()
        if now - self._updated_at < _REFRESH_S:
            return
        self._updated_at = now
        if self._reader is not None:
            seconds = self.blocks[-1].seconds = self._reader.read_stats_by_second()
            if self._shards > 1 and now % 1 < _SHARD_DELAY_S:
                seconds.pop(int(now), None)
            self.first_second = self.first_second or min(seconds, default=0)
        self._on_update(self)

    def end_block(self, files: Sequence[Path]) -> None:
        """Read the rest of the finished block, and delete its statistics files."""
        self._updated_at = 0.0
        self.update()
        for file in files:
            file.unlink(missing_ok=True)

    def count_errors(self) -> Counter[str]:
        """Count the unsuccessful requests of all blocks so far, by SQLSTATE."""
        return self._earlier_errors + (self._reader.error_totals if self._reader else Counter())

    def _add_arm(self, arm: str) -> None:
        if arm not in self.arms:
            self.arms.append(arm)
