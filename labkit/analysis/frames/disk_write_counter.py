"""Detection of runs whose disk writes came from `write_bytes` in /proc/PID/io, which can be far too high."""

from __future__ import annotations

from labkit._internal.number_formatting import MIB
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.frames.resource_samples import resources
from labkit.results.schema import LoadBlock
from labkit.results.store import Run

WRITE_RATE = "written_bytes_per_s"
OVERCOUNT_WARNING = "Disk writes may be 100 times too high: an earlier labkit counted whole folios of the page cache"
_NOTABLE_BYTES_PER_S = MIB


def may_overcount_disk_writes(run: Run) -> bool:
    """Return whether any disk writes that the run has sampled come from the old counter."""
    return run.record.provider == "embedded" and run.record.disk_write_source is None


@cache_per_run
def has_notable_overcounted_writes(run: Run) -> bool:
    """Return whether the old counter gave a server at least 1 MiB/s in some arm.

    A chart of disk writes always carries the warning. Elsewhere it would only distract from a load that wrote nothing.
    """
    if not may_overcount_disk_writes(run) or not any(isinstance(block, LoadBlock) for block in run.blocks):
        return False
    samples = resources(run)
    means = samples[samples["metric"] == WRITE_RATE].groupby(["workload", "arm", "node"])["value"].mean()
    return bool((means >= _NOTABLE_BYTES_PER_S).any())
