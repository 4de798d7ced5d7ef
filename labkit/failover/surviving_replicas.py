"""Operations on the replicas that survive a primary's failure: connect, stop WAL receivers, survey, and reattach."""

import contextlib
from collections.abc import Mapping, Sequence

import psycopg

from labkit.clusters import fault_injection, sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import replay_blockers
from labkit.clusters.waiting import becomes_true_within, wait_until
from labkit.errors import ClusterError, WaitTimeout
from labkit.failover import cascades, divergence, offline_state, rules
from labkit.failover.liveness import STATEMENT_TIMEOUT_S, enforce_timeout
from labkit.failover.rules import SurveyedReplica

_RECEIVER_EXIT_WAIT_S = 0.1
_REPLAY_WAIT_S = 0.05
_PROMOTION_WAIT_S = 5.0
APPLY_DELAY_SETTING = "recovery_min_apply_delay"

Sessions = dict[str, sql.Connection]


def connect_to_responsive_nodes(nodes: Sequence[Node], sessions: Sessions) -> None:
    """Add a connection to `sessions` for each node that responds, unless it already has a working one."""
    for node in nodes:
        if node.name not in sessions or not sql.is_responsive(sessions[node.name]):
            sessions.pop(node.name, None)
            with contextlib.suppress(ClusterError):
                sessions[node.name] = node._own_connection(connect_timeout=2)


def wait_for_pending_promotion(node: Node, sessions: Sessions) -> None:
    """Wait a few seconds for `node` to finish its promotion, which an interrupted failover has requested.

    A server at the end of its promotion still reports that it is in recovery, but already has a new timeline and no
    standby.signal. The survey and the preflight checks would take it for a damaged replica.
    """
    connect_to_responsive_nodes([node], sessions)
    if node.name in sessions and is_being_promoted(node, sessions[node.name]):
        with contextlib.suppress(WaitTimeout):  # replay may be blocked; the promote step will report that
            try:
                wait_until(lambda: sql.read_role(sessions[node.name]) == "primary", _PROMOTION_WAIT_S, "the promotion")
            except psycopg.OperationalError:
                # The server crashed while promoting. Wait for the postmaster to exit, or the caller misses the crash.
                wait_until(lambda: not node.control.running(), _PROMOTION_WAIT_S, "the server to exit")


def is_being_promoted(node: Node, session: sql.Connection) -> bool:
    """Return whether a replica has acted on a promote request. The promotion may already have finished.

    No view shows this, but pg_wal_replay_resume() fails from then on. The call has no effect unless replay is paused,
    and a promotion ends a pause.
    """
    try:
        with enforce_timeout(STATEMENT_TIMEOUT_S, {node.name: session}):
            session.execute(
                "SELECT pg_wal_replay_resume() WHERE NOT pg_is_wal_replay_paused() /* fails if being promoted */"
            )
    except ClusterError as error:
        if isinstance(error.__cause__, psycopg.errors.ObjectNotInPrerequisiteState):
            return True
        return node.control.running() and offline_state.has_begun_promotion(node)  # it has hung or died meanwhile
    return False


def stop_wal_receivers(
    old: Node,
    nodes: Sequence[Node],
    sessions: Mapping[str, sql.Connection],
    deadline_s: float,
    upstreams: Mapping[str, str] | None = None,
) -> None:
    """Make sure that no more WAL can arrive from `old`. Raises ClusterError, WaitTimeout.

    WAL receivers exit by themselves when the primary is down. If the primary hangs, they are stopped by clearing
    primary_conninfo.

    If a replica is already promoted, nothing is stopped, because the others may stream from it. A replica whose replay
    is stalled is skipped, because it would not act on the cleared setting until replay resumes. Its WAL receiver stops
    when the hung primary is fenced, and the failover then reads its LSNs again.

    `upstreams` maps cascaded replicas to their upstreams. If its upstream responds, a replica keeps streaming: it can
    receive only WAL that the survey finds on the upstream.
    """
    connected = [node for node in nodes if node.name in sessions]
    if any(sql.read_role(sessions[node.name]) == "primary" for node in connected):
        return
    by_name = {node.name: node for node in nodes}
    sources = {node: by_name.get((upstreams or {}).get(node.name, ""), old) for node in connected}
    running = {source for source in set(sources.values()) if source.control.running()}
    connected = [
        node
        for node, source in sources.items()
        if source not in connected and not (source in running and _is_replay_stalled(sessions[node.name]))
    ]

    def have_all_receivers_stopped() -> bool:
        return not any(sql.has_wal_receiver(sessions[node.name]) for node in connected)

    has_hung_source = any(sources[node] in running for node in connected)
    if not has_hung_source and becomes_true_within(have_all_receivers_stopped, _RECEIVER_EXIT_WAIT_S, interval_s=0.002):
        return
    for node in connected:
        fault_injection.stop_wal_receiver(node, deadline_s)


