"""The answer in the finding of the reads: whether the reads moved to the replicas, and the verdict on their speed."""

from __future__ import annotations

import math
from collections.abc import Sequence

from labkit._internal.names import INLINE_SCRIPT_NAME
from labkit._internal.number_formatting import join_with_and
from labkit.analysis import frames
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.summaries import measures, paired_changes, read_sentences
from labkit.course.labs.read_moves import ReadMove
from labkit.results.schema.answer import KeyFigure

_MOVED = "the reads moved to the replicas"
_WITH_QUOTA = "with a CPU quota per server"


def describe_verdict(moves: Sequence[ReadMove], with_quota: Sequence[ReadMove], *, has_all_queries: bool) -> str:
    """Say in clauses whether the reads moved, and give the verdicts in the words of the finding's lines.

    `moves` had no CPU quota. If there are any, only the significant gains among `with_quota` are named. Without
    `has_all_queries`, each verdict names its queries.
    """
    main = moves or with_quota
    load, rows = _describe_load(main), [_compare_speed(move) for move in main]
    has_gain = any(map(_is_gain, rows))
    conjunction = "and" if has_gain == (load == _MOVED) else "but"
    has_one_verdict = len({(row.measure, row.verdict) for row in rows}) == 1
    speed = _describe_verdicts(rows, is_named=not (has_all_queries and has_one_verdict))
    if not moves:
        return f"{load}, {conjunction} {_WITH_QUOTA}, {speed}"
    sentence = f"{load}, {conjunction} {speed}"
    if gains := list(filter(_is_gain, map(_compare_speed_with_quota, with_quota))):
        sentence += f"; {_WITH_QUOTA}, {_describe_verdicts(gains, is_named=True)}"
    return sentence


def _describe_verdicts(rows: Sequence[KeyFigure], *, is_named: bool) -> str:
    """Return a clause such as "throughput rose for get-user and fell for search-users". Gains come first."""
    clauses = []
    gains_first = sorted(rows, key=lambda row: not _is_gain(row))
    for measure, of_measure in group_by(gains_first, lambda row: row.measure).items():
        predicates = []
        for verb, group in group_by(of_measure, paired_changes.choose_verb_for_change).items():
            names = join_with_and(dict.fromkeys(row.label for row in group))
            predicates.append(f"{verb} for {names}" if is_named else verb)
        noun = "the median latency" if measure == measures.P50 else "throughput"
        clauses.append(f"{noun} {join_with_and(predicates)}")
    return ", and ".join(clauses)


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


def _compare_speed(move: ReadMove) -> KeyFigure:
    """Compare the throughput. At a fixed request rate it cannot change, so compare the median latency."""
    return move.compare("p50_ms" if frames.is_open(move.before.run) else "requests_per_s")


def _compare_speed_with_quota(move: ReadMove) -> KeyFigure:
    """Label the change with its query, because the run's name mentions the quota. Unnamed scripts share a workload."""
    label = f"“{move.name}”" if move.workload == INLINE_SCRIPT_NAME else move.workload
    return _compare_speed(move).with_changes(label=label)


def _is_gain(row: KeyFigure) -> bool:
    return row.significant_direction == "better"
