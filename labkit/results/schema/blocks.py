"""Blocks: what run.json holds of each part of a run. Which type a run's blocks have follows from its experiment."""

from __future__ import annotations

from typing import Any, Literal, Self

from pydantic import Field, model_validator

from labkit._internal.names import Policy
from labkit._internal.replication import Level, Replication
from labkit.results.layout import View
from labkit.results.schema.base import Record, ReplicationMode, Verdict
from labkit.results.schema.host_cpu import HostCpu
from labkit.results.schema.reported import Reported


class Block(Record):
    """A part of a run that was driven as a whole. Its rows in the run's tables carry its number."""

    block: int  # counts from 0
    host_cpu: HostCpu | None = None  # while its times and rates were measured; None: not accounted for
    disturbed: bool | None = None  # by other programs, see HostCpu; None: not known

    @property
    def measured_ns(self) -> tuple[int, int] | None:
        """From when to when its times and rates were measured, since the run's epoch; None if there are none."""
        return None

    @property
    def measured_s(self) -> float:
        """For how many seconds its times and rates were measured."""
        from_ns, to_ns = self.measured_ns or (0, 0)
        return (to_ns - from_ns) / 1e9

    @property
    def cell(self) -> str:
        """Which part of the plan it belongs to, as `planned` in run.json names it: its rounds or trials share one."""
        return ""

    @property
    def waits(self) -> bool:
        """Whether it measures seconds of waiting: other programs disturb that only if they leave no CPU."""
        return False

    @property
    def is_whole(self) -> bool:
        """Whether it was driven as it was meant to be, and counts."""
        return True

    @property
    def has_figures(self) -> bool:
        """Whether it is part of the run's figures, as one that was cut short is too once it has measured."""
        return self.is_whole


Intervention = Literal["nothing", "connections doubled", "users halved", "one load generator more", "CPU limit doubled"]
"""The one thing that is changed in a short round; `nothing` in those that the others are compared with."""


class Cell(Record):
    """Where a block is in the plan of its experiment: its workload, its arm, its round."""

    workload: str
    arm: str  # who is asked
    round: int  # counts from 0; blocks of one round are compared with each other
    budget: str = ""  # of cpu-budget: shared or limited
    node_cpus: float | None = None  # of cpu-budget: CPUs that each node may use; None: no limit
    node_connections: int | None = None  # connections per node under a quota; None: all arms have the same total
    # max-throughput: doubling, bisection, confirmation; service: pool size, policy; routing: a condition; intervention
    phase: str = ""
    intervention: Intervention | None = None  # of a short round: what was changed in it
    pools: dict[str, int] = {}  # of a load on a service: its connections to each node; empty: the nodes were asked
    policy: Policy | None = None  # how the service, or the load generator, picks the node that answers; None: in turn

    @property
    def name(self) -> str:
        """What its rounds have in common."""
        return f"{self.workload}, {self.arm}"


class LoadFigures(Record):
    """What a load generator reports, or several of them together. The measured part is [warm_until_ns, to_ns)."""

    from_ns: int  # since the run's epoch: the load began
    warm_until_ns: int
    to_ns: int  # the load ended
    requests: int  # all of them, warm-up and tail included
    measured: int = 0  # those answered in the measured part
    dropped: int = 0  # of an open load: requests that were never sent
    generator_cpu_percent: float  # of one core, in the measured part; of several generators that of the busiest
    pool_busy_fraction: float  # share of the connections' time in which a request was under way, in the measured part
    late_ns: int = 0  # of an open load: the most that an arrival was noticed after it was due
    interrupted: bool = False
    sqlstates: dict[str, int] = {}  # requests that did not succeed, by SQLSTATE
    problems: dict[str, str] = {}  # the first message that came with each of these
    host: str = ""  # of a generator on another machine: which
    clock_offset_ns: int = 0  # by which that machine's clock is ahead; recorded times have been corrected by it
    clock_bound_ns: int = 0  # how far the offset may be wrong
    reported: Reported | None = None  # by a generator that keeps no record of each request, as k6; else they are in ops

    @property
    def measured_s(self) -> float:
        """Seconds of the measured part."""
        return (self.to_ns - self.warm_until_ns) / 1e9

    @property
    def cpu_percent(self) -> float:
        """`generator_cpu_percent`, as earlier releases called it in the result of a load."""
        return self.generator_cpu_percent


class Asked(Record):
    """What was asked of the servers: users, or requests per second; means over the measured part, the other is None."""

    vus: float | None = None  # virtual users
    think_s: float = 0.0  # that a user thinks before the next request
    offered_per_s: float | None = None
    arrival: str | None = None  # of requests per second: constant or poisson