def wait_for_cascaded_replica(
    name: str, upstreams: Mapping[str, str], sessions: Mapping[str, sql.Connection], timeout_s: float
) -> None:
    """Give a cascaded replica up to `timeout_s` to receive the WAL that the replicas above it have."""
    chain = [sessions[other] for other in cascades.list_upstream_chain(name, upstreams) if other in sessions]
    if name in sessions and chain:
        session, target = sessions[name], max(sql.read_wal_position(other).highest_lsn for other in chain)
        becomes_true_within(
            lambda: sql.read_wal_position(session).highest_lsn >= target or not sql.has_wal_receiver(session), timeout_s
        )


def reattach_to_old_primary(
    old: Node, cluster: Cluster, sessions: Mapping[str, sql.Connection], upstreams: Mapping[str, str] | None = None
) -> None:
    """Point replicas back at the old primary if this or an interrupted failover has cleared their primary_conninfo.

    A cascaded replica is pointed back at its entry in `upstreams` instead.

    A replica that never followed `old` after an earlier failover is skipped: it is on an older timeline, and `old` has
    no slot for it.
    """
    old_timeline = offline_state.read_timeline(old) or 0
    diverged = divergence.find_diverged_nodes(cluster, old, {})
    for name, session in sessions.items():
        if name in diverged:
            continue
        # Ignore errors, because the node may be down.
        with contextlib.suppress(ClusterError), enforce_timeout(STATEMENT_TIMEOUT_S, {name: session}):
            conninfo = sql.read_settings(session, ["primary_conninfo"])["primary_conninfo"]
            if (
                sql.read_role(session) == "replica"
                and not conninfo
                and sql.read_newest_timeline(session) >= old_timeline
            ):
                upstream = cluster.node((upstreams or {}).get(name, old.name))
                sql.alter_system_and_reload(session, {"primary_conninfo": cluster.node(name).source(upstream)})


def survey_node(node: Node, session: sql.Connection | None, priorities: Mapping[str, int]) -> SurveyedReplica:
    """Return a node's LSNs, timeline and replay state. `session` is an admin connection, or None if it is down."""
    priority = priorities.get(node.name, rules.DEFAULT_PRIORITY)
    if session is None:
        return SurveyedReplica(node.name, answers=False, priority=priority, timeline=offline_state.read_timeline(node))
    position, timeline = sql.read_wal_position(session), sql.read_newest_timeline(session)
    if position.role == "primary":
        return SurveyedReplica(
            node.name, role="primary", received=position.flushed, timeline=timeline, priority=priority
        )
    paused = sql.is_replay_paused(session)
    settings = sql.read_settings_fast(session, [APPLY_DELAY_SETTING, *replay_blockers.RECOVERY_TARGET_SETTINGS])
    # After a restart, pg_last_wal_receive_lsn() does not cover earlier WAL until the replica has streamed again.
    reports_all_wal = position.received is not None and position.received >= (position.replayed or 0)
    on_disk = None if reports_all_wal else offline_state.read_last_lsn(node)
    return SurveyedReplica(
        node.name,
        received=position.received,
        replayed=position.replayed,
        timeline=timeline,
        replay_paused=paused,
        priority=priority,
        on_disk=on_disk,
        # A replica replays all WAL in pg_wal before it streams. So if it reports a received LSN, which shows that it
        # has streamed, its pg_wal holds no unreported WAL.
        may_have_more=position.received is None and on_disk is None,
        delayed=settings[APPLY_DELAY_SETTING] != "0",
        recovery_target=next(filter(settings.get, replay_blockers.RECOVERY_TARGET_SETTINGS), ""),
        lacks=replay_blockers.find_settings_lower_than_pg_control(node.control, session) if paused else {},
    )


def read_node_states(
    nodes: Sequence[Node], sessions: Mapping[str, sql.Connection], priorities: Mapping[str, int]
) -> list[SurveyedReplica]:
    """Return each node's LSNs, timeline and replay state.

    If the replicas with the most WAL have replayed different amounts of it, wait briefly for their replay to catch up.
    Otherwise a momentary replay lag would decide which of them is promoted.
    """
    surveyed: list[SurveyedReplica] = []

    def have_candidates_replayed_equally() -> bool:
        surveyed[:] = [survey_node(node, sessions.get(node.name), priorities) for node in nodes]
        eligible = [s for s in surveyed if rules.may_be_promoted(s) and not s.delayed and s.role == "replica"]
        highest_lsn = max((s.highest_lsn for s in eligible), default=0)
        return len({s.replayed for s in eligible if s.highest_lsn == highest_lsn}) < 2

    becomes_true_within(have_candidates_replayed_equally, _REPLAY_WAIT_S, interval_s=0.002)
    return surveyed


def _is_replay_stalled(session: sql.Connection) -> bool:
    """Return whether a replica's replay is paused, blocked by a query, or delayed by recovery_min_apply_delay."""
    return (
        sql.is_replay_paused(session)
        or has_apply_delay(session)
        or replay_blockers.find_recovery_conflict(session, "") is not None
    )


def has_apply_delay(session: sql.Connection) -> bool:
    return sql.read_settings_fast(session, [APPLY_DELAY_SETTING])[APPLY_DELAY_SETTING] != "0"
