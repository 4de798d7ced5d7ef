"""Ending a server for good: started again it is no primary, and no process of it is left."""

from __future__ import annotations

import contextlib

from labkit.clusters.node import Node, role_or_none
from labkit.clusters.powers import Killable, Repairable
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout
from labkit.ha.failover import offline_state, rules

_SHUTDOWN_S = 10.0


def end(node: Node) -> bool:
    """End every process of its server, also those that have outlived it; whether there were any.

    A backend whose server was killed alone goes on until it notices, and acknowledges what it does meanwhile. Raises
    ClusterError if the provider cannot end them.
    """
    control = node.control
    if control.running():
        if not isinstance(control, Killable):
            raise ClusterError("it may be alive, and its provider cannot stop it", node=node.name)
        control.kill("tree")
        return True
    return isinstance(control, Killable) and control.end_orphans()


def call_off_promotion(node: Node) -> None:
    """Leave nothing of a promotion in the data of a server that is ended. Raises ClusterError.

    It may have gone on for a moment before its end, and deleted standby.signal.
    """
    if isinstance(control := node.control, Repairable):
        control.remove(offline_state.PROMOTE)
        control.put("standby.signal", "")


def withdraw_crashed_candidate(node: Node) -> bool:
    """Make sure that a server which crashed during its promotion stays a replica. Raises ClusterError.

    Returns False, with nothing changed, if it may have become a primary.
    """
    with contextlib.suppress(WaitTimeout):  # the postmaster exits a moment after its startup process
        wait_until(lambda: not node.control.running(), _SHUTDOWN_S, "the server to end")
    if node.control.running() or not (offline_state.has_standby_signal(node) or offline_state.promotion_crashed(node)):
        return False
    end(node)
    call_off_promotion(node)
    return True


def could_be_primary(silent: Node, *, was_told: bool) -> bool:
    """Judged by its files; `was_told`: a failover has asked it to promote."""
    signal = offline_state.has_standby_signal(silent)
    told = was_told or (bool(signal) and offline_state.is_told_to_promote(silent))
    return rules.could_be_primary(has_standby_signal=signal, was_told_to_promote=told)


def mark(node: Node) -> str:
    """Mark its data as a replica's; empty on success, else why it could come back as a second primary."""
    control = node.control
    if not isinstance(control, Repairable):
        return f"{node.name} cannot be fenced by its provider: it could come back as a second primary"
    try:
        control.put("standby.signal", "")
    except ClusterError as error:
        return f"{node.name} cannot be fenced, it could come back as a second primary: {error}"
    return ""


def unmark(node: Node) -> bool:
    """Mark its data as a primary's again, as nobody was promoted in its place; False if that is too late or impossible:
    it runs as a replica by now."""
    if role_or_none(node) == "replica" or not isinstance(node.control, Repairable):
        return False
    try:
        node.control.remove("standby.signal")
    except ClusterError:
        return False
    return True
