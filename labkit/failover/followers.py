"""Repointing of the remaining replicas to a newly promoted primary.

A replica that cannot follow is *left behind*: no commit on the new primary waits for it. For each such replica, a
ClusterError with the reason and the suggested fixes is stored instead of being raised.
"""

import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence

from labkit._internal.notices import log, log_notice
from labkit._internal.remedies import Remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import disconnection, replay_blockers, timeline_history
from labkit.clusters.replication.streaming_check import describe_divergence, describe_missing_wal
from labkit.clusters.waiting import becomes_true_within
from labkit.errors import ClusterError
from labkit.failover import cascades, divergence
from labkit.failover.liveness import STATEMENT_TIMEOUT_S, enforce_timeout
from labkit.failover.rules import SurveyedReplica
from labkit.failover.surviving_replicas import APPLY_DELAY_SETTING, has_apply_delay

_SHORT_QUERY_S = 1.0
"""How long a query may block a replica's replay before the failover continues without that replica."""


class FollowingReplicas:
    """The replicas that should follow the new primary. `sessions` holds the failover's connection to each node.

    If a replica dies or hangs at any point, it is recorded in `left_behind` and the failover continues without it.
    """

    def __init__(self, cluster: Cluster, sessions: Mapping[str, sql.Connection]) -> None:
        self._cluster, self._sessions = cluster, sessions
        self._names: list[str] = []
        self._need_rejoin: set[str] = set()
        """Replicas that cannot follow the new primary without a rejoin."""
        self.left_behind: dict[str, ClusterError] = {}

    @property
    def eligible_replica_names(self) -> list[str]:
        """Return the replicas that can follow the new primary, and so can serve as synchronous standbys."""
        return [name for name in self._names if name not in self.left_behind]

    def describe_excluded_replicas(self) -> dict[str, str]:
        return {name: str(error) for name, error in self.left_behind.items()}

    def exclude_replicas_unable_to_follow(self, survivors: Sequence[SurveyedReplica], new: Node) -> None:
        """Record in `left_behind` the replicas that cannot follow the new primary `new` in their current state."""
        responsive = [s for s in survivors if s.answers and s.name != new.name]
        self._names, source = [s.name for s in responsive], self._sessions[new.name]
        self.left_behind.clear()
        self._need_rejoin.clear()
        for survivor in responsive:
            with self._exclude_replica_on_error(survivor.name, new) as (node, session):
                if error := explain_required_rejoin(self._cluster, survivor, session, new, source):
                    self._need_rejoin.add(survivor.name)
                    raise error
                if error := explain_stalled_replay(node, session, new, source):
                    raise error
                if (survivor.replayed or 0) < survivor.highest_lsn and (
                    error := _find_persistent_recovery_conflict(node, session)
                ):
                    raise error

    def repoint(
        self, new: Node, deadline_s: float, upstreams: Mapping[str, str] | None = None, direct_needed: int = 0
    ) -> None:
        """Point the replicas at the new primary, and wait until those that are able to follow it are streaming.

        Replicas that need a rejoin are skipped. A cascaded replica keeps its entry in `upstreams` if that node can
        follow, unless the new primary would have fewer than `direct_needed` direct standbys.
        """
        replicas = self._list_replicas_to_repoint()
        former = {name: upstream for name, upstream in (upstreams or {}).items() if name in (*replicas, new.name)}
        former_slots = {name: self._read_slot_name(name, new) for name in former}
        kept = {
            name: upstream for name, upstream in former.items() if self._has_slot(upstream, former_slots[name], new)
        }
        plan, moved_for_quorum = self._apply_plans_until_stable(replicas, kept, new, direct_needed, deadline_s)
        for name, upstream in former.items():
            has_moved = plan.get(name) != upstream
            if has_moved and name != new.name:
                reason = f"{upstream} cannot serve it now"
                if name in moved_for_quorum:
                    reason = "commits need it as a synchronous standby"
                log.warning("%s now follows %s instead of %s: %s", name, new.name, upstream, reason)
            slot = former_slots[name]
            if slot and (has_moved or self._uses_other_slot(name, slot, new)):
                self._drop_former_slot(upstream, slot)

    def _list_replicas_to_repoint(self) -> list[str]:
        """List the eligible replicas, then those left behind that can follow later without a rejoin."""
        # Never repoint a diverged replica. It would report the end of its own WAL to the new primary, and so
        # acknowledge commits that it has not received.
        excluded = {*divergence.read_diverged_nodes(self._cluster), *self._need_rejoin}
        following_later = [name for name in self._names if name in self.left_behind and name not in excluded]
        return [*self.eligible_replica_names, *following_later]

    def _apply_plans_until_stable(
        self, replicas: Sequence[str], kept: Mapping[str, str], new: Node, direct_needed: int, deadline_s: float
    ) -> tuple[dict[str, str], set[str]]:
        """Plan each replica's upstream and apply the plan, until the plan no longer changes.

        It changes if a replica fails to follow that is an upstream, or a direct standby that commits need. `kept` has
        the upstreams that the replicas should keep if possible. Return the last plan, and the replicas that have left
        a healthy upstream to become synchronous standbys.
        """
        deadline = time.monotonic() + deadline_s
        applied: dict[str, str] = {}
        moved_for_quorum: set[str] = set()
        while True:
            healthy = self.eligible_replica_names
            plan = cascades.plan_upstreams(replicas, kept, new.name, healthy, direct_needed)
            if plan == applied:
                return applied, moved_for_quorum
            changed = [name for name in replicas if plan[name] != applied.get(name)]
            moved_for_quorum |= {name for name in changed if plan[name] == new.name and kept.get(name) in healthy}
            unserved = self._apply_plan(plan, changed, new, deadline)
            applied = plan
            kept = {name: upstream for name, upstream in plan.items() if name not in unserved}

    def _apply_plan(self, plan: Mapping[str, str], changed: Sequence[str], new: Node, deadline: float) -> set[str]:
        """Point the `changed` replicas at their upstreams in `plan`, and wait for them, the nearest to `new` first.

        Return the cascaded replicas that their upstream cannot serve. They stay eligible, as `new` may serve them.
        """
        for name in changed:
            self._point_replica_at(name, self._cluster.node(plan[name]), new)
        unserved = set()
        for name in sorted(changed, key=lambda name: len(cascades.list_upstream_chain(name, plan))):
            chain = [name, *cascades.list_upstream_chain(name, plan)]
            if any(link in self.left_behind for link in chain):
                continue
            self._wait_following(name, self._cluster.node(plan[name]), new, deadline)
            is_cascaded = plan[name] != new.name
            if is_cascaded and name in self.left_behind:
                del self.left_behind[name]
                unserved.add(name)
        return unserved

    def _point_replica_at(self, name: str, upstream: Node, new: Node) -> None:
        with self._exclude_replica_on_error(name, new) as (node, session):
            if (
                upstream is new
                or disconnection.has_disconnect_setting(session)
                or cascades.read_upstream(self._cluster, node, session)[0] is not upstream
            ):
                node._repoint_without_waiting(upstream, session, self._sessions[upstream.name])

    def _wait_following(self, name: str, upstream: Node, new: Node, deadline: float) -> None:
        # Give each replica at least a second, even if an earlier replica has used up the deadline.
        left_s = max(1.0, deadline - time.monotonic())
        with self._exclude_replica_on_error(name, new, left_s) as (node, session):
            node._wait_following(upstream, session, left_s, self._sessions[upstream.name])

    def _read_slot_name(self, name: str, new: Node) -> str:
        with self._exclude_replica_on_error(name, new) as (node, session):
            return cascades.read_upstream(self._cluster, node, session)[1]
        return ""

    def _uses_other_slot(self, name: str, slot: str, new: Node) -> bool:
        """Return whether a replica is known to have a primary_slot_name other than `slot`."""
        return self._read_slot_name(name, new) not in (slot, "")

    def _has_slot(self, upstream: str, slot: str, new: Node) -> bool:
        if upstream in self.eligible_replica_names:
            with self._exclude_replica_on_error(upstream, new) as (_, session):
                return cascades.has_slot(session, slot)
        return False

    def _drop_former_slot(self, upstream: str, slot: str) -> None:
        try:
            with enforce_timeout(2 * STATEMENT_TIMEOUT_S, self._sessions):
                cascades.drop_former_slot(self._cluster.node(upstream), self._sessions.get(upstream), slot)
        except ClusterError as error:
            log_notice("%s: the unused slot %s retains WAL until you drop it: %s", upstream, slot, error.reason)

    @contextlib.contextmanager
    def _exclude_replica_on_error(
        self, name: str, new: Node, wait_s: float = 0.0
    ) -> Iterator[tuple[Node, sql.Connection]]:
        """Yield a replica's node and session. On an error, continue the failover without this replica.

        The error is raised only if the new primary `new` has failed.
        """
        session = self._sessions[name]
        watched = {other: self._sessions[other] for other in self._names}  # its upstream may hang too
        try:
            with enforce_timeout(wait_s + STATEMENT_TIMEOUT_S, watched):
                yield self._cluster.node(name), session
        except ClusterError as error:
            if self._sessions[new.name].broken:
                error.node = new.name
                raise
            error.node = name
            error.remedies = error.remedies or (self._cluster._make_remedy("rejoin", "brings it back", node=name),)
            self.left_behind.setdefault(name, error)


