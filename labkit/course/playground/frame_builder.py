"""Converts a ClusterState into a frame of the cluster animation. Does no I/O."""

from functools import cache

from labkit._internal.number_formatting import format_quantity
from labkit.analysis.animation import (
    ActionButton,
    Frame,
    OptionSelector,
    PotentialLoss,
    RichText,
    SelectorOption,
    ServerView,
    Tone,
    failure_span,
    format_loss,
)
from labkit.course.playground import actions, narration
from labkit.course.playground.cluster_state import ClusterState, ServerState
from labkit.course.playground.narration import SuggestedStep
from labkit.course.playground.settings import SWITCHES, derive_sync_replication_setting

_TOOLTIPS = {
    ("confirm", "primary"): "synchronous_standby_names = '': asynchronous replication.",
    ("confirm", "any"): "synchronous_standby_names = 'ANY 1 (…)': quorum commit.",
    ("confirm", "first"): "synchronous_standby_names = 'FIRST 1 (…)': the first connected replica in the list.",
    ("stored", "memory"): "synchronous_commit = off, or remote_write with a synchronous replica.",
    ("stored", "disk"): "synchronous_commit = on.",
    ("stored", "visible"): "synchronous_commit = remote_apply with a synchronous replica, otherwise on.",
    ("distance", "room"): "No network delay.",
    ("distance", "country"): "A network delay of 8 ms each way.",
    ("distance", "continent"): "A network delay of 100 ms each way.",
    ("readers", "copies"): "Each reader queries a replica (hot_standby = on) for the last acknowledged order.",
    ("readers", "primary"): "Each reader queries the primary for the last acknowledged order.",
}
_cached_button = cache(ActionButton)
"""A cached `ActionButton` constructor, so that the thousands of stored frames share their button objects."""


def build_frame(state: ClusterState, step: SuggestedStep, *, is_safe: bool = False) -> Frame:
    """Build the animation frame that shows the cluster's `state` and the hint in `step`.

    Pass `is_safe=True` if every acknowledged order is known to be on a replica. The frame then shows no orders at risk,
    even while all replicas are down.
    """
    losses = [server.lacks for server in state.replicas if server.state == "up"]
    losses = losses or [0 if is_safe else server.lacks for server in state.replicas]
    return Frame(
        state.time_s,
        narration.describe_state(state),
        step.hint,
        tuple(_build_server_view(state, server, step) for server in state.servers),
        state.writers,
        state.readers,
        at_risk=min(server.alone for server in state.primaries) if state.is_split_brain else min(losses),
        switches=_build_switches(tuple(state.switches.items()), step.click),
        audit=state.listings,
    )


def _build_server_view(state: ClusterState, server: ServerState, step: SuggestedStep) -> ServerView:
    is_primary = server in state.primaries and (server.has_primary_role or server.state != "up")
    source = state.get_server(server.follows) if server.follows and not is_primary else None
    return ServerView(
        server.name,
        "primary" if is_primary else "replica",
        # pg_rewind starts and stops a rejoining server, so show it as "starting" throughout.
        "starting" if server.name == state.rejoining else server.state,
        cut_off=server.is_partitioned and server.state != "dead",
        timeline=server.timeline,
        wal_lsn=server.wal_lsn,
        replayed_lsn=server.replayed_lsn,
        pid=server.pid,
        follows=source.name if source and not (server.needs_rejoin and state.reachable_primaries) else None,
        wire="cut" if source and (source.is_partitioned or server.is_partitioned) else "whole",
        has=server.has,
        lacks=server.lacks,
        alone=server.alone,
        price=PotentialLoss(server.lacks) if not is_primary and server.state == "up" else None,
        holds=_describe_missing_orders(server),
        caption="becomes a replica" if server.name == state.rejoining else "",
        offers=() if server.name == state.rejoining else _build_buttons(state, server, step),
    )


def _describe_missing_orders(server: ServerState) -> RichText:
    """Return the label that says how many orders a dead, frozen or starting server lacks.

    The result is empty for a running server, because the animation's script writes that label itself.
    """
    if server.state == "up" or not server.lacks:
        return ()
    if server.needs_rejoin and not server.has_primary_role:
        # Do not highlight this count in red, which would suggest data loss.
        return (f"{format_quantity(server.lacks, 'order')} behind",)
    if not server.follows or server.needs_rejoin:
        return ()
    # Say "up to", because the replica may have received more orders between its last poll and its failure.
    return "up to ", failure_span(format_quantity(server.lacks, "order")), " missing"


def _build_buttons(state: ClusterState, server: ServerState, step: SuggestedStep) -> tuple[ActionButton, ...]:
    available = actions.list_available_actions(state, server.name)
    has_repair_action = any(action.is_repair for action in available)
    return tuple(
        _build_button(state, server, action, step, is_aside=has_repair_action and not action.is_repair)
        for action in available
    )


def _build_button(
    state: ClusterState, server: ServerState, action: actions.ActionSpec, step: SuggestedStep, *, is_aside: bool
) -> ActionButton:
    label, is_suggested = action.label.format(server.name), step.click == (action.name, server.name)
    name, icon, is_wide = action.name, action.icon, action.is_repair
    if name == "promote" or (name == "rejoin" and server.has_primary_role):
        rows = server.lacks if name == "promote" else server.alone
        note = format_loss(PotentialLoss(rows), "order")
        return ActionButton(
            name, label, icon, note, "bad" if rows else "good", is_wide, is_suggested, action.explanation
        )
    tone: Tone = "bad" if name == "unplug" and server in state.primaries else "plain"
    return _cached_button(
        name, label, icon, "", tone, is_wide, is_suggested, action.explanation, is_aside and not is_suggested
    )


@cache
def _build_switches(values: tuple[tuple[str, str], ...], click: tuple[str, str] | None) -> tuple[OptionSelector, ...]:
    """Build the UI's option selectors, followed by a caption with the PostgreSQL settings that they select."""
    sync = derive_sync_replication_setting(dict(values))
    caption = f"synchronous_standby_names = '{sync.format_standby_names(['…'])}', synchronous_commit = {sync.level}"
    switches = tuple(
        OptionSelector(
            switch.name,
            switch.label,
            tuple(
                SelectorOption(value, label, click == (switch.name, value), _TOOLTIPS[switch.name, value])
                for value, label in switch.values.items()
            ),
            dict(values)[switch.name],
        )
        for switch in SWITCHES
    )
    # To display the caption beside the selectors, add it as one more selector that has a label but no options.
    return (*switches, OptionSelector("settings", caption, (), ""))
