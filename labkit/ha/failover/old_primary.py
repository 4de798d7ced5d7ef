"""Inspection of the failed primary: identify it, confirm that it is down, and measure the WAL that only it has."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial

from labkit._internal import sync_replication_setting
from labkit._internal.number_formatting import join_with_and
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import pending_sync_config, sql, sync_replication, timeline_history
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, query_role_or_none
from labkit.errors import ClusterError
from labkit.ha.failover import (
    candidates,
    divergence,
    log_completeness,
    logical_slots,
    offline_state,
    progress_journal,
    rules,
)
from labkit.ha.failover.candidates import FailedPrimaryEvidence, PromotionDecision, SurveyedReplica
from labkit.ha.failover.liveness import is_responding
from labkit.ha.failover.log_completeness import ReportedLogging
from labkit.ha.failover.offline_state import SyncReplicationHistory
from labkit.ha.failover.rules import FailoverSafetyRule

_PG_CONTROL_BYTES = 512
# pg_last_xact_replay_timestamp() is NULL after a restart, so also use the time of the last replayed checkpoint, which
# pg_control keeps.
_REPLAYED_UNTIL = """
SELECT extract(epoch FROM greatest(pg_last_xact_replay_timestamp(),
    (SELECT checkpoint_time FROM pg_control_checkpoint() WHERE pg_is_in_recovery())))::float8
