"""Blocks: the entries in run.json for each period of load or trial. The experiment determines their type.

Every block includes a breakdown of the host's CPU usage during the measurement.
"""

from typing import Any, Literal, Self

from pydantic import Field, PrivateAttr, model_validator

from labkit._internal.names import Policy
from labkit._internal.sync_replication_setting import SyncCommitLevel, SyncReplicationSetting
from labkit.results.layout import View
from labkit.results.schema.base import ReplicationMode, StoredModel, Verdict

SIGNIFICANT_CPU_SHARE = 0.1
"""A host is *disturbed* if other programs use more than this share of its cores.
It is *saturated* if less than this share is idle."""


class HostCpu(StoredModel):
    """The CPU usage of the machine that executed a run, in cores. The usages add up to `cores`; None means unknown."""

    cores: int
    servers: dict[str, float] | None  # servers on this machine, by node; None: some were not measured
    generator: float
    lab: float | None  # the labkit process and its children; None: included in `others`
    others: float | None  # other programs, and interrupts that are charged to no process
    idle: float
    stolen: float | None  # steal time of a virtual machine; None: included in `others`
    kernel: float | None = None  # kernel threads for disks and network; None: included in `others`
    service: float | None = None  # the HTTP service; None: it did not run on this machine
    speed: float | None = None  # runs of a fixed test computation per CPU second; None: not known
    # Whether `others` includes Docker's forwarding of published ports, because no docker-proxy process was visible.
    others_include_forwarding: bool = False

    @property
    def has_interference(self) -> bool | None:
        """Whether other programs and the hypervisor took more than 10 % of the cores; None if unknown."""
        return None if self.others is None else self.external_cores > SIGNIFICANT_CPU_SHARE * self.cores

    @property
    def has_interference_and_is_saturated(self) -> bool | None:
        """Whether other programs and the hypervisor took over 10 % of the cores and under 10 % were idle.

        None if unknown.
        """
        return None if self.has_interference is None else self.has_interference and self.is_saturated

    @property
    def external_cores(self) -> float:
        """The cores known to have been used by other programs or taken by the hypervisor."""
        return (self.others or 0.0) + (self.stolen or 0.0)

    @property
    def is_saturated(self) -> bool:
        """Whether less than 10 % of the cores were idle."""
        return self.idle < SIGNIFICANT_CPU_SHARE * self.cores


class Block(StoredModel):
    """One period of load or one trial in a run. Its rows in the run's tables carry its number."""

    block: int  # the block's number, starting at 0
    host_cpu: HostCpu | None = None  # CPU usage during the measurement, without the warm-up; None: not measured
    disturbed: bool | None = None  # whether other programs used enough CPU to affect the result; None: unknown

    @property
    def measured_span_ns(self) -> tuple[int, int] | None:
        """The start and end of the measurement, without the warm-up, in ns since the run started; None if absent."""
        return None

    @property
    def measured_s(self) -> float:
        """The duration of the measured part, in seconds."""
        from_ns, to_ns = self.measured_span_ns or (0, 0)
        return (to_ns - from_ns) / 1e9

    @property
    def comparison_group_key(self) -> str:
        """The conditions that this block measures, as a string such as "ANY 1/on kill".

        Repeated rounds or trials have the same string. run.json uses it as the key of `planned`, the planned block
        counts.
        """
        return ""

    @property
    def depends_on_timeouts(self) -> bool:
        """Whether the result depends on timeouts rather than on CPU speed.

        Other programs can affect such a block's result only if the CPU is saturated.
        """
        return False

    @property
    def is_complete(self) -> bool:
        """Whether the block ran as planned and counts towards the results."""
        return True

    @property
    def has_results(self) -> bool:
        """Whether the block contributes to the results. An interrupted load does if it got past its warm-up."""
        return self.is_complete


Intervention = Literal["nothing", "connections doubled", "users halved", "one load generator more", "CPU limit doubled"]
"""The factor that a short diagnostic round changes to find the bottleneck; `nothing` in an unchanged control round."""


