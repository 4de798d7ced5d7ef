"""How the responses of a closed loop count towards its throughput if each user gets only a few.

Users start together, so slow responses come in waves, and chance decides how many waves fall into a measurement. Each
response is therefore spread over the time in which the server worked on it. That time must exclude the wait in a queue:
a queued request has not been served, and counting its wait gives a throughput above the server's capacity.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Iterable

import numpy as np
import numpy.typing as npt

from labkit.results.schema import LoadBlock
from labkit.results.store import Run

Times = npt.NDArray[np.int64]

_MANY_RESPONSES_PER_USER = 200
"""With this many, the one request that each user has in flight changes the throughput by at most 0.5 %."""
_MAX_SPREAD_WITHOUT_QUEUE = 1.5
"""The highest p90 ÷ p10 of latencies without a queue. A request that waits for one other takes twice as long."""
_EXAMINED_REQUESTS_PER_USER = 5


def estimate_service_limits_ns(run: Run, blocks: Iterable[LoadBlock], part: int | None = None) -> dict[int, int]:
    """Map block numbers to the longest time for which the server is taken to have worked on one request.

    A block is left out if its throughput does not depend on that time. With `part`, read only that block's files.
    """
    users = {block.block: math.ceil(block.vus) for block in blocks if block.vus and _has_few_responses(block)}
    if not users:
        return {}
    earliest = defaultdict[int, Times](lambda: np.empty((0, 2), np.int64))  # rows of (start, latency), by start
    fastest_ns = dict[int, int]()
    for batch in run.iter_table_batches("ops", ["block", "start_ns", "latency_ns", "outcome"], part):
        ok = (batch["outcome"] == "ok").to_numpy()
        numbers, times = batch["block"].to_numpy()[ok], np.column_stack([batch["start_ns"], batch["latency_ns"]])[ok]
        for number in users.keys() & set(np.unique(numbers).tolist()):
            rows = np.concatenate([earliest[number], times[numbers == number]])
            earliest[number] = rows[np.argsort(rows[:, 0])[: _EXAMINED_REQUESTS_PER_USER * users[number]]]
            fastest_ns[number] = int(rows[:, 1].min(initial=fastest_ns.get(number, rows[0, 1])))
    return {
        number: max(1, _choose_service_limit_ns(rows[:, 1], users[number], fastest_ns[number]))
        for number, rows in earliest.items()
    }


def _has_few_responses(block: LoadBlock) -> bool:
    successes = block.measured - sum(block.sqlstates.values())
    return block.counts_fractions and block.reported is None and successes < _MANY_RESPONSES_PER_USER * (block.vus or 0)


def _choose_service_limit_ns(early_latency_ns: Times, users: int, fastest_ns: int) -> int:
    """Return the fastest request's latency if the users queued, and else a limit that only stalled requests exceed.

    A queue inside the server shows only in the latencies: the users' first requests, which found the server empty,
    differ from each other or from the next ones.
    """
    deciles_ns = np.array([np.percentile(values, [10, 90]) for values in (early_latency_ns[:users], early_latency_ns)])
    has_queue = deciles_ns.max() > _MAX_SPREAD_WITHOUT_QUEUE * deciles_ns.min()
    return fastest_ns if has_queue else int(_MAX_SPREAD_WITHOUT_QUEUE * np.median(early_latency_ns))


def weigh_responses(
    block: LoadBlock, start_ns: Times, latency_ns: Times, service_limit_ns: int | None
) -> npt.NDArray[np.float64]:
    """Return how much of each request counts towards the block's throughput, leaving out its wait in a queue."""
    if service_limit_ns is not None:
        queued_ns = (latency_ns - service_limit_ns).clip(min=0)
        start_ns, latency_ns = start_ns + queued_ns, latency_ns - queued_ns
    return np.asarray(block.throughput_weights(start_ns, latency_ns))


def count_responses_per_bin(
    block: LoadBlock, start_ns: Times, latency_ns: Times, service_limit_ns: int, bins: int
) -> npt.NDArray[np.float64]:
    """Divide the responses that `weigh_responses` counts among equal time bins of the measured part."""
    order = np.argsort(start_ns + latency_ns, kind="stable")
    done_ns, counts = (start_ns + latency_ns)[order], np.zeros(bins)
    edges_ns = np.linspace(block.warm_until_ns, block.to_ns, bins + 1, dtype=np.int64).tolist()
    for number, (from_ns, to_ns) in enumerate(itertools.pairwise(edges_ns)):
        if len(rows := order[slice(*np.searchsorted(done_ns, [from_ns, to_ns + service_limit_ns]))]):
            time_bin = block.model_copy(update={"warm_until_ns": from_ns, "to_ns": to_ns})
            counts[number] = weigh_responses(time_bin, start_ns[rows], latency_ns[rows], service_limit_ns).sum()
    return counts
