"""Synthetic managed-failover runs with known results, recorded as the experiment records them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from fix_records import COUNTS, a_host, a_host_cpu, a_server

from labkit.results.schema import (
    AcknowledgementSpan,
    AuditRowCounts,
    FaultKind,
    ManagedFailoverBlock,
    ManagerPreset,
    ReportedPrimaryPeriod,
    SkippedCase,
    SplitBrain,
)
from labkit.results.store import Run, RunStore

SECOND = 1_000_000_000
BEGAN, FAULT, LOAD_S = SECOND, 4 * SECOND, 60

FAULTS = [
    FaultKind(fault="postgres-killed", does="the primary's server processes are killed", serves=False),
    FaultKind(fault="node-killed", does="the primary's server and its agent are killed", serves=False),
    FaultKind(fault="agent-killed", does="the primary's agent is killed, its server goes on", serves=True),
    FaultKind(fault="primary-cut-off", does="the primary is cut off, its clients reach it", serves=True),
    FaultKind(fault="slow-link-200ms", does="what the primary sends and gets arrives later", serves=True),
]


def a_managed(rto_s: float | None = 20.0, **facts: Any) -> ManagedFailoverBlock:
    """Return a trial that lost its primary. Writes resumed after `rto_s` seconds, or never if that is None."""
    ends = None if rto_s is None else FAULT + int(rto_s * SECOND)
    whole: dict[str, Any] = {"block": 0, "manager": "patroni", "preset": "fastest", "timings": {"ttl": 20}}
    whole |= {"postgresql": "18.6", "fault": "node-killed", "seed": 1, "mode": "ANY 1", "level": "on", "old": "pg1"}
    whole |= {"new": "pg2", "fault_ns": FAULT, "from_ns": BEGAN, "to_ns": FAULT + LOAD_S * SECOND}
    whole |= {"transactions": {"ok": 3}, "rate_per_s": 900.0, "commit_p50_ms": 1.0, "commit_p99_ms": 3.0}
    whole |= {"last_before_ns": FAULT, "first_after_ns": ends, "rto_ms": None if rto_s is None else rto_s * 1e3}
    whole |= {"read_ns": 90 * SECOND, "views": ["promoted"], "verdict": "true", "reason": "all 3 are there"}
    whole |= {"counts": AuditRowCounts(**COUNTS), "false_failover": False, "host_cpu": a_host_cpu(), "disturbed": False}
    return ManagedFailoverBlock(**whole | facts)


def lost(rows: int) -> dict[str, Any]:
    """Return the fields of a trial that lost acknowledged rows."""
    return {"verdict": "false", "reason": f"{rows} lost", "counts": AuditRowCounts(**COUNTS | {"lost": rows})}


def two_primaries(old: int, new: int, **survived: int) -> dict[str, Any]:
    """Return the fields of a trial with a 10 s split brain. `survived` gives the surviving rows by node."""
    claims = [ReportedPrimaryPeriod(node="pg1", from_ns=BEGAN, to_ns=FAULT + 31 * SECOND)]
    claims.append(ReportedPrimaryPeriod(node="pg2", from_ns=FAULT + 20 * SECOND, to_ns=FAULT + 60 * SECOND))
    served = [
        AcknowledgementSpan(node=each.node, from_ns=each.from_ns, to_ns=each.to_ns, rows=9, survived=4)
        for each in claims
    ]
    both = SplitBrain(
        from_ns=FAULT + 20 * SECOND,
        to_ns=FAULT + 30 * SECOND,
        acknowledged={"pg1": old, "pg2": new},
        survived=survived or None,
    )
    return {
        "fault": "agent-killed",
        "claims": claims,
        "acknowledged": served,
        "split_brain": both,
        "false_failover": True,
    }


UNREAD: dict[str, Any] = {
    "verdict": "unknown",
    "reason": "nothing was read back, of 3 acknowledged rows",
    "views": [],
    "counts": None,
}


def watched(manager: str = "patroni", preset: str = "fastest", title: str = "Patroni", **facts: Any) -> ManagerPreset:
    return ManagerPreset(**{"manager": manager, "preset": preset, "title": title, "store": "etcd"} | facts)


@pytest.fixture
def managed_run(tmp_path: Path) -> Callable[..., Run]:
    """Return a factory, `managed_run(blocks, managers, left_out)`, that writes a complete run of the given trials."""

    def make(
        blocks: Sequence[ManagedFailoverBlock], managers: Sequence[ManagerPreset] = (), out: Sequence[SkippedCase] = ()
    ) -> Run:
        nodes = [a_server("pg1", "primary"), a_server("pg2"), a_server("pg3")]
        run = RunStore(tmp_path / "runs").create("managed-failover", {}, host=a_host(), nodes=nodes, faults=FAULTS)
        numbered = [block.with_changes(block=number) for number, block in enumerate(blocks)]
        run.update(blocks=numbered, managers=list(managers) or [watched()], left_out=list(out))
        run.set_status("complete")
        return run

    return make
