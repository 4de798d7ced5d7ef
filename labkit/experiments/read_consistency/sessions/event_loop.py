"""Runs all clients of the read-consistency load in one asyncio event loop, in a worker process."""

import asyncio
import contextlib
import math
import time

import uvloop

from labkit._internal.names import PRIMARY_ONLY
from labkit.errors import LoadError
from labkit.experiments.read_consistency.sessions.node_connections import NodeTracker, NotConnected
from labkit.experiments.read_consistency.sessions.script_runner import SessionScripts
from labkit.experiments.read_consistency.sessions.session import (
    RegisterSnapshotObserver,
    Session,
    SharedSessionState,
    open_row_buffers,
)
from labkit.experiments.read_consistency.sessions.spec import SessionLoadSpec
from labkit.loadgen.generator.records import RowBuffer, disable_garbage_collection
from labkit.results.schema import LoadStats

_POLL_INTERVAL_S = 0.01
_GRACE_S = 1.0  # how long to wait for the last responses, since a commit may be waiting for a replica
_SCRIPT_GRACE_S = 0.4  # the wait for running scripts; short, so that Ctrl-C soon ends queries on attached servers
_CONNECT_TIMEOUT_S = 30.0
_MAX_PARALLEL_CONNECTS = 8


def run_sessions(spec: SessionLoadSpec) -> LoadStats:
    """Connect, run the sessions until the stop file appears, and return the result. Raises LoadError."""
    with (
        open_row_buffers(spec) as (operations, snapshots),
        disable_garbage_collection(),
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        return runner.run(_run_clients_until_stopped(spec, operations, snapshots))


async def _run_clients_until_stopped(spec: SessionLoadSpec, operations: RowBuffer, snapshots: RowBuffer) -> LoadStats:
    nodes, state = NodeTracker(spec), SharedSessionState(spec.epoch_ns)
    scripts = SessionScripts(spec.scripts, spec.seed) if spec.scripts else None
    sessions = [Session(number, spec, nodes, operations, state, scripts) for number in range(spec.sessions)]
    observers = [
        RegisterSnapshotObserver(number, nodes.names.index(name), spec, nodes, snapshots, state)
        for number, name in enumerate(spec.observed)
    ]
    clients: list[Session | RegisterSnapshotObserver] = [*sessions, *observers]
    route_task = asyncio.create_task(nodes.watch_route_file())
    try:
        await _open_connections(spec, nodes, sessions, observers)
        from_ns = time.monotonic_ns() - spec.epoch_ns
        tasks = [asyncio.create_task(client.run()) for client in clients]
        cpu_start_ns, wall_start_ns = time.process_time_ns(), time.monotonic_ns()
        spec.ready_file.touch()
        while not spec.stop_file.exists():
            done = [task for task in tasks if task.done()]
            for task in done:
                task.result()  # a task ends early only because of a bug; raise its exception
            await asyncio.sleep(_POLL_INTERVAL_S)
        to_ns = time.monotonic_ns() - spec.epoch_ns
        cpu_percent = 100 * (time.process_time_ns() - cpu_start_ns) / max(time.monotonic_ns() - wall_start_ns, 1)
        state.ended.set()
        grace_s = _SCRIPT_GRACE_S if spec.scripts else _GRACE_S
        unfinished = (await asyncio.wait(tasks, timeout=min(grace_s, spec.timeout_s)))[1]
        for client in clients:
            client.abandon()  # a commit that still waits for a replica gets an unknown outcome
        if unfinished:
            await asyncio.wait(unfinished)
        await asyncio.gather(*(client.close() for client in clients))
        for task in tasks:
            task.result()
    finally:
        route_task.cancel()
        nodes.close()
        with contextlib.suppress(asyncio.CancelledError):
            await route_task
    return LoadStats(
        from_ns=from_ns,
        warm_until_ns=from_ns + int(spec.warmup_s * 1e9),
        to_ns=to_ns,
        requests=operations.rows,
        generator_cpu_percent=cpu_percent,
        pool_busy_fraction=math.nan,
        sqlstates=state.sqlstates,
        problems=state.problems,
    )


async def _open_connections(
    spec: SessionLoadSpec, nodes: NodeTracker, sessions: list[Session], observers: list[RegisterSnapshotObserver]
) -> None:
    """Open every connection that will be needed. Raises LoadError if a node refuses one."""
    used_nodes = [nodes.primary] if spec.policy == PRIMARY_ONLY else range(len(nodes.names))
    semaphore = asyncio.Semaphore(_MAX_PARALLEL_CONNECTS)

    async def open_connection(client: Session | RegisterSnapshotObserver, node: int) -> None:
        async with semaphore:
            await client.open(node, _CONNECT_TIMEOUT_S)

    opening = [open_connection(session, node) for session in sessions for node in used_nodes]
    opening += [open_connection(observer, observer.node) for observer in observers]
    try:
        await asyncio.gather(*opening)
    except NotConnected as error:
        raise LoadError(f"a session could not connect: {error}") from error