class LoadBlock(Block, Cell, Asked, LoadFigures):
    """One load: a workload on one arm in one round."""

    nodes: list[str]  # who served; of a service, those behind it
    connections: dict[str, int]  # to each of them, or to the service, as they were opened
    shards: list[LoadFigures] = []  # of a load in several processes: what each did
    replaced: bool = False  # it was disturbed, or compared with one that was: no part of any figure
    widened_by: float = Field(default=1.0, ge=1, le=20)  # ranges over pieces, or over rounds that may end early
    holds: bool = True  # of max-throughput: whether the rate held
    reasons: list[str] = []  # of max-throughput: why it did not

    @property
    def measured_ns(self) -> tuple[int, int]:
        return self.warm_until_ns, self.to_ns

    @property
    def widening(self) -> float:
        """By how many times a range over rounds like this one must be widened; see `intervals.widened`."""
        return self.widened_by

    @property
    def stands_for(self) -> float:
        """How many requests each recorded one stands for."""
        return 1.0

    @property
    def knows_waits(self) -> bool:
        return True

    @property
    def knows_errors(self) -> bool:
        return True

    def why_undecided(self, figure: str) -> str:
        """Explain why the record cannot prove a threshold on `errors`, `latency` or `requests/s`; "" if it can."""
        del figure
        return ""

    def came(self, start_ns: Any, latency_ns: Any) -> Any:
        """Which requests were answered in the measured part. Both arguments are arrays of ns."""
        done_ns = start_ns + latency_ns
        return (done_ns >= self.warm_until_ns) & (done_ns < self.to_ns)

    def shares(self, start_ns: Any, latency_ns: Any) -> Any:
        """How much of each request belongs to the measured part, 0 to 1: together they are its throughput.

        Users who wait begin together and so are answered in waves: whether two or three of them come in a short part
        says nothing of the server. Each of their requests counts for the share of its time that lies in it. At a rate
        there are no waves, and what waits longer and longer was not answered yet: there an answer counts where it came.
        So it does in a block that was cut off, of which the last answers are not known.
        """
        if self.vus is None or self.interrupted:
            return self.came(start_ns, latency_ns) * 1.0
        first_ns, end_ns = start_ns.clip(min=self.warm_until_ns), (start_ns + latency_ns).clip(max=self.to_ns)
        return (end_ns - first_ns).clip(min=0) / latency_ns.clip(min=1)

    def asked_for(self, start_ns: Any, latency_ns: Any) -> Any:
        """Those that were due in the measured part, whenever they ended: latencies and errors are of these.

        Counting the requests that ended in it would leave out the slowest, whose answers come later. In a block that
        was cut off, only those count that had ended by then: the others were given up.
        """
        due = (start_ns >= self.warm_until_ns) & (start_ns < self.to_ns)
        return due & self.came(start_ns, latency_ns) if self.interrupted else due

    @property
    def counts(self) -> bool:
        """Whether it is part of the run's figures."""
        return not (self.intervention or self.replaced)

    @property
    def cell(self) -> str:
        return self.name

    @property
    def is_whole(self) -> bool:
        return self.counts and not self.interrupted

    @property
    def has_figures(self) -> bool:
        return self.counts and self.measured_s > 0


class LessonBlock(Block):
    """A streaming-replication block: the commits at one level of synchronous_commit. Observations are in the events."""

    workload: str
    arm: Level
    round: int
    from_ns: int
    warm_until_ns: int
    to_ns: int
    nodes: list[str]

    @property
    def measured_ns(self) -> tuple[int, int]:
        return self.warm_until_ns, self.to_ns

    @property
    def cell(self) -> str:
        return self.arm


class WriteFigures(Record):
    """What writers saw of the node that served first, in quorum-commit without the warm-up, else before the fault."""

    transactions: dict[str, int]  # outcome -> how many; of the whole load
    rate_per_s: float  # acknowledged rows
    commit_p50_ms: float | None  # from sending a transaction to its acknowledgement; None if there was none
    commit_p99_ms: float | None


class Outage(WriteFigures):
    """How long no write was acknowledged, as the writers saw it. Times are ns since the run's epoch."""

    last_before_ns: int | None  # the last acknowledgement by the node that served first
    first_after_ns: int | None  # the first one by any other
    rto_ms: float | None  # their distance; None if there was none


class Replicated(Record):
    """What the commits of a block waited for."""

    mode: ReplicationMode
    level: Level  # synchronous_commit

    @property
    def replication(self) -> Replication:
        return Replication.parse(self.mode, self.level)


class CostBlock(Block, Replicated, WriteFigures):
    """A quorum-commit block: writers under one mode and level."""

    round: int
    sync_states: dict[str, str]  # replica -> sync_state, as the primary had it before the load
    from_ns: int
    warm_until_ns: int | None = None  # None in runs that did not note it
    to_ns: int

    @property
    def measured_ns(self) -> tuple[int, int]:
        return self.from_ns if self.warm_until_ns is None else self.warm_until_ns, self.to_ns

    @property
    def cell(self) -> str:
        return f"{self.mode}/{self.level}"


