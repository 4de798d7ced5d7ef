"""Events: one-off occurrences during a run, each stored as a line of events.jsonl.

Some events hold measurements that explain why one server is slower than another: EXPLAIN timings, cache use and CPU
speed.
"""

from typing import Any, ClassVar, Literal, Self

from pydantic import Field

from labkit._internal.names import Policy
from labkit._internal.operation_fields import OperationFields, parse_description
from labkit._internal.sync_replication_setting import SyncCommitLevel
from labkit.results.schema.base import StoredModel

CONTROL_ROWS = 20_000
"""The number of rows that the *control query* generates and counts. It reads no table, so it measures CPU speed."""
MIN_EXPLAIN_EXECUTIONS = 6
"""A confidence interval needs at least this many EXPLAIN executions on each server."""


class StatementTimings(StoredModel):
    """A statement's EXPLAIN ANALYZE results on one server: the time of each execution, and median page counts.

    It contains none of the user's data.
    """

    node: str
    plan: tuple[str, ...]  # the plan nodes from the top down, indented by depth
    took_ms: tuple[float, ...]
    # After each execution, a CPU-only control query runs for about as long as the statement did, to measure CPU speed.
    # These are its durations, scaled to `CONTROL_ROWS` rows.
    control_ms: tuple[float, ...]
    hit: int  # pages found in shared_buffers
    read: int  # pages read from outside shared_buffers
    temporary: int  # pages read from or written to temporary files
    first_read: int  # pages that the warm-up execution read from outside shared_buffers
    all_visible_rows: int  # rows that sequential scans read from all-visible pages, according to pg_class
    cancelled: int = 0  # executions cancelled by a recovery conflict; they are not in `took_ms`
    round_trip_ms: float | None = None  # the shortest round trip of a no-op statement


class ServerLoadStats(StoredModel):
    """A server's cache and CPU statistics under load, which can explain why a replica is slower than the primary."""

    node: str
    hit: int  # pages found in shared_buffers during the measured rounds, by any client of the database
    read: int  # pages read from outside shared_buffers
    crowd_ms: tuple[float, ...] = ()  # the mean time of the CPU-only control query when many sessions run it at once


class Event(StoredModel):
    """The base class of events. `t_ns` is set when the event is recorded."""

    kind: str
    t_ns: int = 0  # when the event was recorded, since the run started
    text: ClassVar[str] = ""  # the template of the description, such as "{node} is the primary"

    def describe(self) -> str:
        """Describe the event in one or more lines. Only the events of failover steps have a description."""
        return self.text.format_map(self.model_dump())

    @classmethod
    def default_kind(cls) -> str:
        """Return the `kind` string of this event class."""
        return str(cls.model_fields["kind"].default)


# --- sampling -----------------------------------------------------------------------------------------------------


class ProbeFailed(Event):
    """A metrics probe failed. It is retried at every sample."""

    kind: str = "probe_failed"
    node: str
    probe: str
    reason: str


class ProbeLate(Event):
    """A reading timed out, but the server responded or the sampler itself was late. This is no outage."""

    kind: str = "probe_late"
    node: str
    probe: str
    reason: str


class ProbeRecovered(Event):
    """A metrics probe works again after a failure, or its server responds again."""

    kind: str = "probe_recovered"
    node: str
    probe: str


class ReadingFailed(Event):
    """A reading of the machine, a process or a container failed. This does not mean that its subject was down."""

    kind: str = "reading_failed"
    node: str
    figure: str  # the missing figure in words, such as "load average"
    metrics: tuple[str, ...] = ()  # the metrics of the samples that come from this reading
    reason: str  # the exception's type and text


class SamplerFailed(Event):
    """The sampler itself failed: there are no samples after this."""

    kind: str = "sampler_failed"
    reason: str


# --- load-test ----------------------------------------------------------------------------------------------------


