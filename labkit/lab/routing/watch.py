"""Looks after replicas while a load runs: reads go to those that answer, and are not too far behind."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

import psycopg

from labkit.lab.cluster.node import Node
from labkit.lab.load import route
from labkit.lab.routing.position import POSITION
from labkit.lsn import parse_lsn

_ASK: Final = f"SELECT pg_is_in_recovery(), {POSITION}"


@dataclass(frozen=True)
class Seen:
    """What a node said last: when, on the monotonic clock, whether it is a replica, and how far its data has come."""

    at_s: float
    is_replica: bool
    lsn: int


def fit(
    seen: Mapping[str, Seen], replicas: Sequence[str], now_s: float, silent_s: float, max_lag_bytes: int | None
) -> list[str]:
    """Which replicas may serve reads: those that answered lately and are not too far behind the newest data known.

    If all are too far behind, those that answer; if none answers, all of them: a replica that is asked may fail, or may
    have recovered.
    """
    answering = [
        name
        for name in replicas
        if (last := seen.get(name)) is not None and last.is_replica and now_s - last.at_s <= silent_s
    ]
    newest = max((last.lsn for last in seen.values()), default=0)
    near = [name for name in answering if max_lag_bytes is None or newest - seen[name].lsn <= max_lag_bytes]
    return near or answering or list(replicas)


class RouteWatch:
    """Keeps the file of a load's route up to date while the with-block runs.

    Every `interval_s` each node is asked for its role and position. A replica that has not answered for `silent_s`, or
    is more than `max_lag_bytes` behind (None: lag does not count), gets no requests until it is fit again.
    """

    def __init__(
        self,
        nodes: Sequence[Node],
        replicas: Sequence[Node],
        path: Path,
        *,
        max_lag_bytes: int | None = None,
        interval_s: float = 0.1,
        silent_s: float = 0.5,
    ) -> None:
        self.path = path
        self._nodes, self._replicas = nodes, [node.name for node in replicas]
        self._interval_s, self._silent_s, self._max_lag_bytes = interval_s, silent_s, max_lag_bytes
        self._seen: dict[str, Seen] = {}
        self._connections: dict[str, psycopg.AsyncConnection[Any]] = {}
        self._ending = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._watch()), name="labkit-watch", daemon=True)

    def __enter__(self) -> Self:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        route.point(self.path, *self._replicas)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.set()
        self._thread.join()
        self.path.unlink(missing_ok=True)

    async def _watch(self) -> None:
        asking = [asyncio.create_task(self._ask(node)) for node in self._nodes]
        serving = self._replicas
        while not self._ending.is_set():
            await asyncio.sleep(self._interval_s / 2)
            found = fit(self._seen, self._replicas, time.monotonic(), self._silent_s, self._max_lag_bytes)
            if found != serving and self._seen:
                route.point(self.path, *found)
                serving = found
        # Connections first: cancelling a query makes psycopg wait for a server that may never answer.
        for connection in self._connections.values():
            connection.pgconn.finish()
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)

    async def _ask(self, node: Node) -> None:
        """Ask one node again and again; one that hangs keeps only its own question waiting."""
        conninfo = node.own_conninfo("app", connect_timeout=2, application_name="labkit-watch")
        while True:
            with contextlib.suppress(psycopg.Error, OSError):
                async with await psycopg.AsyncConnection.connect(conninfo, autocommit=True) as connection:
                    self._connections[node.name] = connection
                    while True:
                        row = await (await connection.execute(_ASK)).fetchone()
                        assert row is not None
                        self._seen[node.name] = Seen(time.monotonic(), row[0], parse_lsn(row[1]) if row[1] else 0)
                        await asyncio.sleep(self._interval_s)
            self._connections.pop(node.name, None)
            await asyncio.sleep(self._interval_s)
