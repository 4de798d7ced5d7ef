"""The events recorded by the steps of a failover and of a failover trial.

Each class defines the event's description, and its labels in the timeline and in the outage chart.
"""

from collections.abc import Mapping
from typing import ClassVar

from labkit._internal.lsn import format_lsn
from labkit._internal.number_formatting import format_quantity
from labkit._internal.sync_replication_setting import ASYNC, SyncCommitLevel, SyncReplicationSetting
from labkit.results.schema.base import VERDICT_DESCRIPTIONS, ReplicationMode, Verdict
from labkit.results.schema.blocks import PromotionCandidateRecord, SurvivingNodeState
from labkit.results.schema.events import TrialEvent


class StepEvent(TrialEvent):
    """An event recorded by a step. labkit.results.failover_steps lists the events of each step."""

    caption: ClassVar[str] = ""  # the default result of `label()`
    mark: ClassVar[str] = ""  # the event's label in the outage chart; empty if the chart omits the event
    # Some events are not stored in events.jsonl. For those, this names the block field with the event's time.
    time_field: ClassVar[str] = ""

    def label(self) -> str:
        """Return the event's label in the failover's timeline; "" if it is not shown there."""
        return self.caption


class SyncReplicationConfigured(StepEvent):
    """Synchronous replication has been set up for the trial."""

    kind: str = "synchronous"
    mode: ReplicationMode | None = None  # None: not recorded, see the run's parameters
    level: SyncCommitLevel | None = None  # synchronous_commit
    states: dict[str, str]  # replica -> sync_state

    def describe(self) -> str:
        states = ", ".join(f"{node} {state}" for node, state in self.states.items())
        awaited = "no replica" if self.mode == ASYNC else self.mode
        return f"commits wait for {awaited}, synchronous_commit = {self.level}: {states}"


class WritersStarted(StepEvent):
    """The writers have begun, and the first row is acknowledged."""

    kind: str = "writing"
    node: str
    writers: int

    def describe(self) -> str:
        return f"{format_quantity(self.writers, 'writer appends rows', 'writers append rows')} on {self.node}"


class ReplicasHeldBack(StepEvent):
    """Replicas were stopped from receiving WAL, before the fault."""

    kind: str = "held_back"
    nodes: list[str]

    def describe(self) -> str:
        return f"{', '.join(self.nodes)} held back: WAL streaming is stopped"


class FaultInjected(StepEvent):
    """The fault was injected into the primary."""

    kind: str = "fault"
    fault: str
    node: str
    at_ns: int  # the time just before the fault, since the run started
    signalled_ms: float | None = None  # how long it took to send the signal to all of the primary's processes
    text = "{node} is lost: {fault}"
    caption = "the primary is lost"
    mark = "lost"


class FailureDetected(StepEvent):
    """The loss of the primary was detected."""

    kind: str = "detected"
    node: str
    reason: str  # why the existing connection to the primary broke and why reconnecting failed, separated by "; "
    caption = "detected: the primary accepts no connections"
    mark = "noticed"

    def describe(self) -> str:
        """Describe why the existing connection to the primary broke and why reconnecting failed, in libpq's words."""
        first, _, second = self.reason.partition("; ")
        new = second.splitlines()[0] if second else "not tried"
        details = ["existing connection: " + first.splitlines()[0], f"new connection: {new}"]
        return "\n".join([f"detected: {self.node} accepts no connections", *details])


class StepCompleted(StepEvent):
    """A step of the failover has ended."""

    took_ms: float


class WalPositionsRead(StepCompleted):
    """The WAL positions of the surviving nodes were read."""

    kind: str = "survey"
    primary_lsn: int | None = None  # the last known LSN of the failed primary
    survivors: list[SurvivingNodeState]
    replication: str  # the synchronous replication setting, as <mode>/<level>
    caption = "LSNs of the survivors read, their WAL receivers stopped"

    def describe(self) -> str:
        return "\n".join(
            f"{s.name} has received {_format_optional_lsn(s.received)} "
            f"and replayed {_format_optional_lsn(s.replayed)}, timeline {s.timeline}"
            + (" on a different history from the primary's" if s.stray else "")
            + (f", has WAL up to {format_lsn(s.on_disk)} on its disk" if s.on_disk else "")
            + (", replays WAL with a delay" if s.delayed else "")
            + (", its replay is paused" if s.replay_paused else "")
            if s.answers
            else f"{s.name} does not respond"
            for s in self.survivors
        )