class Survivor(Record):
    """What a survivor had when it was surveyed. LSNs are integers, None where it has none."""

    name: str
    answers: bool
    received: int | None
    replayed: int | None
    timeline: int | None
    replay_paused: bool
    priority: int
    role: str = "replica"  # as it was taken to be where it was not yet noted
    on_disk: int | None = None  # where the WAL in its pg_wal ends, if the server did not say
    delayed: bool = False  # it applies commits later than it receives them
    lacks: dict[str, int] = {}  # settings that are lower than its primary's, and what they must be
    stray: bool = False  # its WAL is of another history than the primary's


class Standing(Record):
    """One survivor in the table that a failover decides by. LSNs are integers, None where it has none."""

    node: str
    answers: bool
    received: int | None
    replayed: int | None
    behind_best_bytes: int | None
    behind_primary_bytes: int | None  # behind the last answer of the lost primary
    timeline: int | None
    replay_paused: bool
    priority: int
    chosen_by: str  # the managers whose rule would promote it, with commas


class RowCounts(Record):
    """Rows of every class, see labkit.results.checkers.audit."""

    kept: int
    lost: int
    recovered: int
    gone: int
    contradicted: int
    refused: int
    duplicated: int
    unexpected: int

    @property
    def wrong(self) -> int:
        """Rows that are there and should not be, or more than once."""
        return self.contradicted + self.duplicated + self.unexpected


class AuditedBlock(Block, Replicated, Outage):
    """What every trial has: writers, a fault, and a verdict on their rows. Times are ns since the run's epoch."""

    fault: str
    seed: int
    old: str  # primary when the fault came
    new: str | None  # primary at the end; None: there was none
    fault_ns: int
    signalled_ms: float | None = None  # from the first signal to the server to the last; None: none, or not known
    from_ns: int  # the writers began
    to_ns: int  # the writers ended
    cut_off: int = 0  # transactions without an outcome, because their generator was killed
    sqlstates: dict[str, int] = {}
    problems: dict[str, str] = {}
    read_ns: int  # when the rows were read back
    views: list[View]  # which were read back
    verdict: Verdict
    reason: str
    counts: RowCounts | None  # None: not read back
    back_ns: int | None = None  # when the old primary had come back as a replica
    took_s: float | None = None  # the whole trial, with the making of its cluster if it got a new one

    @property
    def measured_ns(self) -> tuple[int, int]:
        """Until the fault: what killed processes had used cannot be known afterwards."""
        return self.from_ns, self.fault_ns


class TrialBlock(AuditedBlock):
    """One lost primary, of failover or durability-matrix."""

    new: str  # the one that was promoted
    counts: RowCounts
    decision: list[Standing]
    choices: dict[str, str | None]  # manager -> whom its rule would promote, None if it would refuse
    overridden: list[str]  # reasons to refuse that accept_data_loss overrode
    times: dict[str, int]  # <step>_ns -> when it ended
    promoted_ns: int
    lost_late: int | None = None  # of the lost rows, those acknowledged after the first signal of the fault
    other_lost: int | None = None  # rows lost had the other replica been promoted
    ghosts: int | None = None  # rows that only the old primary had, if it was looked at
    rejoined: str | None = None  # how the old primary came back: pg_rewind, pg_basebackup or a copy

    @property
    def cell(self) -> str:
        return f"{self.mode}/{self.level} {self.fault}"


class Attempt(Record):
    """What came of one pg_promote()."""

    preflight: list[str] = []  # what it warned of
    promoted: bool = False
    survived: bool = False  # the server ran afterwards
    client: str = ""  # what psql shows
    log: list[str] = []  # what the server wrote


Cause = Literal["deleted", "mounted", "immutable", "sticky", "unwritable", "foreign"]
"""What was done to standby.signal, or to the folder that it is in."""


class AttemptBlock(Block, Attempt):
    """A promotion-crash block: one pg_promote() with a tampered standby.signal, if that could be tried."""

    cause: Cause
    tried: bool
    reason: str | None = None  # why it was not tried
    repaired: str | None = None  # the role after the repair, if it was not promoted at once

    @model_validator(mode="after")
    def _whole(self) -> Self:
        missing = Attempt.model_fields.keys() - self.model_fields_set
        if self.tried and missing:
            raise ValueError(f"it was tried, but {', '.join(sorted(missing))} is missing")
        if not self.tried and self.reason is None:
            raise ValueError("it was not tried, but reason is missing")
        return self

    @property
    def cell(self) -> str:
        return self.cause

    @property
    def crashed(self) -> bool:
        return self.tried and not self.promoted and not self.survived
