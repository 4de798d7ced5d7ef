"""Defaults adapt to explicit parameters, and each adaptation is reported in one line."""

import pytest

from labkit import ConcurrencySweep, DurabilityMatrix, MaxThroughput, MeasuringHonestly, ReadScaling, ThroughAService
from labkit.errors import BadInput
from labkit.kit.parameters.server_parameters import ServerParameters


@pytest.mark.parametrize(
    ("kind", "given", "adapted"),
    [
        (ReadScaling, {"users": 20_000, "vus": 200, "duration_s": 4}, {"rounds": 8, "comparison": "turns"}),
        (ReadScaling, {"duration_s": 1}, {"rounds": 2, "comparison": "turns"}),
        (ReadScaling, {"rounds": 48}, {"duration_s": 24}),
        (ReadScaling, {"vus": 1, "stages": "1000:5", "duration_s": 24}, {"rounds": 5}),
        (ReadScaling, {"vus": 1, "stages": "1000:30.5"}, {"duration_s": 90, "rounds": 3}),
        (ReadScaling, {"rate": 5}, {"vus": 0}),
        (ThroughAService, {"duration_s": 2}, {"rounds": 4, "comparison": "turns"}),
        (MeasuringHonestly, {"stall_s": 40}, {"block_s": 80, "timeout_s": 80}),
        (MeasuringHonestly, {"timeout_s": 0.4}, {"stall_s": 0.2}),
        (MaxThroughput, {"rate_high": 400}, {"rate_low": 100}),
        (ConcurrencySweep, {"processes": 10}, {"levels": "10,20,50,100,200,500,1000"}),
        (DurabilityMatrix, {"replicas": 1}, {"modes": "async,FIRST 1,ANY 1"}),
    ],
)
def test_defaults_adapt_to_explicit_parameters(
    kind: type[ServerParameters], given: dict[str, object], adapted: dict[str, object]
) -> None:
    defaults, p = kind().as_dict(), kind.build(given)
    assert p.as_dict() == defaults | given | adapted
    assert {line.partition(":")[0] for line in p.list_adjustment_notices()} == adapted.keys() - {"comparison"}
    assert kind().list_adjustment_notices() == []
    assert kind.build(defaults | given) == p, "a default that is spelt out adapts too"
    assert kind.build(p.as_dict()) == p, "recorded parameters can be run again"
    assert p.replace(**{name: defaults[name] for name in given}) == kind()


def test_conflicting_explicit_parameters_are_refused_instead_of_adapted() -> None:
    with pytest.raises(BadInput, match=r"20 rounds.*too short"):
        ReadScaling.build({"duration_s": 4, "rounds": 20})
