"""Inspection of the failed primary: identify it, confirm that it is down, and measure the WAL that only it has."""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial

from labkit._internal import sync_replication_setting
from labkit._internal.number_formatting import join_with_and
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.replication import pending_sync_config, sync_replication, timeline_history
from labkit.errors import ClusterError
from labkit.failover import (
    candidates,
    divergence,
    log_completeness,
    logical_slots,
    offline_state,
    progress_journal,
    rules,
)
from labkit.failover.candidates import FailedPrimaryEvidence, PromotionDecision, SurveyedReplica
from labkit.failover.liveness import is_responding
from labkit.failover.log_completeness import ReportedLogging
from labkit.failover.offline_state import SyncReplicationHistory
from labkit.failover.rules import FailoverSafetyRule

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
        raise _build_live_primary_error(cluster, primaries, unresponsive)
    if len(unresponsive) > 1:
        unresponsive = [name for name in unresponsive if not offline_state.has_standby_signal(cluster.node(name))]
    if len(unresponsive) != 1:
        states = ", ".join(f"{node} {role or 'does not respond'}" for node, role in roles.items())
        remedies = [Remedy("again", "names it", old="NODE")]
        raise ClusterError(f"it is not known which node was the primary ({states})", remedy=remedies)
    return cluster.node(unresponsive[0])


def _build_live_primary_error(cluster: Cluster, primaries: Sequence[str], unresponsive: Sequence[str]) -> ClusterError:
    """Build the error for a cluster that still has a primary, with remedies for its unhealthy replicas."""
    availability = f"{', '.join(unresponsive)} does not respond" if unresponsive else "every node responds"
    detached = cluster._find_non_replicating_nodes()
    remedies = [remedy for error in detached.values() for remedy in error.remedies]
    if starting := [name for name in unresponsive if name not in detached]:
        remedies.append(cluster._make_remedy("up", f"starts {', '.join(starting)}"))
    return ClusterError(
        f"{', '.join(primaries)} is primary: there is nothing to fail over ({availability})",
        remedy=[*remedies, Remedy("again", "names the old primary, if this one was promoted by hand", old="NODE")],
    )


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
        possible_primaries = _list_possible_primaries(others)
        if possible_primaries or not certain:
            raise _build_standby_signal_error(old, possible_primaries)


def _list_possible_primaries(nodes: Sequence[Node]) -> list[str]:
    """Return the names of the unresponsive nodes that have no standby.signal file."""
    unresponsive = [node for node in nodes if query_role_or_none(node) is None]
    return [node.name for node in unresponsive if not offline_state.has_standby_signal(node)]


