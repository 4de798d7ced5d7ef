"""Blocks of managed-failover: what was done to a managed cluster, and what its manager and its writers made of it."""

from __future__ import annotations

from labkit._internal import names
from labkit.results.schema.base import Record
from labkit.results.schema.blocks import AuditedBlock


class PhaseReached(Record):
    """When a phase of a failover was over, by the manager's log. Times are ns since the run's epoch."""

    phase: names.Phase
    at_ns: int
    node: str
    text: str  # the line of the log


class Watched(Record):
    """A manager and preset that a run was to try, with what the manager declares about itself.

    `promises`: fault -> the shortest and the longest outage in seconds that `source` gives for these timings;
    `phases`: fault -> phase -> the same for the time from the fault to the end of that phase. Empty where nobody says.
    """

    manager: names.Manager
    preset: str
    title: str  # as people write it
    store: str  # what holds its knowledge
    version: str | None = None  # None: not known
    timings: dict[str, int] = {}  # by its own names
    promises: dict[str, tuple[float, float]] = {}
    phases: dict[str, dict[names.Phase, tuple[float, float]]] = {}
    source: str = ""


class FaultKind(Record):
    """What was to be done to clusters under the name of a fault."""

    fault: str
    does: str  # a sentence without its full stop
    serves: bool  # the old primary could go on serving clients: a failover is then a false one


class LeftOut(Record):
    """Something that was asked for and could not be tried."""

    what: str  # a manager, a preset, a fault or a mode, or several of them
    reason: str


class Claim(Record):
    """A span in which a node reported itself as primary: it answered, and was not in recovery."""

    node: str
    from_ns: int
    to_ns: int
    committed_ns: int | None = None  # it acknowledged a client that tried it alone; None: it did not, or none tried


class Acknowledged(Record):
    """A span in which a node acknowledged rows, without a longer pause. See labkit.results.checkers.acknowledged."""

    node: str
    from_ns: int
    to_ns: int
    rows: int
    survived: int | None  # how many of them the last primary has; None: not read back


class SplitBrain(Record):
    """Rows that were acknowledged while two nodes acknowledged rows. See labkit.results.checkers.acknowledged."""

    from_ns: int
    to_ns: int
    acknowledged: dict[str, int]  # node -> rows, in that time
    survived: dict[str, int] | None  # node -> how many of them the last primary has; None: not read back


class ManagedBlock(AuditedBlock):
    """One trial of a managed cluster.

    `rto_ms` is the longest time after the fault in which no writer's row was acknowledged by any node, from
    `last_before_ns` to `first_after_ns`; the latter two are None where no row was acknowledged before, or after.
    """

    manager: names.Manager
    preset: str
    timings: dict[str, int]  # of the manager, by its own names
    postgresql: str  # version
    healed_ns: int | None = None  # the cause was taken away: a paused agent resumed, a link whole again
    phases: list[PhaseReached] = []
    claims: list[Claim] = []
    acknowledged: list[Acknowledged] = []
    split_brain: SplitBrain | None = None  # None: never did two nodes acknowledge rows at the same time
    false_failover: bool | None = None  # another node became primary although the old one could serve; None: not known
    by_itself: bool | None = None  # the old primary came back as a replica without the lab's help; None: not waited for

    @property
    def waits(self) -> bool:
        """An outage ends when a lease or a health check does."""
        return True

    @property
    def cell(self) -> str:
        return f"{self.manager} {self.preset} {self.fault} {self.mode}/{self.level}"
