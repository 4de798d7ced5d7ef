"""Runs sessions and observers in one event loop, in a process of its own."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time

import uvloop

from labkit._internal.names import PRIMARY_ONLY
from labkit.errors import LoadError
from labkit.loadgen.generator.packed_rows import PackedRows
from labkit.loadgen.generator.records import uncollected
from labkit.loadgen.generator.sessions.nodes import KnownNodes, NotConnected
from labkit.loadgen.generator.sessions.queries import Courses
from labkit.loadgen.generator.sessions.recording import recording
from labkit.loadgen.generator.sessions.session import LoadState, Observer, Session
from labkit.loadgen.generator.sessions.spec import SessionsSpec
from labkit.results.schema import LoadFigures

_LOOK_S = 0.01
_GRACE_S = 1.0  # for the last answers: a commit that waits for a replica may need it
_GRACE_OF_SCRIPTS_S = 0.4  # servers of others may be asked for these, and Ctrl-C ends them soon
_OPENED_WITHIN_S = 30.0
_AT_ONCE = 8  # connections that are opened at the same time


def run_sessions(spec: SessionsSpec) -> LoadFigures:
    """From the first connection to the last answer; the load ends when the stop file appears. Raises LoadError."""
    with (
        recording(spec) as (operations, snapshots),
        uncollected(),
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        return runner.run(_run(spec, operations, snapshots))


async def _run(spec: SessionsSpec, operations: PackedRows, snapshots: PackedRows) -> LoadFigures:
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
        from_ns = time.monotonic_ns() - spec.epoch_ns
        lives = [asyncio.create_task(each.live()) for each in everyone]
        cpu, wall = time.process_time_ns(), time.monotonic_ns()
        spec.ready_file.touch()
        while not spec.stop_file.exists():
            done = [life for life in lives if life.done()]
            for life in done:
                life.result()  # nobody ends before the load does, but by a bug, which is raised here
            await asyncio.sleep(_LOOK_S)
        to_ns = time.monotonic_ns() - spec.epoch_ns
        cpu_percent = 100 * (time.process_time_ns() - cpu) / max(time.monotonic_ns() - wall, 1)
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
    return LoadFigures(
        from_ns=from_ns,
        warm_until_ns=from_ns + int(spec.warmup_s * 1e9),
        to_ns=to_ns,
        requests=operations.rows,
        generator_cpu_percent=cpu_percent,
        pool_busy_fraction=math.nan,
        sqlstates=course.sqlstates,
        problems=course.problems,
    )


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