TURN_LEAD_OUT_NS = 40_000_000
"""A turn's load continues for this long after its measured part, so that the last sample of the turn sees it."""
_TURN_STRAGGLER_NS = 100_000_000  # a request that completes this long after a turn's measured part was unusually slow
SEPARATE_TURNS = "separate turns"
"""The phase of turns that give only a comparison of throughput, and stay out of the run's other results."""


class BlockSchedulePosition(StoredModel):
    """A block's position in the experiment's schedule: its workload, arm and round."""

    workload: str
    arm: str  # the configuration under test, such as the nodes that serve reads
    round: int  # numbered from 0; blocks of one round are compared with each other
    batch: int | None = None  # set if the block is a turn; the turns of one batch are pooled for confidence intervals
    # Turns on an HTTP API only: the mean and the p99 of the latency before the first turn. The backend's queue takes
    # about this long to fill before a turn, and to empty after it.
    expected_mean_ns: int = 0
    expected_p99_ns: int = 0
    # Turns only: the time of the slowest requests that affected the throughput before the first turn. The load takes
    # this long to reach its steady state.
    expected_slow_ns: int = 0
    budget: str = ""  # cpu-budget only: `limited` if each node has a CPU quota, else `shared`
    node_cpus: float | None = None  # cpu-budget only: CPUs that each node may use; None: no limit
    # The number of connections per node, if nodes have a CPU limit. None if instead every arm has the same total number
    # of connections.
    node_connections: int | None = None
    # The part of the experiment that the block belongs to. In max-throughput it is `doubling`, `bisection` or
    # `confirmation`; in the service experiment, `pool size` or `policy`; in the routing experiment, the name of the
    # condition under test. A short diagnostic round that changes one setting to find the bottleneck has the phase
    # `intervention`. See also `SEPARATE_TURNS`.
    phase: str = ""
    intervention: Intervention | None = None  # the setting changed in a short diagnostic round
    pools: dict[str, int] = {}  # the HTTP service's connections to each node; empty: nodes were queried directly
    policy: Policy | None = None  # how the service or load generator picks a node; None: round-robin

    @property
    def repetition(self) -> int:
        """The number of the observation that the block belongs to: its batch if it is a turn, and else its round."""
        return self.round if self.batch is None else self.batch

    @property
    def drain_ns(self) -> int:
        """The time in which the requests that are inside a server should end after a turn."""
        return 2 * max(self.expected_p99_ns, self.expected_slow_ns)

    @property
    def name(self) -> str:
        """The block's workload and arm as one string, which is the same in every round."""
        return f"{self.workload}, {self.arm}"


class GeneratorSummary(StoredModel):
    """The totals of a load generator that records no individual requests. Latencies cover successful requests."""

    measured_s: float
    requests: int  # completed requests, successful or not
    errors: int  # requests that the generator counts as failed
    mean_ms: float | None  # None: no request succeeded, or the mean was not reported
    percentiles_ms: dict[str, float]  # percentile -> latency; "0" is the minimum, "100" the maximum
    turn_ms: float | None = None  # the mean time between two consecutive requests of one virtual user

    @property
    def successes(self) -> int:
        return self.requests - self.errors


