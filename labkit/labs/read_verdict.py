"""The bold answer in the finding of the reads: whether they moved to the replicas, and whether more were served.

The answer holds only significant changes. The finding's lines give the others, with their confidence intervals.
"""

import math
from collections.abc import Sequence

from labkit._internal.names import INLINE_SCRIPT_NAME
from labkit._internal.number_formatting import format_relative_change
from labkit.analysis import frames
from labkit.analysis.summaries import measures
from labkit.analysis.summaries.read_sentences import (
    MIN_BUSY_PERCENT,
    format_amount,
    format_cpu_span,
    has_load_moved,
    join_figures,
)
from labkit.labs.read_moves import ReadMove
from labkit.results.schema.answer import KeyFigure

_MOVED = "The replicas took the reads off the primary"


def list_answer_sentences(moves: Sequence[ReadMove], with_quota: Sequence[ReadMove], *, is_named: bool) -> list[str]:
    """Answer lab 1's title in one or two sentences. `moves` had no CPU quota; `is_named` names each figure's query."""
    main = moves or with_quota
    rows = [_compare_speed(move) for move in main]
    quota_gains = _select("better", [_compare_with_quota(move) for move in with_quota])
    is_throughput = all(row.measure != measures.P50 for row in [*rows, *quota_gains])
    if is_throughput and _have_moved(moves):
        return _describe_throughput_after_move(moves, rows, quota_gains, is_named=is_named)
    speed = _describe_speed(rows, has_quota=not moves, is_named=is_named)
    return [*speed, describe_move(main, is_named=is_named)]


def _describe_throughput_after_move(
    moves: Sequence[ReadMove], rows: Sequence[KeyFigure], quota_gains: Sequence[KeyFigure], *, is_named: bool
) -> list[str]:
    """Answer for reads that have left the primary. `rows` has each move's change of throughput."""
    gains, losses = _select("better", rows), _select("worse", rows)
    if gains:
        answer = f"{_MOVED}, and served more of them: {_list_amounts(gains, is_named=is_named)}."
        if losses:
            return [answer, f"They served {_list_amounts(losses, is_named=True)}."]
        if quota_gains:
            amounts = _list_amounts(quota_gains, is_named=is_named)
            return [answer, f"With a CPU quota for each server, they served {amounts}."]
        return [answer]
    if any(row.low is None for row in rows):  # "Not significantly more" needs a confidence interval.
        return [describe_move(moves, is_named=is_named)]
    if quota_gains:
        amounts = _list_amounts(quota_gains, is_named=is_named)
        answer = f"{_MOVED}, but served significantly more of them only with a CPU quota for each server: {amounts}."
        if losses:
            return [answer, f"Without a quota, they served {_list_amounts(losses, is_named=is_named)}."]
        return [answer]
    if losses:
        return [f"{_MOVED}, but served fewer of them: {_list_amounts(losses, is_named=is_named)}."]
    cpu = _format_cpu(_list_busy(moves)[0], is_named=is_named)
    return [f"{_MOVED}, whose CPU fell {cpu}, but did not serve significantly more of them."]


def describe_move(moves: Sequence[ReadMove], *, is_named: bool) -> str:
    """Say in one sentence whether the load left the primary, which only its CPU use shows."""
    measured = [move for move in moves if math.isfinite(sum(move.read_primary("cpu_percent")))]
    if not measured:
        return "The replicas served the reads, with an unknown effect on the primary's CPU."
    if not (busy := _list_busy(measured)):
        return f"The primary had little load to move: its CPU went {_format_cpu(measured[0], is_named=is_named)}."
    if stayed := _list_unmoved(measured):
        return f"The primary kept at least half of its CPU use, which went {_format_cpu(stayed[0], is_named=is_named)}."
    return f"The reads moved to the replicas: the primary's CPU fell {_format_cpu(busy[0], is_named=is_named)}."


def _list_busy(moves: Sequence[ReadMove]) -> list[ReadMove]:
    """List the moves that have both figures of the primary's CPU, and enough use before to show a fall."""
    busy = []
    for move in moves:
        before, after = move.read_primary("cpu_percent")
        if before >= MIN_BUSY_PERCENT and math.isfinite(after):
            busy.append(move)
    return busy


def _list_unmoved(moves: Sequence[ReadMove]) -> list[ReadMove]:
    """List the moves after which a busy primary kept at least half of its CPU use."""
    return [move for move in _list_busy(moves) if not has_load_moved(*move.read_primary("cpu_percent"))]


def _have_moved(moves: Sequence[ReadMove]) -> bool:
    return bool(_list_busy(moves)) and not _list_unmoved(moves)


def _format_cpu(move: ReadMove, *, is_named: bool) -> str:
    span = format_cpu_span(*move.read_primary("cpu_percent"))
    return f"{span} with {move.name}" if is_named else span


def _describe_speed(rows: Sequence[KeyFigure], *, has_quota: bool, is_named: bool) -> list[str]:
    """Give the significant changes of the first row's measure in one sentence; in none without an interval."""
    measure = rows[0].measure
    start = "With the replicas and a CPU quota for each server" if has_quota else "With the replicas"
    noun = "the median latency" if measure == measures.P50 else "throughput"
    of_measure = [row for row in rows if row.measure == measure]
    if significant := [row for row in of_measure if row.significant_direction != "nothing"]:
        changes = [format_relative_change(row.change) for row in significant]
        return [f"{start}, {noun} changed by {join_figures(changes, significant, is_named=is_named)}."]
    if any(row.low is None for row in of_measure):
        return []
    return [f"{start}, {noun} did not change significantly."]


def _compare_speed(move: ReadMove) -> KeyFigure:
    """Compare the throughput. At a fixed request rate it cannot change, so compare the median latency."""
    return move.compare("p50_ms" if frames.is_open(move.before.run) else "requests_per_s")


def _compare_with_quota(move: ReadMove) -> KeyFigure:
    """Name the change after its query, because the run's name mentions the quota. Unnamed scripts share a workload."""
    name = f"“{move.name}”" if move.workload == INLINE_SCRIPT_NAME else move.workload
    return _compare_speed(move).with_changes(subject=name)


def _select(direction: str, rows: Sequence[KeyFigure]) -> list[KeyFigure]:
    return [row for row in rows if row.significant_direction == direction]


def _list_amounts(rows: Sequence[KeyFigure], *, is_named: bool) -> str:
    return join_figures([format_amount(row) for row in rows], rows, is_named=is_named)
