"""Client-side load balancing policies, which pick the node for the next operation. Imports no database driver."""

import itertools
import random
import threading
from collections.abc import Callable, Sequence
from typing import Protocol, assert_never

from labkit._internal.names import Policy

NodePicker = Callable[[], int]
"""A function that returns the index of the node for the next operation."""


class NodeLoad(Protocol):
    """The load metrics that a routing policy reads from a node or its connection pool."""

    @property
    def in_flight(self) -> int:
        """The number of unfinished operations, including those that wait for a connection."""
        ...

    @property
    def latency_ns(self) -> float:
        """The moving average of the node's latency (see `update_ewma`), or 0 before its first response."""
        ...


def make_node_picker(name: Policy, nodes: Sequence[NodeLoad], rng: random.Random | None = None) -> NodePicker:
    """Return a picker that applies the named policy to one or more nodes. Randomised policies use `rng`.

    A picker does not know which nodes are down. When a node goes down or comes back, the caller must build a new picker
    from the available nodes. Otherwise least-in-flight would prefer a node that fails fast.
    """
    match name:
        case "round-robin":
            return make_round_robin_picker(nodes)
        case "round-robin-locked":
            return _make_locked_round_robin_picker(nodes)
        case "random":
            return _make_random_picker(nodes, rng or random.Random())
        case "least-in-flight":
            return _make_least_in_flight_picker(nodes)
        case "two-random-choices":
            return _make_two_random_choices_picker(nodes, rng or random.Random())
        case "latency-weighted":
            return _make_latency_weighted_picker(nodes, rng or random.Random())
        case _:
            assert_never(name)


def make_round_robin_picker(nodes: Sequence[object]) -> NodePicker:
    """Return a lock-free round-robin picker. A pick is a single C call, so it is atomic under the GIL."""
    return itertools.cycle(range(len(nodes))).__next__


def _make_locked_round_robin_picker(nodes: Sequence[object]) -> NodePicker:
    """Return a round-robin picker that uses a mutex. It exists only to compare its cost with the lock-free one."""
    lock, count, next_index = threading.Lock(), len(nodes), 0

    def pick_node() -> int:
        nonlocal next_index
        with lock:
            picked = next_index
            next_index = (picked + 1) % count
        return picked

    return pick_node


def _make_random_picker(nodes: Sequence[object], rng: random.Random) -> NodePicker:
    uniform, count = rng.random, len(nodes)
    return lambda: int(uniform() * count)


def _make_least_in_flight_picker(nodes: Sequence[NodeLoad]) -> NodePicker:
    """Return a picker that chooses the node with the fewest operations in flight. Ties are broken round-robin."""
    if len(nodes) < 2:
        return make_round_robin_picker(nodes)
    numbered, picked = list(enumerate(nodes)), len(nodes) - 1
    order_after = [numbered[index + 1 :] + numbered[: index + 1] for index in range(len(nodes))]

    def pick_node() -> int:
        # This loop is several times faster than min() with a key function.
        nonlocal picked
        fewest = None
        for index, node in order_after[picked]:
            in_flight = node.in_flight
            if fewest is None or in_flight < fewest:
                picked, fewest = index, in_flight
        return picked

    return pick_node


def _make_two_random_choices_picker(nodes: Sequence[NodeLoad], rng: random.Random) -> NodePicker:
    """Return a picker that samples two nodes and chooses the one with fewer operations in flight.

    Comparing only two nodes is enough to keep the busiest node close to the average: M. Mitzenmacher, "The Power of Two
    Choices in Randomized Load Balancing", 2001.
    """
    uniform, count = rng.random, len(nodes)
    if count == 1:
        return int

    def pick_node() -> int:
        one, other = int(uniform() * count), int(uniform() * (count - 1))
        other += other >= one
        return one if nodes[one].in_flight <= nodes[other].in_flight else other

    return pick_node


def _make_latency_weighted_picker(nodes: Sequence[NodeLoad], rng: random.Random) -> NodePicker:
    """Return a random picker that weights each node by the inverse of its recent latency.

    A node without a latency sample gets the weight of the fastest node.
    """
    indexes, choices = range(len(nodes)), rng.choices

    def pick_node() -> int:
        latencies = [node.latency_ns for node in nodes]
        fastest = min(filter(None, latencies), default=1.0)
        return choices(indexes, [fastest / (latency or fastest) for latency in latencies])[0]

    return pick_node


_EWMA_WINDOW = 32


def update_ewma(average_ns: float, latency_ns: float) -> float:
    """Return the exponentially weighted moving average after one more latency sample (window: about 32 samples)."""
    return average_ns + (latency_ns - average_ns) / _EWMA_WINDOW if average_ns else latency_ns
