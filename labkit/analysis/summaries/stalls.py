"""Detection of stalls: times in which requests were in flight, and none succeeded.

In a closed loop, a stall delays only one request of each virtual user, so the latency percentiles do not show it.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from labkit.analysis.formatting import format_arm_with_article
from labkit.analysis.frames.measured_blocks import (
    MeasuredBlock,
    group_blocks_by_workload_and_arm,
    list_result_blocks,
)
from labkit.analysis.frames.node_outages import NodeOutage, find_outages
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.frames.service_periods import Gap, find_gaps_with_waiting_requests, read_block_service
from labkit.errors import RunUnreadable
from labkit.results.schema import LoadBlock, RouteBlock
from labkit.results.schema.answer import STALL_TAG, Caveat
from labkit.results.schema.events import ServerStalled, UserOperation
from labkit.results.store import Run

_MIN_STALL_NS = 1_000_000_000
_MIN_MULTIPLE_OF_P99 = 5
_MIN_OTHER_REQUESTS = 10  # Fewer do not show how long a request usually takes.


class _Stall(NamedTuple):
    block: LoadBlock
    gap: Gap


def warn_about_stall(run: Run) -> list[Caveat]:
    """Warn about the longest stall, apart from those that the summary gives as an outage, or that were planned."""
    stalls = [stall for stall in _find_stalls(run) if not _find_matching_outage(run, stall)]
    stalls = [stall for stall in stalls if not _is_planned_end_of_writes(run, stall)]
    return [Caveat(phrase=_describe_longest(run, stalls), tag=STALL_TAG)] if stalls else []


def describe_injected_stalls(run: Run) -> list[str]:
    """Describe the stalls that were injected outages, which are neither a warning nor a validity problem."""
    outages = dict.fromkeys(_find_matching_outage(run, stall) for stall in _find_stalls(run))
    return [f"{outage}." for outage in outages if outage and outage.is_injected]


def _describe_longest(run: Run, stalls: Sequence[_Stall]) -> str:
    block, gap = max(stalls, key=lambda stall: stall.gap.length_ns)
    subject = "The load"
    if len({(each.workload, each.arm) for each in list_result_blocks(run)}) > 1:
        subject += f" of {block.workload} on {format_arm_with_article(block.arm)}"
    duration = f"{gap.length_ns / 1e9:.1f} s"
    extent = f"{len(stalls)} times, for up to {duration}" if len(stalls) > 1 else f"for {duration}"
    return f"{subject} stalled {extent}: requests were in flight, and none succeeded"


def _is_planned_end_of_writes(run: Run, stall: _Stall) -> bool:
    """Return whether a stall follows the user's kill of the primary, or the last disconnection before it.

    If the writes resumed after the kill, the stall's length is a result, and is reported.
    """
    operations = run._events_of(UserOperation)
    primaries = {node.name for node in run.record.nodes if node.role == "primary"}
    kill = next((each for each in operations if each.verb == "kill" and primaries.intersection(each.targets)), None)
    if kill is None or not run.record.load_writes:
        return False
    successes = read_block_service(run, stall.block).successes.values()
    has_resumed = any(periods.max(initial=0) > kill.t_ns + _MIN_STALL_NS for periods in successes)
    disconnected_ns = [each.at_ns for each in operations if each.verb == "disconnect" and each.at_ns < kill.at_ns]
    fault_ns = max(disconnected_ns, default=kill.at_ns)
    return not has_resumed and stall.gap.from_ns > fault_ns - _MIN_STALL_NS


def _find_matching_outage(run: Run, stall: _Stall) -> NodeOutage | None:
    """Return an outage that covers the stall, of a node to which the requests were sent directly."""
    service = read_block_service(run, stall.block)
    nodes = {*service.successes, *service.failures}
    return next((outage for outage in find_outages(run) if outage.node in nodes and _covers(outage, stall.gap)), None)


def _covers(outage: NodeOutage, stall: Gap) -> bool:
    """Return whether an outage was about as long as a stall or longer, and overlapped it if its times are known."""
    overlaps = any(gap.from_ns < stall.to_ns and stall.from_ns < gap.to_ns for gap in outage.gaps)
    is_long_enough = 1e9 * outage.down_s > stall.length_ns - _MIN_STALL_NS
    return is_long_enough and (overlaps or not outage.gaps)


@cache_per_run
def _find_stalls(run: Run) -> list[_Stall]:
    try:
        return _read_stalls(run)
    except RunUnreadable:  # The run has no loads, or its validity problems name the damaged file.
        return []


def _read_stalls(run: Run) -> list[_Stall]:
    """List the stalls in the measured periods, unless a stall is the subject of the experiment."""
    if run._events_of(ServerStalled):
        return []
    stalls: list[_Stall] = []
    for _, _, of_arm in group_blocks_by_workload_and_arm(run):
        blocks = [block for block in of_arm if block.list_row_groups()]  # k6 stores no requests, and files get lost.
        candidates = [
            _Stall(block.facts, gap)
            for block in blocks
            if _may_have_stall(block)
            for gap in find_gaps_with_waiting_requests(run, block.facts, _MIN_STALL_NS)
        ]
        stalls += _select_unusual(run, [block.facts for block in blocks], candidates) if candidates else []
    return stalls


def _may_have_stall(block: MeasuredBlock) -> bool:
    """Return whether a block may have a slow request, and a gap between its responses would be news."""
    facts = block.facts
    is_explained = facts.suspended_ns or (isinstance(facts, RouteBlock) and facts.trouble)
    if is_explained or facts.sample_weight > 1:
        return False
    return bool(block.errors) or 1e6 * block.slowest_ms > _MIN_STALL_NS or _begins_without_responses(block)


def _begins_without_responses(block: MeasuredBlock) -> bool:
    """Return whether a stall may have begun in the warm-up, whose requests `slowest_ms` omits."""
    width_s = _MIN_STALL_NS / 1e9
    return block.measured_s > width_s and next((number for number, _ in block.iter_time_bins(width_s)), None) != 0


def _select_unusual(run: Run, blocks: Sequence[LoadBlock], stalls: Sequence[_Stall]) -> list[_Stall]:
    """Keep the stalls that far exceed the p99 service time of the successful requests outside the longest one."""
    longest = max((stall.gap for stall in stalls), key=lambda gap: gap.length_ns)
    limits_ns = [stall.gap.length_ns / _MIN_MULTIPLE_OF_P99 for stall in stalls]
    total, within_limit = 0, np.zeros(len(stalls), np.int64)
    for block in blocks:
        for rows in run.iter_table_batches("ops", ["start_ns", "wait_ns", "latency_ns", "outcome"], block.block):
            done_ns = rows["start_ns"] + rows["latency_ns"]
            is_outside = (done_ns <= longest.from_ns) | (rows["start_ns"] >= longest.to_ns)
            service_ns = (rows["latency_ns"] - rows["wait_ns"])[is_outside & (rows["outcome"] == "ok")]
            total += len(service_ns)
            within_limit += np.searchsorted(np.sort(service_ns), limits_ns)
    if total < _MIN_OTHER_REQUESTS:
        return []
    return [stall for stall, count in zip(stalls, within_limit, strict=True) if count >= 0.99 * total]
