"""The stopping rule for the steady-state rounds of a route."""

import numpy as np
import pytest

from labkit.analysis.statistics import intervals
from labkit.experiments.routing.steady_state import MIN_ROUNDS, is_throughput_ratio_precise_enough


@pytest.mark.parametrize("noise", [0.03, 0.08])
def test_stopping_rule_keeps_interval_coverage(noise: float) -> None:
    """Adding rounds until the difference is known to ± 5 % must not favour rounds that agree by chance."""
    rng, held, trials = np.random.default_rng(5), 0, 400
    for _ in range(trials):
        pairs = [(1000.0, 900 * float(np.exp(rng.normal(0, noise)))) for _ in range(MIN_ROUNDS)]
        while not is_throughput_ratio_precise_enough(pairs, 0.05):
            pairs.append((1000.0, 900 * float(np.exp(rng.normal(0, noise)))))
        _, low, high = intervals.paired_ratio(*np.transpose(pairs))
        held += bool(low <= 0.9 <= high)
    assert held / trials > 0.91  # 93 % less two standard errors, and not 95 %


def test_stopping_rule_needs_enough_rounds_and_nonzero_variance() -> None:
    alike = [(1000.0, 900.0 + i % 2) for i in range(MIN_ROUNDS)]
    assert is_throughput_ratio_precise_enough(alike, 0.05)
    assert not is_throughput_ratio_precise_enough(alike[:-1], 0.05)
    assert not is_throughput_ratio_precise_enough([(1000.0, 900.0)] * MIN_ROUNDS, 0.05)  # zero variance is implausible
