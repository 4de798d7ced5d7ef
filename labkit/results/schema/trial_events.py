"""What the steps of a failover, and of a trial around one, note. Each event says its own text, label and mark."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from labkit._internal.lsn import lsn_text
from labkit._internal.replication import ASYNC, Level, Replication
from labkit._internal.units import count
from labkit.results.schema.base import VERDICT_WORDS, ReplicationMode, Verdict
from labkit.results.schema.blocks import Standing, Survivor
from labkit.results.schema.events import OfTrial


class StepEvent(OfTrial):
    """One thing that a step notes. labkit.results.steps says which step notes what."""

    caption: ClassVar[str] = ""
    mark: ClassVar[str] = ""  # its name in the figure of the outage, if it is marked there
    fact: ClassVar[str] = ""  # the entry of the trial's facts that says when it was, if it is not recorded

    def label(self) -> str:
        """How it is shown among the times of a failover; empty where it is not."""
        return self.caption


class Synchronous(StepEvent):
    """Commits wait for replicas as the trial asks."""

    kind: str = "synchronous"
    mode: ReplicationMode | None = None  # where it is not noted, as the run's parameters have it
    level: Level | None = None  # synchronous_commit
    states: dict[str, str]  # replica -> sync_state

    def says(self) -> str:
        states = ", ".join(f"{node} {state}" for node, state in self.states.items())
        who = "no replica" if self.mode == ASYNC else self.mode
        return f"commits wait for {who}, synchronous_commit = {self.level}: {states}"


class Writing(StepEvent):
    """The writers have begun, and the first row is acknowledged."""

    kind: str = "writing"
    node: str
    writers: int

    def says(self) -> str:
        return f"{count(self.writers, 'writer appends rows', 'writers append rows')} on {self.node}"


class HeldBack(StepEvent):
    """Replicas receive nothing any more, before the fault."""

    kind: str = "held_back"
    nodes: list[str]

    def says(self) -> str:
        return f"{', '.join(self.nodes)} held back: nothing more is received there"


class Fault(StepEvent):
    """The primary is lost."""

    kind: str = "fault"
    fault: str
    node: str
    at_ns: int  # since the run's epoch: just before
    signalled_ms: float | None = None  # from the first process's signal to the last one's
    text = "{node} is lost: {fault}"
    caption = "the primary is lost"
    mark = "lost"


class Detected(StepEvent):
    """The loss is noticed."""

    kind: str = "detected"
    node: str
    reason: str  # how the open connection ended; and why a new one failed
    caption = "noticed: it accepts no connections"
    mark = "noticed"

    def says(self) -> str:
        """The reason is how the open connection ended, then why a new one failed, in libpq's words and lines."""
        first, _, second = self.reason.partition("; ")
        new = second.splitlines()[0] if second else "not tried"
        known = ["the open connection: " + first.splitlines()[0], f"a new one: {new}"]
        return "\n".join([f"noticed: {self.node} accepts no connections", *known])


class StepTaken(StepEvent):
    """A step of the failover has ended."""

    took_ms: float


class Survey(StepTaken):
    """What every survivor has."""

    kind: str = "survey"
    primary_lsn: int | None = None  # the last that is known of the lost primary
    survivors: list[Survivor]
    replication: str  # what commits waited for: <mode>/<level>
    caption = "LSNs of the survivors read, their WAL receivers stopped"

    def says(self) -> str:
        return "\n".join(
            f"{s.name} has received {_lsn(s.received)} and replayed {_lsn(s.replayed)}, timeline {s.timeline}"
            + (" on a different history from the primary's" if s.stray else "")
            + (f", has WAL up to {lsn_text(s.on_disk)} on its disk" if s.on_disk else "")
            + (", applies it with a delay" if s.delayed else "")
            + (", its replay is paused" if s.replay_paused else "")
            if s.answers
            else f"{s.name} does not answer"
            for s in self.survivors
        )


class Decide(StepTaken):
    """`chosen` says so where a failover before had promoted it already; there is no table then."""

    kind: str = "decide"
    chosen: str
    table: list[Standing] = []
    choices: dict[str, str | None] = {}  # manager -> whom its rule would promote
    refusals: list[str] = []  # that accept_data_loss overrode
    loss: str = ""  # what only the old primary has, in words; empty where nothing is lost, or it is not known
    caption = "candidate chosen"

    def says(self) -> str:
        overridden = [f"overridden: {reason}" for reason in self.refusals]
        is_behind = any(row.node == self.chosen and row.behind_best_bytes for row in self.table)
        which = f"{self.chosen} lacks" if is_behind else "only the old primary has"
        lost = [f"lost: {self.loss}, which {which}"] if self.loss else []
        others = [f"{manager} {name or 'none'}" for manager, name in self.choices.items()]
        rules = f"; by each rule: {', '.join(others)}" if others else ""
        return "\n".join([f"{self.chosen} is chosen{rules}", *lost, *overridden])


