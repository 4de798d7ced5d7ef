"""Queueing models that predict the throughput and wait times of a connection pool.

A station is a resource with a queue, such as a CPU or a pool. It is described by its rates: the requests per second
that it completes with 1, 2, … requests present. The last rate also applies to any larger number. Two stations with
requests circulating between them are equivalent to one station whose rates are the pair's throughput: K. M. Chandy, U.
Herzog, L. Woo, "Parametric analysis of queuing networks", IBM Journal of Research and Development 19 (1975). So every
network here is built from pairs, and each pair is solved by convolution: J. P. Buzen, "Computational algorithms for
closed queueing networks with exponential servers", Communications of the ACM 16 (1973).

The results equal those of exact mean value analysis (M. Reiser, S. S. Lavenberg, Journal of the ACM 27, 1980), which is
numerically unstable for load-dependent stations. Here all terms are positive and stored as logarithms, so there is no
cancellation or overflow, even with a thousand users.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import scipy  # submodules load lazily

from labkit.analysis.statistics.intervals import Vector
from labkit.experiments.shared.curve_fitting import FitQuality, fit_curve

MIN_POOL_SIZES = 4  # distinct connection counts needed to fit the three parameters of PoolModel


@dataclass(frozen=True)
class SteadyState:
    """The steady-state throughput and mean times of a load."""

    per_s: float
    latency_s: float  # mean latency, from the request's intended send time
    wait_s: float  # the part of latency_s spent waiting for a connection


def multi_server_rates(service_s: float, count: int, max_requests: int) -> Vector:
    """Return the requests/s of `count` parallel servers with 1, 2, … `max_requests` requests present."""
    return np.minimum(np.arange(1, max_requests + 1), count) / service_s


def _solve_two_station_throughput(one: Vector, other: Vector, requests: npt.NDArray[np.int64]) -> Vector:
    """Return the throughput for each given number of requests that circulate between two stations."""
    in_one, in_other = (np.concatenate([[0.0], -np.cumsum(np.log(rates))]) for rates in (one, other))
    present, total = np.arange(len(one) + 1), np.stack([requests - 1, requests])[..., None]
    terms = np.where(present <= total, in_one + in_other[np.maximum(total - present, 0)], -np.inf)
    largest = terms.max(axis=-1)
    log_g_previous, log_g = largest + np.log(np.exp(terms - largest[..., None]).sum(axis=-1))
    return np.asarray(np.exp(log_g_previous - log_g))


def solve_closed_model(users: int, think_s: float, rates: Vector) -> SteadyState:
    """Solve a closed model, in which `users` alternate between thinking and a request to the pool.

    `rates` is the pool's requests/s with 1, 2, … of its connections in use, up to all of them. The result is exact for
    exponential service times, and a close approximation otherwise; see tests/unit/experiments/test_queueing.py.
    """
    in_pool = np.arange(users + 1)
    rate = np.concatenate([[0.0], rates[np.minimum(in_pool[1:], len(rates)) - 1]])
    if think_s:
        # With n requests in the pool, the other users are in their think time and send (users − n) / think_s requests
        # per second.
        log_arrival_rates = np.log(users - in_pool[:-1]) - np.log(think_s)
        probabilities = scipy.special.softmax(np.concatenate([[0.0], np.cumsum(log_arrival_rates - np.log(rate[1:]))]))
    else:
        probabilities = (in_pool == users).astype(np.float64)
    per_s = float(probabilities @ rate)
    waiting = float(probabilities @ np.maximum(in_pool - len(rates), 0))
    return SteadyState(per_s, float(probabilities @ in_pool) / per_s, waiting / per_s)


def solve_open_model(arrivals_per_s: float, rates: Vector) -> SteadyState | None:
    """Solve an open model with Poisson arrivals at the pool; return None if the pool is overloaded.

    `rates` is the pool's requests/s with 1, 2, … of its connections in use, up to all of them. With rates from
    `multi_server_rates`, this is the M/M/c queue: A. K. Erlang, "Solution of some problems in the theory of
    probabilities of significance in automatic telephone exchanges" (1917).
    """
    load = arrivals_per_s / float(rates[-1])
    if load >= 1:
        return None
    steps = np.concatenate([[0.0], np.cumsum(np.log(arrivals_per_s / rates))])
    # The last entry stands for all states in which every connection is busy. Each further queued request multiplies the
    # probability by `load`, so these states form a geometric series, whose sum has the factor 1 / (1 − `load`).
    steps[-1] -= np.log1p(-load)
    probabilities = scipy.special.softmax(steps)
    waiting = float(probabilities[-1]) * load / (1 - load)
    in_pool = float(probabilities @ np.arange(len(steps))) + waiting
    return SteadyState(arrivals_per_s, in_pool / arrivals_per_s, waiting / arrivals_per_s)


def bound_added_service_time_s(before_per_s: float, after_per_s: float) -> float:
    """Return a lower bound on the extra service time per request that explains a drop in closed-loop throughput.

    If each request needs D more seconds at one station, 1 / throughput grows by at most D, for any number of users. It
    grows by exactly D only at a single server that is always busy. With several servers or idle time, the same drop
    therefore takes more added time.

    Proof: let X be the throughput, U the station's utilisation, and Q(N) its mean number of requests with N users. Then
    ∂(1/X)/∂D = (Q(N) − Q(N−1)) / U. The arrival theorem (S. S. Lavenberg, M. Reiser, Journal of Applied Probability 17,
    1980) gives Q(N) = U (1 + Q(N−1)). So the derivative is 1 − Q(N−1) (1 − U) / U, which is at most 1.
    """
    return 1 / after_per_s - 1 / before_per_s


@dataclass(frozen=True)
class PoolModel(FitQuality):
    """A model of throughput as a function of the number of connections, fitted to a sweep of pool sizes.

    A request that holds a connection spends its time in two places. One is the bottleneck, where requests queue, such
    as the HTTP service's event loop or a CPU core. The other is a delay without queueing, such as the network or a
    server with spare capacity.
    """

    busy_s: float
    """A request's service time at the bottleneck, such as the HTTP service's event loop or a CPU core."""
    elsewhere_s: float
    """The time for which a request holds its connection outside the bottleneck, for example on the network."""
    crowding: float
    """The cost of contention: `busy_s` grows by this fraction for each additional request at the bottleneck."""

    def throughput_by_connections(self, connections: int) -> Vector:
        """Return the requests per second with 1 … `connections` connections in use."""
        return _predict_pool_throughput(np.arange(1, connections + 1), self.busy_s, self.elsewhere_s, self.crowding)


def fit_pool_model(connections: Sequence[int], per_s: Sequence[float]) -> PoolModel:
    """Fit a PoolModel to throughput that was measured with all connections in use; see `curve_fitting.fit_curve`.

    Raises ValueError for fewer than `MIN_POOL_SIZES` distinct connection counts.
    """
    levels = np.unique(connections)

    def predict_throughput(at: Vector, *parameters: float) -> Vector:
        return _predict_pool_throughput(levels, *parameters)[np.searchsorted(levels, at)]

    quickest_s = 1 / max(per_s)
    start = {"busy_s": (quickest_s, quickest_s), "elsewhere_s": (quickest_s, quickest_s), "crowding": (1e-3, 1e-2)}
    (busy_s, elsewhere_s, crowding), quality = fit_curve(predict_throughput, start, connections, per_s)
    return PoolModel(busy_s, elsewhere_s, crowding, **vars(quality))


def _predict_pool_throughput(
    in_use: npt.NDArray[np.int64], busy_s: float, elsewhere_s: float, crowding: float
) -> Vector:
    """Return the model's requests per second for each given number of connections in use."""
    max_in_use = int(in_use.max())
    crowded = multi_server_rates(busy_s, 1, max_in_use) / (1 + crowding * np.arange(max_in_use))
    return _solve_two_station_throughput(
        crowded, multi_server_rates(max(elsewhere_s, 1e-12), max_in_use, max_in_use), in_use
    )
