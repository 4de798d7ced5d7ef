"""The specification of the read-consistency load: picklable data that is sent to the worker process."""

from dataclasses import dataclass, fields
from pathlib import Path

from labkit._internal.names import ReadPolicy
from labkit._internal.sync_replication_setting import SyncCommitLevel
from labkit.experiments.read_consistency.sessions.policies import POLL_S
from labkit.loadgen.generator.targets import Target
from labkit.loadgen.workloads.script.workload import ScriptWorkload


@dataclass(frozen=True)
class SessionWorkload:
    """The behaviour of the sessions, independent of the read policy.

    Attributes:
        think_s: how long a session waits before each read and write.
        registers: the number of shared registers (test rows with a version counter), at most the number of sessions.
        reloads: how many times a session rereads the register that it has just written.
        levels: the synchronous_commit levels, assigned to the sessions round-robin.
        after_write_s, wait_s, poll_s: for the read policy, how long to read from the primary after a write, how long to
            wait for a replica to catch up, and how often to poll it. See `session_policies.make_read_router`.
        timeout_s: the timeout of one statement, and of one script.
        scripts: scripts that run on the same node as each register access: a read-only script with each read, and a
            writing script with each write.
    """

    sessions: int
    think_s: float
    registers: int
    reloads: int
    levels: tuple[SyncCommitLevel, ...]
    after_write_s: float
    wait_s: float
    warmup_s: float
    timeout_s: float
    seed: int
    scripts: ScriptWorkload | None = None
    poll_s: float = POLL_S

    @staticmethod
    def from_parameters(parameters: object, seed: int, scripts: ScriptWorkload | None) -> SessionWorkload:
        """Build an instance from the attributes of `parameters` that have the same names as its fields."""
        values = {
            field.name: getattr(parameters, field.name) for field in fields(SessionWorkload) if field.name != "scripts"
        }
        values["seed"] = seed
        return SessionWorkload(**values, scripts=scripts)


@dataclass(frozen=True, kw_only=True)
class SessionLoadSpec(SessionWorkload):
    """A load of sessions and observers on a set of nodes. It runs until the stop file appears.

    Attributes:
        nodes: all participating nodes, the primary first. A session has its own connection to each node that it uses.
        route: the file that names the current primary, which receives the writes.
        observed: the node of each observer, a client that repeatedly reads all shared test rows. A node that is listed
            twice gets two observers.
        sessions_part, snapshots_part: the Parquet files for the sessions' operations and the observers' reads.
        epoch_ns: the run's epoch on the monotonic clock. Recorded times are relative to it.
        ready_file: created when every connection is open and the load starts.
    """

    nodes: tuple[Target, ...]
    route: Path
    policy: ReadPolicy
    observed: tuple[str, ...]
    sessions_part: Path
    snapshots_part: Path
    block: int
    epoch_ns: int
    ready_file: Path
    stop_file: Path
