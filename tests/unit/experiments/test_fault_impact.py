"""The impact of a fault on reads, measured on synthetic requests."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from labkit.experiments.routing.fault_impact import RouteRequests, measure_fault_impact

MS = 1_000_000
TROUBLE, BACK, END = 1000 * MS, 3000 * MS, 6000 * MS


def reads(
    failing: tuple[int, int] = (0, 0), hanging: tuple[int, int] = (0, 0), away: tuple[int, int] = (0, 0)
) -> RouteRequests:
    """Build 6 s of round-robin requests, 10 ms apart, that fail, hang or avoid one node in these spans (ms)."""
    asked = np.arange(0, 6000, 10)

    def during(span: tuple[int, int]) -> np.ndarray:  # type: ignore[type-arg]
        return (asked >= span[0]) & (asked < span[1])

    latency = np.where(during(hanging), 2000 * MS, MS)
    return RouteRequests(asked * MS, latency, ~during(failing), (np.arange(len(asked)) % 2 == 0) & ~during(away))


def test_fault_free_requests_show_no_impact() -> None:
    found = measure_fault_impact(reads(), TROUBLE, BACK, END, replicas=2)
    assert (found.requests, found.errors, found.hanging, found.bad_s, found.even_s) == (500, 0, 0, 0.0, 0.0)
    assert found.misled is None


@given(begin=st.integers(100, 250), tenths=st.integers(1, 20))
def test_degraded_time_covers_both_failed_and_hanging_requests(begin: int, tenths: int) -> None:
    span = (10 * begin, 10 * begin + 100 * tenths)
    failed = measure_fault_impact(reads(failing=span), TROUBLE, None, END, replicas=2)
    hung = measure_fault_impact(reads(hanging=span), TROUBLE, None, END, replicas=2)
    assert failed.errors == hung.hanging == 10 * tenths
    assert failed.bad_s == hung.bad_s
    assert tenths / 10 <= failed.bad_s + 1e-9 <= (tenths + 1) / 10 + 1e-9
    assert hung.longest_s == pytest.approx(2.0)
    assert failed.even_s is None


def test_load_is_rebalanced_once_the_node_regains_its_share() -> None:
    found = measure_fault_impact(reads(away=(1000, 4000)), TROUBLE, BACK, END, replicas=2)
    assert found.even_s == pytest.approx(0.8, abs=0.11)  # half a share, in half a second that ends at 4.25 s
    never = measure_fault_impact(reads(away=(1000, 6000)), TROUBLE, BACK, END, replicas=2)
    assert never.even_s is None


def test_responses_count_as_misrouted_only_while_the_node_is_ineligible() -> None:
    found = measure_fault_impact(
        reads(away=(2000, 6000)), TROUBLE, BACK, END, replicas=2, wrong_ns=(TROUBLE, 3000 * MS)
    )
    assert found.misled == pytest.approx(0.25)
