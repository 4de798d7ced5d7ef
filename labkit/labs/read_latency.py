"""The line on latency in the finding of the reads: its change, and the part of labkit's own queues."""

import math
from collections.abc import Sequence

from labkit._internal.number_formatting import format_percent, join_with_and
from labkit.analysis.frames.compared_loads import ComparedLoad, find_measured_blocks
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.summaries import read_sentences
from labkit.analysis.summaries.latency_changes import find_policy_behind_p99
from labkit.labs.read_moves import ReadMove


def describe_latency(moves: Sequence[ReadMove], *, is_named: bool) -> str:
    """Give the changes of the median and of p99, a cause that the runs show, and the share of waiting."""
    medians, tails = ([move.compare(metric) for move in moves] for metric in ("p50_ms", "p99_ms"))
    if all(row.low is not None and row.significant_direction == "nothing" for row in [*medians, *tails]):
        changes = ["Neither the median nor p99 changed significantly."]
    else:
        changes = read_sentences.describe_changes("the median", medians, "ms", is_named=is_named)
        changes += read_sentences.describe_changes("p99", tails, "ms", is_named=is_named)
    return " ".join(filter(None, [*changes, _describe_uneven_queues(moves), _describe_connection_wait(moves)]))


def _describe_uneven_queues(moves: Sequence[ReadMove]) -> str:
    """Name the policy whose uneven queues raised p99; empty unless the runs show that cause."""
    risen = [move for move in moves if move.compare("p99_ms").significant_direction == "worse"]
    substantial = [move for move in risen if not move.compare("p99_ms").is_slight]
    sentences = []
    for policy, group in group_by(substantial, lambda move: find_policy_behind_p99(move.before, move.after)).items():
        names = "" if len(group) == len(risen) else f" for {join_with_and(move.name for move in group)}"
        if policy:
            sentences.append(f"The rise of p99{names} was in labkit's queues, which {policy} routing made uneven.")
    return " ".join(sentences)


def _describe_connection_wait(moves: Sequence[ReadMove]) -> str:
    """Name the loads whose latency was mostly the wait for a connection; empty if there are none."""
    shares = {}
    for move in moves:
        for where, load in (("the primary", move.before), ("the replicas", move.after)):
            shares[f"{move.name} on {where}"] = _compute_wait_share(load)
    waiting = {name: share for name, share in shares.items() if share > 0.5}
    if not waiting:
        return ""
    of_loads = f" of {join_with_and(waiting)}" if len(waiting) < len(shares) else ""
    share = format_percent(min(waiting.values()), math.floor)
    return f"At least {share} of the mean latency{of_loads} was the wait for one of labkit's connections."


def _compute_wait_share(load: ComparedLoad) -> float:
    """Return the share of a load's total latency that its requests waited before they were sent; NaN if unknown."""
    blocks = [block for single in load.single_loads for block in find_measured_blocks(single)]
    latency_ms = sum(block.right_latency_ms for block in blocks)
    if not latency_ms or not all(block.facts.has_queue_wait_data for block in blocks):
        return math.nan
    return sum(block.right_wait_ms for block in blocks) / latency_ms
