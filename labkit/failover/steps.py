"""The steps of a failover: each is a method of `FailoverSteps`, and `run` executes them all in order.

    failover = FailoverSteps(cluster, cluster.node("pg1"))
    failover.survey()
    ...                     the other steps of labkit.results.failover_steps.FAILOVER, in their order
    failover.close()

Each step is logged with its duration, and raises an error if its prerequisites have not run. An interrupted failover
can be restarted with a new FailoverSteps, which recovers the progress from the servers and from the journal on disk.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NoReturn

import psycopg

from labkit._internal import notices
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.operations import Operation
from labkit.clusters.replication import disconnection, promotion, replay_blockers, sync_replication
from labkit.errors import ClusterError, LabkitError
from labkit.failover import (
    candidates,
    cascades,
    divergence,
    fencing,
    logical_slots,
    offline_state,
    old_primary,
    progress_journal,
    rules,
    standalone_nodes,
    surviving_replicas,
)
from labkit.failover.candidates import PromotionDecision, SurveyedReplica
from labkit.failover.followers import FollowingReplicas
from labkit.failover.liveness import enforce_timeout
from labkit.failover.log_completeness import ReportedLogging
from labkit.failover.old_primary import OldPrimary
from labkit.failover.outcome import (
    FailoverOutcome,
    add_unplanned_loss,
    mark_loss_as_uncountable,
    measure_discarded_wal,
    read_received_lsn,
    summarize_outcome,
)
from labkit.failover.partitioned_nodes import freeze_partitioned_nodes, hide_partitioned_nodes
from labkit.failover.policy import Policy
from labkit.failover.progress_journal import FailoverProgress
from labkit.failover.provider_steps import ProviderSteps
from labkit.failover.rules import FailoverSafetyRule
from labkit.results import failover_steps
from labkit.results.failover_steps import StepDefinition
from labkit.results.schema import trial_events

Log = Callable[..., None]
# A statement times out after the step's deadline plus this margin. Only a hung server takes that long.
_STEP_GRACE_S = 60.0
# How long a cascaded replica may take to catch up before the survey, unless it is the only possible candidate.
_CASCADE_WAIT_S = 0.5


class Refused(ClusterError):
    """The error of a failover that promoted nothing, because promoting is impossible or would lose data.

    `reasons` lists the causes, and `decision` holds the comparison of the replicas that led to them.
    """

    def __init__(
        self,
        reasons: list[str],
        decision: PromotionDecision | None,
        *,
        overridable: bool,
        remedies: Sequence[Remedy] = (),
    ) -> None:
        self.reasons, self.decision = reasons, decision
        override = Remedy("again", "promotes anyway", accept_data_loss=True)
        suggestions = [*remedies, override] if overridable else remedies
        super().__init__("nothing was promoted: " + "; ".join(reasons), remedy=suggestions)


class FailoverSteps:
    """One failover: each method is a step, and `run` executes them all in order. Call `close` afterwards.

    `old` is the primary that failed. It defaults to the old primary of an interrupted failover, or else to the only
    unresponsive node. `primary_lsn`, `replication`, `timeline` and `logging` are its last known LSN, synchronous
    replication setting, timeline and logging settings. `sessions` are open connections to the other nodes, which this
    object will close. A FailureDetector that has monitored the primary provides these five arguments.

    The last step sets `outcome`, and the cluster's `lost_commits` and `unreplicated_commits`. It also logs the warnings
    about the outcome, unless `quiet` is set. Partitioned nodes are frozen until the promotion, or until `close`.

    Raises ClusterError if another failover of this cluster is in progress, or if the failed node cannot be identified.
    """

    def __init__(
        self,
        cluster: Cluster,
        old: Node | str | None = None,
        policy: Policy | None = None,
        *,
        primary_lsn: int | None = None,
        replication: SyncReplicationSetting | None = None,
        timeline: int | None = None,
        sessions: Mapping[str, sql.Connection] | None = None,
        log: Log | None = None,
        logging: ReportedLogging | None = None,
        quiet: bool = False,
    ) -> None:
        standalone_nodes.reload_nodes(cluster)
        old = cluster.node(old) if isinstance(old, str) else old
        cluster._check_may_be_changed(Operation.FAILOVER)
        self.policy = policy or Policy()
        standalone_nodes.check_is_member(cluster, old.name if old else None, "it was not the primary")
        standalone_nodes.check_is_member(cluster, self.policy.to, "it cannot be promoted")
        self._full_cluster, self._is_quiet = cluster, quiet
        cluster = cluster._without_standalone_nodes()
        if not self.policy.fences:
            cluster = hide_partitioned_nodes(cluster)
            old = cluster.node(old.name) if old else None
        self.cluster = cluster
        self.outcome: FailoverOutcome | None = None
        self.primary_lsn, self.replication = primary_lsn, replication
        self.decision: PromotionDecision | None = None
        self.new: Node | None = None
        self._survivors: list[SurveyedReplica] = []
        self._fenced_nodes: list[Node] = []
        self._promoted: Node | None = None
        """The survivor that an earlier, interrupted failover has already promoted."""
        self.times_ns: dict[str, int] = {}
        """The time at which each step ended, on the monotonic clock, by step name."""
        self._sessions = dict(sessions or {})
        self._provider = _create_provider_steps(cluster, self._sessions)
        self._followers = FollowingReplicas(cluster, self._sessions)
        self.left_behind = self._followers.left_behind
        """For each replica that cannot follow the new primary now, an error with the reason and remedies."""
        self.weakened = ""
        """A warning if commits wait for fewer replicas after the failover than before, otherwise empty."""
        self._log = log
        self._resources, self._frozen_nodes = contextlib.ExitStack(), contextlib.ExitStack()
        try:
            self._resources.enter_context(progress_journal.hold_failover_lock(cluster))
            self._provider.prepare_nodes(self._resources)
            if self.policy.fences:
                self._frozen_nodes.enter_context(freeze_partitioned_nodes(cluster))
            saved_progress = progress_journal.read_failover_progress(cluster)
            self.old = old or (
                cluster.node(saved_progress.old) if saved_progress else old_primary.identify_failed_primary(cluster)
            )
        except BaseException:
            self.close()
            raise
        self._old_primary = OldPrimary(self.old, primary_lsn, replication, timeline, logging)
        self._is_resumed = saved_progress is not None and saved_progress.old == self.old.name
        self._progress = (
            saved_progress
            if saved_progress and self._is_resumed
            else FailoverProgress(self.old.name, failover_steps.FAILOVER[0].name)
        )

    # --- the steps ------------------------------------------------------------------------------------------------

    def survey(self) -> list[SurveyedReplica]:
        """Stop the WAL receivers of all other nodes, and return each node's LSNs, timeline and replay state."""
        if not self._old_primary.was_monitored:
            fenced, certain = self._progress.fenced, self.policy.accept_data_loss
            old_primary.check_primary_has_failed(self.old, fenced=fenced, certain=certain, others=self._surviving_nodes)
        with self._track_step(failover_steps.SURVEY) as details:
            if self._progress.promoting:
                candidate = self.cluster.node(self._progress.promoting)
                surviving_replicas.wait_for_pending_promotion(candidate, self._sessions)
                if offline_state.has_crashed_during_promotion(candidate):
                    fencing.keep_crashed_candidate_as_replica(candidate)
                    self._save_progress(new=None, promoting=None)
            self._survey_nodes()
            self._promoted = self._find_promoted_survivor(self._survivors)
            details["primary_lsn"] = self.primary_lsn
            details["survivors"] = [vars(survivor) for survivor in self._survivors]
            details["replication"] = f"{self._require_sync_setting()}/{self._require_sync_setting().level}"
        return self._survivors

    def decide(self) -> PromotionDecision:
        """Choose the replica to promote. Raises Refused if none is safe; the replicas then wait for the old primary."""
        with self._track_step(failover_steps.DECIDE) as details:
            self.decision = decision = self._decide_on_candidate()
            details |= _describe_loss(decision)
            if self._promoted is not None:
                self._check_manual_promotion(self._promoted, decision)
                self.new = self._promoted
                details["chosen"] = f"{self.new.name}, promoted before,"
                return decision
            details |= {
                "table": decision.tabulate_candidates(),
                "choices": decision.choices,
                "refusals": decision.refusals,
            }
            if decision.impossible:
                self._undo_and_refuse(list(decision.impossible), overridable=False, remedies=decision.remedies)
            if decision.refusals and not self.policy.accept_data_loss:
                self._undo_and_refuse(list(decision.refusals), overridable=True, remedies=decision.remedies)
            assert decision.chosen is not None
            self.new = self.cluster.node(decision.chosen.name)
            details["chosen"] = self.new.name
        return decision

    def preflight(self) -> list[str]:
        """Check for problems that would make the promotion crash or fail. Raises Refused if there are any."""
        with self._track_step(failover_steps.PREFLIGHT) as details:
            new = self._require_chosen_replica()
            if self._promoted is None and sql.read_role(self._get_session(new)) == "primary":
                self._promoted = new  # a promotion requested by an interrupted failover has finished
            if self._promoted is not None:
                details["primary"] = new.name
                return []
            problems, remedies = self._run_preflight_checks(new)
            details["problems"] = problems
            if problems:
                reasons = [FailoverSafetyRule.ELIGIBILITY.format_refusal(problem) for problem in problems]
                self._undo_and_refuse(reasons, overridable=False, remedies=remedies)
        return problems

    def fence(self) -> None:
        """Create standby.signal on the old primary and kill it, so that it cannot restart as a second primary.

        Every unresponsive node that could be a primary is fenced in the same way, with a warning. Raises Refused if one
        of these nodes responds by now, or if WAL written since `decide` makes the chosen replica unsafe to promote.
        """
        with self._track_step(failover_steps.FENCE) as details:
            if not self.policy.fences:
                details["unfenced"] = [f"{self.old.name} is not fenced, as requested"]
                return
            reasons = self._find_other_possible_primaries()
            suspects = list(reasons)
            with_standby_signal = [node for node in suspects if offline_state.has_standby_signal(node)]
            if self._has_old_primary_restarted_as_replica():
                details["replica"] = self.old.name
            else:
                suspects = [self.old, *suspects]
            self._apply_to_nodes_or_refuse(suspects, old_primary.check_unresponsive)

            # Record the diverged nodes first: after fencing, their files no longer show that they were primaries.
            divergence.record_diverged_nodes(self.cluster, self._old_primary.diverged)
            # Remember which nodes get a new standby.signal, so that an aborted failover removes only those files.
            problems = self._write_standby_signals([node for node in suspects if node not in with_standby_signal])
            details["unfenced"] = problems
            if problems and not self.policy.accept_data_loss:
                refusals = [FailoverSafetyRule.FENCING.format_refusal(problem) for problem in problems]
                self._undo_and_refuse(refusals, overridable=True)

            killed_any = any(self._apply_to_nodes_or_refuse(suspects, fencing.kill_server))
            for node, reason in reasons.items():
                notices.log.warning("%s is fenced too, as it could become a second primary: %s", node.name, reason)
            self._apply_to_nodes_or_refuse(with_standby_signal, fencing.cancel_promotion)

            if self._promoted is not None:
                return
            may_have_new_wal = killed_any or self._old_primary.has_restarted()
            if may_have_new_wal:
                details |= _describe_loss(self._recheck_decision())

    def promote(self) -> Node:
        """Promote the candidate. If it crashes before its recovery ends, promote the next one that the rules allow.

        Raises ClusterError, with the end of the server log, if the promotion fails. Raises Refused if promoting the
        next candidate would lose commits, or WaitTimeout if the promotion takes too long.
        """
        if failover_steps.FENCE.name in self.times_ns:  # otherwise the step reports what must come first
            is_resumed = self._promoted is not None or self._progress.promoting is not None
            self._provider.prepare_promotion(self.old, self._require_chosen_replica(), is_resumed=is_resumed)
        with self._track_step(failover_steps.PROMOTE) as details:
            crashed: dict[str, ClusterError] = {}
            while self._promoted is None and (crash := self._try_promote_replica(self._require_chosen_replica())):
                crashed[self._require_chosen_replica().name] = crash
                self._choose_next_candidate(crash)
            new = self._require_chosen_replica()
            self._followers.exclude_replicas_unable_to_follow(
                [s for s in self._survivors if s.name not in crashed], new
            )
            for name, crash in crashed.items():
                rejoin = self.cluster._make_remedy("rejoin", "brings it back", node=name)
                self.left_behind[name] = ClusterError(crash.reason, node=name, remedy=[*crash.remedies, rejoin])
            details |= {"node": new.name, "left_behind": self._followers.describe_excluded_replicas()}
        self._frozen_nodes.close()  # the remaining steps use only the nodes that responded before the promotion
        return new

    def repair(self) -> dict[str, str | None]:
        """Adjust synchronous replication on the new primary, so that commits do not wait for missing replicas.

        Returns the settings that were changed.
        """
        with self._track_step(failover_steps.REPAIR) as details:
            new = self._require_chosen_replica()
            # If an earlier rejoin of the new primary was interrupted just before its end, delete the leftover record.
            progress_journal.remove_rejoin_state(self.cluster, new.name)
            if not self._has_old_primary_rejoined():
                progress_journal.record_sync_setting(self.cluster, self.old.name, self._require_sync_setting())
            wanted = sync_replication.build_node_settings(
                self._choose_sync_setting(hold_writes=self.policy.hold_writes), self._order_sync_standby_names()
            )
            inherited = sql.read_settings_fast(self._get_session(new), wanted)
            changes = {name: value for name, value in wanted.items() if value != inherited[name]}
            if changes:
                sql.alter_system_and_reload(self._get_session(new), changes)
            details |= {"settings": changes, "found": inherited}
        return changes

    def route(self, send: Callable[[Node], None]) -> None:
        """Redirect the writers by calling `send` with the new primary."""
        with self._track_step(failover_steps.ROUTE):
            send(self._require_chosen_replica())

    def repoint(self) -> list[str]:
        """Point the other survivors at the new primary, with a slot each, and return their names once they stream.

        A cascaded replica keeps a healthy upstream, unless commits need it as a synchronous standby. A disconnected
        replica is reconnected by the reload that repoints it, so it fetches nothing from the old primary.

        This step does not wait for the replicas in `left_behind`, which cannot follow now, and skips those that need a
        rejoin. A replica that does not stream in time is added to `left_behind`, and no commit waits for it.
        """
        with self._track_step(failover_steps.REPOINT) as details:
            new = self._require_chosen_replica()
            self._provider.admit_replicas(self.old, new, self._followers.eligible_replica_names)
            expected_followers = len(self._followers.eligible_replica_names)
            setting = self._require_sync_setting()
            direct_needed = 0 if setting.mode == "off" else setting.k - self._is_old_primary_a_standby()
            self._followers.repoint(new, self.policy.deadline_s, self._upstreams, direct_needed)
            followers = self._followers.eligible_replica_names
            # Reset the standby settings: they would apply again after a demotion, and in base backups of this node.
            standby_settings = ("primary_conninfo", "primary_slot_name", surviving_replicas.APPLY_DELAY_SETTING)
            sql.alter_system_and_reload(self._get_session(new), dict.fromkeys(standby_settings))
            quorum = self._choose_sync_setting(hold_writes=True)
            if not self.policy.hold_writes or len(followers) < expected_followers:
                sync_settings = sync_replication.build_node_settings(quorum, self._order_sync_standby_names())
                sql.alter_system_and_reload(self._get_session(new), sync_settings)
            self.weakened = self._provider.describe_weakened_sync(new, setting, quorum)
            details |= {"followers": followers, "left_behind": self._followers.describe_excluded_replicas()}
        if self.old in self._fenced_nodes:
            fencing.reset_stale_upstream(self.old)
        self._record_outcome(new)  # writes are served by now, so this does not lengthen the outage
        progress_journal.remove_failover_progress(self.cluster)
        streaming = [new, *map(self.cluster.node, followers)]
        disconnection.release_held_slots(streaming, streaming)
        self._provider.warn_about_restarts(self.old, new)
        return followers

    def warn_about_logical_replication(self) -> list[str]:
        """Warn about the logical slots and subscriptions that stay with the old primary, and return the slots."""
        old, new = self.old, self._require_chosen_replica()
        slots = logical_slots.warn_about_lost_slots(logical_slots.read_logical_slot_names(old), old, new)
        standalone_nodes.warn_about_subscriptions(self._full_cluster, old, new)
        return slots

    def close(self) -> None:
        """Close the connections, resume the partitioned nodes and release the failover lock."""
        for connection in self._sessions.values():
            with contextlib.suppress(psycopg.Error):
                connection.close()
        self._sessions.clear()
        self._frozen_nodes.close()
        self._resources.close()

    def is_old_primary_serving_again(self) -> bool:
        """Return whether the failed primary is back as the only primary. The caller should then call `abort`."""
        return self._is_resumed and old_primary.is_only_primary(self.cluster, self.old)

    def abort(self) -> None:
        """Abort the failover because the old primary is back, and point the replicas at it again."""
        surviving_replicas.connect_to_responsive_nodes(self._surviving_nodes, self._sessions)
        self._provider.reattach_replicas(self.old, self._upstreams)
        progress_journal.remove_failover_progress(self.cluster)

    def run(self, on_promoted: Callable[[Node], None] | None = None) -> Node:
        """Execute all steps and return the new primary. `on_promoted` is called with it, to redirect the writers.

        Raises Refused, ClusterError, WaitTimeout.
        """
        if self.is_old_primary_serving_again():
            self.abort()
            unresponsive = [name for name, role in self.cluster.roles().items() if role is None]
            reason = "the node is running as primary again: the failover is aborted"
            reason += "".join(f"; {name} does not respond" for name in unresponsive)
            rejoins = [self.cluster._make_remedy("rejoin", "brings it back", node=name) for name in unresponsive]
            raise ClusterError(reason, node=self.old.name, remedy=rejoins)
        for step in failover_steps.FAILOVER:
            if step is not failover_steps.ROUTE:
                getattr(self, step.name)()
            elif on_promoted is not None:
                self.route(on_promoted)
        return self._require_chosen_replica()

    # --- helpers --------------------------------------------------------------------------------------------------

    def _record_outcome(self, new: Node) -> None:
        """Check the planned loss against the new timeline, store the result on the cluster, and log the warnings."""
        assert self.decision is not None
        check_failure = ""
        try:
            with enforce_timeout(_STEP_GRACE_S, self._sessions):
                self.decision = add_unplanned_loss(self.decision, self.cluster, self.old, new, self._get_session(new))
        except (LabkitError, psycopg.Error) as error:  # The promotion has succeeded, so its loss must be reported.
            check_failure = str(error).partition("\n")[0]
        is_adopted = self._promoted is not None and self._progress.promoting != new.name
        outcome = summarize_outcome(
            self.decision,
            self.old.name,
            new.name,
            is_wal_end_known=self._old_primary.is_wal_end_known,
            can_old_commit=not self.policy.fences and self.old.control.running(),
            is_upper_bound=is_adopted and bool(self._require_sync_setting().guaranteed_replicas),
            check_failure=check_failure,
        )
        if not self.policy.old_returns and self._old_primary.may_have_unwritten_commits():
            outcome = mark_loss_as_uncountable(outcome, self.old.name, new.name)
        self.outcome = outcome
        if not self.policy.old_returns or outcome.lost_commits != 0:  # a switchover keeps the last failover's counts
            self._full_cluster.lost_commits = outcome.lost_commits
            self._full_cluster.unreplicated_commits = outcome.unreplicated_commits
        if self._is_quiet:
            return
        for warning in filter(
            None, (outcome.loss_message, *outcome.warnings, *self.left_behind.values(), self.weakened)
        ):
            notices.log.warning("%s", warning)
        if not self.policy.old_returns:  # every switchover warns by itself, including that of an HA manager
            self.warn_about_logical_replication()

    def _check_manual_promotion(self, new: Node, decision: PromotionDecision) -> None:
        """Raise Refused if `new` was promoted by hand, and lacks synchronous commits that a replica may have."""
        setting = self._require_sync_setting()
        is_accepted = self.policy.accept_data_loss or self._progress.fenced or self._progress.promoting == new.name
        if is_accepted or not setting.guaranteed_replicas or decision.loss is None or decision.loss.commits == 0:
            return
        if discarded := measure_discarded_wal(self.cluster, self._survivors, self.old, new, self._get_session(new)):
            missing = f"{discarded} that a replica received"
        elif not rules.is_quorum_proven(self._survivors, setting) or read_received_lsn(self._get_session(new)) is None:
            missing = f"{decision.loss} that a replica may have received"
        else:
            return
        reason = f"labkit does not adopt the manually promoted {new.name}, which lacks {missing} under {setting}"
        remedy = make_text_remedy(f"start {self.old.name} again, and make {new.name} a replica after saving its rows")
        self._undo_and_refuse(
            [FailoverSafetyRule.NO_DATA_LOSS.format_refusal(reason)], overridable=True, remedies=[remedy]
        )

    def _log_event(self, kind: str, **details: object) -> None:
        if self._log is not None:
            self._log(kind, **details)

    def _get_session(self, node: Node) -> sql.Connection:
        return self._sessions[node.name]

    def _require_chosen_replica(self) -> Node:
        if self.new is None:
            raise ClusterError(
                "no candidate is chosen yet", remedy=make_text_remedy("survey() and decide() come first")
            )
        return self.new

    def _require_sync_setting(self) -> SyncReplicationSetting:
        if self.replication is None:
            raise ClusterError(
                "the synchronous replication setting is not known yet", remedy=make_text_remedy("survey() comes first")
            )
        return self.replication

    def _save_progress(self, **changes: str | bool | dict[str, str] | None) -> None:
        self._progress = replace(self._progress, **changes)  # type: ignore[arg-type]
        progress_journal.write_failover_progress(self.cluster, self._progress)

    @contextlib.contextmanager
    def _track_step(self, step: StepDefinition) -> Iterator[dict[str, object]]:
        if missing := step.list_missing_prerequisites(self.times_ns):
            prerequisites = ", then ".join(f"{name}()" for name in missing)
            raise ClusterError(f"{step}() cannot run yet: {prerequisites} must come first")
        self._save_progress(step=step.name, new=self.new.name if self.new else self._progress.new)
        start_ns = time.monotonic_ns()
        details: dict[str, object] = {}
        try:
            with enforce_timeout(self.policy.deadline_s + _STEP_GRACE_S, self._sessions):
                yield details
        except BaseException as error:
            self._log_event(step.failure_event_kind, problem=f"{type(error).__name__}: {error}", **details)
            raise
        end_ns = self.times_ns[step.name] = time.monotonic_ns()
        self._log_event(step.name, took_ms=(end_ns - start_ns) / 1e6, **details)

    def _find_promoted_survivor(self, surveyed: Sequence[SurveyedReplica]) -> Node | None:
        """Return the survivor that is already a primary, if any, as after an interrupted failover."""
        primaries = [survivor.name for survivor in surveyed if survivor.role == "primary"]
        if len(primaries) > 1:
            remedy = make_text_remedy("stop the outdated primary")
            raise ClusterError(f"{' and '.join(primaries)} are both primaries", remedy=remedy)
        return self.cluster.node(primaries[0]) if primaries else None

    @property
    def _surviving_nodes(self) -> list[Node]:
        return [node for node in self.cluster.nodes if node is not self.old]

    def _survey_nodes(self) -> None:
        """Stop the WAL receivers, read each survivor's state, and find the old primary's last LSN and sync setting."""
        self._provider.prepare_survey(self._old_primary)
        others = self._surviving_nodes
        surviving_replicas.connect_to_responsive_nodes(others, self._sessions)
        self._record_upstreams()
        self._apply_to_nodes_or_refuse([self.old], lambda _: self._stop_wal_receivers())
        candidate_names = [
            node.name
            for node in others
            if self.policy.priorities.get(node.name, 1) and self.policy.to in (None, node.name)
        ]
        for name in candidate_names:
            timeout_s = self.policy.deadline_s if len(candidate_names) == 1 else _CASCADE_WAIT_S
            surviving_replicas.wait_for_cascaded_replica(name, self._upstreams, self._sessions, timeout_s)
        surveyed = surviving_replicas.read_node_states(others, self._sessions, self.policy.priorities)
        self._survivors = self._old_primary.mark_diverged_replicas(self.cluster, surveyed, self._sessions)
        self._old_primary.gather_evidence(self.cluster, self._survivors, self._sessions)
        self.primary_lsn, self.replication = self._old_primary.lsn, self._old_primary.sync_setting

    @property
    def _upstreams(self) -> dict[str, str]:
        """Map each cascaded replica to its upstream, leaving out the nodes that have been removed since."""
        names = {node.name for node in self._surviving_nodes}
        return {name: upstream for name, upstream in self._progress.upstreams.items() if {name, upstream} <= names}

    def _record_upstreams(self) -> None:
        """Record the upstream of each cascaded replica in the journal, before its primary_conninfo may be cleared."""
        upstreams = self._upstreams
        for node in self._surviving_nodes:
            if node.name in self._sessions:
                upstream, _ = cascades.read_upstream(self.cluster, node, self._sessions[node.name])
                upstreams |= {node.name: upstream.name} if upstream else {}
        upstreams = {name: upstream for name, upstream in upstreams.items() if upstream != self.old.name}
        if upstreams != self._progress.upstreams:
            self._save_progress(upstreams=upstreams)

    def _stop_wal_receivers(self) -> None:
        self._provider.stop_wal_receivers(self.old, self._surviving_nodes, self.policy.deadline_s, self._upstreams)

    def _decide_on_candidate(self) -> PromotionDecision:
        decision = self._old_primary.choose_successor(self._survivors, self.policy.max_lag_bytes, self.policy.to)
        if self._promoted is None:
            return candidates.prefer_pending_promotion(decision, self._progress.promoting)
        by_hand = self._promoted.name != self._progress.promoting
        return self._old_primary.recount_loss_after_promotion(
            decision, self._get_session(self._promoted), by_hand=by_hand
        )

    def _recheck_decision(self) -> PromotionDecision:
        """Query the replicas and choose the candidate again: the old primary may have committed more meanwhile."""
        self._survey_nodes()
        earlier_choice = self._require_chosen_replica().name
        self.decision = decision = candidates.keep_earlier_choice(self._decide_on_candidate(), earlier_choice)
        if decision.chosen is None or decision.chosen.name != earlier_choice:
            reason = FailoverSafetyRule.ELIGIBILITY.format_refusal(f"{earlier_choice} no longer has the most WAL")
            self._undo_and_refuse([reason], overridable=False, remedies=[make_text_remedy("run the failover again")])
        if decision.refusals and not self.policy.accept_data_loss:
            restart = self.cluster._make_remedy("up", f"starts {self.old.name} again, which has all commits")
            self._undo_and_refuse(list(decision.refusals), overridable=True, remedies=[restart, *decision.remedies])
        return decision

    def _run_preflight_checks(self, new: Node) -> tuple[list[str], list[Remedy]]:
        surveyed = next(s for s in self._survivors if s.name == new.name)
        others = {
            self.cluster.node(name): session
            for name, session in self._sessions.items()
            if name not in (new.name, self.old.name)
        }
        own_problems, own_remedies = self._provider.find_preflight_problems(new)
        problems, remedies = _find_promotion_problems(new, self._get_session(new), surveyed, self.old, others)
        return [*own_problems, *problems], [*own_remedies, *remedies]

    def _try_promote_replica(self, new: Node) -> ClusterError | None:
        """Promote a replica. If it dies while still in recovery, leave it a replica and return the error."""
        self._save_progress(new=new.name, promoting=new.name)
        divergence.record_diverged_nodes(
            self.cluster, self._old_primary.list_diverged_after_promoting(new, self._survivors)
        )
        promotion.skip_used_timeline_ids(self._get_session(new), self._old_primary.newest_timeline(self._survivors))
        self._log_event(trial_events.PromoteCalled.default_kind(), node=new.name)
        try:
            promotion.promote(new, self._get_session(new), self.policy.deadline_s)
        except ClusterError as error:
            if not self._get_session(new).broken or not fencing.keep_crashed_candidate_as_replica(new):
                raise
            self._sessions.pop(new.name).close()
            self._save_progress(new=None, promoting=None)
            return error
        return None

    def _choose_next_candidate(self, crash: ClusterError) -> None:
        """Choose another replica after the candidate crashed. The surveyed LSNs are still valid: no WAL has arrived."""
        self._survivors = [replace(s, priority=0) if s.name == crash.node else s for s in self._survivors]
        self.decision = decision = self._decide_on_candidate()
        reason = f"{crash.node}: {crash.reason}"
        if decision.chosen is None:
            raise crash
        if decision.refusals and not self.policy.accept_data_loss:
            self._undo_and_refuse([reason, *decision.refusals], overridable=True, remedies=crash.remedies)
        self.new = self.cluster.node(decision.chosen.name)
        problems, remedies = self._run_preflight_checks(self.new)
        if problems:
            self._undo_and_refuse([reason, *problems], overridable=False, remedies=[*crash.remedies, *remedies])

    def _order_sync_standby_names(self) -> list[str]:
        """Return the names for the new primary's synchronous_standby_names, with the available replicas first."""
        node_names = rules.order_sync_standby_names(
            (n.name for n in self.cluster.nodes if n is not self._require_chosen_replica()),
            self._followers.eligible_replica_names,
        )
        return self._provider.name_standbys(node_names)

    def _choose_sync_setting(self, *, hold_writes: bool) -> SyncReplicationSetting:
        """Return the old primary's synchronous replication setting, capped at the number of replicas able to follow.

        If `hold_writes` is False, return asynchronous replication, so that commits need not wait for a replica.
        """
        followers = 0
        if hold_writes:
            followers = len(self._followers.eligible_replica_names) + self._is_old_primary_a_standby()
        return rules.cap_sync_setting(self._require_sync_setting(), followers)

    def _is_old_primary_a_standby(self) -> bool:
        return self.policy.old_returns or self._has_old_primary_rejoined()

    def _has_old_primary_rejoined(self) -> bool:
        """Return whether the old primary already streams from the new one, which can happen in a resumed failover."""
        return self._promoted is not None and self.old.name in sql.list_streaming_replicas(
            self._get_session(self._promoted), 0
        )

    def _undo_and_refuse(self, reasons: list[str], *, overridable: bool, remedies: Sequence[Remedy] = ()) -> NoReturn:
        """Undo the failover's changes and raise Refused. Nodes stay fenced if a promotion was already requested."""
        self._provider.reattach_replicas(self.old, self._upstreams)
        if self._progress.promoting is None:
            fenced_nodes = {*self._fenced_nodes, *([self.old] if self._progress.fenced else [])}
            if self.old in {node for node in fenced_nodes if fencing.remove_standby_signal(node)}:
                self._save_progress(fenced=False)
        if not self._progress.fenced:
            progress_journal.remove_failover_progress(self.cluster)
        raise Refused(reasons, self.decision, overridable=overridable, remedies=remedies)

    def _find_other_possible_primaries(self) -> dict[Node, str]:
        """Map each unresponsive survivor that may be or become a primary to the reason."""
        reasons = {}
        for survivor in self._survivors:
            if survivor.answers:
                continue
            node = self.cluster.node(survivor.name)
            reason = fencing.explain_possible_primary(node, promote_requested=node.name == self._progress.promoting)
            if reason:
                reasons[node] = reason
        return reasons

    def _has_old_primary_restarted_as_replica(self) -> bool:
        """Return whether an interrupted failover has fenced the old primary, which now runs in recovery."""
        return self._progress.fenced and self.cluster.roles()[self.old.name] == "replica"

    def _write_standby_signals(self, nodes: Sequence[Node]) -> list[str]:
        """Create standby.signal on each node. Return an error message for each node on which that fails."""
        problems = [self._write_standby_signal(node) for node in nodes]
        return [problem for problem in problems if problem]

    def _write_standby_signal(self, node: Node) -> str:
        """Create standby.signal on a node, and record that. Return an error message, or "" on success."""
        if node is self.old:
            # Record the fencing in the journal first, so that an interruption cannot leave an unrecorded
            # standby.signal. A resumed failover checks whether the fencing took effect.
            self._save_progress(fenced=True)
        if not (problem := fencing.write_standby_signal(node)):
            self._fenced_nodes.append(node)
        elif node is self.old:
            self._save_progress(fenced=False)
        return problem

    def _apply_to_nodes_or_refuse[T](self, nodes: Sequence[Node], action: Callable[[Node], T]) -> list[T]:
        """Call `action` for each node and return the results. A ClusterError aborts the failover with Refused."""
        try:
            return [action(node) for node in nodes]
        except ClusterError as error:
            self._undo_and_refuse([f"{error.node}: {error.reason}"], overridable=False, remedies=error.remedies)


