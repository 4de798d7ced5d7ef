"""Blocks of read-consistency: sessions under one read policy, what they cost, and which anomalies they saw."""

from __future__ import annotations

from typing import Literal

from labkit._internal import names
from labkit._internal.replication import Level
from labkit.results.schema.base import Record, ReplicationMode
from labkit.results.schema.blocks import Block


class Moment(Record):
    """One operation of a witness: who wrote or read which registers, when and where."""

    who: str  # a session or an observer, as "session 12"
    did: Literal["wrote", "read"]
    node: str
    versions: dict[int, int]  # register -> the version that was written or seen; 0: it was not there
    start_ns: int  # since the run's epoch
    end_ns: int


class Found(Record):
    """What was found of one anomaly, see labkit.results.checkers.consistency. Keys of `versions` and `ms` are upper bounds."""

    anomaly: names.Anomaly
    chances: int  # operations that could have shown it
    count: int  # of them that did
    versions: dict[int, int] = {}  # up to so many versions too old -> how many operations
    ms: dict[float, int] = {}  # what was missed had been there for up to so many ms -> how many operations
    worst_ms: float | None = None  # the longest that something missed had been there; None: nothing was missed
    witness: list[Moment] = []  # one example, in order of time


class FirstReads(Record):
    """The reads that came right after an own write of the same register, of the sessions with one level of commits.

    Unlike the share of all reads of own writes, theirs does not fall with the number of times that a session reloads.
    """

    level: Level
    reads: int
    missed: int  # of them that did not show the write
    pause_p50_ms: float  # from the answer to the commit until the read began
    both_p50_ms: float | None = None  # from sending the write until that read was answered; None: not measured
    both_p99_ms: float | None = None


class Served(Record):
    """A span in which a node answered reads or acknowledged commits, without a longer pause."""

    node: str
    what: Literal["reads", "commits"]
    from_ns: int
    to_ns: int
    operations: int


class Judged(Record):
    """What labkit.results.checkers.consistency says of the rows of a block. Rates and times are of its measured part."""

    reads: int  # that were answered
    commits: int  # that were acknowledged
    snapshots: int  # of all shared registers, by observers
    reads_per_s: float
    read_p50_ms: float | None  # None: there was no answer
    read_p99_ms: float | None
    commits_per_s: float
    commit_p50_ms: float | None
    commit_p99_ms: float | None
    on_primary: float | None  # share of the reads that the primary answered; None: there was none
    found: list[Found]
    first_reads: list[FirstReads] = []  # of the whole block; empty: there were none, or they were not counted
    served: list[Served]  # of the whole block


class Disturbance(Record):
    """What a scenario did to a node, and when it ended."""

    cause: str  # a few words for a figure, as "replay held by a query"
    node: str
    from_ns: int
    to_ns: int


class ConsistencyBlock(Block, Judged):
    """Sessions that write registers and read them back under one policy, in one scenario; observers read all shared
    registers on every node that the policy may read from. Its rows are in the tables `sessions` and `snapshots`. Times
    are ns since the run's epoch."""

    policy: names.ReadPolicy
    scenario: names.ReadScenario
    workload: str = names.REGISTERS  # what a read asks for: nothing but registers, or scripts of one's own beside them
    round: int  # counts from 0; blocks of one round are compared with each other
    mode: ReplicationMode
    levels: list[Level]  # synchronous_commit of the writers, who take them in turn
    nodes: list[str]  # all that took part, the primary first
    promoted: str | None = None  # the new primary after a failover
    promoted_ns: int | None = None  # when it had been promoted
    sessions: int
    observers: int
    registers: int  # shared ones, which have the keys 0, 1, …; the sessions' own ones follow
    bound_ms: float  # an acknowledged write that a read misses after so long is an anomaly
    from_ns: int  # the load began
    warm_until_ns: int
    to_ns: int  # the load ended
    disturbances: list[Disturbance] = []
    gone: list[str] = []  # servers that stopped answering or restarted in it, though its scenario does nothing to them
    sqlstates: dict[str, int] = {}  # operations that did not succeed, by SQLSTATE
    problems: dict[str, str] = {}  # the first message that came with each of these
    generator_cpu_percent: float | None = None  # of the one core that all sessions share; None: not measured
    interrupted: bool = False

    @property
    def measured_ns(self) -> tuple[int, int]:
        return self.warm_until_ns, self.to_ns

    @property
    def primary(self) -> str:
        """The primary when the block began."""
        return self.nodes[0]

    @property
    def write_read_p50_ms(self) -> float | None:
        """A write and the read after it, together: whichever of them waits. None where levels are mixed."""
        return self.first_reads[0].both_p50_ms if len(self.first_reads) == 1 else None

    @property
    def write_read_p99_ms(self) -> float | None:
        return self.first_reads[0].both_p99_ms if len(self.first_reads) == 1 else None

    @property
    def cell(self) -> str:
        return f"{self.policy} {self.scenario}"

    @property
    def is_whole(self) -> bool:
        return not self.interrupted
