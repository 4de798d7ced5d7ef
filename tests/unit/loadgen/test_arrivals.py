"""Properties of arrival schedules and of their split into shards."""

import itertools
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from labkit.errors import BadInput
from labkit.loadgen.dataset import DatasetSpec
from labkit.loadgen.generator.arrivals import ClosedLoop, OpenLoop, RampSchedule
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.generator.targets import compute_even_share
from labkit.loadgen.workloads.get_user import GetUserWorkload

values = st.floats(0, 1000)
stages = st.lists(st.tuples(values, st.floats(0, 100)), max_size=5)


@given(start=values, stages=stages, t=st.floats(0, 1000))
def test_load_schedule_stays_between_its_lowest_and_highest_stage(
    start: float, stages: list[tuple[float, float]], t: float
) -> None:
    known = [start, *(value for value, _ in stages)]
    assert min(known) - 1e-9 <= RampSchedule(start, stages).value_at(t) <= max(known) + 1e-9


@given(start=values, stages=stages)
def test_load_schedule_ends_at_the_value_of_its_last_stage(start: float, stages: list[tuple[float, float]]) -> None:
    last = stages[-1][0] if stages else start
    assert RampSchedule(start, stages).value_at(sum(seconds for _, seconds in stages) + 1) == last


def test_ramp_is_linear_and_zero_length_stage_is_a_step() -> None:
    schedule = RampSchedule(0, [(100, 10), (50, 0), (50, 5)])
    assert [schedule.value_at(t) for t in (0, 5, 9.5, 10, 12)] == [0, 50, 95, 50, 50]


def test_all_invalid_stages_are_reported_together() -> None:
    with pytest.raises(BadInput) as caught:
        RampSchedule(1, [(10, -1), (-5, 3)])
    assert len(caught.value.problems) == 2


@given(rate=st.floats(0.5, 1000), kind=st.sampled_from(["constant", "poisson"]), seed=st.integers(0, 99))
def test_arrivals_ascend_and_keep_the_rate(rate: float, kind: str, seed: int) -> None:
    n = 2000
    times = list(itertools.islice(OpenLoop(rate, kind).generate_arrival_times(np.random.default_rng(seed)), n))  # type: ignore[arg-type]
    assert all(a <= b for a, b in itertools.pairwise(times))
    # n arrivals take n / rate seconds; a Poisson count is off by five standard deviations once in two million
    assert abs(times[-1] * rate / n - 1) < (1e-9 if kind == "constant" else 5 / n**0.5)


def test_rate_ramp_produces_as_many_arrivals_as_its_integral() -> None:
    arrivals = OpenLoop(0, "constant", stages=((100, 10), (0, 10)))
    times = list(arrivals.generate_arrival_times(np.random.default_rng(0)))
    assert len(times) == 1000  # two triangles of 10 s by 100/s
    assert sum(t < 10 for t in times) == pytest.approx(500, abs=1)


def test_a_rate_of_zero_has_no_arrivals() -> None:
    assert list(OpenLoop(0).generate_arrival_times(np.random.default_rng(0))) == []


counts = st.integers(0, 1000)
shards = st.integers(1, 9)


@given(start=values, stages=stages, begin=st.floats(0, 100), length=st.floats(0.1, 100))
def test_schedule_mean_matches_numerical_integration(
    start: float, stages: list[tuple[float, float]], begin: float, length: float
) -> None:
    schedule = RampSchedule(start, stages)
    n = 2000
    readings = [schedule.value_at(begin + length * (i + 0.5) / n) for i in range(n)]
    # A sample next to a step may fall on the wrong side of it.
    assert schedule.mean_between(begin, begin + length) == pytest.approx(np.mean(readings), abs=1000 * 6 / n + 1)


@given(rate=st.floats(0.1, 1e6), begin=st.floats(0, 100), length=st.floats(1e-3, 1000))
def test_mean_of_a_constant_rate_is_exact(rate: float, begin: float, length: float) -> None:
    """Trials are grouped by this value, so it must have no rounding error."""
    assert RampSchedule(rate).mean_between(begin, begin + length) == rate