class CandidateChosen(StepCompleted):
    """The node to promote was chosen. `table` lists the candidates; it is empty if that node was already promoted."""

    kind: str = "decide"
    chosen: str
    table: list[PromotionCandidateRecord] = []
    choices: dict[str, str | None] = {}  # failover manager -> the node that it would promote
    refusals: list[str] = []  # the safety checks that failed, and were overridden with accept_data_loss
    loss: str = ""  # describes the data that only the old primary has; empty if none, or unknown
    unproven: str = ""  # a warning if acknowledged commits may be lost despite synchronous replication
    caption = "candidate chosen"

    def describe(self) -> str:
        overridden = [f"overridden: {reason}" for reason in self.refusals]
        is_behind = any(row.node == self.chosen and row.behind_best_bytes for row in self.table)
        clause = f"{self.chosen} lacks" if is_behind else "only the old primary has"
        lost = [f"lost: {self.loss}, which {clause}"] if self.loss else []
        others = [f"{manager} {name or 'none'}" for manager, name in self.choices.items()]
        rules = f"; each manager's rule would choose: {', '.join(others)}" if others else ""
        return "\n".join([f"{self.chosen} is chosen{rules}", *lost, *overridden])


class PreflightChecked(StepCompleted):
    """The candidate was checked for problems that would make the promotion crash or be refused."""

    kind: str = "preflight"
    problems: list[str] = []
    primary: str = ""  # the candidate's name if it is already a primary, which needs no check; else empty

    def describe(self) -> str:
        if self.primary:
            return f"nothing to check: {self.primary} is a primary already"
        return "; ".join(self.problems) or "no problem found"

    def label(self) -> str:
        return f"preflight: {self.describe()}" if self.primary else "preflight: no problem found"


class OldPrimaryFenced(StepCompleted):
    """The old primary was fenced, so that it cannot return as a second primary."""

    kind: str = "fence"
    unfenced: list[str] = []  # why fencing failed, if the failover was forced to continue anyway
    replica: str = ""  # the old primary's name if it already runs as a replica; else empty
    loss: str = ""  # describes the data that only the old primary has, including what it wrote until it was fenced
    unproven: str = ""  # a warning if acknowledged commits may be lost despite synchronous replication
    caption = "old primary fenced"

    def describe(self) -> str:
        fenced = f"{self.replica} was fenced before, and runs as a replica" if self.replica else ""
        done = fenced or "the old primary is stopped, and can restart only as a replica"
        return ("; ".join(self.unfenced) or done) + (f"; lost so far: {self.loss}" if self.loss else "")


class PromoteCalled(StepEvent):
    """pg_promote() is called on the candidate."""

    kind: str = "promote_called"
    node: str
    text = "SELECT pg_promote() on {node}"
    caption = "promotion requested"


class CandidatePromoted(StepCompleted):
    """The candidate has become the primary."""

    kind: str = "promote"
    node: str
    left_behind: dict[str, str] = {}  # surviving node -> why it cannot replicate from the new primary
    text = "{node} is the primary"
    caption = "promotion done"
    mark = "promoted"


class SettingsRepaired(StepCompleted):
    """The new primary's synchronous replication settings were adjusted, so that commits do not hang."""

    kind: str = "repair"
    settings: dict[str, str | None]  # setting -> its new value; None: the setting was reset
    found: dict[str, str] = {}  # the previous values; empty in older runs, which did not record them

    def describe(self) -> str:
        changed = ", ".join(f"{name} = '{value}'" for name, value in self.settings.items())
        return changed or f"nothing to repair{_describe_sync_setting(self.found)}"

    def label(self) -> str:
        return "inherited settings repaired" if self.settings else "inherited settings checked: nothing to repair"


