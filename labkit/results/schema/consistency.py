"""Blocks of read-consistency: sessions under one read policy, their performance, and the anomalies that they saw.

The sessions write and read *registers*: test rows that each hold a version number, which grows with every write.
"""

from typing import Literal

from labkit._internal import names
from labkit._internal.sync_replication_setting import SyncCommitLevel
from labkit.results.schema.base import ReplicationMode, StoredModel
from labkit.results.schema.blocks import Block


class AnomalyExampleOperation(StoredModel):
    """One operation in the example of an anomaly: a session's or observer's read or write, with its node and time."""

    who: str  # a session or an observer, such as "session 12"
    did: Literal["wrote", "read"]
    node: str
    versions: dict[int, int]  # register key -> the version written or read; 0: the register did not exist
    start_ns: int  # since the run started
    end_ns: int


class AnomalySummary(StoredModel):
    """The occurrences of one anomaly; see labkit.experiments.read_consistency.checker.

    `versions` and `ms` are histograms, keyed by each bucket's upper bound.
    """

    anomaly: names.Anomaly
    chances: int  # the number of operations that could have shown the anomaly
    count: int  # the number of operations that showed the anomaly
    versions: dict[int, int] = {}  # how many versions a read was behind -> the number of such reads
    ms: dict[float, int] = {}  # age in ms of the version that a read missed -> the number of such reads
    worst_ms: float | None = None  # the greatest age of a missed version; None: nothing was missed
    witness: list[AnomalyExampleOperation] = []  # the operations of one example of the anomaly, oldest first


class ReadsAfterWrite(StoredModel):
    """The reads that directly follow the session's write of the same register, at one synchronous_commit level.

    Only the first read after each write counts. If later reads counted too, a session that reads more often would show
    a lower share of stale reads.
    """

    level: SyncCommitLevel
    reads: int
    missed: int  # reads that returned an older version than the session had just written
    pause_p50_ms: float  # from the commit's acknowledgement until the read began
    both_p50_ms: float | None = None  # from sending a write until the following read returned; None: not measured
    both_p99_ms: float | None = None


class NodeAvailabilityInterval(StoredModel):
    """A time span in which a node served reads or acknowledged commits without a long pause."""

    node: str
    what: Literal["reads", "commits"]
    from_ns: int
    to_ns: int
    operations: int


class ConsistencyResult(StoredModel):
    """A block's read anomalies, and its rates and latencies after warm-up."""

    reads: int  # successful reads
    commits: int  # acknowledged commits
    snapshots: int  # the number of queries in which an observer session read all shared registers
    reads_per_s: float
    read_p50_ms: float | None  # None: no read succeeded
    read_p99_ms: float | None
    commits_per_s: float
    commit_p50_ms: float | None
    commit_p99_ms: float | None
    on_primary: float | None  # share of the reads that the primary served; None: there were no reads
    found: list[AnomalySummary]
    # The reads that directly follow a session's own write, including the warm-up. Empty if there were none, or if the
    # run did not record them.
    first_reads: list[ReadsAfterWrite] = []
    served: list[NodeAvailabilityInterval]  # when each node served reads and commits, including during the warm-up


class FaultInterval(StoredModel):
    """A fault that a scenario injected into a node, with its start and end."""

    cause: str  # a label for charts, such as "replay held by a query"
    node: str
    from_ns: int
    to_ns: int


class ConsistencyBlock(Block, ConsistencyResult):
    """A read-consistency block: sessions write registers and read them back, under one policy and scenario.

    Observers (read-only sessions) read all shared registers in one query, on every node that the policy may read from.
    The rows are in the tables `sessions` and `snapshots`. Times are ns since the run started.
    """

    policy: names.ReadPolicy
    scenario: names.ReadScenario
    workload: str = names.REGISTERS  # whether reads query only the registers, or also run the user's scripts
    round: int  # counts from 0; blocks of one round are compared with each other
    mode: ReplicationMode
    levels: list[SyncCommitLevel]  # synchronous_commit levels, assigned to the writers round-robin
    nodes: list[str]  # all nodes involved, the primary first
    promoted: str | None = None  # the new primary after a failover
    promoted_ns: int | None = None  # when the promotion was complete
    sessions: int
    observers: int
    registers: int  # the number of shared registers (keys 0, 1, …); per-session registers have higher keys
    bound_ms: float  # the staleness bound: a read must see every write acknowledged longer ago than this
    from_ns: int  # the start of the load
    warm_until_ns: int
    to_ns: int  # the end of the load
    disturbances: list[FaultInterval] = []
    gone: list[str] = []  # servers that became unresponsive or restarted, for a reason other than the scenario
    sqlstates: dict[str, int] = {}  # operations that did not succeed, by SQLSTATE
    problems: dict[str, str] = {}  # the first error message for each SQLSTATE
    generator_cpu_percent: float | None = None  # CPU usage of all sessions, in % of one core; None: not measured
    interrupted: bool = False

    @property
    def measured_span_ns(self) -> tuple[int, int]:
        return self.warm_until_ns, self.to_ns

    @property
    def primary(self) -> str:
        """The primary when the block began."""
        return self.nodes[0]

    @property
    def write_read_p50_ms(self) -> float | None:
        """The median latency of a write plus the next read; None if several synchronous_commit levels were used."""
        return self.first_reads[0].both_p50_ms if len(self.first_reads) == 1 else None

    @property
    def write_read_p99_ms(self) -> float | None:
        return self.first_reads[0].both_p99_ms if len(self.first_reads) == 1 else None

    @property
    def comparison_group_key(self) -> str:
        return f"{self.policy} {self.scenario}"

    @property
    def is_complete(self) -> bool:
        return not self.interrupted