def _build_standby_signal_error(old: Node, possible_primaries: Sequence[str]) -> ClusterError:
    """Build the error for a node that was named as the failed primary, but has a standby.signal file."""
    reason = "it has a standby.signal file, so the primary is another node, and may be alive"
    remedies = [Remedy("again", f"names {name}, which could be the primary", old=name) for name in possible_primaries]
    if not remedies:
        remedies = [
            make_text_remedy("specify the node that was the primary"),
            Remedy("again", "continues anyway", accept_data_loss=True),
        ]
    return ClusterError(FailoverSafetyRule.FENCING.format_refusal(reason), node=old.name, remedy=remedies)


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
        """
        self._last_activity = _read_signs_of_activity(self.node)
        settings, self.sync_setting = self._list_possible_sync_settings(cluster, survivors, sessions)
        if self._timeline is None:
            self._timeline = offline_state.read_timeline(self.node)
        was_synchronous = rules.pick_weakest_sync_setting(settings).guaranteed_replicas > 0
        replayed_until = _query_last_replayed_commit_time(survivors, sessions) if was_synchronous else None

        if self.was_monitored:
            if self._has_quorum_proof(cluster, survivors, sessions, settings, replayed_until):
                # Nothing is lost, so do not lengthen the outage by reading the WAL.
                self._evidence = FailedPrimaryEvidence(settings, self._timeline, is_wal_end_known=False)
                return
            # The setting in the configuration files may be newer than the one that the primary last reported.
            if (setting_on_disk := offline_state.read_sync_setting(self.node)) is not None:
                settings.append(setting_on_disk)
                self.sync_setting = sync_replication_setting.choose_strictest_setting(settings)

        wal_ends = self._read_wal_ends(cluster, survivors)
        last_primary, wal_end = self._find_last_primary(survivors, wal_ends)
        split_brain_nodes = self._find_split_brain_nodes(cluster, survivors, wal_ends, last_primary)
        history, explain_gap = self._read_sync_history(cluster, last_primary, settings, sessions)
        why_unverified = ""
        if wal_end is not None:
            self.lsn = max(wal_end, self.lsn or 0)
        elif was_synchronous:
            why_unverified = explain_gap() or history.explain_unproven_quorum(replayed_until, replayed_until)
        self._evidence = FailedPrimaryEvidence(
            sync_settings=settings,
            timeline=self._timeline,
            is_wal_end_known=wal_end is not None,
            measure_loss=partial(self._measure_loss, last_primary, wal_end),
            split_brain_nodes=split_brain_nodes,
            why_unproven=partial(_explain_unproven_quorum, history, explain_gap, replayed_until, wal_end is not None),
            why_unverified=why_unverified,
            why_acknowledged_elsewhere=partial(
                self._explain_external_acknowledgement, cluster, last_primary, replayed_until
            ),
        )

    def _list_possible_sync_settings(
        self, cluster: Cluster, survivors: Sequence[SurveyedReplica], sessions: Mapping[str, sql.Connection]
    ) -> tuple[list[SyncReplicationSetting], SyncReplicationSetting]:
        """Return the synchronous replication settings that may have been in force, and the one to restore."""
        rejoins = [progress_journal.read_rejoin_state(cluster, s.name) for s in survivors]
        if self.was_monitored and self.sync_setting is not None:
            settings, strictest = [self.sync_setting], self.sync_setting
        else:
            # A node misses changes of the setting while it is down, or has not rejoined since an earlier failover.
            awaits_rejoin = any(rejoin.replication is not None for rejoin in rejoins)
            may_differ = awaits_rejoin or not all(s.answers for s in survivors)
            settings, strictest = self._read_configured_sync_settings(cluster, sessions, may_differ=may_differ)
        # An unfinished rejoin raises the setting before the node has caught up: earlier commits may be on no replica.
        if any(rejoin.raising for rejoin in rejoins):
            settings.append(SyncReplicationSetting("off"))
        return settings, strictest

    def _read_configured_sync_settings(
        self, cluster: Cluster, sessions: Mapping[str, sql.Connection], *, may_differ: bool
    ) -> tuple[list[SyncReplicationSetting], SyncReplicationSetting]:
        """Return the settings on the replicas and in the primary's files, and the strictest after pending changes.

        All nodes normally have the same setting, so the replicas stand in for a primary whose files are unreadable.
        If the nodes' settings `may_differ`, such a primary is assumed to have waited for no replica.
        """
        on_primary = offline_state.read_sync_setting(self.node)
        on_replicas = {}
        if self.shares_sync_setting or on_primary is None:
            on_replicas = {name: sync_replication.read_sync_setting(session) for name, session in sessions.items()}
        if on_primary is None and may_differ:
            on_primary = SyncReplicationSetting("off")
        settings = list(on_replicas.values())
        intended = [
            pending_sync_config.read_pending_setting(cluster, name) or setting for name, setting in on_replicas.items()
        ]
        if on_primary is not None:
            settings.append(on_primary)
            intended.append(on_primary)
        return settings, sync_replication_setting.choose_strictest_setting(intended)

    def _has_quorum_proof(
        self,
        cluster: Cluster,
        survivors: Sequence[SurveyedReplica],
        sessions: Mapping[str, sql.Connection],
        settings: Sequence[SyncReplicationSetting],
        replayed_until: float | None,
    ) -> bool:
        """Return whether enough replicas are usable, and the log shows that commits since `replayed_until` waited."""
        if not rules.is_quorum_proven(survivors, rules.pick_weakest_sync_setting(settings)):
            return False
        history, explain_gap = self._read_sync_history(cluster, self.node, settings, sessions)
        return not history.explain_unproven_quorum(replayed_until, replayed_until) and not explain_gap()

    def _read_wal_ends(self, cluster: Cluster, survivors: Sequence[SurveyedReplica]) -> dict[Node, int | None]:
        """Read the last LSN in pg_wal of the old primary, and of each unresponsive node that has not diverged."""
        wal_ends = {self.node: offline_state.read_primary_wal_end(self.node)}
        for survivor in survivors:
            if not survivor.answers and survivor.name not in self.diverged:
                node = cluster.node(survivor.name)
                wal_ends[node] = offline_state.read_last_lsn(node)
        return wal_ends

    def _find_last_primary(
        self, survivors: Sequence[SurveyedReplica], wal_ends: Mapping[Node, int | None]
    ) -> tuple[Node, int | None]:
        """Return the node against which the loss is measured, and the end of its WAL if that bounds the loss.

        Another unresponsive node may have been primary more recently, or the user may have named the wrong node. So
        choose the node of `wal_ends` with the newest timeline and, among those, the most WAL.
        """
        timelines = {s.name: s.timeline or 0 for s in survivors if not s.stray}
        timelines[self.node.name] = self._timeline or 0
        last_primary = max(wal_ends, key=lambda node: (timelines[node.name], wal_ends[node] or 0))
        if wal_ends[self.node] is None:  # The old primary's unreadable WAL may be longer than any other.
            return last_primary, None
        has_newer_timeline = max(timelines.values()) > timelines[last_primary.name]
        if has_newer_timeline and not any(s.role == "primary" for s in survivors):
            return last_primary, None  # A replica has followed a later primary, whose WAL was not read.
        return last_primary, wal_ends[last_primary]

    def _find_split_brain_nodes(
        self,
        cluster: Cluster,
        survivors: Sequence[SurveyedReplica],
        wal_ends: Mapping[Node, int | None],
        last_primary: Node,
    ) -> list[str]:
        """Return the names of the nodes that hold commits which were made on a second primary."""
        promoted = next((cluster.node(s.name) for s in survivors if s.role == "primary"), None)
        names = divergence.find_split_brain_nodes(cluster, self.diverged, wal_ends, promoted or last_primary)
        # If a replica is already promoted, do not report the commits that only the old primary has as a split brain.
        # `recount_loss_after_promotion` counts them as lost.
        if promoted and names == [self.node.name]:
            return []
        return names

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
        return {name.lower() for name in (*(node.name for node in cluster._member_nodes), *self.standby_names)}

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
        if not names:
            predates_log = (missing_since or 0) <= history.in_force_since
            names = self._list_unlogged_standbys(primary, log, members, commits_predate_log=predates_log)
        return f"{join_with_and(names)}, outside this cluster's replicas, could acknowledge commits" if names else ""

    def _list_unlogged_standbys(
        self, primary: Node, log: str, members: set[str], *, commits_predate_log: bool
    ) -> list[str]:
        """Describe the external standbys that synchronous_standby_names admits, if `log` may have missed them."""
        listed = offline_state.read_listed_standbys(primary)
        if not listed:
            return []
        admitted = listed - members
        has_logical_slots = bool(logical_slots.read_logical_slot_names(primary))
        # In a Compose project, `*` is the usual way to list the replicas.
        if not self.shares_sync_setting and not has_logical_slots:
            admitted.discard("*")
        if admitted and (commits_predate_log or log_completeness.explain_incomplete_log(primary, log)):
            return ["any standby that matches *" if name == "*" else name for name in sorted(admitted)]
        if has_logical_slots and log_completeness.explain_incomplete_log(primary, log):
            return ["any subscriber that uses a replica's name"]
        return []

    @property
    def is_wal_end_known(self) -> bool:
        """Whether `gather_evidence` has read the old primary's WAL to its end."""
        return self._evidence.is_wal_end_known

    def may_have_unwritten_commits(self) -> bool:
        """Return whether the old primary failed with synchronous_commit = off, so that its WAL may lack commits."""
        if all(setting.level != "off" for setting in self._evidence.sync_settings):
            return False
        if isinstance(self.node.control, SupportsOfflineFileAccess):
            with contextlib.suppress(ClusterError):
                return not offline_state.was_shut_down_cleanly(self.node.control)
        return True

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
        fork_lsn = self._find_fork_lsn(promoted)
        # The timeline histories do not fork, so the old primary has already rejoined.
        if fork_lsn is None:
            return decision
        loss = self._measure_loss_since_fork(fork_lsn)
        unproven = why_unproven(loss) if quorum_holds and why_unproven else ""
        if quorum_holds and not unproven:
            return replace(decision, unconfirmed=loss if loss and loss.commits and not decision.loss else None)
        return replace(decision, loss=loss, unconfirmed=None, unproven=unproven)

    def _find_fork_lsn(self, promoted: sql.Connection) -> int | None:
        """Return where the promoted node's timeline forked from the old primary's: 0 if unknown, None if nowhere."""
        if self.node.name in self.diverged:
            return 0
        old_history = offline_state.read_timeline_history(self.node)
        return timeline_history.read_server_history(promoted).common_wal_end(old_history) if old_history else 0

    def _measure_loss_since_fork(self, fork_lsn: int) -> rules.UnreplicatedWal | None:
        """Measure the old primary's WAL after `fork_lsn`. The size is unknown if the fork or the end of WAL is."""
        end = offline_state.read_primary_wal_end(self.node)
        if not fork_lsn or end is None:
            return rules.UnreplicatedWal(0, node=self.node.name)
        return self._measure_loss(self.node, end, SurveyedReplica("", received=fork_lsn, timeline=self._timeline))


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
