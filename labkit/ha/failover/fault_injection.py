"""Fault injection: make a primary fail, or make a replica lag. The caller records each fault and its time."""

from __future__ import annotations

from typing import assert_never, get_args

from labkit.clusters import sql
from labkit.clusters.capabilities import Isolatable, Killable, SignalTiming
from labkit.clusters.node import Node
from labkit.clusters.operation_events import time_effect
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput
from labkit.ha.failover.fault_spec import REQUIRED_CAPABILITY, Injection


def check_fault_supported(node: Node, fault: Injection) -> None:
    """Raise BadInput if the fault is unknown, or if the node's provider does not support it."""
    if fault not in get_args(Injection):
        raise BadInput(f"fault: {fault!r} is not among {', '.join(get_args(Injection))}")
    if fault in REQUIRED_CAPABILITY and not isinstance(node.control, REQUIRED_CAPABILITY[fault]):
        raise BadInput(f"fault: {fault} needs a provider that can inject it; {type(node.control).__name__} cannot")


def inject_fault(node: Node, fault: Injection) -> SignalTiming:
    """Inject a fault into the node, and return the time at which it took effect. Raises BadInput, ClusterError.

    kill: send SIGKILL to all processes of the server or container at once.
    postmaster: send SIGKILL to the postmaster only; its backends live on briefly.
    pause: freeze all processes at once; connections stay open.
    isolate: partition the node from the network, and leave it running.
    switchover: stop cleanly, which first sends all committed WAL to the replicas.
    """
    check_fault_supported(node, fault)
    control = node.control
    with time_effect() as effect:
        match fault:
            case "switchover":
                control.stop("fast")
            case "isolate":
                assert isinstance(control, Isolatable)
                control.isolate()
            case "pause":
                assert isinstance(control, Killable)
                return control.pause()
            case "kill" | "postmaster":
                assert isinstance(control, Killable)
                return control.kill("tree" if fault == "kill" else "postmaster")
            case _:
                assert_never(fault)
    return SignalTiming(effect.at_ns)


def stop_wal_receiver(node: Node, deadline_s: float = 10.0) -> None:
    """Clear a replica's primary_conninfo and wait for its WAL receiver to stop. Raises ClusterError, WaitTimeout."""
    with node.session() as connection:
        if sql.read_settings(connection, ["primary_conninfo"])["primary_conninfo"]:
            sql.alter_system_and_reload(connection, {"primary_conninfo": ""})
        wait_until(lambda: not sql.has_wal_receiver(connection), deadline_s, "the WAL receiver to stop", node)
