"""Synthetic read-consistency runs with known results, recorded as the experiment records them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from fix_records import a_host, a_host_cpu, a_server

from labkit._internal.names import Anomaly, ReadPolicy
from labkit.results.schema import (
    AnomalyExampleOperation,
    AnomalySummary,
    ConsistencyBlock,
    FaultInterval,
    NodeAvailabilityInterval,
)
from labkit.results.store import Run, RunStore

SECOND, MS = 1_000_000_000, 1_000_000
CHANCES = 20_000


def moment(
    who: str, did: str, node: str, versions: dict[int, int], from_ms: float, to_ms: float
) -> AnomalyExampleOperation:
    return AnomalyExampleOperation(
        who=who,
        did=did,
        node=node,
        versions=versions,
        start_ns=int(from_ms * MS),
        end_ns=int(to_ms * MS),  # type: ignore[arg-type]
    )


WITNESSES: dict[Anomaly, list[AnomalyExampleOperation]] = {
    "stale-own-write": [
        moment("session 7", "wrote", "pg1", {19: 4}, 0, 1.2),
        moment("session 7", "read", "pg3", {19: 3}, 9.4, 9.9),
    ],
    "older-than-before": [
        moment("session 3", "read", "pg2", {2: 8}, 0, 0.4),
        moment("session 3", "read", "pg3", {2: 7}, 0.5, 0.9),
    ],
    "reply-before-original": [
        moment("session 1", "wrote", "pg1", {0: 5}, 0, 1),
        moment("session 2", "wrote", "pg1", {1: 9}, 2.1, 3),
        moment("session 3", "read", "pg2", {1: 9}, 3.1, 3.5),
        moment("session 3", "read", "pg3", {0: 4}, 3.6, 4),
    ],
    "long-fork": [
        moment("session 4", "wrote", "pg1", {3: 117}, 0, 1.9),
        moment("session 5", "wrote", "pg1", {6: 98}, 0.1, 1.8),
        moment("observer 0", "read", "pg1", {3: 117, 6: 97}, 1.1, 1.5),
        moment("observer 2", "read", "pg2", {3: 116, 6: 98}, 1.2, 1.6),
    ],
    "unseen-write": [
        moment("session 4", "wrote", "pg1", {3: 117}, 0, 1.9),
        moment("session 8", "read", "pg3", {3: 116}, 1300, 1301),
    ],
}


def a_policy(
    policy: ReadPolicy = "round-robin", reads_per_s: float = 9000.0, seen: dict[Any, int] | None = None, **facts: Any
) -> ConsistencyBlock:
    """Return a ten-second block under one policy. `seen` maps anomalies to their counts in `CHANCES` operations."""
    found = [
        AnomalySummary(anomaly=anomaly, chances=CHANCES, count=many)
        if not (many := (seen or {}).get(anomaly, 0))
        else AnomalySummary(
            anomaly=anomaly,
            chances=CHANCES,
            count=many,
            versions={1: many},
            ms={5.0: many},
            worst_ms=4.8,
            witness=story,
        )
        for anomaly, story in WITNESSES.items()
    ]
    whole: dict[str, Any] = {"block": 0, "policy": policy, "scenario": "steady", "round": 0, "mode": "ANY 1"}
    whole |= {"levels": ["on", "off"], "nodes": ["pg1", "pg2", "pg3"], "sessions": 16, "observers": 3, "registers": 8}
    whole |= {"bound_ms": 1000.0, "from_ns": 0, "warm_until_ns": SECOND, "to_ns": 11 * SECOND}
    whole |= {"reads": int(10 * reads_per_s), "commits": 9000, "snapshots": CHANCES, "reads_per_s": reads_per_s}
    whole |= {"read_p50_ms": 0.9, "read_p99_ms": 4.0, "commits_per_s": 900.0, "commit_p50_ms": 2.0}
    whole |= {"commit_p99_ms": 9.0, "on_primary": 1.0 if policy == "primary-only" else 0.33, "found": found}
    whole |= {"served": served((0, 11)), "host_cpu": a_host_cpu(), "disturbed": False}
    return ConsistencyBlock(**whole | facts)


def served(*commits_s: tuple[float, float], reads_s: tuple[float, float] = (0, 11)) -> list[NodeAvailabilityInterval]:
    """Return one span of reads on a replica, and the given spans of commits on the primary."""
    spans = [("pg2", "reads", reads_s), *(("pg1", "commits", span) for span in commits_s)]
    return [
        NodeAvailabilityInterval(
            node=node, what=what, from_ns=int(begin * SECOND), to_ns=int(end * SECOND), operations=9
        )  # type: ignore[arg-type]
        for node, what, (begin, end) in spans
    ]


def held(from_s: float, to_s: float) -> list[FaultInterval]:
    """Return the record of a query that blocked WAL replay on pg2 from `from_s` to `to_s`."""
    return [
        FaultInterval(
            cause="replay held by a query", node="pg2", from_ns=int(from_s * SECOND), to_ns=int(to_s * SECOND)
        )
    ]


@pytest.fixture
def consistency_run(tmp_path: Path) -> Callable[..., Run]:
    """Return a factory, `consistency_run(blocks, **parameters)`, that writes a complete run of the given blocks."""

    def make(blocks: Sequence[ConsistencyBlock], **parameters: Any) -> Run:
        nodes = [a_server("pg1", "primary"), a_server("pg2"), a_server("pg3")]
        run = RunStore(tmp_path / "runs").create("read-consistency", parameters, host=a_host(), nodes=nodes)
        run.update(blocks=[block.with_changes(block=number) for number, block in enumerate(blocks)])
        run.set_status("complete")
        return run

    return make
