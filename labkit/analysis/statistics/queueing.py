"""What a pool of connections gives: throughput and waits of users, a service and its connections, by queueing theory.

A station is described by its rates: how many requests per second it completes with one, two … requests in it. The last
rate holds for any more. Two stations between which a number of requests go round behave, to everything else, like a
single one with the throughput of the two as its rates: K. M. Chandy, U. Herzog, L. Woo, "Parametric analysis of queuing
networks", IBM Journal of Research and Development 19 (1975). So every network here is made of pairs, and a pair is
solved by convolution: J. P. Buzen, "Computational algorithms for closed queueing networks with exponential servers",
Communications of the ACM 16 (1973). It gives what exact mean value analysis gives (M. Reiser, S. S. Lavenberg, Journal
of the ACM 27, 1980), whose form for stations like these is known to lose all its digits. Here all terms are positive
and held as logarithms, so nothing cancels and nothing overflows, with a thousand users or with one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import scipy  # its parts are loaded when they are first used

from labkit.analysis.statistics.curves import Fitted, fitted
from labkit.analysis.statistics.intervals import Vector

FEWEST = 4  # numbers of connections that the three parameters of a pool can be fitted to


@dataclass(frozen=True)
class Flow:
    """The steady state of a load."""

    per_s: float
    latency_s: float  # mean, from when a request is asked for
    wait_s: float  # of it, the mean wait for a connection


def servers(service_s: float, count: int, most: int) -> Vector:
    """The rates of `count` servers that take `service_s` each, with 1 … `most` requests there."""
    return np.minimum(np.arange(1, most + 1), count) / service_s


def pair(one: Vector, other: Vector) -> Vector:
    """The rates of two stations that each request visits in turn, as a single station. Both have as many rates."""
    return _together(one, other, np.arange(1, len(one) + 1))


def _together(one: Vector, other: Vector, requests: npt.NDArray[np.int64]) -> Vector:
    """Throughput with each of these numbers of requests that go round between two stations."""
    in_one, in_other = (np.concatenate([[0.0], -np.cumsum(np.log(rates))]) for rates in (one, other))
    there, total = np.arange(len(one) + 1), np.stack([requests - 1, requests])[..., None]
    terms = np.where(there <= total, in_one + in_other[np.maximum(total - there, 0)], -np.inf)
    largest = terms.max(axis=-1)
    fewer, all_of_them = largest + np.log(np.exp(terms - largest[..., None]).sum(axis=-1))
    return np.asarray(np.exp(fewer - all_of_them))


def closed(users: int, think_s: float, rates: Vector) -> Flow:
    """A number of users, who each think after an answer and then ask again, at a pool with a rate for each connection.

    Exact if what happens in the pool is exponential (`pair` is); near it else, see tests/unit/test_queueing.py.
    """
    there = np.arange(users + 1)
    rate = np.concatenate([[0.0], rates[np.minimum(there[1:], len(rates)) - 1]])
    if think_s:
        # Of n in the pool, users − n think: the pool fills at (users − n) / think_s, and empties at its rate.
        filling = np.log(users - there[:-1]) - np.log(think_s)
        chances = scipy.special.softmax(np.concatenate([[0.0], np.cumsum(filling - np.log(rate[1:]))]))
    else:
        chances = (there == users).astype(np.float64)
    per_s = float(chances @ rate)
    waiting = float(chances @ np.maximum(there - len(rates), 0))
    return Flow(per_s, float(chances @ there) / per_s, waiting / per_s)


def opened(arrivals_per_s: float, rates: Vector) -> Flow | None:
    """Requests that arrive at random, whatever becomes of those before, at a pool with a rate for each connection.

    With the rates of `servers` it is M/M/c: A. K. Erlang, "Solution of some problems in the theory of probabilities of
    significance in automatic telephone exchanges" (1917). None if the pool cannot keep up, so that waits only grow.
    """
    load = arrivals_per_s / float(rates[-1])
    if load >= 1:
        return None
    steps = np.concatenate([[0.0], np.cumsum(np.log(arrivals_per_s / rates))])
    # With all connections in use, each further request is `load` times as likely as the one before.
    steps[-1] -= np.log1p(-load)
    chances = scipy.special.softmax(steps)
    waiting = float(chances[-1]) * load / (1 - load)
    there = float(chances @ np.arange(len(steps))) + waiting
    return Flow(arrivals_per_s, there / arrivals_per_s, waiting / arrivals_per_s)


def least_added_s(before_per_s: float, after_per_s: float) -> float:
    """What must be added to each request's work, at least, to slow a closed system down so far; users do not matter.

    1/X grows by at most what is added to a request's work at a station, and by as much only if that is busy all the
    time and one server. For U the station's utilisation and Q(N) the requests there with N users, ∂(1/X)/∂D = (Q(N) −
    Q(N−1)) / U, and by the arrival theorem Q(N) = U (1 + Q(N−1)), so it is 1 − Q(N−1) (1 − U) / U. With c servers, or
    idle time, more must be added. The theorem: S. S. Lavenberg, M. Reiser, Journal of Applied Probability 17 (1980).
    """
    return 1 / after_per_s - 1 / before_per_s


@dataclass(frozen=True)
class PoolModel(Fitted):
    """Why throughput depends on the number of connections as it does, fitted to a sweep of them.

    A connection in use is either where requests queue for one busy resource, the service's event loop or the last free
    core, or somewhere else: on its way, or in a server that has time.
    """

    busy_s: float
    """A request's time at the busy resource."""
    elsewhere_s: float
    """The rest of the time for which it holds its connection, if it is the only one in use."""
    crowding: float
    """The share by which `busy_s` grows with each further connection that queues there."""

    def rates(self, connections: int) -> Vector:
        """Requests per second with 1 … `connections` in use."""
        return _pool(np.arange(1, connections + 1), self.busy_s, self.elsewhere_s, self.crowding)


def fit(connections: Sequence[int], per_s: Sequence[float]) -> PoolModel:
    """The parameters of a pool whose connections were all in use, see `curves.fitted`.

    Raises ValueError for fewer than `FEWEST` numbers of connections.
    """
    levels = np.unique(connections)

    def law(at: Vector, *parameters: float) -> Vector:
        return _pool(levels, *parameters)[np.searchsorted(levels, at)]

    quickest_s = 1 / max(per_s)
    start = {"busy_s": (quickest_s, quickest_s), "elsewhere_s": (quickest_s, quickest_s), "crowding": (1e-3, 1e-2)}
    (busy_s, elsewhere_s, crowding), how = fitted(law, start, connections, per_s)
    return PoolModel(busy_s, elsewhere_s, crowding, **vars(how))


def _pool(in_use: npt.NDArray[np.int64], busy_s: float, elsewhere_s: float, crowding: float) -> Vector:
    """Requests per second with each of these numbers of connections in use."""
    most = int(in_use.max())
    crowded = servers(busy_s, 1, most) / (1 + crowding * np.arange(most))
    return _together(crowded, servers(max(elsewhere_s, 1e-12), most, most), in_use)
