"""Exact binomial bounds and t intervals satisfy their definitions."""

import math

import numpy as np
import pytest
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st
from scipy import special

from labkit.analysis.statistics import intervals

trials_and_found = st.integers(1, 2000).flatmap(lambda n: st.tuples(st.just(n), st.integers(0, n)))


@settings(max_examples=60, deadline=None)
@given(trials_and_found)
@example((0, 0))
@example((300, 0))
def test_proportion_upper_bound_has_a_binomial_tail_of_five_percent(drawn: tuple[int, int]) -> None:
    trials, found = drawn
    bound = intervals.proportion_upper_bound(found, trials)
    if found == trials:
        assert bound == 1.0
    else:
        assert special.bdtr(found, trials, bound) == pytest.approx(0.05, rel=1e-6)


@settings(max_examples=50, deadline=None)
@given(trials_and_found)
def test_proportion_interval_has_binomial_tails_of_2_5_percent(drawn: tuple[int, int]) -> None:
    trials, found = drawn
    low, high = intervals.proportion_interval(found, trials)
    assert low <= found / trials <= high
    if found:
        assert special.bdtrc(found - 1, trials, low) == pytest.approx(0.025, rel=1e-6)
    if found < trials:
        assert special.bdtr(found, trials, high) == pytest.approx(0.025, rel=1e-6)


def test_clustered_interval_widens_only_when_rounds_disagree() -> None:
    assert intervals.clustered_proportion_interval([10, 10, 10], [1000] * 3) == intervals.proportion_interval(30, 3000)
    assert intervals.clustered_proportion_interval([0, 0, 0], [1000] * 3) == intervals.proportion_interval(0, 3000)
    assert intervals.clustered_proportion_interval([0, 0], [1000, 0]) == intervals.proportion_interval(0, 1000)
    assert np.isnan(intervals.clustered_proportion_interval([1, 29, 0], [1000, 1000, 0])).all()
    low, high = intervals.clustered_proportion_interval([0, 1, 29], [1000] * 3)
    assert low < intervals.proportion_interval(30, 3000)[0] < intervals.proportion_interval(30, 3000)[1] < high


@pytest.mark.parametrize("rare", [0.5, 1e-3, 1e-6])
def test_trials_needed_is_the_smallest_count_that_bounds_a_rare_event(rare: float) -> None:
    needed = intervals.count_trials_to_rule_out(rare)
    assert intervals.proportion_interval(0, needed)[1] <= rare < intervals.proportion_interval(0, needed - 1)[1]


@settings(max_examples=60, deadline=None)
@given(st.integers(1, 2000), st.floats(0.001, 0.999), st.floats(1e-6, 0.5))
def test_max_count_by_chance_is_the_binomial_critical_value(trials: int, share: float, surprise: float) -> None:
    most = intervals.binomial_upper_quantile(trials, share, surprise)
    assert special.bdtrc(most, trials, share) <= surprise * (1 + 1e-6)
    assert most == 0 or special.bdtrc(most - 1, trials, share) >= surprise * (1 - 1e-6)


MIN_STDDEV = 1e-6  # below this, values count as identical
positive = st.lists(st.floats(1e-3, 1e6), min_size=intervals.MIN_ROUNDS, max_size=30)


@settings(max_examples=60, deadline=None)
@given(positive, st.floats(0.01, 100), st.data())
def test_ratio_interval_scales_with_its_input_and_inverts_when_arms_are_swapped(
    before: list[float], factor: float, data: st.DataObject
) -> None:
    after = data.draw(st.lists(st.floats(1e-3, 1e6), min_size=len(before), max_size=len(before)))
    assume(min(np.std(np.log(side)) for side in (before, after, np.divide(after, before))) > MIN_STDDEV)
    for ratio in (intervals.paired_ratio, intervals.unpaired_ratio):
        plain, back = np.log(ratio(before, after)), np.log(ratio(after, before))
        assert plain[1] - 1e-9 <= plain[0] <= plain[2] + 1e-9
        assert back[[0, 2, 1]] == pytest.approx(-plain, abs=1e-6)
        scaled = np.log(ratio(before, np.multiply(after, factor)))
        assert scaled == pytest.approx(plain + math.log(factor), abs=1e-6)


def test_identical_values_give_no_interval_and_nonpositive_values_give_no_ratio() -> None:
    """Identical values would give an interval of zero width, which wrongly claims that the figure is exact."""
    several = np.array([3.0, 3.3, 2.9]) * 1.1
    for middle, low, high, truth in (
        (*intervals.mean_with_interval([3.0, 3.0, 3.0]), 3.0),
        (*intervals.geometric_mean_with_interval([3.1, 3.1, 3.1]), 3.1),
        (*intervals.unpaired_ratio([2.0] * 3, [3.0] * 4), 1.5),
        (*intervals.paired_ratio(several, 1.7 * several), 1.7),
        (*intervals.ratios_to_baseline(np.outer(several, [1.0, 1.7])), 1.7),
    ):
        assert np.ravel(middle) == pytest.approx([truth])
        assert np.isnan([low, high]).all()
    assert np.isnan(intervals.paired_ratio([1.0, 0.0, 2.0], [1.0, 1.0, 1.0])).all()
    assert np.isnan(intervals.unpaired_ratio([1.0, 1.0, 2.0], [1.0, -1.0, 1.0])).all()
    middle, low, high = intervals.mean_with_interval([0.0, 0.0, 0.0])
    assert middle == 0.0
    assert np.isnan([low, high]).all()


def test_ratios_to_baseline_match_two_way_anova() -> None:
    """Compare with the textbook sums of squares. A missing block widens its own condition's interval the most."""
    rng = np.random.default_rng(3)
    logs = rng.normal(0, 0.05, (4, 3)) + np.array([0.0, 0.1, -0.2]) + rng.normal(0, 0.3, (4, 1))
    middle, low, high = intervals.ratios_to_baseline(np.exp(logs))
    level = logs.mean(axis=0)
    residual = logs - level - logs.mean(axis=1, keepdims=True) + logs.mean()
    half = special.stdtrit(6, 1 - 0.025 / 2) * np.sqrt(2 * (residual**2).sum() / 6 / 4)
    assert np.log(middle) == pytest.approx(level[1:] - level[0])
    assert np.log(high) - np.log(low) == pytest.approx([2 * half] * 2)
    logs[1, 2] = np.nan
    fewer, narrow, wide = intervals.ratios_to_baseline(np.exp(logs))
    assert fewer[0] == pytest.approx(middle[0], rel=0.05)
    assert wide[1] / narrow[1] > wide[0] / narrow[0]
    logs[2, 2] = np.nan
    found = intervals.ratios_to_baseline(np.exp(logs))
    assert [np.isnan(each).tolist() for each in found] == [[False, True]] * 3
    assert np.isnan(intervals.ratios_to_baseline(np.ones((2, 3)))[1]).all()
    assert np.isnan(intervals.ratios_to_baseline([[1.0, 2.0], [1.0, 0.0], [1.0, 2.0]])[1]).all()


def test_median_interval_matches_the_published_order_statistics() -> None:
    """W. J. Conover's table gives the second and ninth values for n = 10."""
    assert [float(limit) for limit in intervals.median_with_interval(np.arange(10.0, 0, -1))] == [5.5, 2.0, 9.0]
    assert np.isnan(intervals.median_with_interval([1.0, 2, 3, 4, 5])[1:]).all()
