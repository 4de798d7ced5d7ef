"""The model of run.json: a run's parameters, environment and results."""

import datetime as dt
import functools
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypedDict, cast

from pydantic import ConfigDict, Field, field_validator, model_validator

from labkit._internal.names import LOAD_TEST
from labkit.results.schema.answer import Answer
from labkit.results.schema.base import ReplicationMode, Status, StoredModel
from labkit.results.schema.blocks import (
    Block,
    BuiltinFailoverBlock,
    LoadBlock,
    PromotionAttemptBlock,
    QuorumCommitBlock,
    StreamingReplicationBlock,
)
from labkit.results.schema.consistency import ConsistencyBlock
from labkit.results.schema.imported import IMPORTED, RECORDING, ImportedBlock
from labkit.results.schema.interleaved_time_slices import InterleavedResult
from labkit.results.schema.managed_failover import FaultKind, ManagedFailoverBlock, ManagerPreset, SkippedCase
from labkit.results.schema.routing import RouteBlock

Scalar = bool | int | float | str | None


class RunStartTime(StoredModel):
    """The start time of a run, from which all its timestamps are counted."""

    utc: str  # ISO 8601
    monotonic_ns: int  # the same moment on the monotonic clock of the machine that executes the run

    @field_validator("utc")
    @classmethod
    def _has_time_zone(cls, utc: str) -> str:
        if dt.datetime.fromisoformat(utc).tzinfo is None:
            raise ValueError(f"{utc!r} has no time zone")
        return utc


class GitCheckout(StoredModel):
    """The Git checkout that a run was executed from."""

    commit: str
    dirty: bool  # whether the checkout had uncommitted changes


class Host(StoredModel):
    """The machine that executed a run, without identifying details."""

    cores: int
    cores_given: float | None = None  # the cores available to the user, if fewer than the machine has
    memory_bytes: int
    cpu: str
    os: str
    # Docker's virtual machine, if the servers ran inside it and labkit outside. Load average and CPU use are then its.
    engine_cores: int | None = None
    engine_os: str | None = None

    @property
    def sampled_cores(self) -> int:
        """The core count to which the run's load average and CPU use refer."""
        return self.engine_cores or self.cores


class PostgresqlInstallation(StoredModel):
    """The PostgreSQL version and binaries of the servers."""

    version: str
    binaries: str | None = None


class ServerRoleAndSettings(StoredModel):
    """A server's role and settings at the start of the run."""

    name: str
    role: str | None  # primary, replica, subscriber or standalone; None if it was not known
    settings: dict[str, str]  # the relevant settings, as PostgreSQL shows them, and `network delay`
    is_standalone: bool = False  # True for an added node that has never streamed from the cluster


class SettingChange(StoredModel):
    """A server setting that took a new value during the load, or took effect because the node's role changed."""

    at_ns: int  # when the new value was first seen, since the run started
    node: str
    name: str
    value: str


class NonDefaultSetting(StoredModel):
    """A setting whose value differs from PostgreSQL's built-in default."""

    value: str
    default: str


class ServerConfiguration(StoredModel):
    """A server's configuration at the start of a read load, recorded to find the differences between two runs."""

    version: str
    tls: bool  # whether labkit's connections are encrypted
    settings: dict[str, NonDefaultSetting]  # numeric, boolean and enum settings, and a few strings that hold no secret
    # `schema.index` -> its table and columns. None on a replica, or if there are too many indexes to record.
    indexes: dict[str, str] | None = None


class RecordedDataset(StoredModel):
    """The parameters that determine the rows of the users table."""

    users: int
    locale: str
    seed: int


class SeedingStats(StoredModel):
    """The size of the users table and the time taken to load it. The times are zero if it was already loaded."""

    spec: RecordedDataset
    already_there: bool
    table_bytes: int
    index_bytes: int
    copy_s: float = 0.0
    index_s: float = 0.0
    analyze_s: float = 0.0
    checkpoint_s: float = 0.0
    catchup_s: float = 0.0

    @property
    def rows(self) -> int:
        return self.spec.users

    @property
    def total_s(self) -> float:
        return self.copy_s + self.index_s + self.analyze_s + self.checkpoint_s + self.catchup_s


