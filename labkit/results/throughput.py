"""How the responses of a closed loop count towards its throughput if each user gets only a few.

Users start together, so slow responses come in waves, and chance decides how many waves fall into a measurement. Each
response is therefore spread over the time in which the server worked on it. That time must exclude the wait in a queue:
a queued request has not been served, and counting its wait gives a throughput above the server's capacity.
"""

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
_MIN_LATER_TIME_SHARE = 0.1  # If the later requests together took less of the load's time, they are only cache hits.
_GAP_BETWEEN_WAVES = (1.4, 1.7)  # in multiples of the fastest request's latency


def estimate_service_limits_ns(run: Run, blocks: Iterable[LoadBlock], part: int | None = None) -> dict[int, int]:
    """Map block numbers to the longest time for which the server is taken to have worked on one request.

    A block is left out if its throughput does not depend on that time. With `part`, read only that block's files.
    """
    by_number = {block.block: block for block in blocks if block.vus and _has_few_responses(block)}
    if not by_number:
        return {}
    earliest = defaultdict[int, Times](lambda: np.empty((0, 2), np.int64))  # rows of (start, latency), by start
    for batch in run.iter_table_batches("ops", ["block", "start_ns", "latency_ns", "outcome"], part):
        ok = (batch["outcome"] == "ok").to_numpy()
        numbers, times = batch["block"].to_numpy()[ok], np.column_stack([batch["start_ns"], batch["latency_ns"]])[ok]
        for number in by_number.keys() & set(np.unique(numbers).tolist()):
            rows = np.concatenate([earliest[number], times[numbers == number]])
            count = _EXAMINED_REQUESTS_PER_USER * _count_users(by_number[number])
            earliest[number] = rows[np.argsort(rows[:, 0])[:count]]
    return {number: max(1, _choose_service_limit_ns(by_number[number], *rows.T)) for number, rows in earliest.items()}


def _has_few_responses(block: LoadBlock) -> bool:
    successes = block.measured - sum(block.sqlstates.values())
    return block.counts_fractions and block.reported is None and successes < _MANY_RESPONSES_PER_USER * (block.vus or 0)


def _choose_service_limit_ns(block: LoadBlock, start_ns: Times, latency_ns: Times) -> int:
    """Choose the limit from a block's earliest requests, because a queue inside the server shows only in latencies.

    Without a queue, the users' first requests take about as long as each other and as the next ones. The limit then
    shortens only stalled requests. If a queue is served in waves, the fastest request gives the length of a wave.
    Otherwise the limit is 1 ns, which counts whole responses.
    """
    users = _count_users(block)
    # Leave out requests that ended after the load, because the server was emptying.
    first_ns, later_ns = latency_ns[:users], latency_ns[users:][(start_ns + latency_ns)[users:] < block.to_ns]
    deciles_ns = _compute_time_weighted_deciles(first_ns)
    if later_ns.sum() > _MIN_LATER_TIME_SHARE * (block.to_ns - block.from_ns):
        deciles_ns += _compute_time_weighted_deciles(later_ns)
    if max(deciles_ns) <= _MAX_SPREAD_WITHOUT_QUEUE * min(deciles_ns):
        return int(_MAX_SPREAD_WITHOUT_QUEUE * np.mean(deciles_ns))
    fastest_ns = int(later_ns.min(initial=first_ns.min()))
    is_between_waves = (first_ns > _GAP_BETWEEN_WAVES[0] * fastest_ns) & (first_ns < _GAP_BETWEEN_WAVES[1] * fastest_ns)
    return 1 if is_between_waves.any() else fastest_ns


def _compute_time_weighted_deciles(latency_ns: Times) -> list[int]:
    """Return the p10 and p90 of latencies, each weighted by itself, so that cache hits among slow requests drop out."""
    ordered = np.sort(latency_ns)
    return [int(ordered[np.searchsorted(ordered.cumsum(), share * ordered.sum())]) for share in (0.1, 0.9)]


def _count_users(block: LoadBlock) -> int:
    return math.ceil(block.vus or 0)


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