class LoadStats(StoredModel):
    """The statistics of one load generator, or of several combined.

    The *measured part* of a load is the time after its warm-up: [warm_until_ns, to_ns).
    """

    from_ns: int  # the start of the load, in ns since the run started
    warm_until_ns: int
    to_ns: int  # the end of the load
    requests: int  # all requests, including those before and after the measured part
    measured: int = 0  # requests completed in the measured part
    dropped: int = 0  # open loop only: requests that were never sent
    generator_cpu_percent: float  # % of one core while measuring; with several generators, the highest value
    # The share of the measured part in which the generator was idle: it neither ran nor waited for a core. With several
    # generators, the lowest value. None in older runs, for k6 and imports, and on systems other than Linux.
    generator_idle_fraction: float | None = None
    # The median duration of a write to the write log; with several generators, the highest value. 0 if no write was
    # timed: without a write log, with very few transactions, and in older runs.
    write_log_median_ns: int = 0
    write_log_fraction: float = 0.0  # the share of the measured part that all of the log's writes take at that speed
    suspended_ns: int = 0  # how long the generator was suspended, as by Ctrl-Z; with several, the highest value
    prolonged_ns: int = 0  # turns only: how long the load went on after the lead-out, to see whether it had stalled
    pool_busy_fraction: float  # share of connection time with a request in flight, in the measured part
    late_ns: int = 0  # open loop only: the most that the generator fell behind its request schedule
    interrupted: bool = False
    # Requests that were progressing normally when the load was stopped, and have no record. None in runs of releases
    # that recorded them as timeouts, like the requests that hung.
    cut_short: int | None = None
    sqlstates: dict[str, int] = {}  # requests that did not succeed, by SQLSTATE
    problems: dict[str, str] = {}  # the first error message for each SQLSTATE
    port_errors: int = 0  # HTTP only: attempts to connect that found no free local port
    closing_responses: int = 0  # HTTP only: responses that did not allow keep-alive
    resets: int = 0  # HTTP only: requests whose connection was reset, or closed before any response
    host: str = ""  # the generator's host, if it ran on another machine
    clock_offset_ns: int = 0  # how far the generator's clock is ahead of ours; recorded times are already corrected
    clock_bound_ns: int = 0  # the maximum error of `clock_offset_ns`
    reported: GeneratorSummary | None = None  # the totals from a generator, such as k6, without per-request records
    # The full text of the `problems` that omit users' data. It reaches the caller, but pydantic never serializes it.
    _live_texts: dict[str, str] = PrivateAttr(default_factory=dict)

    def with_changes(self, **changes: Any) -> Self:
        changed = super().with_changes(**changes)
        changed._live_texts = self._live_texts
        return changed

    @property
    def measured_s(self) -> float:
        """The duration of the measured part, in seconds."""
        return (self.to_ns - self.warm_until_ns) / 1e9


class OfferedLoad(StoredModel):
    """The offered load, averaged over the measured part: either users or requests per second; the other is None."""

    vus: float | None = None  # virtual users
    think_s: float = 0.0  # a user's think time between requests
    offered_per_s: float | None = None
    arrival: str | None = None  # the arrival process of an open loop: constant or poisson


