"""Sessions that follow each other share a login, which costs as much as fifty short statements.

Only within `shared`, and only in its thread. What runs there must leave nothing behind in a session: no SET, no lock.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import psycopg
from psycopg import pq

Connection = psycopg.Connection[Any]


@dataclass
class _Logins:
    idle: dict[object, Connection] = field(default_factory=dict)
    """By node."""
    ports: dict[Connection, int] = field(default_factory=dict)
    """Of all that may be used again, idle or not."""


_under_way: ContextVar[_Logins | None] = ContextVar("logins", default=None)


@contextlib.contextmanager
def shared() -> Iterator[None]:
    """Meanwhile `Node.session` keeps one connection to each node open. Also a decorator; it may be nested."""
    if _under_way.get() is not None:
        yield
        return
    before = _under_way.set(logins := _Logins())
    try:
        yield
    finally:
        _under_way.reset(before)
        for connection in logins.idle.values():
            connection.close()


@contextlib.contextmanager
def lent(node: object, log_in: Callable[[], Connection], answers: Callable[[Connection], bool]) -> Iterator[Connection]:
    """The connection that is kept for this node if it still `answers`, else a new one."""
    if (logins := _under_way.get()) is None:
        with log_in() as own:
            yield own
        return
    connection = logins.idle.pop(node, None)
    if connection is None or connection not in logins.ports or not answers(connection):
        if connection is not None:
            connection.close()
        connection = log_in()
        logins.ports[connection] = connection.info.port
    with contextlib.ExitStack() as closed:
        closed.enter_context(connection)
        yield connection
        if node not in logins.idle and connection.info.transaction_status == pq.TransactionStatus.IDLE:
            logins.idle[node] = connection
            closed.pop_all()


def outdate(connection: Connection) -> None:
    """Its server was told to reload. A new login has the new settings; one that is open gets them a moment later."""
    if (logins := _under_way.get()) is not None:
        logins.ports = {other: port for other, port in logins.ports.items() if port != connection.info.port}
