"""Faults of managed clusters: their text form, and which managers support them."""

from typing import get_args

import pytest

from labkit._internal import names
from labkit._internal.faults import FAULT_TYPES
from labkit.errors import BadInput
from labkit.managers.fault_types import ManagedFault


@pytest.mark.parametrize("text", ["node-killed", "agent-paused-10s", "slow-link-2.5ms", "lossy-link-30%"])
def test_fault_round_trips_through_text(text: str) -> None:
    assert str(ManagedFault.parse(text)) == text


@pytest.mark.parametrize("name", FAULT_TYPES)
def test_fault_parsed_without_a_numeric_argument_gets_the_default_value(name: str) -> None:
    fault = ManagedFault.parse(name)
    assert fault == ManagedFault(name, FAULT_TYPES[name].default_amount) == ManagedFault.parse(str(fault))


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("node-dead", "'node-dead' is not among postgres-killed, node-killed"),
        ("node-killed-3s", "it has no amount"),
        ("slow-link-3s", "its amount is in ms"),
        ("lossy-link-120%", "must be above 0 and at most 100%"),
        ("agent-paused-0s", "must be above 0 and at most 3600s"),
    ],
)
def test_unknown_fault_or_invalid_amount_is_refused(text: str, problem: str) -> None:
    with pytest.raises(BadInput, match=problem):
        ManagedFault.parse(text)


def test_fault_is_unsupported_when_the_manager_lacks_the_component() -> None:
    left_out = {
        manager: {name for name in FAULT_TYPES if ManagedFault.parse(name).why_unsupported(manager)}
        for manager in get_args(names.Manager)
        if manager != "external"
    }
    assert left_out == {
        "labkit": {"agent-killed", "agent-paused"},
        "patroni": set(),
        "pg_auto_failover": set(),
        "repmgr": {"store-gone"},
    }
    assert "database itself" in str(ManagedFault("store-gone").why_unsupported("repmgr"))
    assert all(ManagedFault.parse(name).why_unsupported("external") for name in FAULT_TYPES)