class LoadBlock(Block, BlockSchedulePosition, OfferedLoad, LoadStats):
    """One load: a workload on one arm in one round."""

    nodes: list[str]  # the nodes that served the load, directly or behind the service
    connections: dict[str, int]  # connections opened to each node, or to the service
    shards: list[LoadStats] = []  # the statistics of each load generator process, if there were several
    # Whether the block was discarded and rerun. That happens if other programs took too much CPU during this block, or
    # during a block that it is compared with.
    replaced: bool = False
    # Confidence intervals are widened by this factor. It exceeds 1 in two cases: the run was allowed to stop early, or
    # the rounds are time windows of one imported recording and so are not independent.
    widened_by: float = Field(default=1.0, ge=1, le=20)
    holds: bool = True  # max-throughput only: whether the rate was sustained
    reasons: list[str] = []  # max-throughput only: why the rate was not sustained

    @property
    def measured_span_ns(self) -> tuple[int, int]:
        return self.warm_until_ns, self.to_ns

    @property
    def ci_widening_factor(self) -> float:
        """The factor by which to widen a confidence interval computed from this block; see `widened_by`."""
        return self.widened_by

    @property
    def sample_weight(self) -> float:
        """The number of real requests per recorded request. It exceeds 1 only for an imported log that is a sample."""
        return 1.0

    @property
    def has_queue_wait_data(self) -> bool:
        return True

    @property
    def has_error_data(self) -> bool:
        return True

    def explain_inconclusive_threshold(self, figure: str) -> str:
        """Explain why this block's data cannot decide a threshold on the metric `figure`; "" if it can.

        `figure` is `errors`, `latency` or `requests/s`.
        """
        del figure
        return ""

    def completed_mask(self, start_ns: Any, latency_ns: Any) -> Any:
        """Return a mask of the requests that completed in the measured part. Both arguments are arrays of ns."""
        done_ns = start_ns + latency_ns
        return (done_ns >= self.warm_until_ns) & (done_ns < self.to_ns)

    @property
    def counts_fractions(self) -> bool:
        """Whether a request can count in part towards the throughput; see `throughput_weights`."""
        return self.vus is not None and not self.interrupted and self.batch is None

    def throughput_weights(self, start_ns: Any, latency_ns: Any) -> Any:
        """Return how much of each request, from 0 to 1, counts towards the throughput of the measured part.

        In a closed loop, the users start together, so their responses come in waves. Whether two or three waves fall
        into a short measurement is a matter of chance. Each request therefore counts for the fraction of its duration
        that is inside the measured part. `throughput.weigh_responses` first removes its wait in a queue.

        In an open loop, a request counts fully if it completed in the measured part, and otherwise not at all: there
        are no waves, and a request that is still queued has not been served. An interrupted block is counted like an
        open loop, because its last responses are unknown. So is a turn, whose queued requests complete in the next one.
        """
        if not self.counts_fractions:
            return self.completed_mask(start_ns, latency_ns) * 1.0
        first_ns, end_ns = start_ns.clip(min=self.warm_until_ns), (start_ns + latency_ns).clip(max=self.to_ns)
        return (end_ns - first_ns).clip(min=0) / latency_ns.clip(min=1)

    def scheduled_mask(self, start_ns: Any, latency_ns: Any) -> Any:
        """Return a mask of the requests scheduled in the measured part; see also `counted_mask`.

        Selecting the requests by completion time instead would leave out the slowest requests, and those that hang.
        That is done only for an interrupted block without `cut_short`, whose last timeouts may be healthy requests.

        The requests that a turn schedules may still be queued in the arm's next turn. A turn therefore counts those
        that completed in its measured part, and the slow ones that outlasted its lead-out.
        """
        if self.batch is not None:
            overdue_ns = self.to_ns + self.prolonged_ns + self.drain_ns + _TURN_STRAGGLER_NS
            return self.completed_mask(start_ns, latency_ns) | (start_ns + latency_ns >= overdue_ns)
        due = (start_ns >= self.warm_until_ns) & (start_ns < self.to_ns)
        return due & self.completed_mask(start_ns, latency_ns) if self.interrupted and self.cut_short is None else due

    def counted_mask(self, start_ns: Any, latency_ns: Any, ok: Any, load_end_ns: int | None = None) -> Any:
        """Return a mask of the requests that latencies and errors are based on. `ok` marks the successful ones.

        These are the requests of `scheduled_mask`, and two kinds of request from the warm-up, whose users would
        otherwise be missing from the results: one that failed after the warm-up, and one that starved, which means
        that it waited throughout the measured part while other users got responses.

        If this block is only a segment of a load, `load_end_ns` is the end of that load.
        """
        scheduled = self.scheduled_mask(start_ns, latency_ns)
        if self.batch is not None:
            return scheduled
        done_ns = start_ns + latency_ns
        is_carried_over = ~ok & (done_ns >= self.warm_until_ns)
        if self.interrupted and self.cut_short is None:
            is_carried_over &= done_ns < self.to_ns
        elif self.vus is not None and self.measured:
            is_carried_over |= done_ns >= (load_end_ns or self.to_ns)
        return scheduled | (is_carried_over & (start_ns >= self.from_ns) & (start_ns < self.warm_until_ns))

    @property
    def counts_in_results(self) -> bool:
        """Whether the block counts towards the run's results."""
        return not (self.intervention or self.replaced or self.phase == SEPARATE_TURNS)

    @property
    def comparison_group_key(self) -> str:
        return self.name

    @property
    def is_complete(self) -> bool:
        return self.counts_in_results and not self.interrupted

    @property
    def has_results(self) -> bool:
        return self.counts_in_results and self.measured_s > 0


