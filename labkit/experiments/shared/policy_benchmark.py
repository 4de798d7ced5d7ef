"""A microbenchmark of the routing policies: the nanoseconds needed to pick a node, without servers or requests."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from time import monotonic_ns, thread_time_ns
from typing import get_args

from labkit._internal.names import Policy
from labkit.loadgen.routing.policies import NodePicker, make_node_picker
from labkit.results.schema.events import NodeSelectionTiming

THREADS = 4
_SINGLE_THREAD_BATCHES = 41
_PICKS_PER_BATCH = 500  # the clock is read once per batch
_CONTENDED_BATCHES = 9
# A multi-threaded batch lasts this long, which covers several of Python's 5 ms thread switches.
_CONTENDED_NS = 15_000_000


@dataclass(frozen=True)
class _IdleNode:
    in_flight: int = 0
    latency_ns: float = 1e6


def measure_node_selection_costs(nodes: int = 2) -> list[NodeSelectionTiming]:
    """Measure the cost of one pick for each policy, single-threaded and under contention. Takes about 0.6 s.

    Thread CPU time is measured, so other programs have little effect. The policies are interleaved in short batches, so
    the remaining noise affects them equally. The time of an empty loop is subtracted. The cost includes the function
    call and the CPU time that threads spend waiting for each other.
    """
    picks = {name: make_node_picker(name, [_IdleNode()] * nodes) for name in get_args(Policy)}
    loop_ns = min(_time_pick_batch(None) for _ in range(_SINGLE_THREAD_BATCHES)) / _PICKS_PER_BATCH
    batches: dict[tuple[Policy, int], list[float]] = {(name, count): [] for count in (1, THREADS) for name in picks}
    for _ in range(_SINGLE_THREAD_BATCHES):
        for name, pick in picks.items():
            batches[name, 1].append(_time_pick_batch(pick) / _PICKS_PER_BATCH)
    with ThreadPoolExecutor(THREADS) as threads:
        for _ in range(_CONTENDED_BATCHES):
            for name, pick in picks.items():
                batches[name, THREADS].append(_time_contended_picks(pick, threads))
    return [
        NodeSelectionTiming(
            policy=name,
            nodes=nodes,
            threads=count,
            pick_ns=[round(max(sample - loop_ns, 0.0), 2) for sample in samples],
        )
        for (name, count), samples in batches.items()
    ]


def _time_pick_batch(pick: NodePicker | None) -> int:
    """Return the CPU time of one batch of picks in ns, or that of the empty loop if `pick` is None."""
    iterations = itertools.repeat(None, _PICKS_PER_BATCH)
    began = thread_time_ns()
    if pick is None:
        for _ in iterations:
            pass
    else:
        for _ in iterations:
            pick()
    return thread_time_ns() - began


def _time_contended_picks(pick: NodePicker, threads: ThreadPoolExecutor) -> float:
    """Return the CPU time per pick in ns while all threads pick as fast as they can."""
    start = threading.Barrier(THREADS)

    def pick_until_deadline(_thread: int) -> tuple[int, int]:
        start.wait()
        batches, began, until = 0, thread_time_ns(), monotonic_ns() + _CONTENDED_NS
        while monotonic_ns() < until:
            for _ in itertools.repeat(None, _PICKS_PER_BATCH):
                pick()
            batches += 1
        return batches * _PICKS_PER_BATCH, thread_time_ns() - began

    picked, spent_ns = zip(*threads.map(pick_until_deadline, range(THREADS)), strict=True)
    return float(sum(spent_ns) / sum(picked))
