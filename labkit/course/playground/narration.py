"""The page's status sentence, and the hint for the next step towards a healthy cluster. Does no I/O."""

from dataclasses import dataclass

from labkit._internal.number_formatting import format_quantity, join_with_and
from labkit.analysis.animation import RichText, bold_span, failure_span, success_span
from labkit.course.playground import actions
from labkit.course.playground.cluster_state import AuditResult, ClusterState, ServerState
from labkit.course.playground.shop_workload import WRITERS

_ELECTION_TIMEOUT_S = 10.0


@dataclass(frozen=True)
class SuggestedStep:
    """A hint and the button that it suggests.

    `click` is (action, server) or (switch, value), or None if the user should only watch.
    """

    hint: RichText
    click: tuple[str, str] | None = None


def describe_state(state: ClusterState) -> RichText:
    """Describe the cluster's state in one or two sentences."""
    primary = state.primary
    if state.is_table_full:
        return failure_span("The shop has closed."), " It reopens when all three servers have every order."
    if state.is_split_brain:
        return _describe_split_brain(state)
    if primary.state != "up":
        effect = "Nobody gets a response." if primary.state == "frozen" else "Nobody can order."
        return (failure_span(f"{primary.name} is {primary.state}. {effect}"),)
    if not primary.has_primary_role:
        return (failure_span("There is no primary. Nobody can order."),)
    if state.audit and state.audit_is_current and not primary.is_partitioned:
        blocked: RichText = (" ", failure_span("Every customer waits.")) if state.all_commits_blocked else ()
        return _describe_audit(state.audit) + blocked
    if state.all_commits_blocked:
        missing = "its first replica" if state.streaming_replicas else "a replica"
        return f"{primary.name} gets no response from {missing}. ", failure_span("Every customer waits.")
    if primary.is_partitioned and state.is_synchronous:
        return f"{primary.name} is partitioned. ", failure_span("No replica can acknowledge its orders.")
    if primary.is_partitioned:
        return f"{primary.name} is partitioned, and ", failure_span("acknowledges orders that no replica gets.")
    replicas = " ".join(_describe_replica(state, server) for server in state.replicas)
    if len(state.streaming_replicas) == len(state.replicas):
        replicas = f"{join_with_and(server.name for server in state.replicas)} replicate them."
    return (f"{primary.name} takes the orders. {replicas}",)


def _describe_replica(state: ClusterState, replica: ServerState) -> str:
    if replica.name == state.rejoining:
        return f"{replica.name} is rejoining."
    if replica.unreachable_reason:
        return f"{replica.name} is {replica.unreachable_reason}."
    if replica in state.streaming_replicas:
        return f"{replica.name} replicates them."
    return f"{replica.name} cannot follow the primary." if replica.needs_rejoin else f"{replica.name} is connecting."


def _describe_split_brain(state: ClusterState) -> RichText:
    old, new = state.primaries[0], state.primaries[-1]
    if old.state == new.state == "up":
        if state.is_synchronous and state.writers.waiting == WRITERS:
            return failure_span("Two primaries!"), " Every customer waits at a primary that has no replica."
        if state.is_synchronous:
            return failure_span("Two primaries!"), " Each acknowledges orders only if a replica follows it."
        return failure_span("Two primaries!"), f" {old.name} and {new.name} acknowledge different orders."
    stopped, other = (old, new) if old.state != "up" else (new, old)
    if other.state != "up":
        return (failure_span("There are two primaries, and neither responds. Nobody can order."),)
    warning = failure_span("and will come back as a second primary.")
    return f"{other.name} is primary. {stopped.name} is {stopped.state}, ", warning


def _describe_audit(audit: AuditResult) -> RichText:
    event = {
        "promotion": f"{audit.primary} took over in {audit.took_s:.1f} s. ",
        "restart": f"{audit.primary} is back. ",
        "split": f"{audit.primary} is the only primary again. ",
    }[audit.after]
    if audit.lost is None:
        return event, "Checking for lost orders."
    if audit.lost:
        orders_are = format_quantity(audit.lost, "acknowledged order is", "acknowledged orders are")
        return event, failure_span(f"{orders_are} gone.")
    return event, success_span("No acknowledged order is lost.")