class WritersRedirected(StepCompleted):
    """The writers are sent to the new primary."""

    kind: str = "route"
    text = "the writers are sent to the new primary"
    caption = "writers sent to the new primary"


class FirstWrite(StepEvent):
    """The new primary acknowledges its first row. This event is not recorded, but derived from the writers' log."""

    kind: str = "first_write"
    caption = "first row acknowledged by the new primary"
    mark = "first row"
    time_field = "first_after_ns"


class ReplicasRepointed(StepCompleted):
    """The other replicas now follow the new primary."""

    kind: str = "repoint"
    followers: list[str]
    left_behind: dict[str, str] = {}
    mark = "replica follows"

    def describe(self) -> str:
        if not self.followers:
            return "the new primary has no replicas"
        verb = "streams" if len(self.followers) == 1 else "stream"
        return f"{', '.join(self.followers)} {verb} from the new primary"

    def label(self) -> str:
        return "other replicas stream from the new primary" if self.followers else ""


class StepFailed(StepEvent):
    """A failover step was refused or failed. The event includes the step's results up to that point."""

    problem: str
    table: list[PromotionCandidateRecord] = []

    def describe(self) -> str:
        return f"failed: {self.problem.splitlines()[0]}"


class WritesResumed(StepEvent):
    """The new primary has acknowledged a row."""

    kind: str = "writing_again"
    node: str
    text = "{node} has acknowledged a row"


class WritersStopped(StepEvent):
    """The writers have stopped."""

    kind: str = "written"
    outcomes: dict[str, int]  # outcome -> transactions

    def describe(self) -> str:
        return "transactions of the writers: " + ", ".join(f"{n:,} {name}" for name, n in self.outcomes.items() if n)


class RowsReadBack(StepEvent):
    """The rows of the new primary were read for the audit."""

    kind: str = "read_back"
    node: str
    rows: int

    def describe(self) -> str:
        return f"{format_quantity(self.rows, 'row')} read back from {self.node}"


class WritesAudited(StepEvent):
    """The data-loss audit has ended. The row counts (kept, lost, …) are None if no rows were read back."""

    kind: str = "audit"
    verdict: Verdict
    reason: str
    kept: int | None
    lost: int | None
    recovered: int | None
    gone: int | None
    contradicted: int | None
    refused: int | None
    duplicated: int | None
    unexpected: int | None

    def describe(self) -> str:
        return f"audit {VERDICT_DESCRIPTIONS[self.verdict]}: {self.reason}"


class UnreplicatedRowsFound(StepEvent):
    """Unreplicated rows were found on the old primary."""

    kind: str = "ghosts"
    node: str
    rows: int
    transactions: int

    def describe(self) -> str:
        rows, transactions = format_quantity(self.rows, "row"), format_quantity(self.transactions, "transaction")
        return f"only {self.node} has {rows}, of {transactions}"


class RewindFailed(StepEvent):
    """pg_rewind failed; a base backup is taken instead."""

    kind: str = "rewind_failed"
    reason: str
    text = "pg_rewind failed: {reason}"


class Rejoined(StepEvent):
    """The old primary has rejoined the cluster as a replica."""

    kind: str = "rejoined"
    node: str
    how: str
    text = "{node} has rejoined as a replica, using {how}"
    caption = "old primary back as a replica"


def _describe_sync_setting(settings: Mapping[str, str]) -> str:
    """Describe what commits wait for under these settings; "" if the settings are unknown."""
    if not settings:
        return ""
    names, level = settings["synchronous_standby_names"], settings["synchronous_commit"]
    waits = SyncReplicationSetting.from_standby_names(names, level).guaranteed_replicas
    return f": commits wait for {names}, synchronous_commit = {level}" if waits else ": commits wait for no replica"


def _format_optional_lsn(lsn: int | None) -> str:
    return "nothing" if lsn is None else format_lsn(lsn)