"""


def identify_failed_primary(cluster: Cluster) -> Node:
    """Identify the failed primary: the only unresponsive node, or the only unresponsive one without standby.signal.

    Raises ClusterError if the cluster has a primary, or if the node cannot be identified.
    """
    roles = cluster.roles()
    primaries = [node for node, role in roles.items() if role == "primary"]
    unresponsive = [node for node, role in roles.items() if role is None]
    if primaries:
        availability = f"{', '.join(unresponsive)} does not respond" if unresponsive else "every node responds"
        detached = cluster.find_non_replicating_nodes()
        remedies = [remedy for error in detached.values() for remedy in error.remedies]
        if starting := [name for name in unresponsive if name not in detached]:
            remedies.append(cluster.make_remedy("up", f"starts {', '.join(starting)}"))
        raise ClusterError(
            f"{', '.join(primaries)} is primary: there is nothing to fail over ({availability})",
            remedy=[*remedies, Remedy("again", "names the old primary, if this one was promoted by hand", old="NODE")],
        )
    if len(unresponsive) > 1:
        unresponsive = [name for name in unresponsive if not offline_state.has_standby_signal(cluster.node(name))]
    if len(unresponsive) != 1:
        states = ", ".join(f"{node} {role or 'does not respond'}" for node, role in roles.items())
        remedies = [Remedy("again", "names it", old="NODE")]
        raise ClusterError(f"it is not known which node was the primary ({states})", remedy=remedies)
    return cluster.node(unresponsive[0])


def check_primary_has_failed(old: Node, *, fenced: bool, certain: bool = False, others: Sequence[Node] = ()) -> None:
    """Raise ClusterError unless `old` was the primary and is unresponsive. A failover must not kill a working server.

    A standby.signal file on `old` is an error too, because it suggests that the caller has named the wrong node. The
    file is tolerated in two cases:

    - `fenced`: an interrupted failover has created the file. `old` may then even be running as a replica.
    - `certain`: the user insists that `old` was the primary, and every unresponsive node in `others` has the file too.
    """
    is_running = old.control.running()
    role = query_role_or_none(old) if is_running else None
    if role == "primary":
        reason = FailoverSafetyRule.FENCING.format_refusal("the node is still running as primary")
        remedy = make_text_remedy("stop the server first, or fencing would kill it")
        raise ClusterError(reason, node=old.name, remedy=remedy)
    if role == "replica" and not fenced:
        reason = FailoverSafetyRule.FENCING.format_refusal("the node is running as a replica")
        raise ClusterError(reason, node=old.name, remedy=make_text_remedy("specify the node that was the primary"))
    if is_running and role is None:
        check_unresponsive(old)
    if not fenced and offline_state.has_standby_signal(old):
        unresponsive = [node for node in others if query_role_or_none(node) is None]
        possible_primaries = [node.name for node in unresponsive if not offline_state.has_standby_signal(node)]
        if certain and not possible_primaries:
            return
        reason = "it has a standby.signal file, so the primary is another node, and may be alive"
        specific_remedies = [
            Remedy("again", f"names {name}, which could be the primary", old=name) for name in possible_primaries
        ]
        general_remedies = [
            make_text_remedy("specify the node that was the primary"),
            Remedy("again", "continues anyway", accept_data_loss=True),
        ]
        raise ClusterError(
            FailoverSafetyRule.FENCING.format_refusal(reason),
            node=old.name,
            remedy=specific_remedies or general_remedies,
        )


def check_unresponsive(node: Node) -> None:
    """Raise ClusterError if a server responds, even with an error: no replica may be promoted while it is alive."""
    if is_responding(node):
        reason = "the server is not dead: it responds, although it may refuse connections"
        remedies = make_text_remedy("wait until it accepts connections, or stop it first")
        raise ClusterError(FailoverSafetyRule.FENCING.format_refusal(reason), node=node.name, remedy=remedies)


def is_only_primary(cluster: Cluster, old: Node) -> bool:
    """Return whether `old` is the only primary, so that its replicas can follow it as before."""
    roles = cluster.roles()
    return roles[old.name] == "primary" and list(roles.values()).count("primary") == 1


class OldPrimary:
    """The facts that a failover has collected about the failed primary.

    `lsn`, `sync_setting`, `timeline` and `logging` are the values that the primary last reported, if a FailureDetector
    was monitoring it. Reading the primary's files lengthens the outage, so they are read only if it was not monitored,
    or if the replicas alone cannot prove that nothing is lost.
    """

    def __init__(
        self,
        node: Node,
        lsn: int | None,
        sync_setting: SyncReplicationSetting | None,
        timeline: int | None,
        logging: ReportedLogging | None = None,
    ) -> None:
        self.node, self.lsn, self.sync_setting, self._timeline = node, lsn, sync_setting, timeline
        self.was_monitored = sync_setting is not None
        self._logging = logging
        self._last_activity = ("", b"")
        self._evidence = FailedPrimaryEvidence()
        self.diverged: set[str] = set()
        self.standby_names: Sequence[str] = ()
        """The replicas' values of application_name, if they differ from the names of the nodes."""
        self.shares_sync_setting = True
        """Whether all nodes should have one synchronous replication setting. If not, the primary's files decide."""

    def mark_diverged_replicas(
        self, cluster: Cluster, survivors: Sequence[SurveyedReplica], sessions: Mapping[str, sql.Connection]
    ) -> list[SurveyedReplica]:
        """Return the surviving replicas, with the `stray` flag set on those whose WAL history has diverged.

        They are compared with the old primary's timeline history, or with that of a survivor that is already promoted.
        """
        if any((s.timeline or 1) > 1 or not s.answers for s in survivors) or divergence.read_diverged_nodes(cluster):
            primary = next((cluster.node(s.name) for s in survivors if s.role == "primary"), self.node)
            self.diverged = divergence.find_diverged_nodes(
                cluster, primary, sessions, is_latest_primary=self.was_monitored
            )
        return [replace(s, stray=s.name in self.diverged) for s in survivors]

    def list_diverged_after_promoting(self, new: Node, survivors: Sequence[SurveyedReplica]) -> set[str]:
        """Return the names of the nodes that count as diverged once `new` is the primary.

        If `new` has itself diverged, its promotion makes its history the correct one. The old primary then counts as
        diverged instead, and so does every other replica that is beyond timeline 1.
        """
        if new.name not in self.diverged:
            return self.diverged
        return {self.node.name, *(s.name for s in survivors if (s.timeline or 1) > 1)} - {new.name}

    def gather_evidence(
        self, cluster: Cluster, survivors: Sequence[SurveyedReplica], sessions: Mapping[str, sql.Connection]
    ) -> None:
        """Collect the facts that `choose_successor` needs to decide whether a promotion would lose commits.

        Sets `sync_setting` to the strictest synchronous replication setting that may have been in force.

        Another unresponsive node may have been primary more recently, or the user may have named the wrong node. So the
        loss is measured against the node with the newest timeline and, among those, the most WAL.

        All nodes normally have the same synchronous replication setting, so a replica's value can stand in for the
        primary's. In two cases, commits may have waited for fewer replicas than that value says:

        - A node is unresponsive, or has not rejoined since an earlier failover. The nodes' settings may then differ,
          because a node that is down misses changes.
        - A rejoin is unfinished. It makes the setting stricter before the rejoined node has caught up, so earlier
          commits may be on no replica.
        """
        self._last_activity = _read_signs_of_activity(self.node)
        unresponsive = [cluster.node(s.name) for s in survivors if not s.answers]
        rejoin_states = [progress_journal.read_rejoin_state(cluster, s.name) for s in survivors]
        was_sync_lowered = any(rejoin.replication is not None for rejoin in rejoin_states)
        if self.was_monitored and self.sync_setting is not None:
            settings = [self.sync_setting]
        else:
            setting_on_disk = offline_state.read_sync_setting(self.node)
            stand_ins = sessions if self.shares_sync_setting or setting_on_disk is None else {}
            replica_settings = {name: sync_replication.read_sync_setting(each) for name, each in stand_ins.items()}
            if setting_on_disk is None and (was_sync_lowered or unresponsive):
                setting_on_disk = SyncReplicationSetting("off")
            primary_settings = [setting_on_disk] if setting_on_disk is not None else []
            settings = [*replica_settings.values(), *primary_settings]
            intended = [
                pending_sync_config.read_pending_setting(cluster, name) or setting
                for name, setting in replica_settings.items()
            ]
            self.sync_setting = sync_replication_setting.choose_strictest_setting([*intended, *primary_settings])
        if any(rejoin.raising for rejoin in rejoin_states):
            settings.append(SyncReplicationSetting("off"))
        if self._timeline is None:
            self._timeline = offline_state.read_timeline(self.node)
        weakest = rules.pick_weakest_sync_setting(settings)
        replayed_until = _query_last_replayed_commit_time(survivors, sessions) if weakest.guaranteed_replicas else None
        if self.was_monitored and rules.is_quorum_proven(survivors, weakest):
            history, explain_gap = self._read_sync_history(cluster, self.node, settings, sessions)
            if not history.explain_unproven_quorum(replayed_until, replayed_until) and not explain_gap():
                self._evidence = FailedPrimaryEvidence(settings, self._timeline, is_wal_end_known=False)
                return
        # The setting in the configuration files may be newer than the one that the primary last reported.
        if self.was_monitored and (setting_on_disk := offline_state.read_sync_setting(self.node)) is not None:
            settings.append(setting_on_disk)
            self.sync_setting = sync_replication_setting.choose_strictest_setting(settings)
        wal_ends = {self.node: offline_state.read_primary_wal_end(self.node)}
        wal_ends |= {node: offline_state.read_last_lsn(node) for node in unresponsive if node.name not in self.diverged}
        timelines = {s.name: s.timeline or 0 for s in survivors if not s.stray} | {self.node.name: self._timeline or 0}
        latest_node = max(wal_ends, key=lambda node: (timelines[node.name], wal_ends[node] or 0))
        promoted = next((cluster.node(s.name) for s in survivors if s.role == "primary"), None)
        was_last_primary = promoted or timelines[latest_node.name] == max(timelines.values())
        end = wal_ends[latest_node] if was_last_primary and wal_ends[self.node] is not None else None
        measure_loss = partial(self._measure_loss, latest_node, end)
        split_brain_nodes = divergence.find_split_brain_nodes(cluster, self.diverged, wal_ends, promoted or latest_node)
        # If a replica is already promoted, do not report the commits that only the old primary has as a split brain.
        # `recount_loss_after_promotion` counts them as lost.
        if promoted and split_brain_nodes == [self.node.name]:
            split_brain_nodes = []
        history, explain_gap = self._read_sync_history(cluster, latest_node, settings, sessions)
        why_unproven = partial(_explain_unproven_quorum, history, explain_gap, replayed_until, end is not None)
        why_unverified = ""
        if end is None and weakest.guaranteed_replicas:
            why_unverified = explain_gap() or history.explain_unproven_quorum(replayed_until, replayed_until)
        self._evidence = FailedPrimaryEvidence(
            settings,
            self._timeline,
            end is not None,
            measure_loss,
            split_brain_nodes,
            why_unproven,
            why_unverified,
            partial(self._explain_external_acknowledgement, cluster, latest_node, replayed_until),
        )
        self.lsn = max((lsn for lsn in (end, self.lsn) if lsn is not None), default=None)

    def _measure_loss(self, primary: Node, end: int | None, survivor: SurveyedReplica) -> rules.UnreplicatedWal | None:
        """Measure the WAL that `survivor` lacks. It does not show which synchronous commits were acknowledged."""
        loss = offline_state.measure_unreplicated_wal(primary, end, survivor)
        may_have_waited = any(setting.guaranteed_replicas for setting in self._evidence.sync_settings)
        return replace(loss, is_upper_bound=may_have_waited) if loss else None

    def _read_sync_history(
        self,
        cluster: Cluster,
        primary: Node,
        settings: Sequence[SyncReplicationSetting],
        sessions: Mapping[str, sql.Connection],
    ) -> tuple[SyncReplicationHistory, Callable[[], str]]:
        """Read from a primary's log during which periods its commits waited for enough replicas.

        "Enough" means as many as the weakest of `settings` requires. Also return a function that explains why the log
        may not cover every commit, or returns "". It is slow, so call it only if the result depends on the log.
        """
        needed = rules.pick_weakest_sync_setting(settings).guaranteed_replicas
        if not needed:
            return SyncReplicationHistory(), lambda: ""
        reported = self._logging if primary is self.node else None
        log = log_completeness.read_log_since_start(primary, reported)
        override = next(filter(None, map(log_completeness.explain_role_overrides, sessions.values())), "")
        history = offline_state.parse_sync_history(log, self._list_member_names(cluster), needed)
        return history, cache(lambda: override or log_completeness.explain_incomplete_log(primary, log, reported))

    def _list_member_names(self, cluster: Cluster) -> set[str]:
        return {name.lower() for name in (*(node.name for node in cluster.member_nodes), *self.standby_names)}

    def _explain_external_acknowledgement(
        self, cluster: Cluster, primary: Node, replayed_until: float | None, loss: rules.UnreplicatedWal | None
    ) -> str:
        """Name the standbys outside the cluster that may have acknowledged the commits in `loss`; "" if none can have.

        These are subscribers, pg_receivewal and removed nodes. The log names each standby that became synchronous. If
        the log may not cover the commits, every standby that synchronous_standby_names admits counts.
        """
        log, members = log_completeness.read_log_since_start(primary), self._list_member_names(cluster)
        missing_since = (loss and loss.oldest_commit_at) or replayed_until
        history = offline_state.parse_sync_history(log, members, 0)
        names = history.list_external_standbys_since(missing_since)
        if not names and (listed := offline_state.read_listed_standbys(primary)):
            admitted, has_logical_slots = listed - members, bool(logical_slots.read_logical_slot_names(primary))
            # In a Compose project, `*` is the usual way to list the replicas.
            if not self.shares_sync_setting and not has_logical_slots:
                admitted.discard("*")
            predates_start = (missing_since or 0) <= history.in_force_since
            if admitted and (predates_start or log_completeness.explain_incomplete_log(primary, log)):
                names = ["any standby that matches *" if name == "*" else name for name in sorted(admitted)]
            elif has_logical_slots and log_completeness.explain_incomplete_log(primary, log):
                names = ["any subscriber that uses a replica's name"]
        return f"{join_with_and(names)}, outside this cluster's replicas, could acknowledge commits" if names else ""

    @property
    def is_wal_end_known(self) -> bool:
        """Whether `gather_evidence` has read the old primary's WAL to its end."""
        return self._evidence.is_wal_end_known

    def has_restarted(self) -> bool:
        """Return whether the old primary may have run again since `gather_evidence`."""
        return _read_signs_of_activity(self.node) != self._last_activity

    def newest_timeline(self, survivors: Sequence[SurveyedReplica]) -> int:
        """Return the highest timeline of any node, including the old primary."""
        return max(self._timeline or 1, *(survivor.timeline or 1 for survivor in survivors))

    def choose_successor(
        self, survivors: Sequence[SurveyedReplica], max_lag_bytes: int, to: str | None = None
    ) -> PromotionDecision:
        """Decide which surviving replica may replace the old primary."""
        assert self.sync_setting is not None
        return candidates.choose_candidate(survivors, self.sync_setting, self.lsn, max_lag_bytes, self._evidence, to)

    def recount_loss_after_promotion(
        self, decision: PromotionDecision, promoted: sql.Connection, *, by_hand: bool
    ) -> PromotionDecision:
        """Recount the lost commits of `decision` when a replica is already promoted, and return the updated decision.

        `promoted` is a connection to that replica. The lost commits are those that the old primary made after the new
        timeline forked from its own.

        After a manual promotion (`by_hand`), the old primary may have kept committing, acknowledged by its remaining
        synchronous replicas.
        """
        quorum_holds = rules.is_quorum_proven(
            decision.survivors, rules.pick_weakest_sync_setting(self._evidence.sync_settings), decision.chosen
        )
        quorum_holds = quorum_holds and not by_hand and self.node.name not in self.diverged
        why_unproven = self._evidence.why_unproven
        if self._evidence.split_brain_nodes or (quorum_holds and why_unproven is None):
            return decision
        old_history = None if self.node.name in self.diverged else offline_state.read_timeline_history(self.node)
        fork_lsn = timeline_history.read_server_history(promoted).common_wal_end(old_history) if old_history else 0
        # The timeline histories do not fork, so the old primary has already rejoined.
        if fork_lsn is None:
            return decision
        end = offline_state.read_primary_wal_end(self.node)
        loss: rules.UnreplicatedWal | None = rules.UnreplicatedWal(0, node=self.node.name)
        if fork_lsn and end is not None:
            loss = self._measure_loss(self.node, end, SurveyedReplica("", received=fork_lsn, timeline=self._timeline))
        unproven = why_unproven(loss) if quorum_holds and why_unproven else ""
        if quorum_holds and not unproven:
            return replace(decision, unconfirmed=loss if loss and loss.commits and not decision.loss else None)
        return replace(decision, loss=loss, unconfirmed=None, unproven=unproven)


