"""The diagnosis of a slower replica names a cause only when plans, buffer counts and timings support it."""

from typing import Any

import numpy as np
import pytest

from labkit.analysis.summaries.explain_diagnosis import diagnose_replica_slowdown
from labkit.results.schema.events import StatementExplained, StatementTimings

SCAN = {"plan": ("Aggregate", "  Seq Scan on orders"), "hit": 1622, "read": 0, "temporary": 0, "first_read": 0}
SCAN |= {"all_visible_rows": 300_000}


def timings(
    node: str, ms: float, control_ms: float = 2.0, turns: int = 60, noise: float = 0.2, **other: Any
) -> StatementTimings:
    """Return simulated timings of one node. Noise only ever adds time."""
    rng = np.random.default_rng(int(node[-1]))
    took, control = ((least * (1 + rng.exponential(noise, turns))).tolist() for least in (ms, control_ms))
    return StatementTimings.model_validate({"node": node, "took_ms": took, "control_ms": control} | SCAN | other)


def throttled(free: StatementTimings) -> StatementTimings:
    """Return the timings with every second execution slowed, as by a CPU limit."""
    slowed = {name: [ms * (1, 4)[i % 2] for i, ms in enumerate(free[name])] for name in ("took_ms", "control_ms")}
    return free.with_changes(**slowed)


@pytest.mark.parametrize(
    ("primary", "replica", "cause", "evidence"),
    [
        (timings("pg1", 18), timings("pg2", 25), "visibility check", "300,000 rows"),
        (timings("pg1", 18), timings("pg2", 18), "no difference", "about as long"),
        (
            timings("pg1", 18),
            timings("pg2", 25, plan=("Aggregate", "  Index Scan on orders")),
            "another plan",
            "Index Scan",
        ),
        (timings("pg1", 18), timings("pg2", 25, hit=22, read=1600), "colder cache", "pg2 fetches 1,600"),
        (timings("pg1", 25, hit=22, read=1600), timings("pg2", 18), "colder cache", "pg1 fetches 1,600"),
        (timings("pg1", 18), timings("pg2", 25, control_ms=2.8), "less CPU", "pg2 gets less CPU"),
        (timings("pg1", 25, control_ms=2.8), timings("pg2", 18), "less CPU", "pg1 gets less CPU"),
        (timings("pg1", 18), timings("pg2", 50, control_ms=4), "less CPU", "checks each row"),
        (timings("pg1", 18), timings("pg2", 900, control_ms=4), "less CPU", "The rest is unexplained"),
        (timings("pg1", 18), throttled(timings("pg2", 18)), "less CPU", "on average"),
        (timings("pg1", 18), timings("pg2", 18, cancelled=4), "replay conflicts", "4 of 64"),
        (timings("pg1", 18, turns=2), timings("pg2", 18, turns=2, cancelled=9), "replay conflicts", "2 turns"),
        (timings("pg1", 18), timings("pg2", 25, temporary=900), "cannot tell", "work_mem"),
        (timings("pg1", 18, all_visible_rows=0), timings("pg2", 25), "cannot tell", "VACUUM (FREEZE)"),
        (timings("pg1", 18), timings("pg2", 500), "cannot tell", "no sequential scan"),
        (timings("pg1", 25), timings("pg2", 18), "cannot tell", "primary may be busier"),
        (timings("pg1", 18, turns=5), timings("pg2", 25, turns=5), "cannot tell", "5 turns"),
        (timings("pg1", 18, turns=6, noise=3), timings("pg2", 19, turns=6, noise=3), "cannot tell", "vary too much"),
        (timings("pg1", 0.004, noise=0), timings("pg2", 0.004, noise=0), "no difference", "about as long"),
        (timings("pg1", 18), timings("pg2", 18, first_read=1622), "no difference", "first run"),
    ],
)
def test_diagnosis_names_the_cause_and_cites_its_evidence(
    primary: StatementTimings, replica: StatementTimings, cause: str, evidence: str
):
    found = diagnose_replica_slowdown(StatementExplained(statement="<mine>.sql", primary=primary, replica=replica))
    assert found.cause == cause
    assert evidence in str(found)
    assert "&lt;mine&gt;" in found.html()


@pytest.mark.parametrize(
    ("replica_ms", "replica_control_ms", "true"), [(18, 2, None), (25, 2, "visibility check"), (25.2, 2.8, "less CPU")]
)
def test_noise_rarely_produces_a_false_cause(replica_ms: float, replica_control_ms: float, true: str | None):
    rng, wrong = np.random.default_rng(1), 0

    def noisy(node: str, ms: float, control_ms: float) -> StatementTimings:
        took, control = (least * (1 + rng.exponential(1.0, 60)) for least in (ms, control_ms))
        return StatementTimings.model_validate(
            {"node": node, "took_ms": took.tolist(), "control_ms": control.tolist()} | SCAN
        )

    for _ in range(100):
        sides = {"primary": noisy("pg1", 18, 2), "replica": noisy("pg2", replica_ms, replica_control_ms)}
        found = diagnose_replica_slowdown(StatementExplained(statement="scan.sql", **sides))
        wrong += bool({found.cause, *found.also} - {true, "no difference", "cannot tell"})
    assert wrong <= 5
