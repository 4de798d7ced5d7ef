"""Connection reuse across `Node.session` calls. Opening a connection costs as much as fifty short statements.

Connections are reused only inside a `with reuse_connections()` block, by the thread that entered it. Code in that block
must leave no session state behind, such as a SET or a lock.
"""

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import psycopg
from psycopg import pq

Connection = psycopg.Connection[Any]


@dataclass
class _ConnectionCache:
    idle: dict[object, Connection] = field(default_factory=dict)
    """Maps each node to its cached connection, while no session is using that connection."""
    ports: dict[Connection, int] = field(default_factory=dict)
    """Maps every reusable connection, idle or in use, to its server's port."""


_active_cache: ContextVar[_ConnectionCache | None] = ContextVar("connection_cache", default=None)


@contextlib.contextmanager
def reuse_connections() -> Iterator[None]:
    """Make `Node.session` keep one connection per node open during the with-block.

    It can also be used as a decorator, and may be nested.
    """
    if _active_cache.get() is not None:
        yield
        return
    token = _active_cache.set(cache := _ConnectionCache())
    try:
        yield
    finally:
        _active_cache.reset(token)
        for connection in cache.idle.values():
            connection.close()


@contextlib.contextmanager
def borrow_connection(
    node: object, connect: Callable[[], Connection], is_responsive: Callable[[Connection], bool]
) -> Iterator[Connection]:
    """Yield the cached connection to `node` if it is still responsive, or else a new one from `connect`."""
    if (cache := _active_cache.get()) is None:
        with connect() as uncached:
            yield uncached
        return
    connection = cache.idle.pop(node, None)
    if connection is None or connection not in cache.ports or not is_responsive(connection):
        if connection is not None:
            connection.close()
        connection = connect()
        cache.ports[connection] = connection.info.port
    with contextlib.ExitStack() as cleanup:
        cleanup.enter_context(connection)
        yield connection
        if node not in cache.idle and connection.info.transaction_status == pq.TransactionStatus.IDLE:
            cache.idle[node] = connection
            cleanup.pop_all()


def invalidate_connections(connection: Connection) -> None:
    """Stop reusing all cached connections to the server that `connection` belongs to.

    Call this before a configuration reload: a new connection sees the new settings at once, whereas an open one gets
    them a moment later.
    """
    if (cache := _active_cache.get()) is not None:
        cache.ports = {other: port for other, port in cache.ports.items() if port != connection.info.port}
