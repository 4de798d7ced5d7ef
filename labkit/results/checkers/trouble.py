"""What a failure meant for the reads of one route: errors, waiting, answers of a wrong node, an uneven load. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from labkit.results.schema import Through

BIN_NS = 100_000_000
HANGS_NS = 1_000_000_000
_WINDOW_NS = 500_000_000
"""The time in which a node has to get its share: with a hundred requests a second and two replicas, 25 of 50."""


@dataclass(frozen=True)
class RouteRequests:
    """Requests of one route, in columns of equal length. Times are ns since the run's epoch."""

    asked_ns: npt.NDArray[np.int64]
    latency_ns: npt.NDArray[np.int64]
    ok: npt.NDArray[np.bool_]
    by_node: npt.NDArray[np.bool_]  # whether the node answered that the failure befell

    def at(self, chosen: npt.NDArray[Any]) -> RouteRequests:
        return RouteRequests(self.asked_ns[chosen], self.latency_ns[chosen], self.ok[chosen], self.by_node[chosen])


def through(
    reads: RouteRequests,
    trouble_ns: int,
    back_ns: int | None,
    to_ns: int,
    replicas: int,
    wrong_ns: tuple[int, int] | None = None,
) -> Through:
    """What was asked for from `trouble_ns` until `to_ns`, and how it went.

    `back_ns`: the node serves again, as one of so many `replicas`; None: it does not. `wrong_ns`: when no answer should
    have come from it; None: it was never wrong.
    """
    mine = reads.at((reads.asked_ns >= trouble_ns) & (reads.asked_ns < to_ns))
    hanging = mine.latency_ns > HANGS_NS
    bad_bins = np.unique((mine.asked_ns[~mine.ok | hanging] - trouble_ns) // BIN_NS)
    return Through(
        requests=len(mine.ok),
        errors=int((~mine.ok).sum()),
        hanging=int(hanging.sum()),
        bad_s=len(bad_bins) * BIN_NS / 1e9,
        longest_s=float(mine.latency_ns.max()) / 1e9 if len(mine.ok) else 0.0,
        misled=None if wrong_ns is None else _misled(mine, *wrong_ns),
        even_s=None if back_ns is None else _even_s(mine, back_ns, to_ns, replicas),
    )


def _misled(reads: RouteRequests, from_ns: int, to_ns: int) -> float | None:
    answers = reads.at(reads.ok & (reads.asked_ns >= from_ns) & (reads.asked_ns < to_ns))
    return float(answers.by_node.mean()) if len(answers.ok) else None


def _even_s(reads: RouteRequests, back_ns: int, to_ns: int, replicas: int) -> float | None:
    """When the node first answers half of its even share at least, for half a second."""
    for begin_ns in range(back_ns, to_ns - _WINDOW_NS + 1, BIN_NS):
        window = reads.at(reads.ok & (reads.asked_ns >= begin_ns) & (reads.asked_ns < begin_ns + _WINDOW_NS))
        if len(window.ok) and window.by_node.mean() >= 0.5 / replicas:
            return (begin_ns - back_ns) / 1e9
    return None
