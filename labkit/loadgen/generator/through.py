"""Writers behind a pooler, a proxy or a virtual address, where each transaction may reach another server.

They prepare nothing and set nothing for their session. Each INSERT returns when its server was started: that tells
servers apart where addresses and ports do not, as behind a pooler on each server's own machine, and needs no right.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import psycopg
from psycopg import pq

from labkit.loadgen.generator import records
from labkit.loadgen.generator.connections import Refusal
from labkit.loadgen.generator.postgres import BINARY, Hosts, PostgresSlot
from labkit.loadgen.generator.targets import Target
from labkit.loadgen.workloads.base import Workload

UNKNOWN_SERVER = Target("unknown", "", 0)
"""The last target of such writers. It stands for the server where none answered, or one that is not named."""
STARTED = "timestamptz_send(pg_postmaster_start_time())"
# Only a warning tells of a commit whose wait for a replica was cancelled. The setting lasts until after that wait.
_RETURNING = f" RETURNING {STARTED}, set_config('client_min_messages', 'warning', true)"
_REFUSED = ("25", "42")
"""Classes of errors that come before a commit: the server only reads, or lacks the table or the right."""
_ASKED_S = 3.0


class StartTimes:
    """Which target was started when. The servers are asked, each directly, whenever a new time turns up."""

    def __init__(self, targets: Sequence[Target]) -> None:
        self._targets = targets[:-1]
        self.unknown = len(self._targets)
        self._known: dict[bytes, int] = {}
        self._waiting: list[tuple[bytes, Callable[[int], None]]] = []
        self._lock = threading.Lock()
        self._asking: threading.Thread | None = None

    def now(self, started: bytes) -> int:
        """The target's number, as far as it is known at once."""
        return self._known.get(started, self.unknown)

    def tell(self, started: bytes, take: Callable[[int], None]) -> None:
        """Have `take` called once with the target's number: at once, or by another thread, as the load cannot wait."""
        with self._lock:
            if started in self._known:
                take(self._known[started])
                return
            self._waiting.append((started, take))
            if self._asking is None:
                self._asking = threading.Thread(target=self._ask_all, name="labkit-start-times", daemon=True)
                self._asking.start()

    def close(self) -> None:
        """Afterwards nobody is waiting, and nothing is called."""
        if (asking := self._asking) is not None:
            asking.join()

    def _ask_all(self) -> None:
        while True:
            with self._lock:
                if not (sought := {started for started, _ in self._waiting}):
                    self._asking = None
                    return
            answered = threading.Barrier(len(self._targets) + 1)
            for number in range(len(self._targets)):
                threading.Thread(target=self._ask, args=[number, answered], daemon=True).start()
            with contextlib.suppress(threading.BrokenBarrierError):  # a server hangs
                answered.wait(_ASKED_S)
            with self._lock:
                for started in sought:
                    self._release(started, self.unknown)
            time.sleep(0.1)  # a server that is not named would have the others asked without a pause

    def _ask(self, number: int, answered: threading.Barrier) -> None:
        with contextlib.suppress(psycopg.Error), psycopg.connect(self._targets[number].conninfo) as connection:
            for (started,) in connection.execute(f"SELECT {STARTED}"):
                with self._lock:
                    self._known[started] = number
                    self._release(started, number)
        with contextlib.suppress(threading.BrokenBarrierError):
            answered.wait()

    def _release(self, started: bytes, number: int) -> None:
        for take in [take for each, take in self._waiting if each == started]:
            take(number)
        self._waiting = [each for each in self._waiting if each[0] != started]


class ThroughSlot(PostgresSlot):
    """A writer's connection to what stands in front of the servers. `started`: of the server that answered last."""

    __slots__ = ("servers", "started")

    def __init__(self, hosts: Hosts, workload: Workload, servers: StartTimes) -> None:
        super().__init__(hosts, workload)
        self._statement += _RETURNING.encode()
        self.servers, self.started = servers, b""

    def _connect(self, conninfo: str) -> None:
        self.node = self.servers.unknown
        super()._connect(conninfo)

    def _prepare(self) -> int:
        self.send, self.get = self._send_whole, self._get
        return 0

    def _send_whole(self, values: Sequence[Any]) -> int:
        assert self._pgconn is not None
        self._pgconn.send_query_params(self._statement, values, self._types, [BINARY] * len(values), BINARY)
        return self.flush()

    def _get(self) -> pq.abc.PGresult | None:
        assert self._pgconn is not None
        result = self._pgconn.get_result()
        if result is not None and result.ntuples:
            self.started = bytes(result.get_value(0, 0) or b"")
            self.node = self.servers.now(self.started)
        return result

    def refusal(self, result: pq.abc.PGresult | None, now: int) -> Refusal | None:
        """A pooler that loses its server answers with an error of its own, though the commit may have succeeded."""
        found = super().refusal(result, now)
        if found is None or found.lost or found.sqlstate.startswith(_REFUSED):
            return found
        return found._replace(outcome=records.UNKNOWN)