@given(users=counts, stages=st.lists(st.tuples(counts, st.floats(0, 9)), max_size=4), n=shards)
def test_closed_loop_users_are_split_evenly_between_shards(
    users: int, stages: list[tuple[float, float]], n: int
) -> None:
    parts = ClosedLoop(users, 0.5, tuple(stages)).split(n)
    assert sum(part.users for part in parts) == users
    assert max(part.users for part in parts) - min(part.users for part in parts) <= 1
    for i, (value, seconds) in enumerate(stages):
        assert sum(part.stages[i][0] for part in parts) == value
        assert {part.stages[i][1] for part in parts} == {seconds}


@given(counts=st.lists(st.integers(0, 50), min_size=1, max_size=5), n=shards)
def test_connections_are_split_evenly_between_shards(counts: list[int], n: int) -> None:
    targets = tuple(Target(f"pg{i}", "", count) for i, count in enumerate(counts))
    spec = LoadSpec(GetUserWorkload(DatasetSpec(100)), targets, ClosedLoop(100), 1, 0, 1, 0, Path("part.parquet"))
    parts = spec.split(n)
    for i, count in enumerate(counts):
        mine = [part.targets[i].connections for part in parts]
        assert sum(mine) == count
        assert max(mine) - min(mine) <= 1
    assert spec.total_connections == sum(counts)
    step = len(counts) if max(counts) - min(counts) <= 1 else 1  # even pools stay even within each shard
    assert max(part.total_connections for part in parts) - min(part.total_connections for part in parts) <= step


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("users", [32, 1000])
def test_every_shard_has_equal_pools_and_the_same_users_per_connection(nodes, users):
    targets = tuple(Target(f"pg{i}", "", 32 // nodes) for i in range(nodes))
    spec = LoadSpec(GetUserWorkload(DatasetSpec(100)), targets, ClosedLoop(users), 1, 0, 1, 0, Path("part.parquet"))
    for n in range(1, 17):
        parts = spec.split(n)
        assert sum(part.arrivals.users for part in parts) == users
        assert sum(part.total_connections for part in parts) == 32
        for part in parts:
            assert len({target.connections for target in part.targets}) == 1
            assert part.arrivals.users == pytest.approx(users / 32 * part.total_connections, abs=1)


@pytest.mark.parametrize("n", [2, 3, 4])
def test_shards_can_use_as_many_connections_as_the_smallest_pool_has(n):
    targets = tuple(Target(f"pg{i}", "", count) for i, count in enumerate([11, 11, 10]))
    spec = LoadSpec(GetUserWorkload(DatasetSpec(100)), targets, ClosedLoop(1000), 1, 0, 1, 0, Path("part.parquet"))
    smallest_pools = [min(target.connections for target in part.targets) for part in spec.split(n)]
    assert sum(smallest_pools) == 10
    assert [part.arrivals.users for part in spec.split(n)] == [100 * pool for pool in smallest_pools]


@given(total=counts, n=shards)
def test_even_share_gives_the_remainder_to_the_first_shards(total: int, n: int) -> None:
    shares = [compute_even_share(total, i, n) for i in range(n)]
    assert sum(shares) == total
    assert sorted(shares, reverse=True) == shares
    assert shares[0] - shares[-1] <= 1


@given(rate=st.floats(1, 1000), n=shards, again=shards)
def test_merged_constant_arrivals_of_shards_equal_the_unsharded_arrivals(rate: float, n: int, again: int) -> None:
    parts = [small for part in OpenLoop(rate, "constant").split(n) for small in part.split(again)]
    rng = np.random.default_rng(0)
    joined = sorted(t for part in parts for t in itertools.islice(part.generate_arrival_times(rng), 20))
    whole = list(itertools.islice(OpenLoop(rate, "constant").generate_arrival_times(rng), 20 * n * again))
    assert np.allclose(joined, whole)
    assert sum(part.max_in_flight for part in parts) == OpenLoop(rate).max_in_flight


@given(start=st.floats(0, 50), stages=st.lists(st.tuples(st.floats(0, 50), st.floats(0, 5)), max_size=4))
def test_arrival_count_matches_the_integral_of_any_schedule(start: float, stages: list[tuple[float, float]]) -> None:
    arrivals = OpenLoop(start, "constant", stages=(*stages, (0, 0)))
    end = sum(seconds for _, seconds in stages)
    area = arrivals.build_ramp_schedule().mean_between(0, end) * end if end else 0
    assert abs(len(list(arrivals.generate_arrival_times(np.random.default_rng(0)))) - area) <= 1 + 1e-6