class UserOperation(Event):
    """The user operated on the cluster during a load, for example killed a node."""

    kind: str = "operation"
    what: str  # the description, such as `kill pg1`
    at_ns: int  # when the operation took effect, such as its signal, since the run started; `t_ns` is when it ended
    verb: str = ""
    targets: tuple[str, ...] = ()  # nodes or other containers; empty for the whole cluster
    arguments: dict[str, str | None] = Field(default_factory=dict)

    @classmethod
    def from_fields(cls, operation: OperationFields, at_ns: int) -> Self:
        """Build the event of an operation."""
        return cls(what=operation.describe(), at_ns=at_ns, **operation._asdict())

    @property
    def is_legacy(self) -> bool:
        """Whether only `what` was stored, as by labkit 0.6.0 and earlier."""
        return "verb" not in self.model_fields_set

    def model_post_init(self, _context: Any, /) -> None:
        """Fill in the fields of a legacy event, without changing its stored form."""
        if self.is_legacy:
            vars(self).update(parse_description(self.what)._asdict())


class InsertWorkloadTarget(Event):
    """The table and cluster that the `insert` workload writes to."""

    kind: str = "inserting"
    table: str
    load: str  # the value in the table's column `load` that marks the rows written by this run
    system_identifier: str  # the cluster's identifier, from pg_control_system()


class KeyedWritesTarget(Event):
    """The HTTP requests whose keys are logged, and the state of the primary before the first of them was sent."""

    kind: str = "logging_keys"
    requests: list[str]  # their names
    response_keys: dict[str, str]  # each `key` by request name; the other requests have a `sent_key`
    system_identifier: str
    primary: str
    timeline: int
    oldest_xid: int  # no row that the load writes on this timeline has an older xmin
    started: dict[str, str]  # by node, the start time of the primary's checkpointer or of a replica's WAL receiver
    commits_asynchronously: bool  # synchronous_commit is off for the server, or for some role or database
    start_lsn: int | None = None  # the primary's WAL insert position; None if it was not recorded


# --- a failover, and the trial around it --------------------------------------------------------------------------


# The events of the individual failover steps are in trial_events.py.


class TrialEvent(Event):
    """An event of a failover. `block` is the number of its trial, if it is part of a run."""

    block: int | None = None


class DrillCleanupFailed(Event):
    """The cleanup of a failover drill failed."""

    kind: str = "closing_failed"
    reason: str


# --- managed-failover ---------------------------------------------------------------------------------------------


class FaultRemoved(TrialEvent):
    """The injected fault was removed. Recovering the servers is left to their manager."""

    kind: str = "healed"
    node: str


class ClusterHealthy(TrialEvent):
    """labkit stopped waiting for the cluster to become healthy. `lacks` says what is still wrong; empty on success.

    Healthy means that there is one primary, all other nodes follow it, and the failover manager agrees.
    """

    kind: str = "whole"
    lacks: str = ""


class TrialSetupFailed(TrialEvent):
    """A trial failed before its fault was injected. It is restarted on a new cluster."""

    kind: str = "trial_broken"
    reason: str


# --- measuring-honestly -------------------------------------------------------------------------------------------


class ServerStalled(Event):
    """A server was stalled for a span of time."""

    kind: str = "stall"
    node: str
    from_ns: int  # since the run started
    to_ns: int


# --- service ------------------------------------------------------------------------------------------------------


class NodeSelectionTiming(Event):
    """A microbenchmark of how long a policy takes to pick a node for a request."""

    kind: str = "pick_cost"
    policy: Policy
    nodes: int  # the number of nodes to pick from
    threads: int  # the number of threads that pick concurrently
    pick_ns: list[float]  # the mean time to pick a node, in each batch


# --- streaming-replication ----------------------------------------------------------------------------------------


class NodeSnapshot(Event):
    """A server's role and WAL position at the start or end of a streaming-replication run."""

    kind: str = "node"
    when: str  # `before` or `after` the run's load
    node: str
    role: str
    position: str


