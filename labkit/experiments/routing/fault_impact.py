"""The impact of a fault on the reads of one route (a routing policy or a load balancer).

It is measured as errors, hangs, responses from the wrong node, and the time until the reads are balanced again.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from labkit.results.schema import FaultImpact

BIN_NS = 100_000_000
HANG_THRESHOLD_NS = 1_000_000_000
_WINDOW_NS = 500_000_000
"""The length of the sliding time window over which a recovered node's share of the reads is measured.

At 100 requests/s the window has 50 requests, so each of two replicas should serve 25.
"""


@dataclass(frozen=True)
class RouteRequests:
    """Requests of one route, in columns of equal length. Times are ns since the run started."""

    asked_ns: npt.NDArray[np.int64]  # the intended send time
    latency_ns: npt.NDArray[np.int64]
    ok: npt.NDArray[np.bool_]
    by_faulted_node: npt.NDArray[np.bool_]  # whether the faulted node served the request

    def select(self, mask: npt.NDArray[Any]) -> RouteRequests:
        return RouteRequests(self.asked_ns[mask], self.latency_ns[mask], self.ok[mask], self.by_faulted_node[mask])


def measure_fault_impact(
    reads: RouteRequests,
    trouble_ns: int,
    back_ns: int | None,
    to_ns: int,
    replicas: int,
    wrong_ns: tuple[int, int] | None = None,
) -> FaultImpact:
    """Summarize the requests that were scheduled between the fault (`trouble_ns`) and the trial's end (`to_ns`).

    Args:
        back_ns: when the faulted node came back as a replica; None if it did not.
        replicas: the number of replicas after it came back.
        wrong_ns: the (start, end) of the period in which the faulted node should have served no request, if any.
    """
    affected = reads.select((reads.asked_ns >= trouble_ns) & (reads.asked_ns < to_ns))
    hanging = affected.latency_ns > HANG_THRESHOLD_NS
    bad_bins = np.unique((affected.asked_ns[~affected.ok | hanging] - trouble_ns) // BIN_NS)
    return FaultImpact(
        requests=len(affected.ok),
        errors=int((~affected.ok).sum()),
        hanging=int(hanging.sum()),
        bad_s=len(bad_bins) * BIN_NS / 1e9,
        longest_s=float(affected.latency_ns.max()) / 1e9 if len(affected.ok) else 0.0,
        misled=None if wrong_ns is None else _compute_misrouted_share(affected, *wrong_ns),
        even_s=None if back_ns is None else _measure_rebalance_time_s(affected, back_ns, to_ns, replicas),
    )


def _compute_misrouted_share(reads: RouteRequests, from_ns: int, to_ns: int) -> float | None:
    responses = reads.select(reads.ok & (reads.asked_ns >= from_ns) & (reads.asked_ns < to_ns))
    return float(responses.by_faulted_node.mean()) if len(responses.ok) else None


def _measure_rebalance_time_s(reads: RouteRequests, back_ns: int, to_ns: int, replicas: int) -> float | None:
    """Return the seconds until a recovered node serves at least half its fair share of reads, over a 0.5 s window."""
    for begin_ns in range(back_ns, to_ns - _WINDOW_NS + 1, BIN_NS):
        window = reads.select(reads.ok & (reads.asked_ns >= begin_ns) & (reads.asked_ns < begin_ns + _WINDOW_NS))
        if len(window.ok) and window.by_faulted_node.mean() >= 0.5 / replicas:
            return (begin_ns - back_ns) / 1e9
    return None
