"""Each routing policy picks existing nodes in its documented proportions, also from concurrent threads."""

import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from types import SimpleNamespace
from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from labkit._internal.names import Policy
from labkit.loadgen.generator.target_selection import build_node_picker_factory
from labkit.loadgen.routing.policies import make_node_picker, update_ewma
from labkit.loadgen.workloads.script.workload import ScriptWorkload


@dataclass
class Pool:
    in_flight: int = 0
    latency_ns: float = 0.0
    name: str = ""
    is_returning_errors: bool = False


@given(name=st.sampled_from(get_args(Policy)), busy=st.lists(st.integers(0, 5), min_size=1, max_size=9))
def test_every_policy_picks_a_node_that_exists(name: Policy, busy: list[int]) -> None:
    pick = make_node_picker(name, [Pool(operations) for operations in busy])
    assert {pick() for _ in range(30)} <= set(range(len(busy)))


@given(
    name=st.sampled_from(["round-robin", "round-robin-locked", "least-in-flight"]),
    nodes=st.integers(1, 9),
    rounds=st.integers(1, 5),
)
def test_equally_busy_nodes_are_picked_round_robin(name: Policy, nodes: int, rounds: int) -> None:
    pick = make_node_picker(name, [Pool(3) for _ in range(nodes)])
    assert [pick() for _ in range(nodes * rounds)] == [*range(nodes)] * rounds


@given(busy=st.lists(st.integers(0, 3), min_size=1, max_size=6), answers=st.lists(st.integers(0, 5), max_size=8))
def test_least_in_flight_never_picks_a_busier_node(busy: list[int], answers: list[int]) -> None:
    pools = [Pool(operations) for operations in busy]
    pick = make_node_picker("least-in-flight", pools)
    for answering in answers:
        picked = pools[pick()]
        assert picked.in_flight == min(pool.in_flight for pool in pools)
        picked.in_flight += 1
        pools[answering % len(pools)].in_flight = 0


@given(busy=st.lists(st.integers(0, 9), min_size=2, max_size=6, unique=True), seed=st.integers(0, 99))
def test_two_random_choices_never_picks_the_busiest_node(busy: list[int], seed: int) -> None:
    pick = make_node_picker("two-random-choices", [Pool(operations) for operations in busy], random.Random(seed))
    served = Counter(pick() for _ in range(60))
    assert busy.index(max(busy)) not in served
    assert busy.index(min(busy)) in served


def test_latency_weighted_policy_sends_a_quarter_of_requests_to_a_three_times_slower_node() -> None:
    fast, slow = Pool(), Pool()
    for _ in range(200):
        fast.latency_ns, slow.latency_ns = update_ewma(fast.latency_ns, 1e6), update_ewma(slow.latency_ns, 3e6)
    pick = make_node_picker("latency-weighted", [fast, slow], random.Random(5))
    served = Counter(pick() for _ in range(8000))
    assert served[1] == pytest.approx(2000, rel=0.1)
    slow.latency_ns = 0.0  # a new node has no latency estimate
    assert Counter(pick() for _ in range(8000))[1] == pytest.approx(4000, rel=0.1)


@pytest.mark.parametrize("name", get_args(Policy))
def test_busy_primary_that_also_reads_keeps_the_weights_of_a_mix(name: Policy) -> None:
    pools = [Pool(50, 9e6, "pg1"), Pool(0, 1e6, "pg2"), Pool(0, 1e6, "pg3")]
    mix = ScriptWorkload("mix", (), (3, 1), (), (False, True), writer="pg1", readers=("pg1", "pg2", "pg3"))
    pick = build_node_picker_factory(SimpleNamespace(seed=1, workload=mix, policy=name))(pools)
    on_primary = Counter(pick() for _ in range(8000))[0] / 8000
    assert on_primary * mix.compute_script_shares("pg1")[1] == pytest.approx(1 / 4, abs=0.01)


def test_random_policy_picks_nodes_uniformly() -> None:
    pick = make_node_picker("random", [Pool() for _ in range(4)], random.Random(11))
    served = Counter(pick() for _ in range(8000))
    assert all(abs(served[node] - 2000) < 5 * (8000 * 0.25 * 0.75) ** 0.5 for node in range(4)), served


@pytest.mark.parametrize("name", ["round-robin", "round-robin-locked"])
def test_round_robin_stays_even_under_concurrent_threads(name: Policy) -> None:
    pick = make_node_picker(name, [Pool() for _ in range(3)])
    with ThreadPoolExecutor(4) as threads:
        served = Counter(
            node for nodes in threads.map(lambda _: [pick() for _ in range(3000)], range(4)) for node in nodes
        )
    assert served == dict.fromkeys(range(3), 4000)