class ReplicationStatRow(StoredModel):
    """A row of pg_stat_replication. Columns that labkit's role may not see are None."""

    application_name: str
    user: str | None = None
    client_addr: str | None = None
    client_port: int | None = None
    pid: int | None = None
    state: str | None = None
    sync_state: str | None = None
    sync_priority: int | None = None
    sent_lsn: str | None = None
    write_lsn: str | None = None
    flush_lsn: str | None = None
    replay_lsn: str | None = None
    replay_lag_bytes: int | None = None
    write_lag_s: float | None = None
    flush_lag_s: float | None = None
    replay_lag_s: float | None = None
    backend_start: str | None = None  # ISO 8601


class SamplerOverhead(StoredModel):
    """The overhead of metrics sampling."""

    interval_s: float
    ticks: int
    missed: int  # samples that were skipped because the sampler was late
    rows: int
    cpu_s: float
    cost_fraction: float  # the sampler's CPU usage, as a fraction of one core


class StoppedReplicaCommit(StoredModel):
    """A quorum-commit demonstration: one commit while some replicas are stopped."""

    mode: ReplicationMode
    stopped: list[str]
    states: dict[str, str]  # replica -> sync_state on the primary at that time
    commit_ms: float | None  # None if the commit was still waiting at the deadline
    key: int
    later_on_replicas: list[str] = []  # the replicas that have the row once all are running again
    cancelled: str | None = None  # the server's message, if labkit cancelled the commit's wait for replicas
    on_primary: bool | None = None  # whether the row was visible on the primary after the wait was cancelled


class SettingDifference(StoredModel):
    """A setting that differs between two compared arms: `connections: 32 → 64`."""

    thing: str
    before: str  # the baseline's value
    after: str  # the candidate's value

    @model_validator(mode="before")
    @classmethod
    def _from_text(cls, stored: Any) -> Any:
        """Accept the format of older runs, which stored one string such as `connections: 32 → 64`."""
        if not isinstance(stored, str):
            return stored
        setting, colon, values = stored.partition(": ")
        before, arrow, after = values.partition(" → ")
        if not (colon and arrow):
            raise ValueError(f"{stored!r} is not in the form `thing: before → after`")
        return {"thing": setting, "before": before, "after": after}

    def __str__(self) -> str:
        return f"{self.thing}: {self.before} → {self.after}"


class ArmComparison(StoredModel):
    """Two arms that are compared, and what differs between them. With several differences, no cause can be named."""

    arm: str
    against: str
    differs: list[SettingDifference]

    @property
    def differences_text(self) -> str:
        """The differences as one line of text; empty if there are none."""
        return "; ".join(map(str, self.differs))


class OutsideBackend(StoredModel):
    """The server behind an HTTP load's address, if that is not a container of the Compose project."""

    kind: Literal["container", "process", "unmeasured"]
    name: str = ""  # as in the samples and in `containers`; empty if it was not measured
    reason: str = ""  # why it was not measured
    may_be_in_project: bool = False  # whether an unidentified backend may be among the project's sampled containers


class ArmBackend(StoredModel):
    """The server behind one arm of a load that compares HTTP backends."""

    url: str
    name: str = ""  # as in the samples and in `containers`; empty if it is unknown, as behind a proxy
    outside: OutsideBackend | None = None  # None if it is a container of the project


class ContainerExit(StoredModel):
    """The exit of a node's or another container during a run, from Docker's events."""

    name: str
    at_ns: int  # since the run started
    exit_code: int | None
    out_of_memory: bool
    signalled: bool  # whether Docker had sent it a signal, as for `docker stop` or `docker kill`
    restarted: bool  # whether it started again during the run


class OutOfMemoryKill(StoredModel):
    """An `oom` event of Docker that the container survived: the kernel killed one or more of its child processes."""

    name: str
    at_ns: int  # since the run started


class ContainerLimits(StoredModel):
    """A container's limits at the start of a run. Its CPU quota can change, and so is among the samples."""

    memory_bytes: int | None = None
    cpuset: list[int] = []  # the numbers of the cores that it may use; empty if it may use all


class ConcurrentLoad(StoredModel):
    """Another load that the same process sent to the same cluster during a run's measurement."""

    workload: str
    target: str  # the arm of that load
    is_partial: bool  # whether it overlapped under 90 % of the measured time


