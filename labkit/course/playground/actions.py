"""The actions that a user can apply to a server: their labels and preconditions. Does no I/O."""

from collections.abc import Callable
from dataclasses import dataclass

from labkit.analysis.animation import Icon
from labkit.course.playground.cluster_state import ClusterState, ServerState


@dataclass(frozen=True)
class ActionSpec:
    """An action that the user can apply to a server, such as killing it. In the texts, `{}` is the server's name.

    `progress_text` is shown while the action runs, and `event_text` afterwards. `explain_refusal` returns why the
    action is unavailable, or an empty string if it is available. `is_repair` marks an action that repairs the cluster;
    its button is drawn at full width.
    """

    name: str
    label: str
    icon: Icon
    progress_text: str
    event_text: str
    explanation: str
    explain_refusal: Callable[[ClusterState, ServerState], str]
    is_repair: bool = False


def _explain_kill_refusal(_: ClusterState, server: ServerState) -> str:
    return "{} is dead already." if server.state == "dead" else ""


def _refuse_unless_up(_: ClusterState, server: ServerState) -> str:
    return "" if server.state == "up" else f"{{}} is {server.state} at the moment."


def _explain_partition_refusal(state: ClusterState, server: ServerState) -> str:
    return _refuse_unless_up(state, server) or ("{} is partitioned already." if server.is_partitioned else "")


def _explain_thaw_refusal(_: ClusterState, server: ServerState) -> str:
    return "" if server.state == "frozen" else "{} is not frozen."


def _explain_reconnect_refusal(_: ClusterState, server: ServerState) -> str:
    return (
        "{} is dead. Start it first."
        if server.state == "dead"
        else ""
        if server.is_partitioned
        else "{} is not partitioned."
    )


def _explain_start_refusal(state: ClusterState, server: ServerState) -> str:
    if server.state != "dead":
        return "{} is already running."
    if server.needs_rejoin and not _explain_rejoin_refusal(state, server):
        return f"{{}} would not follow {state.primary.name}. Make it a replica."
    return ""


def _explain_promote_refusal(state: ClusterState, server: ServerState) -> str:
    if state.manager:
        return f"{state.manager} decides who takes over."
    if server in state.primaries:
        return (
            "{} is the primary already." if server.has_primary_role else "{} was fenced. Let another server take over."
        )
    if state.is_split_brain:
        return "There are two primaries. Make one of them a replica first."
    if state.reachable_primaries or state.primary.state == "starting":
        return f"{state.primary.name} is the primary, and it is alive. No failover is needed."
    return "" if server.is_reachable else f"{{}} is {server.unreachable_reason}, so it cannot take over."


def _explain_unfenced_promote_refusal(state: ClusterState, server: ServerState) -> str:
    return _explain_promote_refusal(state, server) or (
        "" if state.primary.has_primary_role else f"{state.primary.name} is fenced already."
    )


def _explain_rejoin_refusal(state: ClusterState, server: ServerState) -> str:
    if state.manager:
        return f"{state.manager} rejoins this server as a replica."
    if not [primary for primary in state.reachable_primaries if primary != server]:
        is_primary = server in state.reachable_primaries
        return "{} is the only primary." if is_primary else "There is no primary for {} to follow."
    if any(
        primary.has_primary_role and primary.state == "up" and primary.is_partitioned
        for primary in state.primaries
        if primary != server
    ):
        return "There are two primaries. Make one of them a replica first."
    if server.has_primary_role:
        return ""
    if state.is_split_brain:
        return "There are two primaries. Make one of them a replica first."
    return "" if server.needs_rejoin else "{} is a replica already."


ACTIONS = {
    action.name: action
    for action in (
        ActionSpec(
            "promote",
            "{} takes over",
            "crown",
            "{} takes over",
            "{} was promoted",
            "The old primary is fenced, so that it stays down. Then pg_promote() promotes this replica.",
            _explain_promote_refusal,
            is_repair=True,
        ),
        ActionSpec(
            "start",
            "Start it again",
            "start",
            "Starting {}",
            "{} was started",
            "The server starts in its previous role and recovers from its WAL.",
            _explain_start_refusal,
            is_repair=True,
        ),
        ActionSpec(
            "rejoin",
            "Make it a replica",
            "copy",
            "Making {} a replica",
            "{} was made a replica",
            "The server is rewound (pg_rewind) and follows the primary. Its unreplicated orders are discarded.",
            _explain_rejoin_refusal,
            is_repair=True,
        ),
        ActionSpec(
            "thaw",
            "Thaw it",
            "start",
            "Thawing {}",
            "{} was thawed",
            "SIGCONT: the server's processes resume.",
            _explain_thaw_refusal,
            is_repair=True,
        ),
        ActionSpec(
            "reconnect",
            "Reconnect it",
            "start",
            "Reconnecting {}",
            "{} was reconnected",
            "The network partition ends: the other servers reach this one again.",
            _explain_reconnect_refusal,
            is_repair=True,
        ),
        ActionSpec(
            "unplug",
            "Pull the plug",
            "plug",
            "Pulling the plug of {}",
            "The plug of {} was pulled",
            "The server dies, and the WAL that is still in flight is lost.",
            _explain_kill_refusal,
        ),
        ActionSpec(
            "kill",
            "kill -9",
            "kill",
            "Killing {}",
            "{} was killed",
            "SIGKILL: PostgreSQL dies but the machine stays up, so WAL that was already sent still arrives.",
            _explain_kill_refusal,
        ),
        ActionSpec(
            "freeze",
            "freeze",
            "freeze",
            "Freezing {}",
            "{} was frozen",
            "SIGSTOP: the server hangs. Connections stay open, but get no response.",
            _refuse_unless_up,
        ),
        ActionSpec(
            "cut",
            "cut off",
            "cut",
            "Partitioning {}",
            "{} was partitioned",
            "A network partition separates this server from the others. Customers and readers still reach it.",
            _explain_partition_refusal,
        ),
        ActionSpec(
            "promote_unfenced",
            "take over, no fence",
            "fence",
            "{} takes over without fencing",
            "{} was promoted without fencing",
            "pg_promote() promotes this replica, and the old primary is not fenced. The result is split brain.",
            _explain_unfenced_promote_refusal,
        ),
    )
}


def explain_action_refusal(state: ClusterState, verb: str, server: str) -> str:
    """Return the reason why the action is unavailable for the server, or an empty string."""
    return ACTIONS[verb].explain_refusal(state, state.get_server(server)).format(server)


def explain_setting_change_refusal(state: ClusterState, switch: str) -> str:
    """Return the reason why the user cannot change the setting `switch` now, or an empty string if they can.

    Under Patroni, replication settings cannot be changed while a primary is frozen or partitioned, because that primary
    could not read them from etcd.
    """
    primaries = [primary for primary in state.primaries if primary.has_primary_role and primary.state != "dead"]
    unreachable = next((primary for primary in primaries if primary.unreachable_reason), None)
    if state.manager and unreachable and switch in ("confirm", "stored"):
        return f"{unreachable.name} is {unreachable.unreachable_reason}, so {state.manager} cannot reconfigure it."
    return ""


def list_available_actions(state: ClusterState, server: str) -> list[ActionSpec]:
    return [action for action in ACTIONS.values() if not explain_action_refusal(state, action.name, server)]
