"""The Universal Scalability Law: fits recover known parameters, and their intervals have the stated coverage."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from labkit.experiments.concurrency_sweep import scalability_law
from labkit.experiments.shared import curve_fitting

pytestmark = pytest.mark.slow

KNOWN = dict.fromkeys(scalability_law.PARAMETERS, (1e-9, 1.0))


def a_fit(sigma: float, kappa: float) -> scalability_law.UslFit:
    return scalability_law.UslFit(
        1000, sigma, kappa, has_declined=True, intervals=KNOWN, relative_errors={1.0: 0.0}, noise_margin=0.0
    )


USERS = np.array([1, 2, 5, 10, 20, 50, 100, 200, 500, 1000], float)


@given(lam=st.floats(100, 50_000), sigma=st.floats(0.001, 0.5), kappa=st.floats(1e-7, 1e-3))
def test_fit_recovers_the_parameters_of_exact_points(lam: float, sigma: float, kappa: float) -> None:
    found = scalability_law.fit_usl(USERS.tolist(), scalability_law.usl_throughput(USERS, lam, sigma, kappa).tolist())
    assert found.lam == pytest.approx(lam, rel=0.02)
    assert found.throughput(USERS) == pytest.approx(scalability_law.usl_throughput(USERS, lam, sigma, kappa), rel=0.02)
    assert found.is_good_fit
    if found.users_at_peak_throughput < math.inf:
        assert found.users_at_peak_throughput == pytest.approx(math.sqrt((1 - found.sigma) / found.kappa))


def test_fit_ignores_blocks_with_zero_throughput() -> None:
    points = scalability_law.usl_throughput(USERS, 1000, 0.05, 1e-5).tolist()
    assert scalability_law.fit_usl([*USERS, 5.0], [*points, 0.0]).lam == pytest.approx(
        scalability_law.fit_usl(USERS.tolist(), points).lam
    )


@pytest.mark.before_release
def test_parameter_intervals_have_nominal_coverage() -> None:
    rng = np.random.default_rng(3)
    users = np.repeat(USERS, 3)
    truth = {"lam": 3000.0, "sigma": 0.05, "kappa": 1e-5}
    inside = dict.fromkeys(truth, 0)
    trials = 100
    for _ in range(trials):
        found = scalability_law.fit_usl(
            users.tolist(), (scalability_law.usl_throughput(users, **truth) * rng.normal(1, 0.03, len(users))).tolist()
        )
        for name, value in truth.items():
            low, high = found.intervals[name]
            inside[name] += low <= value <= high
    # 95 of 100 expected; fewer than 87 come by chance less than once in a thousand
    assert all(count >= 87 for count in inside.values()), inside


@given(kappa=st.floats(0, 1e-2), sigma=st.floats(0.001, 0.9))
def test_throughput_per_user_is_halved_at_the_fitted_half_efficiency_user_count(kappa: float, sigma: float) -> None:
    found = a_fit(sigma, kappa)
    assert found.throughput([found.users_at_half_efficiency])[0] / found.users_at_half_efficiency == pytest.approx(
        500, rel=1e-6
    )


def test_fit_rejects_too_few_user_levels() -> None:
    with pytest.raises(ValueError, match=f"at least {scalability_law.MIN_USER_LEVELS} different"):
        scalability_law.fit_usl([1, 2, 3, 3], [1, 2, 3, 3])


@pytest.mark.before_release
@pytest.mark.parametrize("scatter", [0.02, 0.05])
def test_throughput_peak_is_reported_only_where_throughput_was_seen_to_fall(scatter: float) -> None:
    """Up to 64 users, the best fit to a curve that flattens abruptly bends down, although the curve does not."""
    rng = np.random.default_rng(8)
    users = np.tile([1.0, 2, 4, 8, 16, 32, 64], 3)
    truths = {"flat": (users**-4 + 12.0**-4) ** -0.25, "falls": scalability_law.usl_throughput(users, 1.0, 0.02, 2e-3)}
    knees = dict.fromkeys(truths, 0)
    for name, truth in truths.items():
        for _ in range(40):
            found = scalability_law.fit_usl(
                users.tolist(), (1000 * truth * rng.normal(1, scatter, len(users))).tolist()
            )
            knees[name] += found.users_at_peak_throughput < 64
    assert knees["flat"] <= 3  # the fit alone found a knee in more than half
    assert knees["falls"] >= 36


@pytest.mark.quick
def test_fit_tolerates_noise_but_not_a_systematic_misfit() -> None:
    rng = np.random.default_rng(7)
    users = np.repeat(USERS, 3)
    law = scalability_law.usl_throughput(users, 3000, 0.05, 1e-5)
    noisy = scalability_law.fit_usl(users.tolist(), (law * np.exp(0.1 * rng.normal(size=len(users)))).tolist())
    assert noisy.is_good_fit
    assert noisy.noise_margin > curve_fitting.MISFIT_TOLERANCE
    bent = np.where(users == 50, 1.6, 1.0)
    assert not scalability_law.fit_usl(
        users.tolist(), (law * bent * np.exp(0.3 * rng.normal(size=len(users)))).tolist()
    ).is_good_fit


def test_independent_nodes_extrapolate_linearly() -> None:
    found = scalability_law.extrapolate_nodes(1, [100.0, 100.02, 99.98], 2, [200.04, 200.0, 199.96], 8)
    assert isinstance(found, scalability_law.NodeExtrapolation)
    assert found.throughput == pytest.approx(100 * found.nodes, rel=1e-3)
    assert found.sigma == pytest.approx(0)
    assert (found.low < found.throughput).all()
    assert (found.throughput < found.high).all()


def test_nodes_sharing_a_machine_extrapolate_to_no_gain() -> None:
    found = scalability_law.extrapolate_nodes(1, [100.0, 120, 80], 2, [100.0, 121, 79.5], 8)
    assert isinstance(found, scalability_law.NodeExtrapolation)
    assert found.throughput == pytest.approx(np.full(8, found.throughput[0]), rel=0.02)


def test_extrapolation_is_refused_for_rates_that_do_not_fit_the_scalability_law() -> None:
    assert "the same" in str(scalability_law.extrapolate_nodes(1, [100.0, 102, 98], 2, [150.0, 153, 147], 8))
    assert "fewer than 3 rounds" in str(scalability_law.extrapolate_nodes(1, [100.0, 100.0], 2, [150.0, 150.0], 8))
    assert "fell" in str(scalability_law.extrapolate_nodes(1, [100.0, 102, 98], 2, [80.0, 81, 79], 8))
    assert "superlinearly" in str(scalability_law.extrapolate_nodes(1, [100.0, 102, 98], 2, [220.0, 222, 219], 8))
    with pytest.raises(ValueError, match="two different"):
        scalability_law.extrapolate_nodes(2, [1.0], 2, [1.0], 8)
