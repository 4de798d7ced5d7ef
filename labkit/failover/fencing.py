"""Fencing: kill every process of a server, and make sure that it cannot restart as a primary."""

import contextlib

from labkit.clusters.capabilities import Killable, SupportsOfflineFileAccess
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.waiting import becomes_true_within
from labkit.errors import ClusterError
from labkit.failover import offline_state, rules

_SHUTDOWN_S = 10.0


def kill_server(node: Node) -> bool:
    """Kill all processes of the node's server, including orphaned backends, and return whether any was running.

    A backend whose postmaster was killed keeps acknowledging commits until it notices. Raises ClusterError if the
    provider cannot kill processes.
    """
    control = node.control
    if control.running():
        if not isinstance(control, Killable):
            raise ClusterError("the server may still be running, and its provider cannot stop it", node=node.name)
        control.kill("tree")
        return True
    return isinstance(control, Killable) and control.kill_orphaned_backends()


def cancel_promotion(node: Node) -> None:
    """Remove the promote file of a stopped server and restore its standby.signal. Raises ClusterError.

    The server may have run for a moment before it was killed, and deleted standby.signal.
    """
    if isinstance(control := node.control, SupportsOfflineFileAccess):
        control.remove_file(offline_state.PROMOTE_FILE)
        control.write_file("standby.signal", "")


def keep_crashed_candidate_as_replica(node: Node) -> bool:
    """Make sure that a server which crashed during its promotion stays a replica. Raises ClusterError.

    Returns False, and changes nothing, if the server may already have become a primary.
    """
    # When the startup process crashes, the postmaster exits shortly after.
    becomes_true_within(lambda: not node.control.running(), _SHUTDOWN_S)
    if node.control.running() or not (
        offline_state.has_standby_signal(node) or offline_state.has_crashed_during_promotion(node)
    ):
        return False
    kill_server(node)
    cancel_promotion(node)
    return True


def could_be_primary(node: Node, *, promote_requested: bool) -> bool:
    """Return whether an unresponsive node may be or become a primary, judging by its files.

    `promote_requested` means that a failover has asked the node to promote.
    """
    signal = offline_state.has_standby_signal(node)
    requested = promote_requested or (bool(signal) and offline_state.has_promote_request(node))
    return rules.could_be_primary(has_standby_signal=signal, promote_requested=requested)


def explain_possible_primary(node: Node, *, promote_requested: bool) -> str:
    """Explain why `could_be_primary` is true for a node, or return "" if it is false."""
    if not could_be_primary(node, promote_requested=promote_requested):
        return ""
    if promote_requested:
        return "an interrupted failover has requested its promotion"
    if not (signal := offline_state.has_standby_signal(node)):
        return "its files cannot be read" if signal is None else "it has no standby.signal file"
    return offline_state.explain_possible_promotion(node) or "it has a pending promote request"


def write_standby_signal(node: Node) -> str:
    """Create standby.signal, so that the node restarts as a replica. Return an error message, or "" on success."""
    control = node.control
    if not isinstance(control, SupportsOfflineFileAccess):
        return f"{node.name} cannot be fenced by its provider: it could come back as a second primary"
    try:
        control.write_file("standby.signal", "")
    except ClusterError as error:
        return f"{node.name} cannot be fenced, so it could come back as a second primary: {error}"
    return ""


def reset_stale_upstream(node: Node) -> None:
    """Reset the primary_conninfo that a manual promotion left on an embedded primary, which has now been replaced.

    With that setting, the fenced node would pass for a replica that needs no rejoin.
    """
    if isinstance(server := node.control, EmbeddedServer):
        with contextlib.suppress(ClusterError):
            if server.read_auto_conf().get("primary_conninfo"):
                server.update_auto_conf({"primary_conninfo": None})


def remove_standby_signal(node: Node) -> bool:
    """Remove standby.signal again after an aborted failover.

    Returns False if the file cannot be removed, or if the node is already running as a replica.
    """
    if query_role_or_none(node) == "replica" or not isinstance(node.control, SupportsOfflineFileAccess):
        return False
    try:
        node.control.remove_file("standby.signal")
    except ClusterError:
        return False
    return True
