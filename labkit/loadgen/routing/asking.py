"""Asks nodes all the time, each over a connection and in a thread of its own: one that hangs delays no other."""

from __future__ import annotations

import contextlib
import functools
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

import psycopg

from labkit._internal.lsn import parse_lsn
from labkit.clusters import sql
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.loadgen.routing.position import POSITION

INTERVAL_S, PATIENCE_S = 0.1, 1.0
_CONNECT_S = 2  # no part of any outage: a server that wakes up lets in who is waiting
_ASKED_S = 25.0
_ROLE_AND_POSITION = f"SELECT pg_is_in_recovery() || ' ' || coalesce({POSITION}, '0/0')".encode()


def answers(connect: Callable[..., sql.Connection], question: bytes, ending: threading.Event) -> Iterator[str | None]:
    """What a node answers, again and again until `ending` is set; None each time that it does not, or too late."""
    with contextlib.ExitStack() as opened:
        connection: sql.Connection | None = None
        while not ending.is_set():
            try:
                if connection is None:
                    connection = opened.enter_context(contextlib.closing(connect(connect_timeout=_CONNECT_S)))
                said = sql.answer(connection, question, PATIENCE_S)
            except (ClusterError, psycopg.Error):
                opened.close()
                connection, said = None, None
            yield said
            ending.wait(INTERVAL_S)


@dataclass(frozen=True)
class Seen:
    """What a node said last: when, on the monotonic clock, whether it is a replica, and how far its data has come."""

    at_s: float
    is_replica: bool
    lsn: int


class Positions:
    """Roles and positions of nodes, from now until `stop`. `nodes`: a name for each -> its connection string.

    Attributes:
        seen: what each said last, however long ago. answering: whether its last question was answered.
        primary_lsn: the position that a primary reported last; it is kept while there is no primary.
    """

    def __init__(self, nodes: Mapping[str, str]) -> None:
        self.seen: dict[str, Seen] = {}
        self.answering: dict[str, bool] = {}
        self.primary_lsn = 0
        self._ending = threading.Event()
        self._count = len(nodes)
        for node in nodes.items():
            threading.Thread(target=self._ask, args=node, daemon=True).start()

    def stop(self) -> None:
        """Waits for no node: the thread of one that hangs ends when its patience does."""
        self._ending.set()

    def wait_asked(self) -> None:
        """Until every node has answered or failed to. Raises WaitTimeout."""
        wait_until(lambda: len(self.answering) == self._count, _ASKED_S, "every node to be asked")

    def _ask(self, name: str, conninfo: str) -> None:
        connect = functools.partial(psycopg.connect, conninfo, autocommit=True)
        for said in answers(connect, _ROLE_AND_POSITION, self._ending):
            if said is not None:
                in_recovery, position = said.split()
                last = self.seen[name] = Seen(time.monotonic(), in_recovery == "true", parse_lsn(position))
                if not last.is_replica:
                    self.primary_lsn = last.lsn
            self.answering[name] = said is not None
