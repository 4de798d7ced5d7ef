"""Notifications of cluster operations, such as a kill or a failover, for the load tests that run on the cluster."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING

from labkit._internal.operation_fields import OperationFields

if TYPE_CHECKING:
    from labkit.clusters.node import Node

OperationListener = Callable[[OperationFields, int], None]
"""A callback that receives an operation, and when it took effect (monotonic)."""

# Maps each listener to the `_identity` of the servers that it watches, because every `labkit.up()` returns new Node
# objects for the same servers.
_listeners: dict[OperationListener, set[Hashable]] = {}
_is_nested = ContextVar("is_nested", default=False)


@dataclass
class EffectTime:
    """The monotonic time at which an operation took effect, or at which it began if it has marked no effect."""

    at_ns: int
    is_marked: bool = False


@dataclass(frozen=True)
class FailedOperation:
    """An operation on the cluster of `node` that took effect at `from_ns` and raised at `to_ns` (monotonic)."""

    node: Node
    targets: tuple[str, ...]
    from_ns: int
    to_ns: int


_open_effect_times = ContextVar[tuple[EffectTime, ...]]("open_effect_times", default=())
_failure_collectors: dict[int, list[FailedOperation]] = {}


@contextlib.contextmanager
def time_effect() -> Iterator[EffectTime]:
    """Yield the time of the first `mark_effect` in the with-block."""
    effect = EffectTime(time.monotonic_ns())
    token = _open_effect_times.set((*_open_effect_times.get(), effect))
    try:
        yield effect
    finally:
        _open_effect_times.reset(token)


def mark_effect(at_ns: int | None = None) -> None:
    """Record that the current operation takes effect now, or took effect at `at_ns`. Only the first call counts.

    Call this where the signal is sent. Preparations, such as listing a server's processes or starting the relays, can
    take a second, during which the server works as usual.
    """
    for effect in _open_effect_times.get():
        if not effect.is_marked:
            effect.at_ns, effect.is_marked = at_ns or time.monotonic_ns(), True


@contextlib.contextmanager
def listen_for_operations(nodes: Iterable[Node], listener: OperationListener) -> Iterator[None]:
    """Call `listener` for each operation that this process performs on one of `nodes` during the with-block."""
    _listeners[listener] = {node._identity for node in nodes}
    try:
        yield
    finally:
        del _listeners[listener]


@contextlib.contextmanager
def collect_failed_operations() -> Iterator[list[FailedOperation]]:
    """Yield a list that receives this process's failed operations, which are not sent to listeners."""
    failures: list[FailedOperation] = []
    _failure_collectors[id(failures)] = failures
    try:
        yield failures
    finally:
        del _failure_collectors[id(failures)]


@contextlib.contextmanager
def _report_failure(node: Node, targets: tuple[str, ...], effect: EffectTime) -> Iterator[None]:
    try:
        yield
    except BaseException:
        if effect.is_marked:
            for failures in list(_failure_collectors.values()):
                failures.append(FailedOperation(node, targets, effect.at_ns, time.monotonic_ns()))
        raise


@contextlib.contextmanager
def announce_operation(node: Node, verb: str, /, *targets: str, **arguments: str | None) -> Iterator[None]:
    """Report an operation to the listeners of `node` once the with-block has succeeded.

    An operation that is part of another one, such as the promotion within a failover, is not reported.
    """
    operation = OperationFields(verb, targets, arguments)
    token = _is_nested.set(True)
    try:
        with time_effect() as effect, _report_failure(node, targets, effect):
            yield
    finally:
        _is_nested.reset(token)
    for listener, identities in [] if _is_nested.get() else list(_listeners.items()):
        if node._identity in identities:
            listener(operation, effect.at_ns)