def suggest_repair_step(state: ClusterState) -> SuggestedStep:
    """Suggest what the user should do next to make the cluster healthy. Every cluster state has a suggestion."""
    if state.rejoining:
        return SuggestedStep(
            (f"{state.rejoining} discards its unreplicated orders and fetches the WAL that it missed.",)
        )
    if state.is_split_brain:
        return _suggest_step_to_end_split_brain(state)
    if not state.reachable_primaries:
        return _suggest_step_to_restore_primary(state)
    for replica in state.replicas:
        if replica.needs_rejoin and not actions.explain_action_refusal(state, "rejoin", replica.name):
            reason = "is dead" if replica.state == "dead" else f"does not follow {state.primary.name}"
            hint = f"{replica.name} {reason}. ", bold_span("Make it a replica.")
            return SuggestedStep(hint, ("rejoin", replica.name))
        if replica.unreachable_reason:
            if not state.all_commits_blocked:
                return suggest_making_server_reachable(replica, f"{replica.name} misses every new order. ")
            if state.streaming_replicas:
                return suggest_making_server_reachable(replica, "The other replica has not become synchronous yet. ")
            return suggest_making_server_reachable(replica, "One replica is enough. ")
    return SuggestedStep(("Watch the replicas catch up.",))


def suggest_making_server_reachable(server: ServerState, reason: str) -> SuggestedStep:
    """Suggest the action that makes an unreachable server reachable: start, thaw or reconnect."""
    if server.state == "starting":
        return SuggestedStep((f"{server.name} is starting and replaying its WAL.",))
    verb = {"dead": "start", "frozen": "thaw", "up": "reconnect"}[server.state]
    instruction = bold_span(f"{verb.capitalize()} {server.name}{' again' if verb == 'start' else ''}.")
    return SuggestedStep((reason, instruction), (verb, server.name))


def _suggest_step_to_restore_primary(state: ClusterState) -> SuggestedStep:
    old = state.primary
    undiverged = [server for server in state.promotion_candidates if not server.needs_rejoin]
    if state.manager and (state.promotion_candidates or not old.unreachable_reason):
        return _suggest_step_under_ha_manager(state)
    if undiverged or (state.promotion_candidates and not old.has_primary_role):
        best = (undiverged or state.promotion_candidates)[0]
        if old.state == "dead":
            loss = "Each button shows how many orders would be lost."
            if old.is_partitioned and best.lacks:
                loss = "Orders still in flight would be lost."
            hint: RichText = ("Which replica takes over? ", loss)
        else:
            undo = "Thaw it" if old.state == "frozen" else "Reconnect it"
            hint = (
                f"{undo}, or " if old.unreachable_reason else "",
                bold_span(f"{'let' if old.unreachable_reason else 'Let'} a replica take over."),
            )
        return SuggestedStep(hint, ("promote", best.name))
    if old.has_primary_role:
        return suggest_making_server_reachable(old, "No replica is eligible to take over. ")
    unreachable = next(server for server in state.replicas if server.unreachable_reason)
    return suggest_making_server_reachable(unreachable, "No replica responds. ")


def _suggest_step_under_ha_manager(state: ClusterState) -> SuggestedStep:
    old, watch = state.primary, bold_span("Watch who takes over.")
    unreachable = [server for server in (old, *state.replicas) if server.unreachable_reason]
    if state.leaderless_s > _ELECTION_TIMEOUT_S and unreachable:
        return suggest_making_server_reachable(
            unreachable[0], f"{state.manager} finds no replica that is eligible to take over. "
        )
    if state.leaderless_s:
        return SuggestedStep(("Nobody holds the leader lease. ", watch))
    if old.is_partitioned or old.state == "frozen":
        return SuggestedStep((f"{state.manager} waits until the lease expires. ", watch))
    return SuggestedStep((f"{state.manager} is still running, so it need not wait for the lease to expire. ", watch))


def _suggest_step_to_end_split_brain(state: ClusterState) -> SuggestedStep:
    old, new = state.primaries[0], state.primaries[-1]
    if state.manager:
        return SuggestedStep((f"Only one primary holds the leader lease. {state.manager} will stop the other.",))
    for server in (old, new):
        if not actions.explain_action_refusal(state, "rejoin", server.name):
            hint = "One primary must discard its orders. ", bold_span(f"Make {server.name} a replica.")
            return SuggestedStep(hint, ("rejoin", server.name))
    return suggest_making_server_reachable(new, "One of the primaries must be reachable. ")