class AppendOnlyFileDigest(StoredModel):
    """The length and digest of the complete lines of an append-only file, at the time of recording."""

    bytes: int
    digest: str


class RunRecord[B: Block](StoredModel):
    """The content of run.json. A field that is None or empty has not been recorded."""

    model_config = ConfigDict(frozen=False, validate_assignment=True)

    schema_version: int = Field(alias="schema")
    experiment: str
    status: Status
    problem: str | None = None  # why the run failed
    epoch: RunStartTime
    parameters: dict[str, Scalar]  # all parameters, including defaults
    label: str = ""  # the user's name for the run; repeats of one measurement share it
    note: str = ""  # the user's free-text note
    measured_by_lab: int | None = None  # the lab whose own cell measured the run; None for a cell that a student added
    blocks: list[B] = []
    # The planned number of blocks for each measured condition (`Block.comparison_group_key`). None if the number
    # depends on the run's results, or if no plan was recorded.
    planned: dict[str, int] | None = None
    digests: dict[str, str] | None = None  # Parquet file -> its digest; None: the run predates digests
    events: AppendOnlyFileDigest | None = None  # the digest of events.jsonl; None: the run predates digests
    scripts: dict[str, str] = {}  # script name -> digest of its text, which is saved among the logs
    seal: str | None = None  # the digest of the rest of run.json; None: the run predates digests
    versions: dict[str, str] = {}  # package or library -> version
    git: GitCheckout | None = None  # None outside a checkout
    host: Host | None = None
    provider: str | None = None
    cluster: str | None = None
    postgresql: PostgresqlInstallation | None = None
    nodes: list[ServerRoleAndSettings] = []
    outside_backend: OutsideBackend | None = None
    arm_backends: dict[str, ArmBackend] = {}  # by arm, in place of `outside_backend`, if the workload was a dict
    containers: list[str] = []  # the sampled containers other than the nodes, and a measured `outside_backend`
    container_exits: list[ContainerExit] = []
    out_of_memory_kills: list[OutOfMemoryKill] = []
    container_limits: dict[str, ContainerLimits] = {}  # only the nodes and containers that have a limit
    concurrent_loads: list[ConcurrentLoad] = []
    omitted_nodes: list[str] = []  # the unresponsive nodes that a load test on "replicas" or "all" has left out
    setting_changes: list[SettingChange] = []
    load_writes: bool | None = None  # whether the workload of the load blocks writes; None: not recorded
    configured: dict[str, ServerConfiguration] = {}  # read loads only: node -> its configuration
    waiting_commits: str = ""  # why commits would hang when a write load began; empty if they would not
    replay_pauses: dict[str, str] = {}  # read loads only: serving replica -> why its WAL replay was paused
    dataset: SeedingStats | None = None
    comparisons: list[ArmComparison] = []  # the pairs of compared arms; if empty, they are derived from the blocks
    # Measurements that alternate between the arms in short time slices, used to compare the arms' throughput.
    interleaved: list[InterleavedResult] = []
    replication: list[ReplicationStatRow] = []  # pg_stat_replication before the load
    replication_after: list[ReplicationStatRow] = []
    not_measured: dict[str, dict[str, str]] = {}  # node -> metric -> why there are no samples of it
    # The counter behind `written_bytes_total`. None for embedded servers: `write_bytes`, which can be far too high.
    # `pg_stat_io` marks a system without /proc/PID/io: reads also come from that view.
    disk_write_source: str | None = None
    memory_is_estimated: bool | None = None  # whether the servers' `memory_bytes` is derived from resident set sizes
    sampler: SamplerOverhead | None = None
    found_per_s: float | None = None  # max-throughput only: the highest sustained rate; None if there was none
    demonstrations: list[StoppedReplicaCommit] = []  # quorum-commit only: commits with replicas stopped
    managers: list[ManagerPreset] = []  # managed-failover only: the planned managers
    faults: list[FaultKind] = []  # managed-failover only: the planned faults
    left_out: list[SkippedCase] = []  # managed-failover only: the parts that could not be run

    @field_validator("digests", "scripts")
    @classmethod
    def _check_paths_are_inside_run(cls, digest_by_path: dict[str, str] | None) -> dict[str, str] | None:
        for name in digest_by_path or ():
            if {"", ".", ".."} & set(name.split("/")):
                raise ValueError(f"{name!r:.60} is not the name of a file inside the run")
        return digest_by_path

    @field_validator("blocks")
    @classmethod
    def _check_unique_block_numbers(cls, blocks: list[B]) -> list[B]:
        duplicates = [str(number) for number, count in Counter(block.block for block in blocks).items() if count > 1]
        if duplicates:
            raise ValueError(f"there is more than one block {', '.join(duplicates)}")
        return blocks


