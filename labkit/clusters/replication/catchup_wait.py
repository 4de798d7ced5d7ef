"""`Cluster.wait_for_catchup`: the wait until the replicas have replayed the primary's WAL."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from labkit._internal.lsn import format_lsn
from labkit._internal.notices import log, log_notice
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.replication import disconnection, replay_blockers, replica_lag, stall_diagnosis, topology
from labkit.clusters.replication.replica_diagnosis import (
    explain_delayed_streaming,
    explain_replay_pause,
    explain_why_not_following_primary,
)
from labkit.clusters.sql import Connection
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster


def wait_for_replicas(
    cluster: Cluster, deadline_s: float, skip: Collection[str], *, fail_early: bool, required: Collection[str] = ()
) -> None:
    """Wait until the reachable replicas have replayed the WAL that the primary has now, except those in `skip`.

    With `fail_early`, a paused replica or one delayed beyond the deadline raises WaitTimeout after the grace period,
    and a diverged replica is skipped with a warning. A replica in `required` raises an error if it is disconnected or
    has diverged.
    """
    primary = cluster.primary()
    cluster._check_not_partitioned(primary, "no replica catches up")
    deadline = time.monotonic() + deadline_s
    reachable = _list_reachable_replicas(cluster, skip)
    reachable = _exclude_disconnected_replicas(reachable, required)
    others = [node for node in cluster._member_nodes if node is not primary]
    upstreams = topology.read_upstreams(others) if len(reachable) < len(others) else {}
    # Check before the flush, so that even a diverged replica which this role cannot detect is short of the target.
    diverged = replica_lag.find_diverged_replicas(primary, reachable)
    with primary._own_session() as connection:
        target = sql.flush_wal(connection)

    for node in reachable:
        if node.name in skip:
            continue
        broken = _find_unreachable_upstream(node, upstreams, reachable)
        # Skip a cascaded replica only if its chain of upstreams is configured to end at the primary.
        if broken and not explain_why_not_following_primary(node, others):
            log.warning("not waiting for %s: its WAL comes from %s, which does not stream", node.name, broken.name)
            continue
        if node in diverged and fail_early and node.name not in required:
            log.warning("not waiting for a replica. %s", _explain_divergence(cluster, node, primary))
            continue
        with node._own_session() as connection:
            cluster._check_catches_up(node, connection, target, deadline_s)
            left_s = max(0.0, deadline - time.monotonic())
            if node not in diverged:
                _wait_for_replay(cluster, node, connection, target, left_s, fail_early=fail_early)
        # Check again: the replica may have reached the target by replaying a backlog from its old timeline.
        if node in diverged or replica_lag.find_diverged_replicas(primary, [node]):
            raise _explain_divergence(cluster, node, primary)


def _list_reachable_replicas(cluster: Cluster, skip: Collection[str]) -> list[Node]:
    """List the responsive replicas that are not partitioned. Those in `skip` count if they can pass WAL on."""
    partitioned = cluster.partitioned()
    reachable = []
    for node in cluster.replicas():
        if node.name in partitioned:
            continue
        if node.name in skip and explain_delayed_streaming(node, 0):
            continue
        reachable.append(node)
    return reachable


def _exclude_disconnected_replicas(replicas: Sequence[Node], required: Collection[str]) -> list[Node]:
    """Return the connected replicas. Warn about each other one, or raise ClusterError if it is `required`."""
    disconnected = [node for node in replicas if disconnection.is_disconnected(node)]
    for node in disconnected:
        if node.name in required:
            raise ClusterError(disconnection.describe_disconnected(node))
        log.warning("not waiting for a replica. %s", disconnection.describe_disconnected(node))
    return [node for node in replicas if node not in disconnected]


def _find_unreachable_upstream(node: Node, upstreams: Mapping[str, Node], reachable: Collection[Node]) -> Node | None:
    """Return the nearest node in a cascaded replica's chain of upstreams that is not `reachable`."""
    for upstream in topology.list_upstream_chain(node, upstreams):
        if upstream not in reachable:
            return upstream
    return None


def _explain_divergence(cluster: Cluster, node: Node, primary: Node) -> WaitTimeout:
    reason = f"the replica has diverged, and cannot catch up: it has replayed WAL that {primary.name} never had"
    remedy = make_text_remedy(f"rebuild it from a base backup of {primary.name}")
    if cluster.provider != "attach":
        remedy = cluster._make_remedy("rejoin", "discards that WAL", node=node.name)
    return WaitTimeout(reason, node=node.name, remedy=remedy)


def _wait_for_replay(
    cluster: Cluster, node: Node, connection: Connection, target: int, deadline_s: float, *, fail_early: bool
) -> None:
    """Wait until a replica has replayed up to LSN `target`. Raises WaitTimeout."""
    awaited = f"replay up to {format_lsn(target)}"
    diagnose_at = time.monotonic() + stall_diagnosis.GRACE_PERIOD_S
    cause: ClusterError | None = None

    def has_caught_up() -> bool:
        nonlocal cause
        if (sql.read_wal_position(connection).replayed or 0) >= target:
            return True
        if cause or time.monotonic() < diagnose_at:
            return False
        is_paused, delay_s = sql.is_replay_paused(connection), stall_diagnosis.read_apply_delay_s(connection)
        if is_paused:
            cause = explain_replay_pause(cluster, node, connection)
        elif delay_s > stall_diagnosis.MAX_AWAITED_DELAY_S:
            cause = ClusterError(stall_diagnosis.describe_apply_delay(delay_s), node=node.name)
        else:
            return False
        if fail_early and (is_paused or delay_s > deadline_s):
            raise WaitTimeout(f"gave up waiting for {awaited}: {cause.reason}", node=node.name, remedy=cause.remedies)
        log_notice("waiting up to %.0f s for %s", deadline_s, cause)
        return False

    try:
        wait_until(has_caught_up, deadline_s, awaited, node)
    except WaitTimeout as error:
        reason = cause.reason if cause else stall_diagnosis.explain_replica_lag(connection, target, 0.0)
        if reason and reason not in error.reason:
            error.reason += f": {reason}"
        if conflict := replay_blockers.explain_observed_conflict(connection, node.name):
            error.reason += f"; {conflict.reason}" if reason else f": {conflict.reason}"
            error.remedies += conflict.remedies
        raise
