"""Scripts that sessions run where they read and write: the engine's own connections, on the sessions' event loop."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Callable
from random import Random
from typing import Literal

import numpy as np
from psycopg import OperationalError

from labkit._internal.replication import Level
from labkit.loadgen.generator import records, scripts
from labkit.loadgen.generator.connections import BROKEN, Refusal
from labkit.loadgen.generator.polling import IN, OUT
from labkit.loadgen.generator.postgres import Hosts
from labkit.loadgen.generator.script_slot import ScriptSlot
from labkit.loadgen.generator.script_steps import ScriptSteps
from labkit.loadgen.generator.sessions.nodes import CONNECT_S, KnownNodes, NotConnected
from labkit.loadgen.workloads.script.workload import Scripted

Kind = Literal["reads", "writes"]
_OVER = "the load is over"


class ScriptFailed(Exception):
    """A script was not answered as it should be, or not at all."""

    def __init__(self, sqlstate: str, text: str) -> None:
        super().__init__(text)
        self.sqlstate = sqlstate


class Courses:
    """The scripts as all sessions run them: those that only read with every read, those that write with every write."""

    def __init__(self, workload: Scripted, seed: int) -> None:
        self.workload, self.statements = workload, scripts.statements(workload)
        made, rng = scripts.courses(workload, Random(seed)), np.random.default_rng(seed)
        apart = dataclasses.replace(workload, writer="writes", readers=("reads",))
        kinds: tuple[Kind, ...] = ("reads", "writes") if workload.writes else ("reads",)
        self.next: dict[Kind, Callable[[], ScriptSteps]] = {
            kind: map(made.__getitem__, apart.chosen(rng, kind)).__next__ for kind in kinds
        }


class Queries:
    """The scripts of one session, over a connection of its own to each node that it asks; commits wait for `level`."""

    def __init__(self, courses: Courses, nodes: KnownNodes, session: int, level: Level) -> None:
        self._courses, self._nodes = courses, nodes
        variables = {**dict(courses.workload.variables), "client_id": session}
        statements = [(None, f"SET synchronous_commit = {level}".encode()), *courses.statements]
        self._slots = [
            _Slot(Hosts(conninfo), courses.workload, statements, dict(variables)) for conninfo in nodes.conninfos
        ]
        self._is_open = [False] * len(self._slots)
        self._used: int | None = None
        """The node that is being asked."""
        self._is_over = False
        self._news: asyncio.Future[None] | None = None

    async def open(self, node: int, timeout_s: float = CONNECT_S) -> None:
        """Make sure there is a connection to the node, with every statement prepared. Raises NotConnected."""
        slot = self._slots[node]
        if self._is_open[node] and slot.lives() and slot.until_ns:
            return
        self._finish(node)
        if self._nodes.is_away(node):
            raise NotConnected(self._nodes.names[node])
        try:
            async with asyncio.timeout(timeout_s):
                slot.begin()
                mask = OUT
                while mask:
                    await self._wait(slot, mask)
                    mask = slot.advance()
        except BROKEN as error:
            self._finish(node)
            if not self._is_over:
                self._nodes.lost(node)
            raise NotConnected(
                f"{self._nodes.names[node]}: {str(error) or f'no answer within {timeout_s:g} s'}"
            ) from error
        self._is_open[node] = True

    async def run(self, node: int, kind: Kind) -> tuple[()]:
        """Run the next script of that kind, if there is any. Raises NotConnected if nothing was sent, ScriptFailed."""
        if kind in self._courses.next:
            self._used = node
            try:
                await self.open(node)
                await self._run(node, kind)
            finally:
                self._used = None
                if self._is_over:
                    self._finish(node)
        return ()

    async def _run(self, node: int, kind: Kind) -> None:
        slot = self._slots[node]
        slot.next_course = self._courses.next[kind]
        try:
            async with asyncio.timeout(self._nodes.timeout_s):
                slot.send(())
                while slot.busy() or slot.wakes_ns:
                    await self._wait(slot, IN | OUT if slot.flush() else IN)
                    slot.consume()
        except BROKEN as error:
            self._finish(node)
            state = records.DEADLINE if isinstance(error, TimeoutError) else records.CONNECTION_LOST
            raise ScriptFailed(state, str(error).strip() or records.CLIENT_STATES[state]) from error
        result, slot.result = slot.result, None
        refusal: Refusal | None = slot.refusal(result, 0) if result.status else None
        if refusal is not None:
            if refusal.lost:
                self._finish(node)
            raise ScriptFailed(refusal.sqlstate, refusal.text)

    def close(self) -> None:
        """End every connection at once; a script that is under way fails, and then ends its own."""
        self._is_over = True
        if self._news is not None and not self._news.done():
            self._news.set_exception(OperationalError(_OVER))
        for node in range(len(self._slots)):
            if node != self._used:
                self._finish(node)

    def wait_ended(self, until: float) -> None:
        """Wait until the servers have ended the scripts that were given up, at most until then."""
        for slot in self._slots:
            slot.wait_ended(until)

    def _finish(self, node: int) -> None:
        self._is_open[node] = False
        self._slots[node].finish()

    async def _wait(self, slot: ScriptSlot, mask: int) -> None:
        """Until its socket has news, or the script has slept. Raises OperationalError once the load is over."""
        if self._is_over:
            raise OperationalError(_OVER)
        loop, fd = asyncio.get_running_loop(), slot.fileno()
        self._news = news = loop.create_future()

        def tell() -> None:
            if not news.done():
                news.set_result(None)

        if mask & IN:
            loop.add_reader(fd, tell)
        if mask & OUT:
            loop.add_writer(fd, tell)
        alarm = loop.call_later((slot.wakes_ns - time.monotonic_ns()) / 1e9, tell) if slot.wakes_ns else None
        try:
            await news
        finally:
            loop.remove_reader(fd)
            loop.remove_writer(fd)
            if alarm is not None:
                alarm.cancel()


class _Slot(ScriptSlot):
    """A connection whose session waits for its socket, and knows when it wakes."""

    __slots__ = ()

    def sleep(self, seconds: float) -> None:
        self.wakes_ns = time.monotonic_ns() + int(seconds * 1e9)

    def unsent(self) -> None:
        """Its session asks before it waits."""