class UpdatableRunFields(TypedDict, total=False):
    """The fields of RunRecord that `Run.update` may set while a run is executing."""

    label: str
    note: str
    measured_by_lab: int
    blocks: Sequence[Block]
    planned: Mapping[str, int]
    scripts: Mapping[str, str]
    versions: Mapping[str, str]
    git: GitCheckout | None
    host: Host
    provider: str
    cluster: str
    postgresql: PostgresqlInstallation
    nodes: Sequence[ServerRoleAndSettings]
    outside_backend: OutsideBackend
    arm_backends: Mapping[str, ArmBackend]
    containers: Sequence[str]
    container_exits: Sequence[ContainerExit]
    out_of_memory_kills: Sequence[OutOfMemoryKill]
    container_limits: Mapping[str, ContainerLimits]
    concurrent_loads: Sequence[ConcurrentLoad]
    omitted_nodes: Sequence[str]
    setting_changes: Sequence[SettingChange]
    load_writes: bool
    configured: Mapping[str, ServerConfiguration]
    waiting_commits: str
    replay_pauses: Mapping[str, str]
    dataset: SeedingStats
    comparisons: Sequence[ArmComparison]
    interleaved: Sequence[InterleavedResult]
    replication: Sequence[ReplicationStatRow]
    replication_after: Sequence[ReplicationStatRow]
    not_measured: Mapping[str, Mapping[str, str]]
    disk_write_source: str | None
    memory_is_estimated: bool | None
    sampler: SamplerOverhead
    found_per_s: float | None
    demonstrations: Sequence[StoppedReplicaCommit]
    managers: Sequence[ManagerPreset]
    faults: Sequence[FaultKind]
    left_out: Sequence[SkippedCase]


class Summary(StoredModel):
    """The machine-readable summary of a run, summary.json. Every `labkit report` overwrites it."""

    id: str
    path: str
    sample: bool = False  # whether the run is a sample that comes with labkit
    status: Status
    valid: bool
    problems: list[str]  # why the run is not valid
    disturbed: bool | None = None  # whether other programs took CPU time during the measurement; None: not known
    headline: list[dict[str, Any]]  # the rows of the experiment's main results table; unknown values are None
    differences: list[dict[str, Any]]  # the rows of the table that compares the arms
    verdicts: list[str]  # the run's conclusion, as sentences
    answer: Answer | None = None  # None if the result is unknown, and in summaries of earlier releases


BLOCK_CLASSES: dict[str, type[Block]] = {
    # generated: blocks
    "read-scaling": LoadBlock,
    "cpu-budget": LoadBlock,
    "measuring-honestly": LoadBlock,
    "max-throughput": LoadBlock,
    "concurrency-sweep": LoadBlock,
    "streaming-replication": StreamingReplicationBlock,
    "read-consistency": ConsistencyBlock,
    "service": LoadBlock,
    "routing": RouteBlock,
    "quorum-commit": QuorumCommitBlock,
    "failover": BuiltinFailoverBlock,
    "durability-matrix": BuiltinFailoverBlock,
    "promotion-crash": PromotionAttemptBlock,
    "managed-failover": ManagedFailoverBlock,
    # end of generated
    IMPORTED: ImportedBlock,
    LOAD_TEST: LoadBlock,
    RECORDING: ImportedBlock,
}
"""Experiment -> its block class. Unlisted experiments use the base class Block, which keeps unknown fields."""


@functools.cache
def get_run_record_class(experiment: str) -> type[RunRecord[Any]]:
    """Return the model of an experiment's run.json, such as `RunRecord[LoadBlock]` for read-scaling."""
    return cast(type[RunRecord[Any]], RunRecord[BLOCK_CLASSES.get(experiment, Block)])  # type: ignore[misc]
