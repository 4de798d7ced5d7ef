"""Runs the user's pgbench-style scripts along with each read and write of the read-consistency load, on asyncio."""

import asyncio
import dataclasses
import time
from collections.abc import Callable
from random import Random
from typing import Literal

import numpy as np
from psycopg import OperationalError

from labkit._internal.sync_replication_setting import SyncCommitLevel
from labkit.experiments.read_consistency.sessions.node_connections import CONNECT_TIMEOUT_S, NodeTracker, NotConnected
from labkit.loadgen.generator import records, script_transport
from labkit.loadgen.generator.connections import CONNECTION_ERRORS, RequestFailure
from labkit.loadgen.generator.postgres import HostSelector
from labkit.loadgen.generator.script_connection import ScriptConnection
from labkit.loadgen.generator.script_steps import CompiledScript
from labkit.loadgen.generator.socket_polling import IN, OUT
from labkit.loadgen.workloads.script.workload import ScriptWorkload

ScriptKind = Literal["reads", "writes"]
_LOAD_OVER_MESSAGE = "the load has ended"


class ScriptFailed(Exception):
    """A script got an error, a wrong result or no response."""

    def __init__(self, sqlstate: str, text: str) -> None:
        super().__init__(text)
        self.sqlstate = sqlstate


class SessionScripts:
    """The compiled scripts that all sessions share: read-only scripts for reads, and writing scripts for writes."""

    def __init__(self, workload: ScriptWorkload, seed: int) -> None:
        self.workload, self.statements = workload, script_transport.list_setup_statements(workload)
        compiled, rng = script_transport.compile_scripts(workload, Random(seed)), np.random.default_rng(seed)
        split = dataclasses.replace(workload, writer="writes", readers=("reads",))
        kinds: tuple[ScriptKind, ...] = ("reads", "writes") if workload.writes else ("reads",)
        self.next_script_by_kind: dict[ScriptKind, Callable[[], CompiledScript]] = {
            kind: map(compiled.__getitem__, split.sample_script_indexes(rng, kind)).__next__ for kind in kinds
        }


class ScriptRunner:
    """Runs the scripts of one session, with one connection per node and synchronous_commit set to `level`."""

    def __init__(
        self, session_scripts: SessionScripts, nodes: NodeTracker, session: int, level: SyncCommitLevel
    ) -> None:
        self._scripts, self._nodes = session_scripts, nodes
        variables = {**dict(session_scripts.workload.variables), "client_id": session}
        statements = [(None, f"SET synchronous_commit = {level}".encode()), *session_scripts.statements]
        self._slots = [
            _AsyncScriptConnection(HostSelector(conninfo), session_scripts.workload, statements, dict(variables))
            for conninfo in nodes.conninfos
        ]
        self._is_open = [False] * len(self._slots)
        self._busy_node: int | None = None
        """The node on which a script is running."""
        self._is_closed = False
        self._wakeup: asyncio.Future[None] | None = None

    async def open(self, node: int, timeout_s: float = CONNECT_TIMEOUT_S) -> None:
        """Connect to the node and prepare every statement, unless already connected. Raises NotConnected."""
        slot = self._slots[node]
        if self._is_open[node] and slot.is_alive() and slot.expires_ns:
            return
        self._disconnect(node)
        if self._nodes.is_unreachable(node):
            raise NotConnected(self._nodes.names[node])
        try:
            async with asyncio.timeout(timeout_s):
                slot.start_connect()
                mask = OUT
                while mask:
                    await self._wait_for_socket_or_timer(slot, mask)
                    mask = slot.poll_connect()
        except CONNECTION_ERRORS as error:
            self._disconnect(node)
            if not self._is_closed:
                self._nodes.mark_unreachable(node)
            reason = str(error) or f"no answer within {timeout_s:g} s"
            raise NotConnected(f"{self._nodes.names[node]}: {reason}") from error
        self._is_open[node] = True

    async def run(self, node: int, kind: ScriptKind) -> tuple[()]:
        """Run the next script of this kind, if any. Raises ScriptFailed, or NotConnected if nothing was sent."""
        if kind in self._scripts.next_script_by_kind:
            self._busy_node = node
            try:
                await self.open(node)
                await self._execute_next_script(node, kind)
            finally:
                self._busy_node = None
                if self._is_closed:
                    self._disconnect(node)
        return ()

    async def _execute_next_script(self, node: int, kind: ScriptKind) -> None:
        slot = self._slots[node]
        slot.next_script = self._scripts.next_script_by_kind[kind]
        try:
            async with asyncio.timeout(self._nodes.timeout_s):
                slot.send(())
                while slot.busy() or slot.wakes_ns:
                    await self._wait_for_socket_or_timer(slot, IN | OUT if slot.flush() else IN)
                    slot.consume()
        except CONNECTION_ERRORS as error:
            self._disconnect(node)
            sqlstate = records.DEADLINE_EXCEEDED if isinstance(error, TimeoutError) else records.CONNECTION_LOST
            raise ScriptFailed(sqlstate, str(error).strip() or records.CLIENT_ERROR_MESSAGES[sqlstate]) from error
        result, slot.result = slot.result, None
        failure: RequestFailure | None = slot.classify_failure(result, 0) if result.status else None
        if failure is not None:
            if failure.connection_lost:
                self._disconnect(node)
            raise ScriptFailed(failure.sqlstate, failure.text)

    def close(self) -> None:
        """Close all idle connections. A running script fails, and then closes its own connection."""
        self._is_closed = True
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_exception(OperationalError(_LOAD_OVER_MESSAGE))
        for node in range(len(self._slots)):
            if node != self._busy_node:
                self._disconnect(node)

    def wait_for_cancellation(self, until: float) -> None:
        """Wait until the servers have cancelled the abandoned scripts, at most until the monotonic time `until`."""
        for slot in self._slots:
            slot.wait_for_cancellation(until)

    def _disconnect(self, node: int) -> None:
        self._is_open[node] = False
        self._slots[node].disconnect()

    async def _wait_for_socket_or_timer(self, slot: ScriptConnection, mask: int) -> None:
        """Wait for a socket event or the end of the script's sleep. Raises OperationalError once the load is over."""
        if self._is_closed:
            raise OperationalError(_LOAD_OVER_MESSAGE)
        loop, fd = asyncio.get_running_loop(), slot.fileno()
        self._wakeup = wakeup = loop.create_future()

        def wake_waiter() -> None:
            if not wakeup.done():
                wakeup.set_result(None)

        if mask & IN:
            loop.add_reader(fd, wake_waiter)
        if mask & OUT:
            loop.add_writer(fd, wake_waiter)
        timer = loop.call_later((slot.wakes_ns - time.monotonic_ns()) / 1e9, wake_waiter) if slot.wakes_ns else None
        try:
            await wakeup
        finally:
            loop.remove_reader(fd)
            loop.remove_writer(fd)
            if timer is not None:
                timer.cancel()


class _AsyncScriptConnection(ScriptConnection):
    """A script connection without a poller: `ScriptRunner` awaits the socket and the script's sleeps with asyncio."""

    __slots__ = ()

    def sleep(self, seconds: float) -> None:
        self.wakes_ns = time.monotonic_ns() + int(seconds * 1e9)

    def on_partial_send(self) -> None:
        """Do nothing: `ScriptRunner` checks for unsent data before it waits on the socket."""
