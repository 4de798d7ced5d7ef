"""A run says why its arms differ from what it has noted, on the side where that was seen; else what it cannot tell."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from labkit.experiments.read_scaling import findings, slowdown_causes
from labkit.results.schema.events import Event, ExplainSkipped, ServersCompared, StatementExplained
from labkit.results.store import RunStore

TURNS = [1.0, 1.02, 0.99, 1.01, 1.03, 1.0]
WARM = {"hit": 9000, "read": 0, "crowd_ms": TURNS}


def servers(primary: dict[str, Any], replica: dict[str, Any]) -> ServersCompared:
    sides = {"primary": {"node": "pg1"} | WARM | primary, "replica": {"node": "pg2"} | WARM | replica}
    return ServersCompared.model_validate({"sessions": 8} | sides)


def lookup(replica_round_trip_ms: float = 0.05) -> StatementExplained:
    side = {"plan": ["Index Scan on t"], "took_ms": TURNS, "control_ms": TURNS, "hit": 3, "read": 0, "temporary": 0}
    side |= {"first_read": 0, "all_visible_rows": 0}
    primary = side | {"node": "pg1", "round_trip_ms": 0.05}
    replica = side | {"node": "pg2", "round_trip_ms": replica_round_trip_ms}
    return StatementExplained.model_validate({"statement": "<b>.sql", "primary": primary, "replica": replica})


def under_a_quota() -> StatementExplained:
    """The replica has the quicker core, and every second turn waits for it."""
    found, turns = lookup(), [ms for each in TURNS for ms in (0.7 * each, 5 * each)]
    primary = found.primary.changed(took_ms=TURNS * 2, control_ms=TURNS * 2)
    control = [ms for each in TURNS for ms in (each, 5 * each)]
    return found.changed(primary=primary, replica=found.replica.changed(took_ms=turns, control_ms=control))


HALF_THE_CORES = {"crowd_ms": [2.0, 2.1, 1.9, 2.0, 2.2, 2.0]}


@pytest.mark.parametrize(
    ("noted", "replicas_lost", "said"),
    [
        ([lookup(), servers({}, HALF_THE_CORES)], True, "pg2 has less CPU: in 8 sessions at once"),
        ([lookup(), servers(HALF_THE_CORES, {})], False, "pg1 has less CPU"),
        ([lookup(), servers(HALF_THE_CORES, {})], True, "Cannot tell"),
        ([lookup(), servers({}, {"read": 3000})], True, "pg2 has a colder cache: during the load it fetched 25 %"),
        ([lookup(), servers({}, {"hit": 9, "read": 3})], True, "Cannot tell"),
        ([under_a_quota()], True, "pg2 gets less CPU"),
        ([under_a_quota()], False, "Cannot tell"),
        ([lookup(2.0), servers({}, {})], True, "pg2 is further away"),
        ([lookup(0.1), servers({}, {})], True, "Cannot tell from EXPLAIN: run alone, no statement is slower on pg2"),
        ([ExplainSkipped(statement="<b>.sql", why="it is refused")], True, "Cannot tell. No EXPLAIN of <b>.sql"),
    ],
)
def test_the_reason_is_one_that_was_seen(tmp_path: Path, noted: list[Event], replicas_lost: bool, said: str) -> None:
    run = RunStore(tmp_path).create("read-scaling", {})
    for event in noted:
        run.note(event)
    assert slowdown_causes.explain_difference(run, replicas_lost=replicas_lost).answer.startswith(said)
    assert "<b>" not in findings.explained(run).to_html()
