"""The nodes that are left when a primary fails: reached, kept from receiving more, looked at, and sent back to it."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence

from labkit.clusters import conflicts, sql, standstill
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout
from labkit.ha.failover import faults, offline_state, rules, strays
from labkit.ha.failover.answering import STATEMENTS_S, within
from labkit.ha.failover.rules import SurveyedReplica

_ENDING_BY_ITSELF_S = 0.1
_REPLAY_S = 0.05
DELAY = "recovery_min_apply_delay"

Sessions = dict[str, sql.Connection]


def connect(nodes: Sequence[Node], sessions: Sessions) -> None:
    """Open a connection to each node that answers; existing connections that still work are kept."""
    for node in nodes:
        if node.name not in sessions or not sql.is_open(sessions[node.name]):
            sessions.pop(node.name, None)
            with contextlib.suppress(ClusterError):
                sessions[node.name] = node.connect(connect_timeout=2)


def stop_receivers(old: Node, nodes: Sequence[Node], sessions: Mapping[str, sql.Connection], deadline_s: float) -> None:
    """Until nothing more can arrive from `old`. Replicas that lost their primary stop receiving by themselves; others,
    whose primary hangs, are told to. Raises ClusterError, WaitTimeout.

    Once one of them has been promoted, they may go on receiving: from that one. One whose replay stands still would not
    do as told before it goes on. It stops when the hanging primary is ended, and then it is looked at again.
    """
    there = [node for node in nodes if node.name in sessions]
    if any(sql.role(sessions[node.name]) == "primary" for node in there):
        return

    def silent() -> bool:
        return not any(sql.receives(sessions[node.name]) for node in there)

    if not old.control.running():
        with contextlib.suppress(WaitTimeout):
            wait_until(silent, _ENDING_BY_ITSELF_S, "the WAL receivers to stop", interval_s=0.002)
            return
    else:
        there = [node for node in there if not _stands_still(sessions[node.name])]
    for node in there:
        faults.stop_receiving(node, deadline_s)


def follow_again(old: Node, cluster: Cluster, sessions: Mapping[str, sql.Connection]) -> None:
    """Replicas that were told to receive nothing, by this failover or one cut off before it, receive from `old`.

    Not one that an earlier failover left behind: it lacks the timeline of `old`, which has no slot for it.
    """
    written = offline_state.timeline(old) or 0
    apart = strays.find(cluster, old, {})
    for name, session in sessions.items():
        if name in apart:
            continue
        with contextlib.suppress(ClusterError), within(STATEMENTS_S, {name: session}):  # it has failed meanwhile
            told = sql.settings(session, ["primary_conninfo"])["primary_conninfo"]
            if sql.role(session) == "replica" and not told and sql.timeline(session) >= written:
                cluster.node(name).follow(old, session)


def look_at(node: Node, session: sql.Connection | None, priorities: Mapping[str, int]) -> SurveyedReplica:
    """What it has, over an administrator's connection to it; None if it does not answer."""
    priority = priorities.get(node.name, rules.DEFAULT_PRIORITY)
    if session is None:
        return SurveyedReplica(node.name, answers=False, priority=priority, timeline=offline_state.timeline(node))
    position, timeline = sql.wal_position(session), sql.timeline(session)
    if position.role == "primary":
        return SurveyedReplica(
            node.name, role="primary", received=position.flushed, timeline=timeline, priority=priority
        )
    paused = sql.replay_paused(session)
    # Until it has streamed since its start, a server does not say what it had received before.
    says_all = position.received is not None and position.received >= (position.replayed or 0)
    on_disk = None if says_all else offline_state.last_lsn(node)
    return SurveyedReplica(
        node.name,
        received=position.received,
        replayed=position.replayed,
        timeline=timeline,
        replay_paused=paused,
        priority=priority,
        on_disk=on_disk,
        # It asks for a stream, and has a received LSN, only once it has replayed all that is on its disk.
        may_have_more=position.received is None and on_disk is None,
        delayed=is_delayed(session),
        lacks=standstill.too_low(node.control, session) if paused else {},
    )


def look_at_all(
    nodes: Sequence[Node], sessions: Mapping[str, sql.Connection], priorities: Mapping[str, int]
) -> list[SurveyedReplica]:
    """Survey the nodes. Replicas with the same WAL get a moment to replay it: only a lasting gap breaks a tie."""
    found: list[SurveyedReplica] = []

    def replay_is_level() -> bool:
        found[:] = [look_at(node, sessions.get(node.name), priorities) for node in nodes]
        able = [s for s in found if rules.may_be_promoted(s) and not s.delayed and s.role == "replica"]
        most = max((s.has for s in able), default=0)
        return len({s.replayed for s in able if s.has == most}) < 2

    with contextlib.suppress(WaitTimeout):
        wait_until(replay_is_level, _REPLAY_S, "replay", interval_s=0.002)
    return found


def _stands_still(session: sql.Connection) -> bool:
    """Return whether its replay is paused, is blocked by a reader, or may wait before it applies a commit."""
    return sql.replay_paused(session) or is_delayed(session) or conflicts.blocked_replay(session, "") is not None


def is_delayed(session: sql.Connection) -> bool:
    return sql.known_settings(session, [DELAY])[DELAY] != "0"
