"""Recordings as rounds. A side with too few of them for a range is cut into pieces of equal length."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit.analysis.statistics.intervals import FEWEST
from labkit.analysis.statistics.pieces import PIECES, SLICES, widening
from labkit.experiments.imported.recording import Recording

Rounds = Mapping[int, Recording]
"""Of one side, by their numbers. Those of several sides with one number are compared with each other."""
Edges = npt.NDArray[np.int64]
FEWEST_IN_A_PIECE = 20


@dataclass(frozen=True)
class Stretch:
    """The requests of one workload in a recording, or in a piece of it: what becomes a block."""

    side: str
    workload: str
    round: int
    of: Recording
    rows: pd.DataFrame
    from_ns: int
    to_ns: int
    cut: bool
    widened_by: float = 1.0


def stretches(sides: Mapping[str, Rounds]) -> list[Stretch]:
    """Side by side, workload by workload, round by round."""
    whole = [sorted(rounds) for rounds in sides.values() if len(rounds) >= FEWEST]
    numbers = max(whole, key=len, default=list(range(PIECES)))  # so that each piece has a round to be compared with
    return [each for side, rounds in sides.items() for each in _of_side(side, rounds, numbers)]


def _of_side(side: str, rounds: Rounds, numbers: list[int]) -> Iterator[Stretch]:
    recordings = [rounds[number] for number in sorted(rounds)]
    shares = [len(part) for part in np.array_split(numbers, len(recordings))]
    edges = [
        _edges(each, max(1, min(share, len(each.rows) // FEWEST_IN_A_PIECE)))
        for each, share in zip(recordings, shares, strict=True)
    ]
    cut = len(rounds) < FEWEST <= sum(len(each) - 1 for each in edges)
    if not cut:
        edges, numbers = [_edges(each, 1) for each in recordings], sorted(rounds)
    parts = [dict(list(each.rows.groupby("workload", observed=True, sort=False))) for each in recordings]
    for workload in dict.fromkeys(name for part in parts for name in part):
        found, slices, number = [], [], iter(numbers)
        for recording, part, limits in zip(recordings, parts, edges, strict=True):
            rows = part.get(workload, recording.rows.iloc[:0])
            places = _places(rows, limits)
            for place, (from_ns, to_ns) in enumerate(itertools.pairwise(limits.tolist())):
                mine = rows[places == place]
                found.append(Stretch(side, str(workload), next(number), recording, mine, from_ns, to_ns, cut))
            if cut:
                slices.append(_figures(rows, _edges(recording, SLICES * (len(limits) - 1))))
        factor = max(widening(figure, len(found)) for figure in np.hstack(slices)) if cut else 1.0
        yield from (replace(each, widened_by=min(20.0, math.ceil(100 * factor) / 100)) for each in found)


def _edges(recording: Recording, parts: int) -> Edges:
    """Of so many parts of equal length, as far as its clock can tell them apart."""
    from_ns, to_ns = recording.span_ns
    tick = recording.tick_ns or 1
    return from_ns + np.unique(np.linspace(0, (to_ns - from_ns) // tick, parts + 1).round().astype(np.int64)) * tick


def _places(rows: pd.DataFrame, edges: Edges) -> npt.NDArray[np.intp]:
    """In which part each request ended; what ended outside them counts in the nearest."""
    return np.searchsorted(edges[1:-1], rows["end_ns"].to_numpy(), side="right")


def _figures(rows: pd.DataFrame, edges: Edges) -> npt.NDArray[np.float64]:
    """Throughput, and the mean logarithm of latency, of each slice: they show a slow spell with the least noise."""
    right = rows[(rows["state"] == "") & rows["end_ns"].between(edges[0], edges[-1] - 1)]
    places, n = _places(right, edges), len(edges) - 1
    counts = np.bincount(places, minlength=n)
    logarithms = np.bincount(places, np.log(right["latency_ns"].to_numpy() + 1e3), minlength=n)
    return np.array([counts / np.diff(edges), logarithms / np.where(counts, counts, np.nan)])
