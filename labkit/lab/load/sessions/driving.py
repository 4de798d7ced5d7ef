"""Sessions in the background: begun on a cluster, sent to another primary, ended."""

from __future__ import annotations

import concurrent.futures
import contextlib
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from labkit.errors import ClusterError, LoadError
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.cluster.node import Node
from labkit.lab.cluster.waiting import wait_until
from labkit.lab.load import route
from labkit.lab.load.sessions.generator import run_sessions
from labkit.lab.load.sessions.spec import SessionsSpec
from labkit.lab.load.shards import Generators
from labkit.lab.load.spec import LoadResult
from labkit.lab.load.targets import Target
from labkit.lab.workloads.script.workload import Scripted
from labkit.names import ReadPolicy
from labkit.replication import Level
from labkit.run import layout
from labkit.run.store import Run

_READY_S = 60.0
_ENDING_S = 30.0


@dataclass(frozen=True)
class SessionWork:
    """What sessions do, whatever the policy; see SessionsSpec."""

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


@dataclass
class SessionLoad:
    """Sessions under way. `result` is there after `stop`."""

    spec: SessionsSpec
    future: concurrent.futures.Future[LoadResult]
    result: LoadResult | None = None

    def follow(self, node: Node) -> None:
        """The sessions' primary is another node from now on."""
        route.point(self.spec.route, node.name)

    def wait_ready(self) -> None:
        """Until every session is connected and has begun. Raises LoadError, WaitTimeout."""

        def has_begun() -> bool:
            if self.future.done():
                self.future.result()
                raise LoadError("the sessions ended before their time")
            return self.spec.ready_file.exists()

        wait_until(has_begun, _READY_S, "the sessions to connect")

    def stop(self) -> LoadResult:
        """End the load and wait for the last answers. Raises LoadError."""
        if self.result is None:
            self.spec.stop_file.touch()
            try:
                self.result = self.future.result(_ENDING_S)
            except concurrent.futures.process.BrokenProcessPool as error:
                raise LoadError("the load generator died; its last operations are lost") from error
        return self.result


@contextlib.contextmanager
def sessions(
    cluster: Cluster,
    run: Run,
    generators: Generators,
    policy: ReadPolicy,
    asked: SessionWork,
    block: int,
    observed: Sequence[str],
) -> Iterator[SessionLoad]:
    """Sessions that read by this policy while the with-block runs. Raises ClusterError, LoadError."""
    primary = cluster.primary()
    nodes = [primary, *(node for node in cluster.replicas() if node is not primary)]
    folder = _folder(run, block)
    spec = SessionsSpec(
        nodes=tuple(Target(node.name, node.own_conninfo("app"), asked.sessions) for node in nodes),
        route=folder / "route",
        policy=policy,
        observed=tuple(observed),
        **vars(asked),
        sessions_part=run.tables.new("sessions", block),
        snapshots_part=run.tables.new("snapshots", block),
        block=block,
        epoch_ns=run.epoch_ns,
        ready_file=folder / "ready",
        stop_file=folder / "stop",
    )
    route.point(spec.route, primary.name)
    load = SessionLoad(spec, generators.begin_other(run_sessions, spec))
    try:
        load.wait_ready()
        yield load
    except BaseException:
        # The load's own trouble must not hide what went wrong here.
        with contextlib.suppress(LoadError, ClusterError, concurrent.futures.TimeoutError):
            load.stop()
        raise
    else:
        load.stop()
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _folder(run: Run, block: int) -> Path:
    """Where this process and the generator leave word for each other."""
    folder = run.path / f".{layout.of_block(block)}"
    folder.mkdir()
    return folder