class Preflight(StepTaken):
    """What would make the promotion crash or be refused."""

    kind: str = "preflight"
    problems: list[str] = []
    primary: str = ""  # the candidate, where it is a primary already: there is nothing to look for

    def says(self) -> str:
        if self.primary:
            return f"nothing to look for: {self.primary} is a primary already"
        return "; ".join(self.problems) or "no problem found"

    def label(self) -> str:
        return f"preflight: {self.says()}" if self.primary else "preflight: no problem found"


class Fence(StepTaken):
    """The old primary cannot come back as a second one."""

    kind: str = "fence"
    unfenced: list[str] = []  # why a node is not, where that was overridden
    replica: str = ""  # the old primary, where it runs as a replica already
    loss: str = ""  # counted again, as the old primary ran until now
    caption = "old primary fenced"

    def says(self) -> str:
        fenced = f"{self.replica} was fenced before, and runs as a replica" if self.replica else ""
        done = fenced or "the old primary is stopped, and its data marked as a replica's"
        return ("; ".join(self.unfenced) or done) + (f"; lost by now: {self.loss}" if self.loss else "")


class PromoteCalled(StepEvent):
    """The candidate is asked to end its recovery."""

    kind: str = "promote_called"
    node: str
    text = "{node} is asked to end its recovery"
    caption = "promotion asked for"


class Promote(StepTaken):
    """The candidate has become the primary."""

    kind: str = "promote"
    node: str
    left_behind: dict[str, str] = {}  # survivor -> why it cannot follow
    text = "{node} is the primary"
    caption = "promotion done"
    mark = "promoted"


class Repair(StepTaken):
    """What the new primary had inherited is undone."""

    kind: str = "repair"
    settings: dict[str, str | None]  # those that were changed; None: reset
    found: dict[str, str] = {}  # what the server was set to before; empty in older runs, which did not note it

    def says(self) -> str:
        changed = ", ".join(f"{name} = '{value}'" for name, value in self.settings.items())
        return changed or f"nothing to repair{_waiting(self.found)}"

    def label(self) -> str:
        return "inherited settings repaired" if self.settings else "inherited settings checked: nothing to repair"


class Route(StepTaken):
    """The writers are sent to the new primary."""

    kind: str = "route"
    text = "the writers are sent to the new primary"
    caption = "writers sent to the new primary"


class FirstWrite(StepEvent):
    """The new primary acknowledges its first row. Only the ledger shows it: no such event is recorded."""

    kind: str = "first_write"
    caption = "first row acknowledged by the new primary"
    mark = "first row"
    fact = "first_after_ns"


class Repoint(StepTaken):
    """The others follow the new primary."""

    kind: str = "repoint"
    followers: list[str]
    left_behind: dict[str, str] = {}
    mark = "replica follows"

    def says(self) -> str:
        followers = self.followers
        return (
            f"{', '.join(followers)} streams from the new primary"
            if followers
            else "no other replica is left to follow"
        )

    def label(self) -> str:
        return "other replicas stream from it" if self.followers else ""


class StepFailed(StepEvent):
    """A step of a failover was refused or failed; with what was known by then, as the step's own event has it."""

    problem: str
    table: list[Standing] = []

    def says(self) -> str:
        return f"failed: {self.problem.splitlines()[0]}"


class WritingAgain(StepEvent):
    """The new primary has acknowledged a row."""

    kind: str = "writing_again"
    node: str
    text = "{node} has acknowledged a row"


class Written(StepEvent):
    """The writers have ended."""

    kind: str = "written"
    outcomes: dict[str, int]  # outcome -> transactions

    def says(self) -> str:
        return "transactions of the writers: " + ", ".join(f"{n:,} {name}" for name, n in self.outcomes.items() if n)


class ReadBack(StepEvent):
    """The rows of the new primary are read back."""

    kind: str = "read_back"
    node: str
    rows: int

    def says(self) -> str:
        return f"{count(self.rows, 'row')} read back from {self.node}"


class Audited(StepEvent):
    """The verdict, and the rows of every class; None where nothing was read back."""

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

    def says(self) -> str:
        return f"audit {VERDICT_WORDS[self.verdict]}: {self.reason}"


class GhostsFound(StepEvent):
    """What the old primary alone has."""

    kind: str = "ghosts"
    node: str
    rows: int
    transactions: int

    def says(self) -> str:
        return f"{self.node} alone has {count(self.rows, 'row')}, of {count(self.transactions, 'transaction')}"


class RewindFailed(StepEvent):
    """pg_rewind failed; a base backup is taken instead."""

    kind: str = "rewind_failed"
    reason: str
    text = "pg_rewind could not: {reason}"


class Rejoined(StepEvent):
    """The old primary follows as a replica."""

    kind: str = "rejoined"
    node: str
    how: str
    text = "{node} follows as a replica, by {how}"
    caption = "old primary back as a replica"


def _waiting(settings: Mapping[str, str]) -> str:
    """What commits wait for by these settings; nothing where they are not known."""
    if not settings:
        return ""
    names, level = settings["synchronous_standby_names"], settings["synchronous_commit"]
    waits = Replication.from_setting(names, level).promises
    return f": commits wait for {names}, synchronous_commit = {level}" if waits else ": commits wait for no replica"


def _lsn(lsn: int | None) -> str:
    return "nothing" if lsn is None else lsn_text(lsn)
