"""Confidence intervals under sequential stopping: rounds end as soon as the interval is narrow enough."""

from typing import Any

import pytest

from benchmarks import stopping
from labkit.errors import BadInput
from labkit.experiments.read_scaling.parameters import ReadScaling


@pytest.mark.parametrize("scatter", [0.04, 0.09, 0.15])
def test_sequential_intervals_keep_coverage_where_plain_t_intervals_do_not(scatter: float) -> None:
    found = stopping.simulate_coverage(stopping.NOISES["lognormal"], scatter, 8000)
    assert found["coverage"] > 94 > found["unwidened coverage"]
    assert found["false gain"] < 3.2


@pytest.mark.parametrize("given", [{"rate": 100}, {"arms": "primary-only"}])
def test_target_precision_parameter_is_rejected_without_a_throughput_comparison(given: dict[str, Any]) -> None:
    with pytest.raises(BadInput, match="within_percent"):
        ReadScaling.build(given | {"within_percent": 5})
