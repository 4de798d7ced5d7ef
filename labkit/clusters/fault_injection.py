"""Fault injection: execute an entry of NODE_FAULTS, or make a replica lag. The caller records each fault."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from labkit._internal.faults import NODE_FAULTS
from labkit.clusters import sql
from labkit.clusters.capabilities import SignalTiming
from labkit.clusters.operation_events import mark_effect, time_effect
from labkit.clusters.providers.provider_metadata import REQUIRED_CAPABILITY
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput

if TYPE_CHECKING:
    from labkit.clusters.node import Node


def check_fault_supported(node: Node, fault: str) -> None:
    """Raise BadInput if the fault is unknown, or if the node's provider does not support it."""
    if fault not in NODE_FAULTS:
        raise BadInput(f"fault: {fault!r} is not among {', '.join(NODE_FAULTS)}")
    if fault in REQUIRED_CAPABILITY and not isinstance(node.control, REQUIRED_CAPABILITY[fault]):
        raise BadInput(f"fault: {fault} needs a provider that can inject it; {type(node.control).__name__} cannot")


def inject_fault(node: Node, fault: str) -> SignalTiming:
    """Inject a fault into the node, and return the time at which it took effect. Raises BadInput, ClusterError."""
    check_fault_supported(node, fault)
    return inject_unchecked(node, fault)


def inject_unchecked(node: Node, fault: str) -> SignalTiming:
    """Inject a fault as `inject_fault` does, but leave a refusal to the node's provider. Raises ClusterError."""
    with time_effect() as effect:
        timing: SignalTiming = NODE_FAULTS[fault].inject(node.control) or SignalTiming(effect.at_ns)
    mark_effect(timing.first_ns)
    return timing


def heal_fault(node: Node, fault: str) -> None:
    """Undo a fault. If that starts the server, wait until it is ready. Raises ClusterError, WaitTimeout."""
    getattr(node.control, method := NODE_FAULTS[fault].heal)()
    if method == "start":
        node._wait_ready()


@contextlib.contextmanager
def hold_fault(node: Node, fault: str) -> Iterator[SignalTiming]:
    """Inject a fault, and heal it at the end of the with-block. Raises BadInput, ClusterError, WaitTimeout."""
    timing = inject_fault(node, fault)
    try:
        yield timing
    finally:
        heal_fault(node, fault)


def stop_wal_receiver(node: Node, deadline_s: float = 10.0) -> None:
    """Clear a replica's primary_conninfo and wait for its WAL receiver to stop. Raises ClusterError, WaitTimeout."""
    with node._own_session() as connection:
        if sql.read_settings(connection, ["primary_conninfo"])["primary_conninfo"]:
            sql.alter_system_and_reload(connection, {"primary_conninfo": ""})
        wait_until(lambda: not sql.has_wal_receiver(connection), deadline_s, "the WAL receiver to stop", node)
