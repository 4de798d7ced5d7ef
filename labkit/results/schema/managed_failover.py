"""Blocks of managed-failover: the fault injected into a managed cluster, and how its manager and writers reacted."""

from labkit._internal import names
from labkit.results.schema.base import StoredModel
from labkit.results.schema.blocks import FailoverBlockBase


class PhaseReached(StoredModel):
    """The end of a failover phase, according to the manager's log. Times are ns since the run started."""

    phase: names.FailoverPhase
    at_ns: int
    node: str
    text: str  # the line of the log


class ManagerPreset(StoredModel):
    """A failover manager with one preset of its timing settings, and the failover times to expect from that preset.

    Attributes:
        promises: fault -> the expected (shortest, longest) outage, in seconds.
        phases: fault -> failover phase -> the expected (shortest, longest) time from the fault to the phase's end.
        source: the document from which these times are derived. Without one, `promises` and `phases` are empty.
    """

    manager: names.Manager
    preset: str
    title: str  # the display name
    store: str  # the DCS in which the manager keeps the cluster state
    version: str | None = None  # None: not known
    timings: dict[str, int] = {}  # the manager's timeouts and intervals, under the manager's own setting names
    promises: dict[str, tuple[float, float]] = {}
    phases: dict[str, dict[names.FailoverPhase, tuple[float, float]]] = {}
    source: str = ""


class FaultKind(StoredModel):
    """The description of a fault planned for a run."""

    fault: str
    does: str  # the fault's description, as a sentence without a full stop
    serves: bool  # whether the primary keeps working during this fault; if so, a failover is a false positive


class SkippedCase(StoredModel):
    """A requested part of the experiment that could not be run."""

    what: str  # what was skipped: a manager, timing preset, fault or replication mode, or a combination
    reason: str


class ReportedPrimaryPeriod(StoredModel):
    """A time span in which a node reported itself as primary: it responded, and was not in recovery."""

    node: str
    from_ns: int
    to_ns: int
    committed_ns: int | None = None  # when the node committed a test write sent directly to it; None: never


class AcknowledgementSpan(StoredModel):
    """A time span in which a node acknowledged rows without a long pause; see labkit.results.checkers.outages."""

    node: str
    from_ns: int
    to_ns: int
    rows: int
    survived: int | None  # how many of these rows the final primary has; None if not read back


class SplitBrain(StoredModel):
    """The rows acknowledged while two nodes acted as primary; see labkit.results.checkers.outages."""

    from_ns: int
    to_ns: int
    acknowledged: dict[str, int]  # the rows that each node acknowledged during the split brain
    survived: dict[str, int] | None  # node -> its acknowledged rows that the final primary has; None: not read back


class ManagedFailoverBlock(FailoverBlockBase):
    """One trial on a cluster that a failover manager, such as Patroni, controls.

    `rto_ms` is the longest time after the fault in which no node acknowledged a row. This gap lasts from
    `last_before_ns` to `first_after_ns`. `last_before_ns` is None if no row was acknowledged before the gap, and
    `first_after_ns` is None if none was acknowledged after it.
    """

    manager: names.Manager
    preset: str
    timings: dict[str, int]  # the manager's timeouts and intervals, under the manager's own setting names
    postgresql: str  # the PostgreSQL version
    healed_ns: int | None = None  # when the fault was removed: a paused agent resumed, or a link restored
    phases: list[PhaseReached] = []
    claims: list[ReportedPrimaryPeriod] = []
    acknowledged: list[AcknowledgementSpan] = []
    split_brain: SplitBrain | None = None  # None: two nodes never acknowledged rows at the same time
    false_failover: bool | None = None  # another node became primary although the old one could serve; None: not known
    by_itself: bool | None = None  # whether the old primary rejoined without labkit's help; None: not checked

    @property
    def depends_on_timeouts(self) -> bool:
        """Always true: the result depends on the manager's timeouts rather than on CPU speed."""
        return True

    @property
    def comparison_group_key(self) -> str:
        return f"{self.manager} {self.preset} {self.fault} {self.mode}/{self.level}"