def _create_provider_steps(cluster: Cluster, sessions: dict[str, sql.Connection]) -> ProviderSteps:
    if cluster.provider == "compose":
        from labkit.failover.compose_steps import ComposeSteps  # loads the Docker SDK

        return ComposeSteps(cluster, sessions)
    return ProviderSteps(cluster, sessions)


def _describe_loss(decision: PromotionDecision) -> dict[str, str]:
    """Return the `loss` and `unproven` fields of a step's event."""
    unproven = decision.describe_unproven_quorum() if decision.unproven else ""
    return {"loss": str(decision.loss or ""), "unproven": unproven}


def _find_promotion_problems(
    new: Node, session: sql.Connection, surveyed: SurveyedReplica, old: Node, others: Mapping[Node, sql.Connection]
) -> tuple[list[str], list[Remedy]]:
    """Return the problems that would leave the cluster with no primary or with two, and their remedies.

    `surveyed` is the survey result for `new`. `others` holds the connections to the other replicas that respond.
    """
    problems, remedies = [], []
    if too_low := replay_blockers.find_settings_too_low_for_pending_wal(
        new.control, session, surveyed.highest_lsn, old.control
    ):
        problems.append(f"{new.name}: {replay_blockers.describe_replay_pause(too_low, yet=False)}")
        remedies.append(replay_blockers.make_resume_remedy(too_low, "lets it be promoted", new.name))
    for node, other_session in others.items():
        if surviving_replicas.is_being_promoted(node, other_session):
            problems.append(f"{node.name} is being promoted, and would be a second primary")
            remedies.append(make_text_remedy(f"wait until {node.name} is the primary, or restart it"))
    return problems, remedies