class StreamingReplicationBlock(Block):
    """A streaming-replication block: the commits at one synchronous_commit level. Their timings are in the events."""

    workload: str
    arm: SyncCommitLevel
    round: int
    from_ns: int
    warm_until_ns: int
    to_ns: int
    nodes: list[str]

    @property
    def measured_span_ns(self) -> tuple[int, int]:
        return self.warm_until_ns, self.to_ns

    @property
    def comparison_group_key(self) -> str:
        return self.arm


class WriteStats(StoredModel):
    """The writers' statistics on the initial primary.

    In quorum-commit they cover the time after the warm-up. In a trial they cover the time before the fault.
    """

    transactions: dict[str, int]  # outcome -> count, over the whole load
    rate_per_s: float  # acknowledged rows per second
    commit_p50_ms: float | None  # from sending a transaction to its acknowledgement; None without any commit
    commit_p99_ms: float | None


class Outage(WriteStats):
    """The time in which no write was acknowledged, as seen by the writers. Times are ns since the run started."""

    last_before_ns: int | None  # the last acknowledgement by the initial primary
    first_after_ns: int | None  # the first acknowledgement by any other node
    rto_ms: float | None  # the recovery time, from `last_before_ns` to `first_after_ns`; None if either is None


class ReplicationFields(StoredModel):
    """The synchronous replication setting of a block."""

    mode: ReplicationMode
    level: SyncCommitLevel  # synchronous_commit

    @property
    def replication(self) -> SyncReplicationSetting:
        return SyncReplicationSetting.parse(self.mode, self.level)


class QuorumCommitBlock(Block, ReplicationFields, WriteStats):
    """A quorum-commit block: a write load under one replication mode and one synchronous_commit level."""

    round: int
    sync_states: dict[str, str]  # replica -> sync_state on the primary, before the load
    from_ns: int
    warm_until_ns: int | None = None  # the end of the warm-up; None in older runs
    to_ns: int

    @property
    def measured_span_ns(self) -> tuple[int, int]:
        return self.from_ns if self.warm_until_ns is None else self.warm_until_ns, self.to_ns

    @property
    def comparison_group_key(self) -> str:
        return f"{self.mode}/{self.level}"


class SurvivingNodeState(StoredModel):
    """The state of a node that survived the primary's failure, before a candidate for promotion is chosen.

    LSNs are integers, or None if the node reported none.
    """

    name: str
    answers: bool
    received: int | None
    replayed: int | None
    timeline: int | None
    replay_paused: bool
    priority: int
    role: str = "replica"  # older runs did not record the role
    on_disk: int | None = None  # the end of the WAL in its pg_wal, if the server reported no LSN
    delayed: bool = False  # whether the replica delays replay (recovery_min_apply_delay)
    # The settings that are too low on this replica, each with the required value. Replay pauses while a setting such as
    # max_connections is lower than on the primary.
    lacks: dict[str, int] = {}
    stray: bool = False  # whether the node's WAL has diverged from the primary's history
    recovery_target: str = ""  # the name of its recovery target setting, if any


class PromotionCandidateRecord(StoredModel):
    """One node in the table from which a failover picks the node to promote. LSNs are integers, or None if unknown."""

    node: str
    answers: bool
    received: int | None
    replayed: int | None
    behind_best_bytes: int | None
    behind_primary_bytes: int | None  # the lag behind the failed primary's last reported LSN
    timeline: int | None
    replay_paused: bool
    priority: int
    chosen_by: str  # the failover managers that would promote this node, comma-separated


