"""A run explains a difference between its arms only from evidence recorded on the slower side."""

from pathlib import Path
from typing import Any

import pytest

from labkit.experiments.read_scaling import findings, slowdown_causes
from labkit.results.schema.events import CacheAndCpuCompared, Event, ExplainSkipped, StatementExplained
from labkit.results.store import RunStore

TIMINGS_MS = [1.0, 1.02, 0.99, 1.01, 1.03, 1.0]
WARM = {"hit": 9000, "read": 0, "crowd_ms": TIMINGS_MS}


def servers(primary: dict[str, Any], replica: dict[str, Any]) -> CacheAndCpuCompared:
    sides = {"primary": {"node": "pg1"} | WARM | primary, "replica": {"node": "pg2"} | WARM | replica}
    return CacheAndCpuCompared.model_validate({"sessions": 8} | sides)


def lookup(replica_round_trip_ms: float = 0.05) -> StatementExplained:
    side = {
        "plan": ["Index Scan on t"],
        "took_ms": TIMINGS_MS,
        "control_ms": TIMINGS_MS,
        "hit": 3,
        "read": 0,
        "temporary": 0,
    }
    side |= {"first_read": 0, "all_visible_rows": 0}
    primary = side | {"node": "pg1", "round_trip_ms": 0.05}
    replica = side | {"node": "pg2", "round_trip_ms": replica_round_trip_ms}
    return StatementExplained.model_validate({"statement": "<b>.sql", "primary": primary, "replica": replica})


def under_a_quota() -> StatementExplained:
    """Build timings of a replica that has the faster core but is throttled in every second execution."""
    found, turns = lookup(), [ms for each in TIMINGS_MS for ms in (0.7 * each, 5 * each)]
    primary = found.primary.with_changes(took_ms=TIMINGS_MS * 2, control_ms=TIMINGS_MS * 2)
    control = [ms for each in TIMINGS_MS for ms in (each, 5 * each)]
    return found.with_changes(primary=primary, replica=found.replica.with_changes(took_ms=turns, control_ms=control))


HALF_THE_CORES = {"crowd_ms": [2.0, 2.1, 1.9, 2.0, 2.2, 2.0]}


@pytest.mark.parametrize(
    ("events", "replicas_lost", "expected"),
    [
        ([lookup(), servers({}, HALF_THE_CORES)], True, "pg2 has less CPU: in 8 sessions at once"),
        ([lookup(), servers(HALF_THE_CORES, {})], False, "pg1 has less CPU"),
        ([lookup(), servers(HALF_THE_CORES, {})], True, "Inconclusive"),
        ([lookup(), servers({}, {"read": 3000})], True, "pg2 has a colder cache: during the load it fetched 25 %"),
        ([lookup(), servers({}, {"hit": 9, "read": 3})], True, "Inconclusive"),
        ([under_a_quota()], True, "pg2 gets less CPU"),
        ([under_a_quota()], False, "Inconclusive"),
        ([lookup(2.0), servers({}, {})], True, "pg2 has a higher RTT"),
        ([lookup(0.1), servers({}, {})], True, "Inconclusive. Run alone under EXPLAIN, no statement is slower on pg2"),
        ([ExplainSkipped(statement="<b>.sql", why="it is refused")], True, "Inconclusive. No EXPLAIN of <b>.sql"),
    ],
)
def test_slowdown_is_attributed_only_to_a_cause_that_was_observed(
    tmp_path: Path, events: list[Event], replicas_lost: bool, expected: str
) -> None:
    run = RunStore(tmp_path).create("read-scaling", {})
    for event in events:
        run.record_event(event)
    assert slowdown_causes.build_speed_difference_follow_up(run, replicas_lost=replicas_lost).answer.startswith(
        expected
    )
    assert "<b>" not in findings.tabulate_slowdown_causes(run).to_html()