def explain_required_rejoin(
    cluster: Cluster, replica: SurveyedReplica, session: sql.Connection, new: Node, source: sql.Connection
) -> ClusterError | None:
    """Return why a replica needs a rejoin to follow `new`; None if it needs none.

    A rejoin is needed if the replica has diverged, or if `new` has already removed WAL that the replica needs. `source`
    is a connection to `new`.
    """
    has_diverged = replica.name in divergence.read_diverged_nodes(cluster)
    fork_lsn = 0 if has_diverged else timeline_history.find_common_wal_end(source, session)
    if problem := describe_divergence(replica.replayed or 0, fork_lsn, new.name):
        remedy = cluster._make_remedy("rejoin", "rewinds it", node=replica.name)
        return ClusterError(problem, node=replica.name, remedy=remedy)
    if not replica.may_have_more and replica.highest_lsn < sql.read_oldest_wal_lsn(source):
        return ClusterError(describe_missing_wal(replica.highest_lsn, new.name), node=replica.name)
    return None


def explain_stalled_replay(
    node: Node, session: sql.Connection, new: Node, source: sql.Connection
) -> ClusterError | None:
    """Return why a replica will not immediately replay the WAL that `new` sends, or None if it will."""
    paused, too_low = sql.is_replay_paused(session), replay_blockers.find_settings_lower_than_primary(source, session)
    if paused or too_low:
        too_low = replay_blockers.find_settings_lower_than_pg_control(node.control, session) | too_low
        remedy = replay_blockers.make_resume_remedy(too_low, f"lets it follow {new.name}", node.name)
        return ClusterError(replay_blockers.describe_replay_pause(too_low), node=node.name, remedy=remedy)
    if has_apply_delay(session):
        statement = f"ALTER SYSTEM SET {APPLY_DELAY_SETTING} = 0; SELECT pg_reload_conf()"
        return ClusterError(
            f"the replica delays WAL replay ({APPLY_DELAY_SETTING}), and follows once it has replayed its backlog",
            node=node.name,
            remedy=Remedy("sql", "removes the delay", statement=statement),
        )
    return None


def _find_persistent_recovery_conflict(node: Node, session: sql.Connection) -> ClusterError | None:
    """Return an error that names the sessions which keep blocking replay, or None if replay continues.

    The replica cannot stream meanwhile, because its WAL receiver starts only after the WAL on disk is replayed.
    """
    if becomes_true_within(lambda: replay_blockers.find_recovery_conflict(session, node.name) is None, _SHORT_QUERY_S):
        return None
    return replay_blockers.find_recovery_conflict(session, node.name)
