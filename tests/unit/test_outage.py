"""How long writers who find the primary themselves had none."""

from __future__ import annotations

import pandas as pd
import pytest

from labkit.results.checkers import outages as acknowledged

SECOND = 1_000_000_000


def found(*answered: float, fault: float = 1.0, to: float = 20.0) -> tuple[float | None, float | None, float | None]:
    """Begin and end in seconds, and the length in ms, of the outage of writers who were answered then."""
    nodes = ["pg1" if second < fault else "pg2" for second in answered]
    done = [int(second * SECOND) for second in answered]
    writes = pd.DataFrame({"node": nodes, "done_ns": done, "rows": 1, "outcome": "ok"})
    writes["intent_ns"] = writes["done_ns"] - 1_000_000
    outages = acknowledged.longest_outage(writes, int(fault * SECOND), int(to * SECOND))
    begin, end = (None if at is None else at / SECOND for at in (outages.last_before_ns, outages.first_after_ns))
    return begin, end, outages.rto_ms


@pytest.mark.parametrize(
    ("answered", "expected"),
    [
        ([0.1, 0.9, 5.0, 19.9], (5.0, 19.9, 14_900)),  # it need not be the first one
        ([0.1, 0.9, 5.0, 5.1, 6.0, 19.9, 19.95], (6.0, 19.9, 13_900)),
        ([0.1, 0.9, 1.5, 1.6, 1.7], (1.7, None, None)),  # never again after that
        ([0.1, 0.9], (0.9, None, None)),
        ([15.0, 19.9], (15.0, 19.9, 4_900)),
        ([19.9], (None, 19.9, None)),  # nobody knows since when
        ([], (None, None, None)),
    ],
)
def test_the_longest_silence_that_ended_after_the_fault(
    answered: list[float], expected: tuple[float | None, float | None, float | None]
) -> None:
    assert found(*answered) == pytest.approx(expected)


def test_a_fault_without_an_outage_has_the_longest_pause_and_what_is_left_at_the_end_is_none() -> None:
    steady = [0.5 + i / 100 for i in range(150)]
    begin, end, rto_ms = found(*steady, fault=1.0, to=steady[-1] + 0.5)
    assert rto_ms == pytest.approx(10)
    assert begin is not None
    assert end is not None
    assert end > 1.0
