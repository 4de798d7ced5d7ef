"""The page's status sentence, and the hint for the next step towards a healthy cluster. Does no I/O."""

from __future__ import annotations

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


def describe_state(now: ClusterState) -> RichText:
    """Describe the cluster's state in one or two sentences."""
    primary = now.primary
    if now.full:
        return failure_span("The shop has closed."), " It opens when all three servers have every order."
    if now.is_split_brain:
        return _describe_split_brain(now)
    if primary.state != "up":
        effect = "Nobody gets a response." if primary.state == "frozen" else "Nobody can order."
        return (failure_span(f"{primary.name} is {primary.state}. {effect}"),)
    if not primary.leads:
        return (failure_span("There is no primary. Nobody can order."),)
    if now.reckoning and now.news and not primary.cut:
        return _describe_audit(now.reckoning) + (
            (" ", failure_span("Every customer waits.")) if now.all_commits_blocked else ()
        )
    if now.all_commits_blocked:
        missing = "its first replica" if now.streaming_replicas else "a replica"
        return f"{primary.name} gets no response from {missing}. ", failure_span("Every customer waits.")
    if primary.cut and now.is_synchronous:
        return f"{primary.name} is partitioned. ", failure_span("No replica can acknowledge its orders.")
    if primary.cut:
        return f"{primary.name} is partitioned, and ", failure_span("acknowledges orders that no replica gets.")
    replicas = " ".join(_describe_replica(now, server) for server in now.replicas)
    if len(now.streaming_replicas) == len(now.replicas):
        replicas = f"{join_with_and(server.name for server in now.replicas)} replicate them."
    return (f"{primary.name} takes the orders. {replicas}",)


def _describe_replica(now: ClusterState, replica: ServerState) -> str:
    if replica.name == now.returning:
        return f"{replica.name} is rejoining."
    if replica.unreachable_reason:
        return f"{replica.name} is {replica.unreachable_reason}."
    if replica in now.streaming_replicas:
        return f"{replica.name} replicates them."
    return f"{replica.name} cannot follow the primary." if replica.astray else f"{replica.name} is connecting."


def _describe_split_brain(now: ClusterState) -> RichText:
    old, new = now.primaries[0], now.primaries[-1]
    if old.state == new.state == "up":
        if now.is_synchronous and now.writers.waiting == WRITERS:
            return failure_span("Two primaries!"), " Every customer waits at a primary that has no replica."
        if now.is_synchronous:
            return failure_span("Two primaries!"), " Each acknowledges orders only if a replica follows it."
        return failure_span("Two primaries!"), f" {old.name} and {new.name} acknowledge different orders."
    out, other = (old, new) if old.state != "up" else (new, old)
    if other.state != "up":
        return (failure_span("There are two primaries, and neither responds. Nobody can order."),)
    return f"{other.name} is primary. {out.name} is {out.state}, ", failure_span(
        "and will come back as a second primary."
    )


def _describe_audit(audit: AuditResult) -> RichText:
    event = {
        "promotion": f"{audit.primary} took over in {audit.took_s:.1f} s. ",
        "restart": f"{audit.primary} is back. ",
        "split": f"{audit.primary} is the only primary again. ",
    }[audit.after]
    if audit.lost is None:
        return event, "Checking for lost orders."
    if audit.lost:
        return event, failure_span(
            f"{format_quantity(audit.lost, 'acknowledged order is', 'acknowledged orders are')} gone."
        )
    return event, success_span("No acknowledged order is lost.")


