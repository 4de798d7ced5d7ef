"""Events: what happened once while a run was driven, a line of events.jsonl each."""

from __future__ import annotations

from typing import ClassVar, Literal

from labkit._internal.names import Policy
from labkit._internal.replication import Level
from labkit.results.schema.base import Record
from labkit.results.schema.explained import Executions, UnderLoad


class Event(Record):
    """Something that happened. Its time is set when it is noted."""

    kind: str
    t_ns: int = 0  # since the run's epoch: when it was noted
    text: ClassVar[str] = ""  # a format of its fields

    def says(self) -> str:
        """What happened, a line for each of several things; empty unless a step of a failover notes it."""
        return self.text.format_map(self.model_dump())

    @classmethod
    def named(cls) -> str:
        """The kind of the events of this type."""
        return str(cls.model_fields["kind"].default)


# --- sampling -----------------------------------------------------------------------------------------------------


class ProbeFailed(Event):
    """A probe could not read; it is tried again at every tick."""

    kind: str = "probe_failed"
    node: str
    probe: str
    reason: str


class ProbeRecovered(Event):
    """A probe that had failed reads again."""

    kind: str = "probe_recovered"
    node: str
    probe: str


class SamplerFailed(Event):
    """The sampler itself failed: there are no samples after this."""

    kind: str = "sampler_failed"
    reason: str


# --- load-test ----------------------------------------------------------------------------------------------------


class Operation(Event):
    """The user operated on the cluster during a load, for example killed a node."""

    kind: str = "operation"
    what: str  # such as `kill pg1`
    at_ns: int  # since the run's epoch: when it began; `t_ns` is when it was complete


class Inserting(Event):
    """Where the workload insert writes its rows."""

    kind: str = "inserting"
    table: str
    load: str  # the value of the column `load` in this run's rows
    system_identifier: str  # of the cluster, from pg_control_system()


# --- a failover, and the trial around it --------------------------------------------------------------------------


# What its steps note is in trial_events.py.


class OfTrial(Event):
    """An event of a failover. `block` is its trial, where it is one of a run."""

    block: int | None = None


class ClosingFailed(Event):
    """What a drill held could not be taken down."""

    kind: str = "closing_failed"
    reason: str


# --- managed-failover ---------------------------------------------------------------------------------------------


class Healed(OfTrial):
    """The cause of the trouble is taken away; servers are their manager's business."""

    kind: str = "healed"
    node: str


class Whole(OfTrial):
    """One node is primary, all others follow it, and the manager says the same; or what the cluster lacks for that."""

    kind: str = "whole"
    lacks: str = ""


class TrialBroken(OfTrial):
    """A trial that did not reach its fault: it is begun again on a new cluster."""

    kind: str = "trial_broken"
    reason: str


# --- measuring-honestly -------------------------------------------------------------------------------------------


class Stall(Event):
    """A server stood still."""

    kind: str = "stall"
    node: str
    from_ns: int  # since the run's epoch
    to_ns: int


# --- service ------------------------------------------------------------------------------------------------------


class PickCost(Event):
    """How long a policy takes to pick the node of a request, measured by itself."""

    kind: str = "pick_cost"
    policy: Policy
    nodes: int  # that it picks from
    threads: int  # that pick at once
    pick_ns: list[float]  # one pick, the mean of each batch


# --- streaming-replication ----------------------------------------------------------------------------------------


class NodeSeen(Event):
    """A server before or after the lesson."""

    kind: str = "node"
    when: str  # before or after
    node: str
    role: str
    position: str


class FollowerSeen(Event):
    """A row of pg_stat_replication before or after the lesson."""

    kind: str = "replication"
    when: str
    application_name: str
    state: str | None
    sync_state: str | None


class SlotSeen(Event):
    """A replication slot before or after the lesson."""

    kind: str = "slot"
    when: str
    slot: str
    active: bool
    wal_status: str | None


class Position(Event):
    """How far a replica is behind the end of the primary's WAL; None where the primary does not say."""

    kind: str = "position"
    second: float  # since the watching began
    node: str
    wal_bytes: int  # the end of the primary's WAL
    loaded: bool  # while it is being written to
    sent_behind_bytes: int | None = None
    write_behind_bytes: int | None = None
    flush_behind_bytes: int | None = None
    replay_behind_bytes: int | None = None
    write_lag_s: float | None = None
    flush_lag_s: float | None = None
    replay_lag_s: float | None = None


class Commits(Event):
    """The commits of one level, in order."""

    kind: str = "commits"
    level: Level
    synchronous: str  # the replica that they may wait for
    latency_ms: list[float]
    seconds: float  # all of them, with the pauses in between


class Visibility(Event):
    """When the rows of these commits were visible on a replica, in ms after each commit was known to its client."""

    kind: str = "visibility"
    level: Level
    node: str
    stale_ms: list[float]  # the first answer that had the row, its way included: it was there by then
    missed_ms: list[float]  # when the last question was asked whose answer had not: it was not there yet
    resolution_ms: float  # between two questions


class Conflict(Event):
    """A read on a replica that replay cancelled, and the settings under which it was."""

    kind: str = "conflict"
    node: str
    after_s: float
    sqlstate: str | None
    message: str
    detail: str
    hot_standby_feedback: str
    max_standby_streaming_delay: str


class SlotStep(Event):
    """The slot of a replica that is down, while WAL is written."""

    kind: str = "slot_step"
    node: str
    wal_status: str | None  # None: there is no such slot
    safe_wal_bytes: int | None  # that may still be written before it is lost
    retained_bytes: int | None


class Broken(Event):
    """What the replica whose slot was lost writes into its log."""

    kind: str = "broken"
    node: str
    line: str
    role: str


class Rebuilt(Event):
    """The replica was recreated from the primary."""

    kind: str = "rebuilt"
    node: str
    seconds: float


# --- read-scaling whose rounds may end early ------------------------------------------------------------------------

WhyEnded = Literal["within_percent", "time_limit_s", "rounds"]
"""The parameter that ended them."""


class RoundsEnded(Event):
    """No further round was begun."""

    kind: str = "rounds_ended"
    why: WhyEnded
    rounds: int


# --- read-scaling with scripts --------------------------------------------------------------------------------------


class Explained(Event):
    """A statement of a script, run with EXPLAIN on the primary and on a replica, in turns."""

    kind: str = "explained"
    statement: str  # its script, with its line if that has several
    primary: Executions
    replica: Executions


class NotExplained(Event):
    """EXPLAIN gave no times of a statement, or was not run."""

    kind: str = "not_explained"
    statement: str = ""  # empty: of none
    why: str
    is_conflict: bool = False  # replay was in the way of every execution on the replica


class ServersCompared(Event):
    """The primary and the replica that was explained: their caches under the load, and their CPU after it."""

    kind: str = "servers_compared"
    primary: UnderLoad
    replica: UnderLoad
    sessions: int = 0  # that ran the control at once