class ReplicationSnapshot(Event):
    """A row of pg_stat_replication at the start or end of a streaming-replication run."""

    kind: str = "replication"
    when: str
    application_name: str
    state: str | None
    sync_state: str | None


class SlotSnapshot(Event):
    """A replication slot at the start or end of a streaming-replication run."""

    kind: str = "slot"
    when: str
    slot: str
    active: bool
    wal_status: str | None


class LagSample(Event):
    """A replica's lag behind the end of the primary's WAL. Values that the primary does not report are None."""

    kind: str = "position"
    second: float  # seconds since sampling began
    node: str
    wal_bytes: int  # the end of the primary's WAL
    loaded: bool  # whether the write load was running
    sent_behind_bytes: int | None = None
    write_behind_bytes: int | None = None
    flush_behind_bytes: int | None = None
    replay_behind_bytes: int | None = None
    write_lag_s: float | None = None
    flush_lag_s: float | None = None
    replay_lag_s: float | None = None


class CommitLatencies(Event):
    """The latencies of the commits at one synchronous_commit level, in order."""

    kind: str = "commits"
    level: SyncCommitLevel
    synchronous: str  # the synchronous replica; whether commits wait for it depends on `level`
    latency_ms: list[float]
    seconds: float  # the total duration, including pauses between commits


class CommitVisibilityDelays(Event):
    """The delays until commits became visible on a replica, in ms after each commit was acknowledged."""

    kind: str = "visibility"
    level: SyncCommitLevel
    node: str
    stale_ms: list[float]  # per commit, an upper bound: when the first query that saw the row returned
    missed_ms: list[float]  # per commit, a lower bound: when the last query that missed the row was sent
    resolution_ms: float  # the polling interval


class RecoveryConflict(Event):
    """A query on a replica that a recovery conflict cancelled, and the settings at the time."""

    kind: str = "conflict"
    node: str
    after_s: float
    sqlstate: str | None
    message: str
    detail: str
    hot_standby_feedback: str
    max_standby_streaming_delay: str


class SlotSample(Event):
    """One sample of a stopped replica's replication slot while WAL is being written."""

    kind: str = "slot_step"
    node: str
    wal_status: str | None  # None: there is no such slot
    safe_wal_bytes: int | None  # WAL that can still be written before the slot is lost
    retained_bytes: int | None


class SlotLost(Event):
    """The log line of a replica whose replication slot was lost."""

    kind: str = "broken"
    node: str
    line: str
    role: str


class ReplicaRebuilt(Event):
    """The replica was recreated from the primary."""

    kind: str = "rebuilt"
    node: str
    seconds: float


# --- read-scaling with early stopping -------------------------------------------------------------------------------

StopReason = Literal["within_percent", "time_limit_s", "rounds"]
"""Why a run stopped measuring: it reached the target precision, the time limit or the maximum number of rounds."""


class StoppingRuleReached(Event):
    """The run has measured its last round. `why` is the reason: target precision, time limit or round limit."""

    kind: str = "rounds_ended"
    why: StopReason
    rounds: int


# --- read-scaling with scripts --------------------------------------------------------------------------------------


class StatementExplained(Event):
    """A script's statement, run with EXPLAIN alternately on the primary and on a replica."""

    kind: str = "explained"
    statement: str  # the script's name, with the line number if the script has several statements
    primary: StatementTimings
    replica: StatementTimings


class ExplainSkipped(Event):
    """EXPLAIN gave no timings for a statement, or was not run."""

    kind: str = "not_explained"
    statement: str = ""  # the statement that was skipped; empty if all were
    why: str
    is_conflict: bool = False  # a recovery conflict cancelled every execution on the replica


class CacheAndCpuCompared(Event):
    """The cache use and CPU speed of the primary and of the replica on which statements were explained."""

    kind: str = "servers_compared"
    primary: ServerLoadStats
    replica: ServerLoadStats
    sessions: int = 0  # how many sessions ran the CPU-only control query at once
