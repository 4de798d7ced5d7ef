"""Which operations take the primary down, and which HTTP writes such an outage leaves unknown."""

from math import inf
from types import SimpleNamespace

import pytest

from labkit.kit.primary_outages import PrimaryOutage, list_primary_outages, mark_unknown_writes
from labkit.results.key_log import LoggedWrite
from labkit.results.schema.events import UserOperation

OUTAGE = PrimaryOutage(from_ns=10, certain_from_ns=20, certain_to_ns=30, to_ns=40)
TIMES = {
    "before": (1, 9),
    "in flight": (9, 25),
    "during the kill": (11, 12),
    "at the return": (25, 35),
    "after": (40, 41),
}
SUCCESSES = [LoggedWrite("register", key, "ok", *times) for key, times in TIMES.items()]
FALSE_SUCCESS = LoggedWrite("register", "no primary", "ok", 21, 22)


def list_unknown(writes, found_keys=()):
    return {write.key for write in mark_unknown_writes(writes, [OUTAGE], found_keys) if write.outcome == "unknown"}


def test_a_success_that_a_primary_may_have_committed_stays_acknowledged():
    assert list_unknown([*SUCCESSES, FALSE_SUCCESS._replace(outcome="fail")]) == {"no primary"}
    assert list_unknown([*SUCCESSES, FALSE_SUCCESS._replace(key=None)]) == {None}
    assert not list_unknown([*SUCCESSES, FALSE_SUCCESS], found_keys={"no primary"})


def test_a_success_without_a_primary_makes_the_missing_rows_of_that_outage_unknown():
    unknown = list_unknown([*SUCCESSES, FALSE_SUCCESS], found_keys={"during the kill"})
    assert unknown == {"in flight", "no primary", "at the return"}


def test_an_error_with_status_200_is_excused_only_while_there_is_no_primary():
    keyless = [write._replace(key=None) for write in SUCCESSES]
    outcomes = [write.outcome for write in mark_unknown_writes(keyless, [OUTAGE])]
    assert outcomes == ["ok", "unknown", "unknown", "unknown", "ok"]


@pytest.mark.parametrize(
    ("operations", "outages"),
    [
        (["kill pg1"], [(10, 20, inf, inf)]),
        (["stop pg1"], [(10, 20, inf, inf)]),
        (["kill pg2"], []),
        (["kill pg1", "start pg1"], [OUTAGE]),
        (["freeze pg1", "resume pg1"], [OUTAGE]),
        (["kill pg1", "promote pg2"], [OUTAGE]),
        (["kill pg1", "start pg2"], [(10, 20, inf, inf)]),
        (["kill pg1", "failover"], [(10, 20, 40, 40)]),
    ],
    ids=str,
)
def test_an_outage_lasts_from_the_primarys_fault_until_a_primary_returns(operations, outages):
    events = []
    for what, at_ns in zip(operations, (10, 30), strict=False):
        verb, *targets = what.split()
        events.append(UserOperation(what=what, verb=verb, targets=tuple(targets), at_ns=at_ns, t_ns=at_ns + 10))
    run = SimpleNamespace(_events_of=lambda _kind: events, has_table=lambda _name: False, parameters={})
    assert list_primary_outages(run, "pg1") == outages
