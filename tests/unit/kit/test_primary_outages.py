"""Which HTTP writes an outage of the primary leaves unknown."""

from labkit.kit.primary_outages import PrimaryOutage, mark_unknown_writes
from labkit.results.key_log import LoggedWrite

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