def _read_signs_of_activity(node: Node) -> tuple[str, bytes]:
    """Return the node's last log line, and pg_control, which changes at every start even if nothing is logged."""
    pg_control = b""
    if isinstance(node.control, SupportsOfflineFileAccess):
        with contextlib.suppress(ClusterError):
            pg_control = node.control.read_file("global/pg_control", 0, _PG_CONTROL_BYTES)
    return node.control.log_tail(1), pg_control


def _query_last_replayed_commit_time(
    survivors: Sequence[SurveyedReplica], sessions: Mapping[str, sql.Connection]
) -> float | None:
    """Return the time up to which at least one replica has replayed all commits; None if unknown.

    The time is a Unix time on the old primary's clock.
    """
    responsive = [s for s in survivors if s.answers and not s.stray]
    # Prefer a node that is already promoted: the other replicas may since have replayed that node's own commits, whose
    # times say nothing about the old primary.
    furthest = max(responsive, key=lambda s: (s.role == "primary", s.replayed or 0), default=None)
    if furthest is None:
        return None
    ((seconds,),) = sessions[furthest.name].execute(_REPLAYED_UNTIL)
    return None if seconds is None else float(seconds)


def _explain_unproven_quorum(
    log: SyncReplicationHistory,
    explain_gap: Callable[[], str],
    replayed_until: float | None,
    wal_was_read: bool,
    loss: rules.UnreplicatedWal | None,
) -> str:
    """Explain why the commits in `loss` may have been acknowledged despite synchronous replication; "" if none was."""
    # Normally the primary's log must prove that commits waited for replicas. But if the primary's WAL is unreadable,
    # its log was probably lost with the same disk, and demanding proof would block the failover. Without the WAL, no
    # commit is known to be missing, so return a reason only if the log suggests that commits did not wait. A mere
    # lack of proof is reported through `FailedPrimaryEvidence.why_unverified`.
    if not wal_was_read:
        return log.find_evidence_of_acknowledged_loss(replayed_until)
    if loss is None or loss.commits == 0:
        return ""
    missing_since = loss.oldest_commit_at or replayed_until
    return (
        log.find_evidence_of_acknowledged_loss(missing_since)
        or explain_gap()
        or log.explain_unproven_quorum(missing_since, replayed_until)
    )
