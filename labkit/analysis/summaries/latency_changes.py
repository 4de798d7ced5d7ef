"""Sentences on a change of latency between two arms: how much is waiting, and whether uneven queues caused that."""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from decimal import Decimal

from labkit._internal.names import LOAD_TEST
from labkit._internal.number_formatting import format_abs_percent, format_duration, format_number
from labkit.analysis.formatting import format_arm_with_article
from labkit.analysis.frames import connection_waits
from labkit.analysis.frames.compared_loads import ComparedLoad, find_measured_blocks
from labkit.analysis.frames.measured_blocks import MeasuredBlock, group_blocks_by_workload_and_arm
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.statistics import compare
from labkit.results.checkers.arm_comparisons import ROUND_ROBIN
from labkit.results.schema.answer import MIN_SUBSTANTIAL_CHANGE
from labkit.results.store import Run

_POLICIES_THAT_IGNORE_QUEUES = (ROUND_ROBIN, "round-robin-locked", "random")
_UNEVEN_GAP = 0.2  # Queues are uneven if their waits differ by this share of the mean latency.
_SERVER_EXPLAINS = 0.5  # The mean server time is named if its relative change is this share of the latency's.


@dataclass(frozen=True)
class _ComparedPercentile:
    """One latency percentile of a baseline and of a candidate, with the blocks that split it into wait and service."""

    percent: int
    before_ms: float
    after_ms: float
    before: Sequence[MeasuredBlock]
    after: Sequence[MeasuredBlock]

    @property
    def relative(self) -> float:
        return self.after_ms / self.before_ms - 1

    @property
    def has_wait_data(self) -> bool:
        return all(
            block.facts.has_queue_wait_data and not block.facts.reported for block in (*self.before, *self.after)
        )


@cache_per_run
def describe_latency_changes(run: Run, arm: str, against: str, *, with_advice: bool = True) -> tuple[str, ...]:
    """Describe each significant change of p99 or p50 of at least 10 %, beginning with the largest change of p99.

    `with_advice` adds the policy that avoids uneven queues.
    """
    changes = sorted(_find_changes(run, arm, against), key=lambda change: (-change.percent, -abs(change.relative)))
    texts, named_causes = [], set[str]()
    for change in changes:
        split, *causes = _describe_change(run, change, with_advice=with_advice)
        texts.append(" ".join([split, *(cause for cause in causes if cause not in named_causes)]))
        named_causes.update(causes)
    return tuple(texts)


def find_policy_behind_p99(before: ComparedLoad, after: ComparedLoad) -> str:
    """Return the routing policy of `after` if its higher p99 is mostly the wait in uneven queues; otherwise ""."""
    blocks = find_measured_blocks(before), find_measured_blocks(after)
    if before.repetitions or after.repetitions or not all(blocks):
        return ""
    change = _ComparedPercentile(99, before.request_figures["p99_ms"], after.request_figures["p99_ms"], *blocks)
    if not change.has_wait_data:
        return ""
    wait_ms, server_ms = _split_change(change)
    if wait_ms <= abs(server_ms) or _find_uneven_waits_ms(after.run, change.after) is None:
        return ""
    return change.after[0].facts.policy or ROUND_ROBIN


def _find_changes(run: Run, arm: str, against: str) -> Iterator[_ComparedPercentile]:
    blocks = {(workload, name): blocks for workload, name, blocks in group_blocks_by_workload_and_arm(run)}
    for workload, percent in itertools.product(dict.fromkeys(workload for workload, _ in blocks), (99, 50)):
        if not (change := compare.compare_arm_pair(run, workload, arm, against).get(f"p{percent}_ms")):
            continue
        if change.verdict in ("higher", "lower"):
            paired = compare.pair_by_round(blocks[workload, against], blocks[workload, arm])
            before, after = (list(itertools.chain.from_iterable(rounds)) for rounds in paired)
            yield _ComparedPercentile(percent, change.baseline, change.other, before, after)


