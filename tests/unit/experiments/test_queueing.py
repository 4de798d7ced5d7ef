"""The queueing models agree with known closed forms, mean value analysis and a simulation."""

import heapq
import itertools
from collections import deque

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from labkit.experiments.service import queueing
from labkit.experiments.service.queueing import (
    bound_added_service_time_s,
    multi_server_rates,
    solve_closed_model,
    solve_open_model,
)

times = st.floats(1e-5, 1.0)


def erlang_b(load: float, count: int) -> float:
    """Compute the Erlang B blocking probability by recursion."""
    lost = 1.0
    for n in range(1, count + 1):
        lost = load * lost / (n + load * lost)
    return lost


def mva(users: int, think_s: float, *demands: float) -> float:
    """Compute the throughput of single-server stations by exact mean value analysis."""
    there, per_s = [0.0] * len(demands), 0.0
    for n in range(1, users + 1):
        spent = [demand * (1 + waiting) for demand, waiting in zip(demands, there, strict=True)]
        per_s = n / (think_s + sum(spent))
        there = [per_s * each for each in spent]
    return per_s


@settings(max_examples=30)
@given(count=st.integers(1, 64), used=st.floats(0.01, 0.99), service_s=times)
def test_open_model_wait_matches_the_erlang_c_formula(count: int, used: float, service_s: float) -> None:
    load = used * count
    lost = erlang_b(load, count)
    must_wait = lost / (1 - used * (1 - lost))
    found = solve_open_model(load / service_s, multi_server_rates(service_s, count, count))
    assert found is not None
    assert found.wait_s == pytest.approx(must_wait * service_s / (count * (1 - used)), rel=1e-6)
    assert found.latency_s == pytest.approx(found.wait_s + service_s, rel=1e-6)


def test_open_model_has_no_steady_state_above_pool_capacity() -> None:
    assert solve_open_model(2001, multi_server_rates(1e-3, 2, 2)) is None


@settings(max_examples=30)
@given(connections=st.integers(1, 64), busy_s=times, elsewhere_s=times)
def test_server_plus_delay_station_matches_the_machine_repairman_model(
    connections: int, busy_s: float, elsewhere_s: float
) -> None:
    rates = queueing._predict_pool_throughput(np.arange(1, connections + 1), busy_s, elsewhere_s, crowding=0)
    idle = erlang_b(elsewhere_s / busy_s, connections)  # every connection is at the delay station
    assert rates[-1] == pytest.approx((1 - idle) / busy_s, rel=1e-6)


@settings(max_examples=30)
@given(users=st.integers(1, 60), think_s=st.just(0.0) | times, one_s=times, other_s=times)
def test_two_combined_stations_match_mean_value_analysis(
    users: int, think_s: float, one_s: float, other_s: float
) -> None:
    one, other = multi_server_rates(one_s, 1, users), multi_server_rates(other_s, 1, users)
    rates = queueing._solve_two_station_throughput(one, other, np.arange(1, users + 1))
    found = solve_closed_model(users, think_s, rates)
    assert found.per_s == pytest.approx(mva(users, think_s, one_s, other_s), rel=1e-6)
    assert found.latency_s + think_s == pytest.approx(users / found.per_s, rel=1e-6)  # Little's law


@settings(max_examples=30)
@given(connections=st.integers(1, 64), service_s=st.floats(1e-6, 10), think_s=st.floats(0, 100))
def test_closed_model_with_1000_users_stays_within_asymptotic_bounds(
    connections: int, service_s: float, think_s: float
) -> None:
    found = solve_closed_model(1000, think_s, multi_server_rates(service_s, connections, connections))
    most = min(connections / service_s, 1000 / (think_s + service_s))
    assert 0.5 * most < found.per_s <= most * (1 + 1e-9)
    assert -1e-9 <= found.wait_s <= found.latency_s


@settings(max_examples=30)
@given(users=st.integers(1, 40), think_s=st.just(0.0) | times, one_s=times, other_s=times, added_s=times)
def test_min_added_service_time_is_a_lower_bound(
    users: int, think_s: float, one_s: float, other_s: float, added_s: float
) -> None:
    before, after = mva(users, think_s, one_s, other_s), mva(users, think_s, one_s + added_s, other_s)
    assert bound_added_service_time_s(before, after) <= added_s * (1 + 1e-9)


