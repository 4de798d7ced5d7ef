"""Announce operations on a cluster, such as a kill or a failover, to the load tests that are running on it."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from labkit.clusters.node import Node

Listener = Callable[[str, int], None]
"""Receives an operation in words, such as `kill pg1`, and its start on the monotonic clock."""

# Servers are matched by address, because every `labkit.up()` returns new Node objects.
_listeners: dict[Listener, set[tuple[str, int]]] = {}
_is_nested = ContextVar("is_nested", default=False)


@contextlib.contextmanager
def listening(nodes: Iterable[Node], listener: Listener) -> Iterator[None]:
    """Pass each operation of this process on one of `nodes` to `listener`, until the with-block ends."""
    _listeners[listener] = {(node.host, node.port) for node in nodes}
    try:
        yield
    finally:
        del _listeners[listener]


@contextlib.contextmanager
def announced(node: Node, operation: str) -> Iterator[None]:
    """Announce the operation that the with-block performs, if it succeeds. Its inner steps are not announced."""
    started_ns, token = time.monotonic_ns(), _is_nested.set(True)
    try:
        yield
    finally:
        _is_nested.reset(token)
    for listener, addresses in [] if _is_nested.get() else list(_listeners.items()):
        if (node.host, node.port) in addresses:
            listener(operation, started_ns)
