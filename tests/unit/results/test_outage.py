"""The write outage as seen by writers that find the primary themselves."""

import pandas as pd
import pytest

from labkit.results.checkers import outages

SECOND = 1_000_000_000


def measure_outage(
    *answered: float, fault: float = 1.0, to: float = 20.0
) -> tuple[float | None, float | None, float | None]:
    """Return the outage's start and end (s) and length (ms), given the times of the acknowledgements."""
    nodes = ["pg1" if second < fault else "pg2" for second in answered]
    done = [int(second * SECOND) for second in answered]
    writes = pd.DataFrame({"node": nodes, "done_ns": done, "rows": 1, "outcome": "ok"})
    writes["intent_ns"] = writes["done_ns"] - 1_000_000
    outage = outages.compute_longest_outage(writes, int(fault * SECOND), int(to * SECOND))
    begin, end = (None if at is None else at / SECOND for at in (outage.last_before_ns, outage.first_after_ns))
    return begin, end, outage.rto_ms


@pytest.mark.parametrize(
    ("answered", "expected"),
    [
        ([0.1, 0.9, 5.0, 19.9], (5.0, 19.9, 14_900)),  # the longest gap need not be the first
        ([0.1, 0.9, 5.0, 5.1, 6.0, 19.9, 19.95], (6.0, 19.9, 13_900)),
        ([0.1, 0.9, 1.5, 1.6, 1.7], (1.7, None, None)),  # writes never resume
        ([0.1, 0.9], (0.9, None, None)),
        ([15.0, 19.9], (15.0, 19.9, 4_900)),
        ([19.9], (None, 19.9, None)),  # the start is unknown
        ([], (None, None, None)),
    ],
)
def test_outage_is_the_longest_write_gap_that_ends_after_the_fault(
    answered: list[float], expected: tuple[float | None, float | None, float | None]
) -> None:
    assert measure_outage(*answered) == pytest.approx(expected)


def test_steady_writes_give_the_longest_pause_and_ignore_a_short_trailing_gap() -> None:
    steady = [0.5 + i / 100 for i in range(150)]
    begin, end, rto_ms = measure_outage(*steady, fault=1.0, to=steady[-1] + 0.5)
    assert rto_ms == pytest.approx(10)
    assert begin is not None
    assert end is not None
    assert end > 1.0