def simulated(
    users: int,
    think_s: float,
    connections: int,
    busy_s: float,
    elsewhere_s: float,
    http_s: float = 0.0,
    answers: int = 12_000,
) -> tuple[float, float]:
    """Simulate a FIFO pool with exponential times; return the throughput and the mean wait for a connection.

    The bottleneck also spends `http_s` reading each request before the request queues for a connection.
    """
    drawn = iter(np.random.default_rng(4).exponential(size=2 * users + 5 * answers).tolist())
    number = itertools.count()
    events = [(think_s * next(drawn), next(number), "ask") for _ in range(users)]
    heapq.heapify(events)
    busy, waiting = deque[tuple[float, str]](), deque[float]()
    free, waited, done, now = connections, 0.0, 0, 0.0

    def later(delay_s: float, what: str) -> None:
        heapq.heappush(events, (now + delay_s * next(drawn), next(number), what))

    def queue(service_s: float, what: str) -> None:
        busy.append((service_s, what))
        if len(busy) == 1:
            later(service_s, what)

    while done < answers:
        now, _, what = heapq.heappop(events)
        if what in ("read", "asked"):
            busy.popleft()
            if busy:
                later(*busy[0])
        if what == "ask" and http_s:
            queue(http_s, "read")
        elif what in ("ask", "read"):
            waiting.append(now)
        elif what == "asked":
            later(elsewhere_s, "answered")
        else:
            done += 1
            free += 1
            later(think_s, "ask")
        while free and waiting:
            free -= 1
            waited += now - waiting.popleft()
            queue(busy_s, "asked")
    return done / now, waited / done


@pytest.mark.parametrize(
    ("users", "think_s", "connections"), [(40, 0.0, 1), (40, 0.0, 3), (40, 0.0, 12), (40, 0.01, 2), (40, 0.01, 8)]
)
def test_closed_model_matches_a_discrete_event_simulation(users: int, think_s: float, connections: int) -> None:
    busy_s, elsewhere_s = 200e-6, 500e-6
    pool = queueing._predict_pool_throughput(np.arange(1, connections + 1), busy_s, elsewhere_s, crowding=0)
    found = solve_closed_model(users, think_s, pool)
    per_s, wait_s = simulated(users, think_s, connections, busy_s, elsewhere_s)
    assert found.per_s == pytest.approx(per_s, rel=0.03)
    assert found.wait_s == pytest.approx(wait_s, rel=0.05, abs=0.03 * found.latency_s)


@pytest.mark.slow
@pytest.mark.parametrize("elsewhere_s", [100e-6, 1e-3])
def test_pool_model_fits_a_service_that_also_works_outside_connections(elsewhere_s: float) -> None:
    """An event loop handles HTTP while other requests hold the connections, which the model does not include."""
    connections = (1, 2, 4, 8, 16)
    rates = [simulated(100, 0.0, count, 80e-6, elsewhere_s, http_s=120e-6, answers=4_000)[0] for count in connections]
    found = queueing.fit_pool_model(connections, rates)
    assert found.is_good_fit
    assert found.busy_s == pytest.approx(200e-6, rel=0.05)


CONNECTIONS = np.repeat([1, 2, 4, 8, 16, 32, 64], 3)


def test_pool_model_intervals_cover_the_true_parameters() -> None:
    truth = queueing.PoolModel(
        150e-6, 600e-6, 0.002, intervals={}, relative_errors={}, noise_margin=0.0
    ).throughput_by_connections(64)
    noise = np.random.default_rng(2).normal(1, 0.02, len(CONNECTIONS))
    found = queueing.fit_pool_model(CONNECTIONS.tolist(), (truth[CONNECTIONS - 1] * noise).tolist())
    assert found.is_good_fit
    for name, value in {"busy_s": 150e-6, "elsewhere_s": 600e-6, "crowding": 0.002}.items():
        low, high = found.intervals[name]
        assert low <= value <= high, name


def test_pool_model_rejects_too_few_pool_sizes() -> None:
    with pytest.raises(ValueError, match=f"at least {queueing.MIN_POOL_SIZES} different"):
        queueing.fit_pool_model([1, 2, 3, 3], [1, 2, 3, 3])
