"""What the logger `labkit` says while a run is driven: a line for each thing that the run notes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from labkit._internal.progress import log
from labkit._internal.units import count
from labkit.results.schema import Block, Event, Facts, RunRecord


def facts(record: RunRecord[Any], noted: Facts) -> None:
    """That the servers are up, and that the data is there."""
    if nodes := noted.get("nodes"):
        log.info("%s: servers are up: %s", record.experiment, ", ".join(f"{n.name} ({n.role})" for n in nodes))
    if "dataset" in noted and record.dataset is not None:
        log.info("%s: the table users has %s", record.experiment, count(record.dataset.rows, "row"))


def event(record: RunRecord[Any], noted: Event) -> None:
    """What an event says, or else its kind."""
    log.info("%s: %s", record.experiment, _Worded(noted))


@dataclass(frozen=True)
class _Worded:
    """Worded only if somebody listens: the steps of a failover are timed."""

    event: Event

    def __str__(self) -> str:
        return "; ".join(self.event.says().splitlines()) or self.event.kind.replace("_", " ")


def block(record: RunRecord[Any], noted: Block) -> None:
    """That one more block has ended."""
    log.info("%s: block %d has ended%s", record.experiment, noted.block, noted.cell and f": {noted.cell}")


def status(record: RunRecord[Any]) -> None:
    """How far the run has come, and why if it failed."""
    log.info("%s: %s%s", record.experiment, record.status, f": {record.problem}" if record.problem else "")
