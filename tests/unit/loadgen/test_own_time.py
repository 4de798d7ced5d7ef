"""Which pauses of a load generator count as a suspension."""

import pytest

from labkit.loadgen.generator.own_time import OwnTimes, SuspensionDetector

S = 10**9


@pytest.mark.parametrize(
    ("gap", "suspended_s"),
    [
        pytest.param(OwnTimes(S, 0, 0), 0, id="short"),
        pytest.param(OwnTimes(5 * S, S, 3 * S), 0, id="busy machine"),
        pytest.param(OwnTimes(5 * S, 0, 0), 5, id="Ctrl-Z or sleep"),
        pytest.param(OwnTimes(60 * S, 60 * S, 0), 60, id="paused virtual machine"),
    ],
)
def test_only_a_long_gap_that_the_cpu_does_not_explain_is_a_suspension(monkeypatch, gap, suspended_s):
    monkeypatch.setattr(OwnTimes, "read", iter([OwnTimes(0, 0, 0), gap]).__next__)
    detector = SuspensionDetector()
    detector.check()
    assert detector.suspended_ns == suspended_s * S


def test_waiting_for_a_core_is_not_idle():
    assert OwnTimes(10, 6, 3).idle_fraction == pytest.approx(0.1)
    assert OwnTimes(10, 6, None).idle_fraction is None