def suggest_repair_step(now: ClusterState) -> SuggestedStep:
    """Return the next step towards a healthy cluster. There is one for every state."""
    if now.returning:
        return SuggestedStep((f"{now.returning} discards its unreplicated orders and fetches the WAL that it missed.",))
    if now.is_split_brain:
        return _suggest_step_to_end_split_brain(now)
    if not now.reachable_primaries:
        return _suggest_step_to_restore_primary(now)
    for replica in now.replicas:
        if replica.astray and not actions.explain_action_refusal(now, "rejoin", replica.name):
            why = "is dead" if replica.state == "dead" else f"does not follow {now.primary.name}"
            hint = f"{replica.name} {why}. ", bold_span("Make it a replica.")
            return SuggestedStep(hint, ("rejoin", replica.name))
        if replica.unreachable_reason:
            enough = (
                "The other replica has not become synchronous yet. "
                if now.streaming_replicas
                else "One replica is enough. "
            )
            return suggest_recovery(
                replica, enough if now.all_commits_blocked else f"{replica.name} misses every new order. "
            )
    return SuggestedStep(("Watch the replicas catch up.",))


def suggest_recovery(server: ServerState, why: str) -> SuggestedStep:
    """Suggest the action that makes an unreachable server reachable: start, thaw or reconnect."""
    if server.state == "starting":
        return SuggestedStep((f"{server.name} is starting and replaying its WAL.",))
    verb = {"dead": "start", "frozen": "thaw", "up": "reconnect"}[server.state]
    return SuggestedStep(
        (why, bold_span(f"{verb.capitalize()} {server.name}{' again' * (verb == 'start')}.")), (verb, server.name)
    )


def _suggest_step_to_restore_primary(now: ClusterState) -> SuggestedStep:
    old = now.primary
    undiverged = [server for server in now.promotion_candidates if not server.astray]
    if now.manager and (now.promotion_candidates or not old.unreachable_reason):
        return _suggest_step_under_ha_manager(now)
    if undiverged or (now.promotion_candidates and not old.leads):
        best = (undiverged or now.promotion_candidates)[0]
        if old.state == "dead":
            loss = (
                "Orders still in flight would be lost."
                if old.cut
                else "Each button shows how many orders would be lost."
            )
            hint: RichText = (
                "Which replica takes over? ",
                loss if best.lacks else "Each button shows how many orders would be lost.",
            )
        else:
            undo = "Thaw it" if old.state == "frozen" else "Reconnect it"
            hint = (
                f"{undo}, or " * bool(old.unreachable_reason),
                bold_span(f"{'let' if old.unreachable_reason else 'Let'} a replica take over."),
            )
        return SuggestedStep(hint, ("promote", best.name))
    if old.leads:
        return suggest_recovery(old, "No replica is eligible to take over. ")
    return suggest_recovery(
        next(server for server in now.replicas if server.unreachable_reason), "No replica responds. "
    )


def _suggest_step_under_ha_manager(now: ClusterState) -> SuggestedStep:
    old, watch = now.primary, bold_span("Watch who takes over.")
    unreachable = [server for server in (old, *now.replicas) if server.unreachable_reason]
    if now.vacant_s > _ELECTION_TIMEOUT_S and unreachable:
        return suggest_recovery(unreachable[0], f"{now.manager} finds no replica that is eligible to take over. ")
    if now.vacant_s:
        return SuggestedStep(("Nobody holds the leader lease. ", watch))
    if old.cut or old.state == "frozen":
        return SuggestedStep((f"{now.manager} waits until the lease expires. ", watch))
    return SuggestedStep((f"{now.manager} is still running, so it need not wait for the lease to expire. ", watch))


def _suggest_step_to_end_split_brain(now: ClusterState) -> SuggestedStep:
    old, new = now.primaries[0], now.primaries[-1]
    if now.manager:
        return SuggestedStep((f"Only one primary holds the leader lease. {now.manager} will stop the other.",))
    for server in (old, new):
        if not actions.explain_action_refusal(now, "rejoin", server.name):
            return SuggestedStep(
                ("One primary must discard its orders. ", bold_span(f"Make {server.name} a replica.")),
                ("rejoin", server.name),
            )
    return suggest_recovery(new, "One of the primaries must be reachable. ")
