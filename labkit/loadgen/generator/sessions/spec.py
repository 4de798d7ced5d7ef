"""What the sessions are told: plain data that travels to the process where they live."""

from __future__ import annotations

from dataclasses import dataclass, fields
from pathlib import Path

from labkit._internal.names import ReadPolicy
from labkit._internal.replication import Level
from labkit.loadgen.generator.targets import Target
from labkit.loadgen.routing.sessions import POLL_S
from labkit.loadgen.workloads.script.workload import Scripted


@dataclass(frozen=True)
class SessionWork:
    """What sessions do, whatever the policy.

    Attributes:
        think_s: how long a session waits before each read and write.
        registers: how many are shared, at most as many as there are sessions.
        reloads: how often a session reads what it has just written.
        levels: synchronous_commit of the sessions, who take them in turn.
        after_write_s, wait_s, poll_s: of the policy, see `labkit.loadgen.routing.sessions.route`.
        timeout_s: deadline of one statement, and of one script.
        scripts: what a session runs beside its registers, where these are: a script that only reads with every read,
            one that writes with every write.
    """

    sessions: int
    think_s: float
    registers: int
    reloads: int
    levels: tuple[Level, ...]
    after_write_s: float
    wait_s: float
    warmup_s: float
    timeout_s: float
    seed: int
    scripts: Scripted | None = None
    poll_s: float = POLL_S

    @staticmethod
    def of(parameters: object, seed: int, scripts: Scripted | None) -> SessionWork:
        """Of parameters that have the same names."""
        same = {each.name: getattr(parameters, each.name) for each in fields(SessionWork) if each.name != "scripts"}
        return SessionWork(**same | {"seed": seed}, scripts=scripts)


@dataclass(frozen=True, kw_only=True)
class SessionsSpec(SessionWork):
    """Sessions and observers on some nodes, until the stop file appears.

    Attributes:
        nodes: all that take part, the primary first. A session has a connection of its own to each that it asks.
        route: the file that names the primary; writes follow it.
        observed: the names of the nodes that an observer reads, one each; a name that comes twice has two.
        sessions_part, snapshots_part: the files that the records go to.
        epoch_ns: the run's epoch on the monotonic clock; recorded times count from it.
        ready_file: appears when every connection is open and the load begins.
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
