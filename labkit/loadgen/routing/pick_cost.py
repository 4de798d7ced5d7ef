"""Nanoseconds that a policy takes to pick a node: no server, no request, nothing but the pick."""

from __future__ import annotations

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from time import monotonic_ns, thread_time_ns
from typing import get_args

from labkit._internal.names import Policy
from labkit.loadgen.routing.policies import Pick, policy
from labkit.results.schema.events import PickCost

THREADS = 4
_ALONE = 41  # batches
_PICKS = 500  # between two looks at the clock
_CONTENDED = 9
_CONTENDED_NS = 15_000_000  # each lasts: Python changes threads every 5 ms


@dataclass(frozen=True)
class _Idle:
    in_flight: int = 0
    latency_ns: float = 1e6


def pick_costs(nodes: int = 2) -> list[PickCost]:
    """What a pick of each policy costs, by one thread and by several that pick at once. Takes about 0.6 s.

    This measures the CPU time of the threads that pick, so that other programs add little to it. The policies take
    turns, batch by batch, and so share what is left. The least time that the empty loop took is subtracted; the call of
    the pick is part of its cost, and so is what threads spend on waiting for each other.
    """
    picks = {name: policy(name, [_Idle()] * nodes) for name in get_args(Policy)}
    loop_ns = min(_timed(None) for _ in range(_ALONE)) / _PICKS
    batches: dict[tuple[Policy, int], list[float]] = {(name, count): [] for count in (1, THREADS) for name in picks}
    for _ in range(_ALONE):
        for name, pick in picks.items():
            batches[name, 1].append(_timed(pick) / _PICKS)
    with ThreadPoolExecutor(THREADS) as threads:
        for _ in range(_CONTENDED):
            for name, pick in picks.items():
                batches[name, THREADS].append(_at_once(pick, threads))
    return [
        PickCost(
            policy=name, nodes=nodes, threads=count, pick_ns=[round(max(each - loop_ns, 0.0), 2) for each in found]
        )
        for (name, count), found in batches.items()
    ]


def _timed(pick: Pick | None) -> int:
    """What a batch of picks costs; the loop alone, if there is none. In ns."""
    turns = itertools.repeat(None, _PICKS)
    began = thread_time_ns()
    if pick is None:
        for _ in turns:
            pass
    else:
        for _ in turns:
            pick()
    return thread_time_ns() - began


def _at_once(pick: Pick, threads: ThreadPoolExecutor) -> float:
    """What one pick costs, in ns, while all threads pick as fast as they can."""
    start = threading.Barrier(THREADS)

    def pick_on(thread: int) -> tuple[int, int]:
        del thread
        start.wait()
        batches, began, until = 0, thread_time_ns(), monotonic_ns() + _CONTENDED_NS
        while monotonic_ns() < until:
            for _ in itertools.repeat(None, _PICKS):
                pick()
            batches += 1
        return batches * _PICKS, thread_time_ns() - began

    picked, spent_ns = zip(*threads.map(pick_on, range(THREADS)), strict=True)
    return float(sum(spent_ns) / sum(picked))
