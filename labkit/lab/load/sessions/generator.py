"""Runs sessions and observers in one event loop, in a process of its own."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import time

import uvloop

from labkit.errors import LoadError
from labkit.lab.load.sessions.nodes import KnownNodes, NotConnected
from labkit.lab.load.sessions.queries import Courses
from labkit.lab.load.sessions.recording import OperationRows, Snapshots
from labkit.lab.load.sessions.session import LoadState, Observer, Session
from labkit.lab.load.sessions.spec import SessionsSpec
from labkit.lab.load.spec import LoadResult
from labkit.names import PRIMARY_ONLY
from labkit.run.parts import PartWriter

_LOOK_S = 0.01
_GRACE_S = 1.0  # for the last answers: a commit that waits for a replica may need it
_GRACE_OF_SCRIPTS_S = 0.4  # servers of others may be asked for these, and Ctrl-C ends them soon
_OPENED_WITHIN_S = 30.0
_AT_ONCE = 8  # connections that are opened at the same time


def run_sessions(spec: SessionsSpec) -> LoadResult:
    """From the first connection to the last answer; the load ends when the stop file appears. Raises LoadError."""
    names = [node.name for node in spec.nodes]
    with (
        PartWriter(spec.sessions_part, "sessions") as of_sessions,
        PartWriter(spec.snapshots_part, "snapshots") as of_observers,
    ):
        operations = OperationRows(of_sessions, spec.block, names)
        snapshots = Snapshots(of_observers, spec.block, names, spec.registers)
        gc.collect()
        gc.disable()  # a collection would be a stall of every session
        try:
            with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
                result = runner.run(_run(spec, operations, snapshots))
        finally:
            gc.enable()
            operations.flush()
            snapshots.flush()
        result.requests = operations.rows
        return result


async def _run(spec: SessionsSpec, operations: OperationRows, snapshots: Snapshots) -> LoadResult:
    nodes, course = KnownNodes(spec), LoadState(spec.epoch_ns)
    courses = Courses(spec.scripts, spec.seed) if spec.scripts else None
    sessions = [Session(number, spec, nodes, operations, course, courses) for number in range(spec.sessions)]
    observers = [
        Observer(number, nodes.names.index(name), spec, nodes, snapshots, course)
        for number, name in enumerate(spec.observed)
    ]
    everyone: list[Session | Observer] = [*sessions, *observers]
    tending = asyncio.create_task(nodes.tend())
    try:
        await _open(spec, nodes, sessions, observers)
        result = LoadResult(from_ns=time.monotonic_ns() - spec.epoch_ns)
        result.warm_until_ns = result.from_ns + int(spec.warmup_s * 1e9)
        lives = [asyncio.create_task(each.live()) for each in everyone]
        cpu, wall = time.process_time_ns(), time.monotonic_ns()
        spec.ready_file.touch()
        while not spec.stop_file.exists():
            done = [life for life in lives if life.done()]
            for life in done:
                life.result()  # nobody ends before the load does, but by a bug, which is raised here
            await asyncio.sleep(_LOOK_S)
        result.to_ns = time.monotonic_ns() - spec.epoch_ns
        result.cpu_percent = 100 * (time.process_time_ns() - cpu) / max(time.monotonic_ns() - wall, 1)
        course.ended.set()
        grace_s = _GRACE_OF_SCRIPTS_S if spec.scripts else _GRACE_S
        waiting = (await asyncio.wait(lives, timeout=min(grace_s, spec.timeout_s)))[1]
        for each in everyone:
            each.give_up()  # a commit that waits for a replica now has no outcome
        if waiting:
            await asyncio.wait(waiting)
        await asyncio.gather(*(each.close() for each in everyone))
        for life in lives:
            life.result()
    finally:
        tending.cancel()
        nodes.close()
        with contextlib.suppress(asyncio.CancelledError):
            await tending
    result.sqlstates, result.problems = dict(course.sqlstates), course.problems
    return result


async def _open(spec: SessionsSpec, nodes: KnownNodes, sessions: list[Session], observers: list[Observer]) -> None:
    """Open every connection that will be needed. Raises LoadError if a node refuses one."""
    asked = [nodes.primary] if spec.policy == PRIMARY_ONLY else range(len(nodes.names))
    turns = asyncio.Semaphore(_AT_ONCE)

    async def open_one(who: Session | Observer, node: int) -> None:
        async with turns:
            await who.open(node, _OPENED_WITHIN_S)

    wanted = [(who, node) for who in sessions for node in asked] + [(who, who.node) for who in observers]
    try:
        await asyncio.gather(*(open_one(who, node) for who, node in wanted))
    except NotConnected as error:
        raise LoadError(f"a session could not connect: {error}") from error
