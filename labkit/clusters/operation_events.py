"""Notifications of cluster operations, such as a kill or a failover, for the load tests that run on the cluster."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from labkit.clusters.node import Node

OperationListener = Callable[[str, int], None]
"""A callback that receives an operation's description, such as `kill pg1`, and its monotonic start time."""

# Maps each listener to the (host, port) of the servers that it watches. Servers are matched by address, because every
# `labkit.up()` returns new Node objects for the same servers.
_listeners: dict[OperationListener, set[tuple[str, int]]] = {}
_is_nested = ContextVar("is_nested", default=False)


@contextlib.contextmanager
def listen_for_operations(nodes: Iterable[Node], listener: OperationListener) -> Iterator[None]:
    """Call `listener` for each operation that this process performs on one of `nodes` during the with-block."""
    _listeners[listener] = {(node.host, node.port) for node in nodes}
    try:
        yield
    finally:
        del _listeners[listener]


@contextlib.contextmanager
def announce_operation(node: Node, operation: str) -> Iterator[None]:
    """Report `operation`, such as `kill pg1`, to the listeners once the with-block has succeeded.

    An operation that is part of another one, such as the promotion within a failover, is not reported.
    """
    started_ns, token = time.monotonic_ns(), _is_nested.set(True)
    try:
        yield
    finally:
        _is_nested.reset(token)
    for listener, addresses in [] if _is_nested.get() else list(_listeners.items()):
        if (node.host, node.port) in addresses:
            listener(operation, started_ns)
