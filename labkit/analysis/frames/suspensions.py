"""The pauses of a load generator, as after Ctrl-Z or a laptop's sleep, which can pass for the servers' latency."""

from labkit._internal.number_formatting import format_duration
from labkit.analysis.frames.measured_blocks import name_load
from labkit.analysis.frames.row_helpers import group_by
from labkit.results.schema import LoadBlock
from labkit.results.schema.answer import Caveat
from labkit.results.store import Run

_MAX_SUSPENDED_SHARE = 0.01  # a longer pause decides the p99


def describe_long_suspensions(run: Run) -> list[str]:
    """Return a validity problem for each workload and arm whose pauses exceed 1 % of its measured time."""
    problems = []
    for (workload, arm), blocks in group_by(_list_kept_loads(run), lambda block: (block.workload, block.arm)).items():
        suspended_ns = sum(block.suspended_ns for block in blocks)
        if suspended_ns / 1e9 > _MAX_SUSPENDED_SHARE * sum(max(block.measured_s, 0) for block in blocks):
            problems.append(f"{name_load(workload, arm)}: {_describe_suspension(suspended_ns)}, so measure again")
    return problems


def warn_about_short_suspensions(run: Run) -> list[Caveat]:
    """Warn about pauses that are too short to make the run invalid."""
    suspended_ns = sum(block.suspended_ns for block in _list_kept_loads(run))
    if not suspended_ns or describe_long_suspensions(run):
        return []
    phrase = f"{_describe_suspension(suspended_ns)}: the highest latencies may include the pause"
    return [Caveat(phrase=phrase, tag="suspended")]


def _list_kept_loads(run: Run) -> list[LoadBlock]:
    return [block for block in run.blocks if isinstance(block, LoadBlock) and not block.replaced]


def _describe_suspension(suspended_ns: int) -> str:
    return f"labkit was suspended for {format_duration(suspended_ns / 1e6)} during the load, as by Ctrl-Z or sleep"
