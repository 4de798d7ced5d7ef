"""The answer in the finding of the reads: whether the reads moved to the replicas, and whether they got faster."""

from __future__ import annotations

import math
from collections.abc import Sequence

from labkit._internal.number_formatting import join_with_and
from labkit.analysis import frames
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.summaries import paired_changes, read_sentences
from labkit.course.labs.read_moves import ReadMove

_FASTER, _SLIGHTLY_FASTER = "{} got faster", "{} got slightly faster"
_SLOWER, _SLIGHTLY_SLOWER = "{} got slower", "{} got slightly slower"
_NOT_FASTER, _UNCLEAR = "{} did not get significantly faster", "it is unclear whether {} got faster"
_GAINS = (_FASTER, _SLIGHTLY_FASTER)
_OUTCOMES = (*_GAINS, _NOT_FASTER, _SLIGHTLY_SLOWER, _SLOWER, _UNCLEAR)
_MOVED = "the reads moved to the replicas"


def describe_verdict(moves: Sequence[ReadMove], with_quota: Sequence[ReadMove], *, has_all_queries: bool) -> str:
    """Say in clauses whether the reads moved and got faster. Without `has_all_queries`, name each query."""
    sentence, by_outcome = _describe_load(moves), group_by(moves, _judge_speed)
    is_good_news = sentence == _MOVED
    all_reads = "they" if is_good_news else "reads"
    for outcome in (outcome for outcome in _OUTCOMES if outcome in by_outcome):
        group = by_outcome[outcome]
        is_about_all = has_all_queries and len(by_outcome) == 1
        clause = outcome.format(all_reads if is_about_all else join_with_and(move.name for move in group))
        if any(map(_has_contrary_median, group)):
            clause += " (judged by throughput)"
        if outcome not in _GAINS and _has_gain_with_quota(group, moves, with_quota):
            clause += ", except with a CPU quota per server"
        sentence += f", {'and' if is_good_news == (outcome in _GAINS) else 'but'} {clause}"
        is_good_news = outcome in _GAINS
    return sentence


def _has_gain_with_quota(group: Sequence[ReadMove], moves: Sequence[ReadMove], with_quota: Sequence[ReadMove]) -> bool:
    """Return whether a quota sped up a workload that occurs only in `group`. All scripts share one workload name."""
    only_in_group = {move.workload for move in group} - {move.workload for move in moves if move not in group}
    return any(move.workload in only_in_group and _judge_speed(move) in _GAINS for move in with_quota)


def _describe_load(moves: Sequence[ReadMove]) -> str:
    """Say in a clause whether the load left the primary, which only its CPU use shows."""
    cpu = [(move.name, *move.read_primary("cpu_percent")) for move in moves]
    measured = [(name, before, after) for name, before, after in cpu if math.isfinite(before + after)]
    if not measured:
        return "the replicas served the reads, with an unknown effect on the primary's CPU"
    busy = [(name, before, after) for name, before, after in measured if before >= read_sentences.MIN_BUSY_PERCENT]
    if not busy:
        return "the primary had little load to move to the replicas"
    if stayed := [name for name, before, after in busy if not read_sentences.has_load_moved(before, after)]:
        queries = f" with {join_with_and(stayed)}" if len(stayed) < len(moves) else ""
        return f"the primary kept at least half of its CPU use{queries}"
    return _MOVED


def _judge_speed(move: ReadMove) -> str:
    """Return one of `_OUTCOMES`. At a fixed request rate, throughput cannot change, so the median latency decides."""
    row = move.compare("p50_ms" if frames.is_open(move.before.run) else "requests_per_s")
    if row.significant_direction == "better":
        return _SLIGHTLY_FASTER if row.is_slight else _FASTER
    if row.significant_direction == "worse":
        return _SLIGHTLY_SLOWER if row.is_slight else _SLOWER
    return _UNCLEAR if paired_changes.is_too_uncertain(row) else _NOT_FASTER


def _has_contrary_median(move: ReadMove) -> bool:
    """Return whether the median latency gives another answer than throughput, as uneven queues can make it do."""
    direction = move.compare("p50_ms").significant_direction
    return direction != "nothing" and (direction == "better") != (_judge_speed(move) in _GAINS)
