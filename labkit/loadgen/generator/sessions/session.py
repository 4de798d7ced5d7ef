"""What one session does, over and over: it saves and reloads, answers what it has read, and reads what others wrote."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import asyncpg

from labkit.clusters.wal import written_to
from labkit.loadgen.generator import records
from labkit.loadgen.generator.given_up import CANCEL_S
from labkit.loadgen.generator.packed_rows import PackedRows
from labkit.loadgen.generator.records import FAIL, OK, UNKNOWN
from labkit.loadgen.generator.sessions import registers
from labkit.loadgen.generator.sessions.nodes import KnownNodes, NodeConnections, NotConnected, within
from labkit.loadgen.generator.sessions.queries import Courses, Queries, ScriptFailed
from labkit.loadgen.generator.sessions.recording import READ, WRITE
from labkit.loadgen.generator.sessions.spec import SessionsSpec
from labkit.loadgen.routing import sessions as routing
from labkit.loadgen.service.pool import CANNOT_CONNECT


@dataclass
class LoadState:
    """How a load goes: `ended` ends it, and what went wrong is counted by SQLSTATE, with the first text of each."""

    epoch_ns: int
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    sqlstates: Counter[str] = field(default_factory=Counter)
    problems: dict[str, str] = field(default_factory=dict)

    @property
    def over(self) -> bool:
        return self.ended.is_set()

    async def think(self, seconds: float) -> None:
        """Wait this long, or until the load is over."""
        if seconds:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self.ended.wait()

    def failed(self, error: BaseException, node: str) -> None:
        """Note what went wrong; requests cut off by the end of the load do not count."""
        if self.over:
            return
        state = getattr(error, "sqlstate", None) or (
            records.DEADLINE if isinstance(error, TimeoutError) else records.CONNECTION_LOST
        )
        self.sqlstates[state] += 1
        own = "" if isinstance(error, asyncpg.InternalClientError) else str(error).strip()  # it speaks of asyncpg only
        self.problems.setdefault(state, f"{node}: {own or records.CLIENT_STATES.get(state, state)}")


class Session:
    """One user: what it writes goes to the primary, what it reads where the policy says."""

    def __init__(
        self,
        number: int,
        spec: SessionsSpec,
        nodes: KnownNodes,
        operations: PackedRows,
        course: LoadState,
        scripts: Courses | None,
    ) -> None:
        self._number, self._nodes, self._add, self._course = number, nodes, operations.add, course
        level = "remote_apply" if spec.policy == "remote-apply" else spec.levels[number % len(spec.levels)]
        self.links = NodeConnections(nodes, level)
        self._queries = Queries(scripts, nodes, number, level) if scripts else None
        self._memory = routing.Memory(turn=number)
        self._route = routing.route(
            spec.policy, self.links, after_write_s=spec.after_write_s, wait_s=spec.wait_s, poll_s=spec.poll_s
        )
        self._carries_tokens = routing.carries_tokens(spec.policy)
        self._timeout_s, self._think_s = spec.timeout_s, spec.think_s
        self._rng = random.Random(f"{spec.seed}:{number}")
        self._shared, self._reloads = spec.registers, spec.reloads
        self._written: Counter[int] = Counter()  # register -> its last version

    async def open(self, node: int, timeout_s: float) -> None:
        """Connect to a node that will be asked. Raises NotConnected."""
        await self.links.open(node, timeout_s)
        if self._queries:
            await self._queries.open(node, timeout_s)

    def give_up(self) -> None:
        """Ask no more; what is under way fails."""
        self.links.give_up()
        if self._queries:
            self._queries.close()

    async def close(self) -> None:
        """End every connection, once the server has ended what was given up."""
        until = time.monotonic() + CANCEL_S
        await self.links.close()
        if self._queries:
            await asyncio.to_thread(self._queries.wait_ended, until)

    async def live(self) -> None:
        """Until the load is over."""
        own = self._shared + self._number
        while not self._course.over:
            await self.write(own)
            for _ in range(self._reloads):
                await self.read(own)
            if self._number < self._shared:
                await self._reply()
            await self._read_thread(self._rng.randrange(self._shared))

    async def _reply(self) -> None:
        """Read the register before its own shared one, and answer that."""
        key = self._number
        original = await self.read(key - 1) if key else 0
        await self.write(key, original or 0)

    async def _read_thread(self, key: int) -> None:
        """The reply first, then what it answers: who sees the one has to see the other."""
        await self.read(key)
        if key:
            await self.read(key - 1)

    async def write(self, key: int, reply_to: int = 0) -> None:
        """Count a register up by one, after the next script that writes. The register comes last: whoever sees it may
        see the script's rows too."""
        if await self._is_over():
            return
        self._written[key] += 1
        version, start_ns = self._written[key], time.monotonic_ns()
        node, outcome = self._nodes.primary, OK
        if queries := self._queries:
            node, _, outcome = await self._ask(self._to_primary, lambda node: queries.run(node, "writes"))
        if outcome == OK:
            node, _, outcome = await self._ask(
                self._to_primary, lambda node: self.links.ask(node, registers.WRITE, key, version), doubt=UNKNOWN
            )
        end_ns, epoch_ns = time.monotonic_ns(), self._course.epoch_ns
        self._add(self._number, key, version, start_ns - epoch_ns, end_ns - epoch_ns, reply_to, WRITE, node, outcome)
        if outcome != OK:
            return
        if not self._carries_tokens:
            self._memory.wrote(0)
            return
        _, position, _ = await self._ask(self._to_primary, lambda node: self.links.ask(node, registers.WRITTEN))
        self._memory.wrote(written_to(position[0]) if position else routing.UNKNOWN)

    async def read(self, key: int) -> int | None:
        """The version that the policy's node shows; None if it gave no answer.

        A script comes after the register, which so shows how old the data was that the script found, or older. The
        position that covers both is then asked for by itself.
        """
        if await self._is_over():
            return None
        start_ns = time.monotonic_ns()
        asked = registers.READ_WITH_POSITION if self._carries_tokens and not self._queries else registers.READ
        node, row, outcome = await self._ask(
            lambda: self._route(self._memory), lambda node: self.links.ask(node, asked, key)
        )
        position = row[1:]
        if self._queries and outcome == OK:
            position, outcome = await self._run_there(self._queries, node)
        end_ns, epoch_ns = time.monotonic_ns(), self._course.epoch_ns
        version = row[0] if row else 0
        self._add(self._number, key, version, start_ns - epoch_ns, end_ns - epoch_ns, 0, READ, node, outcome)
        if outcome != OK:
            return None
        on_primary = node == self._nodes.primary
        if self._carries_tokens and position and position[0]:
            if not on_primary:
                self.links.came(node, position[0])
            self._memory.read(node, written_to(position[0]) if on_primary else position[0], on_primary=on_primary)
        elif not self._carries_tokens:
            self._memory.read(node, 0, on_primary=on_primary)
        return version

    async def _is_over(self) -> bool:
        """Think, and then see whether there is time for more."""
        await self._course.think(self._think_s)
        return self._course.over

    async def _run_there(self, queries: Queries, node: int) -> tuple[Sequence[Any], int]:
        """The next script that only reads, on the node that has shown the register; then how far that has come, if the
        policy has to know, and the outcome."""
        try:
            await queries.run(node, "reads")
            return await self.links.ask(node, registers.POSITION) if self._carries_tokens else (), OK
        except (NotConnected, ScriptFailed, *CANNOT_CONNECT) as error:
            self._course.failed(error, self._nodes.names[node])
            return (), FAIL

    async def _to_primary(self) -> int:
        return self._nodes.primary

    async def _ask(
        self, pick: Callable[[], Awaitable[int]], question: Callable[[int], Awaitable[Sequence[Any]]], doubt: int = FAIL
    ) -> tuple[int, Sequence[Any], int]:
        """The node that was asked, the row that it gave, and the outcome; `doubt` is that of a question which was sent
        and not answered. What could not be sent is sent again, elsewhere if the policy says so."""
        give_up = time.monotonic() + self._timeout_s
        while True:
            node = await pick()
            try:
                return node, await question(node), OK
            except NotConnected as error:
                if time.monotonic() >= give_up or self._course.over:
                    self._course.failed(error, self._nodes.names[node])
                    return node, (), FAIL
                await within(lambda node=node: not self._nodes.is_away(node) or self._course.over, 0.05)  # type: ignore[misc]
            except ScriptFailed as error:
                self._course.failed(error, self._nodes.names[node])
                return node, (), FAIL
            except CANNOT_CONNECT as error:
                self._course.failed(error, self._nodes.names[node])
                refused = isinstance(error, asyncpg.PostgresError) and not self.links.is_lost(node)
                return node, (), FAIL if refused else doubt


class Observer:
    """Reads all shared registers of one node in one statement, as fast as it answers, or with a session's pauses."""

    def __init__(
        self, number: int, node: int, spec: SessionsSpec, nodes: KnownNodes, snapshots: PackedRows, course: LoadState
    ) -> None:
        self._number, self.node, self._nodes, self._add, self._course = number, node, nodes, snapshots.add, course
        self._registers, self._think_s = spec.registers, spec.think_s
        self.links = NodeConnections(nodes)
        self.open, self.give_up, self.close = self.links.open, self.links.give_up, self.links.close

    async def live(self) -> None:
        """Until the load is over. A node that gives no answer shows nothing."""
        epoch_ns = self._course.epoch_ns
        while not self._course.over:
            await self._course.think(self._think_s)
            start_ns = time.monotonic_ns()
            try:
                (versions,) = await self.links.ask(self.node, registers.READ_SHARED, self._registers)
            except (NotConnected, *CANNOT_CONNECT):
                await within(lambda: not self._nodes.is_away(self.node) or self._course.over, 0.05)
                continue
            self._add(start_ns - epoch_ns, time.monotonic_ns() - epoch_ns, self._number, self.node, *versions)