class AuditRowCounts(StoredModel):
    """Row counts for each outcome of the data-loss audit. labkit.results.checkers.audit defines the outcomes."""

    kept: int
    lost: int
    recovered: int
    gone: int
    contradicted: int
    refused: int
    duplicated: int
    unexpected: int

    @property
    def invalid_rows(self) -> int:
        """The number of rows that should not exist, or that exist more than once."""
        return self.contradicted + self.duplicated + self.unexpected


class FailoverBlockBase(Block, ReplicationFields, Outage):
    """The fields common to all failover trials: the write load, the injected fault, and the data-loss audit.

    Times are ns since the run started.
    """

    fault: str
    seed: int
    old: str  # the primary at the time of the fault
    new: str | None  # the primary at the end of the trial; None: there was none
    fault_ns: int
    signalled_ms: float | None = None  # how long it took to signal all of the primary's processes, if known
    from_ns: int  # when the writers started
    to_ns: int  # when the writers stopped
    cut_off: int = 0  # transactions without an outcome, because their generator was killed
    sqlstates: dict[str, int] = {}
    problems: dict[str, str] = {}
    read_ns: int  # when the rows were read back
    views: list[View]  # the nodes whose rows were read back
    verdict: Verdict
    reason: str
    counts: AuditRowCounts | None  # None: the rows were not read back from the server
    back_ns: int | None = None  # when the old primary had come back as a replica
    took_s: float | None = None  # the trial's duration, including any time spent creating a new cluster

    @property
    def measured_span_ns(self) -> tuple[int, int]:
        """The span from the writers' start to the fault. It ends there because a killed server has no CPU counters."""
        return self.from_ns, self.fault_ns


class BuiltinFailoverBlock(FailoverBlockBase):
    """One trial of failover or durability-matrix, in which the primary is lost."""

    new: str  # the promoted node
    counts: AuditRowCounts
    decision: list[PromotionCandidateRecord]
    choices: dict[str, str | None]  # failover manager -> the node that it would promote; None: it would refuse
    overridden: list[str]  # the safety checks that failed, and were overridden with accept_data_loss
    times: dict[str, int]  # the end time of each step, under the key `<step>_ns`
    promoted_ns: int
    lost_late: int | None = None  # lost rows that were acknowledged after labkit began to kill the primary
    other_lost: int | None = None  # how many rows would have been lost by promoting the other replica
    ghosts: int | None = None  # the number of unreplicated rows on the old primary, if it was inspected
    # How the old primary became a replica: "pg_rewind", "pg_basebackup", or "a copy" if pg_basebackup is not installed.
    rejoined: str | None = None

    @property
    def comparison_group_key(self) -> str:
        return f"{self.mode}/{self.level} {self.fault}"


class PromotionAttempt(StoredModel):
    """The outcome of one pg_promote() call."""

    preflight: list[str] = []  # the warnings of the preflight check
    promoted: bool = False
    survived: bool = False  # the server was still running afterwards
    client: str = ""  # the result of pg_promote(), or its error, as psql would show it
    log: list[str] = []  # the server's log lines


TamperingCause = Literal["deleted", "mounted", "immutable", "sticky", "unwritable", "foreign"]
"""The way in which standby.signal, or its folder, was tampered with."""


class PromotionAttemptBlock(Block, PromotionAttempt):
    """A promotion-crash block: one pg_promote() call after standby.signal was tampered with, or why it was skipped."""

    cause: TamperingCause
    tried: bool
    reason: str | None = None  # why the promotion was not tried
    repaired: str | None = None  # if the promotion failed: the node's role after a restart and a second promotion

    @model_validator(mode="after")
    def _has_required_fields(self) -> Self:
        missing = PromotionAttempt.model_fields.keys() - self.model_fields_set
        if self.tried and missing:
            raise ValueError(f"the intervention was tried, but {', '.join(sorted(missing))} is missing")
        if not self.tried and self.reason is None:
            raise ValueError("the intervention was not tried, but reason is missing")
        return self

    @property
    def comparison_group_key(self) -> str:
        return self.cause

    @property
    def crashed(self) -> bool:
        return self.tried and not self.promoted and not self.survived
