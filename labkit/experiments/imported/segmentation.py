"""Division of recordings into rounds. A side with too few rounds for a confidence interval is cut into equal pieces."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit.analysis.statistics.batch_means import SEGMENTS, SLICES_PER_SEGMENT, widening_factor
from labkit.analysis.statistics.intervals import MIN_ROUNDS
from labkit.experiments.imported.recording import Recording

RecordingsByRound = Mapping[int, Recording]
"""One side's recordings by round number. Rounds with the same number are paired across sides."""
Edges = npt.NDArray[np.int64]
MIN_REQUESTS_PER_PIECE = 20


@dataclass(frozen=True)
class Segment:
    """The requests of one workload in a recording, or in a piece of one. Each segment becomes a block of the run."""

    side: str
    workload: str
    round: int
    of: Recording
    rows: pd.DataFrame
    from_ns: int
    to_ns: int
    cut: bool
    widened_by: float = 1.0


def split_into_segments(sides: Mapping[str, RecordingsByRound]) -> list[Segment]:
    """Return the segments of all sides, ordered by side, workload and round."""
    uncut = [sorted(rounds) for rounds in sides.values() if len(rounds) >= MIN_ROUNDS]
    numbers = max(uncut, key=len, default=list(range(SEGMENTS)))  # so that each piece has a round to be compared with
    return [segment for side, rounds in sides.items() for segment in _side_segments(side, rounds, numbers)]


def _side_segments(side: str, rounds: RecordingsByRound, numbers: list[int]) -> Iterator[Segment]:
    recordings = [rounds[number] for number in sorted(rounds)]
    shares = [len(part) for part in np.array_split(numbers, len(recordings))]
    edges = [
        _interval_edges(each, max(1, min(share, len(each.rows) // MIN_REQUESTS_PER_PIECE)))
        for each, share in zip(recordings, shares, strict=True)
    ]
    cut = len(rounds) < MIN_ROUNDS <= sum(len(each) - 1 for each in edges)
    if not cut:
        edges, numbers = [_interval_edges(each, 1) for each in recordings], sorted(rounds)
    parts = [dict(list(each.rows.groupby("workload", observed=True, sort=False))) for each in recordings]
    for workload in dict.fromkeys(name for part in parts for name in part):
        segments, slices, number = [], [], iter(numbers)
        for recording, part, limits in zip(recordings, parts, edges, strict=True):
            rows = part.get(workload, recording.rows.iloc[:0])
            indexes = _interval_indexes(rows, limits)
            for index, (from_ns, to_ns) in enumerate(itertools.pairwise(limits.tolist())):
                piece_rows = rows[indexes == index]
                segments.append(Segment(side, str(workload), next(number), recording, piece_rows, from_ns, to_ns, cut))
            if cut:
                slices.append(_slice_metrics(rows, _interval_edges(recording, SLICES_PER_SEGMENT * (len(limits) - 1))))
        factor = max(widening_factor(figure, len(segments)) for figure in np.hstack(slices)) if cut else 1.0
        yield from (replace(each, widened_by=min(20.0, math.ceil(100 * factor) / 100)) for each in segments)


def _interval_edges(recording: Recording, parts: int) -> Edges:
    """Return the boundaries of `parts` equal intervals, rounded to the clock's resolution, which may merge some."""
    from_ns, to_ns = recording.span_ns
    tick = recording.tick_ns or 1
    return from_ns + np.unique(np.linspace(0, (to_ns - from_ns) // tick, parts + 1).round().astype(np.int64)) * tick


def _interval_indexes(rows: pd.DataFrame, edges: Edges) -> npt.NDArray[np.intp]:
    """Return the index of the interval in which each request ended, or of the nearest interval."""
    return np.searchsorted(edges[1:-1], rows["end_ns"].to_numpy(), side="right")


def _slice_metrics(rows: pd.DataFrame, edges: Edges) -> npt.NDArray[np.float64]:
    """Return each slice's throughput and mean log latency, which show a slowdown with the least noise."""
    succeeded = rows[(rows["state"] == "") & rows["end_ns"].between(edges[0], edges[-1] - 1)]
    indexes, n = _interval_indexes(succeeded, edges), len(edges) - 1
    counts = np.bincount(indexes, minlength=n)
    logarithms = np.bincount(indexes, np.log(succeeded["latency_ns"].to_numpy() + 1e3), minlength=n)
    return np.array([counts / np.diff(edges), logarithms / np.where(counts, counts, np.nan)])