def _describe_change(run: Run, change: _ComparedPercentile, *, with_advice: bool) -> list[str]:
    """Return a sentence that splits the change, followed by the causes of the wait if the wait is the larger part."""
    facts, verb = change.after[0].facts, "rose" if change.relative > 0 else "fell"
    subject = f"The p{change.percent} of {facts.workload} on {format_arm_with_article(facts.arm)}"
    start = f"{subject} {verb} {format_abs_percent(change.relative)} %"
    if not change.has_wait_data:
        return [f"{start}."]
    wait_ms, server_ms = _split_change(change)
    before_ms, after_ms = _compute_mean_server_ms(change.before), _compute_mean_server_ms(change.after)
    mean_change = after_ms / before_ms - 1 if before_ms > 0 else 0.0
    for_connection = "for one of labkit's connections"
    parts = f"{_format_signed_ms(wait_ms)} waiting {for_connection}, {_format_signed_ms(server_ms)} on the connection"
    # The server's part is rounded like the whole latency, and comes from a few requests. If that part is zero, or is
    # opposite to a clear change of the mean server time, it says nothing about the servers' speed.
    opposes_mean = float(server_ms) * mean_change < 0 and abs(mean_change) >= _SERVER_EXPLAINS * MIN_SUBSTANTIAL_CHANGE
    if abs(wait_ms) > abs(server_ms) and (not server_ms or opposes_mean):
        parts = f"requests waited {'longer' if change.relative > 0 else 'less'} {for_connection}"
    split = f"{start} ({_format_signed_ms(wait_ms + server_ms)}): {parts}."
    if abs(wait_ms) <= abs(server_ms):
        return [split]
    # Uneven queues raise their arm's p99, but can move its median either way.
    arms = [change.after, change.before] if change.relative > 0 else [change.before, change.after]
    suspects = arms if change.percent == 50 else arms[:1]
    queues = (_describe_uneven_queues(run, blocks, with_advice=with_advice) for blocks in suspects)
    server_time = ""
    if mean_change / change.relative >= _SERVER_EXPLAINS:  # Behind a queue, a slow server shows as waiting.
        span = f"from {format_number(before_ms)} to {format_number(after_ms)} ms"
        server_time = f"The wait follows the mean time on the connection, which {verb} {span}."
    return list(filter(None, [split, server_time, next(filter(None, queues), "")]))


def _split_change(change: _ComparedPercentile) -> tuple[Decimal, Decimal]:
    """Return the changes in ms of the wait and of the server time, which add up to that of the summary's figures.

    The summary rounds its figures. The larger part absorbs that rounding error.
    """
    wait_ms = change.after_ms * connection_waits.compute_wait_share(change.after, change.percent)
    wait_ms -= change.before_ms * connection_waits.compute_wait_share(change.before, change.percent)
    server_ms = change.after_ms - change.before_ms - wait_ms
    before, after = (Decimal(format_number(ms).replace(",", "")) for ms in (change.before_ms, change.after_ms))
    smaller = round(Decimal(min(wait_ms, server_ms, key=abs)), 2 - min(before, after).adjusted())
    larger = after - before - smaller
    return (larger, smaller) if abs(wait_ms) > abs(server_ms) else (smaller, larger)


def _format_signed_ms(ms: Decimal) -> str:
    return f"{ms.normalize():+,f} ms".replace("-", "−") if ms else "0 ms"


def _compute_mean_server_ms(blocks: Sequence[MeasuredBlock]) -> float:
    total_ms = sum(block.right_latency_ms - block.right_wait_ms for block in blocks)
    return total_ms / sum(block.timed_requests for block in blocks)


def _find_uneven_waits_ms(run: Run, blocks: Sequence[MeasuredBlock]) -> tuple[float, float] | None:
    """Return the mean waits in an arm's shortest and longest queue; None if they are even, or its policy evens them."""
    facts = blocks[0].facts
    if (facts.policy or ROUND_ROBIN) not in _POLICIES_THAT_IGNORE_QUEUES:
        return None
    shortest_ms, longest_ms = connection_waits.compare_node_queues(run, facts.workload, facts.arm) or (0.0, 0.0)
    mean_ms = sum(block.right_latency_ms for block in blocks) / sum(block.timed_requests for block in blocks)
    return None if longest_ms - shortest_ms < _UNEVEN_GAP * mean_ms else (shortest_ms, longest_ms)


def _describe_uneven_queues(run: Run, blocks: Sequence[MeasuredBlock], *, with_advice: bool) -> str:
    """Name an arm's uneven queues and the policy that avoids them; empty if its policy already considers queues."""
    if (waits_ms := _find_uneven_waits_ms(run, blocks)) is None:
        return ""
    policy = blocks[0].facts.policy or ROUND_ROBIN
    option = 'policy="least-in-flight"' if run.experiment == LOAD_TEST else "-p policy=least-in-flight"
    shortest, longest = map(format_duration, waits_ms)
    waits = f"mean waits of {shortest} in whichever was shortest, and {longest} in the longest"
    advice = f"; try `{option}`" if with_advice else ""
    return f"With {policy} routing, the nodes' queues were uneven ({waits}){advice}."
