"""Policies: which of several nodes serves the next operation, by name. Imports no server."""

from __future__ import annotations

import itertools
import random
import threading
from collections.abc import Callable, Sequence
from typing import Protocol, assert_never

from labkit._internal.names import Policy

Pick = Callable[[], int]
"""Gives the index of the node that serves the next operation."""


class Pickable(Protocol):
    """A node, or the pool of connections to one, as far as a policy looks at it."""

    @property
    def in_flight(self) -> int:
        """Operations that it was given and has not answered yet; those that wait for a connection are among them."""
        ...

    @property
    def latency_ns(self) -> float:
        """How long its answers took lately, see `lately`; 0 before the first."""
        ...


def policy(name: Policy, nodes: Sequence[Pickable], rng: random.Random | None = None) -> Pick:
    """How that policy picks from one or more nodes; `rng` is for those that choose by chance.

    A pick knows nothing of nodes that are away: whoever sees one go or come back asks for a pick from those that are
    there. Else least-in-flight would prefer a node that fails quickly to all others.
    """
    match name:
        case "round-robin":
            return round_robin(nodes)
        case "round-robin-locked":
            return _round_robin_locked(nodes)
        case "random":
            return _at_random(nodes, rng or random.Random())
        case "least-in-flight":
            return _least_in_flight(nodes)
        case "two-random-choices":
            return _two_random_choices(nodes, rng or random.Random())
        case "latency-weighted":
            return _latency_weighted(nodes, rng or random.Random())
        case _:
            assert_never(name)


def round_robin(nodes: Sequence[object]) -> Pick:
    """Each node in turn. Without a lock: the step is one call into C, which no other Python thread interrupts."""
    return itertools.cycle(range(len(nodes))).__next__


def _round_robin_locked(nodes: Sequence[object]) -> Pick:
    """Each node in turn, by a counter that a mutex guards, as the original system did."""
    lock, count, following = threading.Lock(), len(nodes), 0

    def pick() -> int:
        nonlocal following
        with lock:
            picked = following
            following = (picked + 1) % count
        return picked

    return pick


def _at_random(nodes: Sequence[object], rng: random.Random) -> Pick:
    """Each node with the same chance."""
    uniform, count = rng.random, len(nodes)
    return lambda: int(uniform() * count)


def _least_in_flight(nodes: Sequence[Pickable]) -> Pick:
    """The node with the fewest operations in flight; of several such, the next in turn after the last pick."""
    count, picked = len(nodes), len(nodes) - 1

    def pick() -> int:
        nonlocal picked
        after = picked + 1
        picked = min(range(after, after + count), key=lambda i: nodes[i % count].in_flight) % count
        return picked

    return pick


def _two_random_choices(nodes: Sequence[Pickable], rng: random.Random) -> Pick:
    """Of two nodes chosen at random, the one with fewer operations in flight.

    It looks at two nodes, however many there are, and yet the busiest has hardly more to do than the others:
    M. Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing", 2001.
    """
    uniform, count = rng.random, len(nodes)
    if count == 1:
        return int

    def pick() -> int:
        one, other = int(uniform() * count), int(uniform() * (count - 1))
        other += other >= one
        return one if nodes[one].in_flight <= nodes[other].in_flight else other

    return pick


def _latency_weighted(nodes: Sequence[Pickable], rng: random.Random) -> Pick:
    """Each node with a chance in inverse proportion to how long its answers took lately; a new one passes for the
    fastest."""
    every, choices = range(len(nodes)), rng.choices

    def pick() -> int:
        latencies = [node.latency_ns for node in nodes]
        fastest = min(filter(None, latencies), default=1.0)
        return choices(every, [fastest / (latency or fastest) for latency in latencies])[0]

    return pick


_REMEMBERED = 32


def lately(before_ns: float, latency_ns: float) -> float:
    """The moving mean of latencies after one more sample, weighted over about the last 32."""
    return before_ns + (latency_ns - before_ns) / _REMEMBERED if before_ns else latency_ns
