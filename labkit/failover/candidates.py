"""The choice of the replica to promote, and what each of four HA managers would choose. No I/O.

LSNs can be compared only after the WAL receivers have stopped, so that no more WAL can arrive.

The rules of the other managers come from each project's documentation and source:

labkit: see rules.py.

Patroni: the highest received or replayed LSN, among replicas within maximum_lag_on_failover (1 MiB) of the primary's
last known LSN. failover_priority breaks ties, and 0 is never promoted. With FIRST, only a synchronous standby is
eligible. With ANY k, none is promoted while k replicas are unresponsive. tests/cluster/managers/test_patroni.py
checks this against Patroni.

pg_auto_failover: the highest candidate priority (0 is never promoted), then the highest LSN. The candidate fetches
missing WAL from another replica. None is promoted if all are more than promote_wal_log_threshold (16 MiB) behind the
primary's last known LSN, or while a possibly synchronous replica does not report. A paused replay resumes, because the
servers are restarted first. tests/cluster/managers/test_pg_auto_failover.py checks this against pg_auto_failover.

repmgr: the highest received LSN, then priority (0 is never promoted), then node id. None is promoted unless more than
half of the replicas respond. A replica that has not streamed since its restart counts as having received nothing. A
paused replay is resumed. Observed with 5.3.3; see tests/cluster/managers/test_repmgr.py.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from labkit._internal.number_formatting import MIB
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.failover import rules
from labkit.failover.policy import Policy
from labkit.failover.rules import FailoverSafetyRule, UnreplicatedWal
from labkit.failover.rules import SurveyedReplica as SurveyedReplica
from labkit.results.schema import PromotionCandidateRecord

PATRONI_MAX_LAG_BYTES = MIB
PG_AUTO_FAILOVER_MAX_LAG_BYTES = 16 * MIB


@dataclass(frozen=True)
class PromotionDecision:
    """The replica that a failover will promote, or the reasons why it will promote none.

    Attributes:
        choices: HA manager -> the replica that its rule would choose, or None if it would refuse.
        refusals: reasons not to promote, which `accept_data_loss` overrides.
        impossible: reasons why no replica can be promoted at all.
        remedies: suggestions for resolving `refusals` and `impossible`.
        loss: the WAL and commits that are lost by promoting `chosen`. None if nothing is lost. Also None if the loss is
            unknown, in which case `refusals` says so.
        unconfirmed: commits that only the primary has, and that were still waiting for a synchronous replica. No client
            saw them acknowledged, unless its session had lowered synchronous_commit or its wait was cancelled.
        unproven: why clients may have seen the commits in `loss` acknowledged, although the primary was configured for
            synchronous replication. Empty if that is ruled out, or if replication was asynchronous. If `loss` is None
            nevertheless, the primary's WAL is unreadable, and it is unknown whether any commit is lost.
    """

    chosen: SurveyedReplica | None
    survivors: tuple[SurveyedReplica, ...]
    choices: dict[str, str | None]
    refusals: tuple[str, ...] = ()
    impossible: tuple[str, ...] = ()
    remedies: tuple[Remedy, ...] = ()
    primary_lsn: int | None = None
    loss: UnreplicatedWal | None = None
    unconfirmed: UnreplicatedWal | None = None
    unproven: str = ""
    primary_timeline: int | None = None

    @property
    def lost_commits(self) -> int | None:
        """The number of commits in `loss`, or None if the loss is unknown."""
        if self.loss:
            return self.loss.commits
        return None if self.refusals or self.unproven else 0

    def describe_unproven_quorum(self) -> str:
        """Return the warning that goes with `unproven`."""
        if self.loss is None:
            return f"acknowledged commits may have been lost: the primary's WAL cannot be read, and {self.unproven}"
        return f"the unreplicated commits may have been acknowledged: {self.unproven}"

    def tabulate_candidates(self) -> list[PromotionCandidateRecord]:
        """Return one row per survivor: its LSNs, its lag, and the managers that would choose it.

        The lag is None if it would compare LSNs of different timelines.
        """
        newest = max((s.timeline or 0 for s in self.survivors if s.answers and not s.stray), default=0)
        best = max((s.highest_lsn for s in self.survivors if _is_on_timeline(s, newest)), default=0)
        primary_timeline = max(newest, self.primary_timeline or 0)
        return [
            PromotionCandidateRecord(
                node=s.name,
                answers=s.answers,
                received=s.received,
                replayed=s.replayed,
                behind_best_bytes=_measure_lag_on_timeline(s, best, newest),
                behind_primary_bytes=_measure_lag_on_timeline(s, self.primary_lsn, primary_timeline)
                if self.primary_lsn
                else None,
                timeline=s.timeline,
                replay_paused=s.replay_paused,
                priority=s.priority,
                chosen_by=", ".join(manager for manager, name in self.choices.items() if name == s.name),
            )
            for s in self.survivors
        ]


@dataclass(frozen=True)
class FailedPrimaryEvidence:
    """The facts known about the failed primary, apart from its last LSN.

    Attributes:
        sync_settings: every synchronous replication setting under which it may have committed.
        timeline: its newest timeline, or None if that is unknown.
        is_wal_end_known: whether its last known LSN is the end of its WAL, not just a lower bound.
        measure_loss: a function that returns the WAL and commits that the primary has and a given replica lacks.
        split_brain_nodes: the nodes that still hold commits made on a second primary during a split brain.
        why_unproven: a function that takes the unreplicated commits from `measure_loss`. It returns why clients may
            have seen them acknowledged despite synchronous replication, or "" if that is ruled out.
        why_unverified: why the log cannot confirm that commits waited for replicas, if the WAL is unreadable. This does
            not prevent the promotion, but the loss is then unknown.
        why_acknowledged_elsewhere: a function like `why_unproven`. It names the standbys that are no candidates, such
            as a synchronous subscriber, and may have acknowledged the unreplicated commits.
    """

    sync_settings: Sequence[SyncReplicationSetting] = ()
    timeline: int | None = None
    is_wal_end_known: bool = True
    measure_loss: Callable[[SurveyedReplica], UnreplicatedWal | None] | None = None
    split_brain_nodes: Sequence[str] = ()
    why_unproven: Callable[[UnreplicatedWal | None], str] | None = None
    why_unverified: str = ""
    why_acknowledged_elsewhere: Callable[[UnreplicatedWal | None], str] | None = None


@dataclass(frozen=True)
class _LossAssessment:
    """What the promotion of one replica would lose. See `PromotionDecision` for the first three fields."""

    loss: UnreplicatedWal | None
    unconfirmed: UnreplicatedWal | None = None
    unproven: str = ""
    unverified: str = ""
    """Why the primary's log cannot confirm the quorum proof. This is a warning, and never causes a refusal."""
    has_external_standby: bool = False
    """Whether a standby that is no candidate, such as a subscriber, may have acknowledged the lost commits."""


def choose_candidate(
    survivors: Sequence[SurveyedReplica],
    replication: SyncReplicationSetting,
    primary_lsn: int | None = None,
    max_lag_bytes: int = Policy.max_lag_bytes,
    evidence: FailedPrimaryEvidence | None = None,
    to: str | None = None,
) -> PromotionDecision:
    """Choose the replica to promote. `survivors` must include unresponsive replicas.

    `replication` is the failed primary's synchronous replication setting, and `primary_lsn` its last known LSN. If `to`
    is given, that replica is evaluated instead of the best one.
    """
    primary = evidence or FailedPrimaryEvidence()
    choices = _predict_manager_choices(survivors, primary_lsn, replication)
    best = rules.pick_best_candidate(survivors)
    chosen = _pick_requested_candidate(survivors, to)
    if chosen is None:
        impossible, remedies = _explain_ineligible_replica(str(to), best) if best else _explain_no_candidate(survivors)
        return PromotionDecision(
            None, tuple(survivors), choices, (), impossible, remedies, primary_lsn, primary_timeline=primary.timeline
        )

    sync_settings = primary.sync_settings or (replication,)
    wal_end = primary_lsn if primary.is_wal_end_known else None
    lag_bytes = max(0, primary_lsn - chosen.highest_lsn) if primary_lsn is not None else 0
    timeline_refusals = rules.find_timeline_refusals(chosen, survivors, primary.timeline)
    quorum_holds = not timeline_refusals and _is_covered_by_quorum(chosen, survivors, sync_settings)
    assessment = _assess_loss(primary, _measure_missing_wal(primary, chosen, lag_bytes), quorum_holds=quorum_holds)
    loss = assessment.loss

    if timeline_refusals:  # LSNs of different timelines are not comparable, so skip the rules that compare them.
        refusals = [*timeline_refusals, *_refuse_unproven_quorum(primary, assessment)]
    else:
        refusals = [
            *rules.find_data_loss_refusals(chosen, survivors, sync_settings, wal_end, loss),
            *_refuse_unproven_quorum(primary, assessment),
            *_refuse_excessive_lag(chosen, lag_bytes, max_lag_bytes),
        ]
    if refusals and loss is not None:
        refusals.append(_describe_loss(loss, chosen, best))
    if primary.split_brain_nodes:
        refusals.append(rules.describe_split_brain_refusal(primary.split_brain_nodes))
        loss = _add_split_brain_loss(loss, primary.split_brain_nodes)

    needs_old_primary = bool(timeline_refusals) or assessment.has_external_standby
    return PromotionDecision(
        chosen=chosen,
        survivors=tuple(survivors),
        choices=choices,
        refusals=tuple(refusals),
        remedies=_suggest_remedies(chosen, best, survivors, needs_old_primary=needs_old_primary) if refusals else (),
        primary_lsn=primary_lsn,
        loss=loss,
        unconfirmed=assessment.unconfirmed,
        unproven=assessment.unproven or assessment.unverified,
        primary_timeline=primary.timeline,
    )


def _pick_requested_candidate(survivors: Sequence[SurveyedReplica], to: str | None) -> SurveyedReplica | None:
    """Return the replica named `to` if it is eligible. Without a name, return the best eligible replica."""
    return rules.pick_best_candidate(s for s in survivors if to is None or s.name == to)


def _is_covered_by_quorum(
    chosen: SurveyedReplica, survivors: Sequence[SurveyedReplica], sync_settings: Sequence[SyncReplicationSetting]
) -> bool:
    """Return whether `chosen` must have every commit that waited for synchronous replicas.

    Only the replica with the most WAL is certain to have them. `chosen` may be another, if the caller has named it.
    """
    if rules.list_replicas_ahead_of(chosen, survivors):
        return False
    return rules.is_quorum_proven(survivors, rules.pick_weakest_sync_setting(sync_settings), chosen)


def _measure_missing_wal(
    primary: FailedPrimaryEvidence, chosen: SurveyedReplica, lag_bytes: int
) -> UnreplicatedWal | None:
    """Return the WAL that `chosen` lacks. If the primary's files were not read, only its size is known."""
    if primary.measure_loss:
        return primary.measure_loss(chosen)
    return UnreplicatedWal(lag_bytes) if lag_bytes else None


def _assess_loss(
    primary: FailedPrimaryEvidence, missing: UnreplicatedWal | None, *, quorum_holds: bool
) -> _LossAssessment:
    """Count the `missing` WAL as lost, unless its commits were all still waiting for a synchronous replica."""
    if reason := _explain_external_acknowledgement(primary, missing):
        return _LossAssessment(loss=missing, unproven=reason, has_external_standby=True)
    if not quorum_holds:
        return _LossAssessment(loss=missing)
    if primary.why_unproven and (reason := primary.why_unproven(missing)):
        return _LossAssessment(loss=missing, unproven=reason)
    unconfirmed = missing if missing and missing.commits else None
    return _LossAssessment(loss=None, unconfirmed=unconfirmed, unverified=primary.why_unverified)


def _explain_external_acknowledgement(primary: FailedPrimaryEvidence, missing: UnreplicatedWal | None) -> str:
    """Name the standbys outside the cluster that may have acknowledged a missing commit; "" if there are none."""
    may_lack_commits = not primary.is_wal_end_known or (missing is not None and missing.commits != 0)
    if may_lack_commits and primary.why_acknowledged_elsewhere:
        return primary.why_acknowledged_elsewhere(missing)
    return ""


def _refuse_unproven_quorum(primary: FailedPrimaryEvidence, assessment: _LossAssessment) -> list[str]:
    """Return a refusal if the quorum is unproven and the WAL unreadable, or an external standby was synchronous.

    Without proof that every commit waited for a synchronous replica, replication counts as asynchronous. Only the
    primary's WAL then shows how much would be lost.
    """
    reason = f"the quorum cannot be proven: {assessment.unproven}"
    if assessment.unproven and not primary.is_wal_end_known:
        return [FailoverSafetyRule.NO_DATA_LOSS.format_refusal(f"{reason}; the primary's WAL cannot be read")]
    if assessment.has_external_standby:
        return [FailoverSafetyRule.NO_DATA_LOSS.format_refusal(reason)]
    return []


def _refuse_excessive_lag(chosen: SurveyedReplica, lag_bytes: int, max_lag_bytes: int) -> list[str]:
    """Return a refusal if `chosen` is more than `max_lag_bytes` behind the primary's last known LSN."""
    if lag_bytes > max_lag_bytes:
        reason = (
            f"{chosen.name} is {lag_bytes:,} bytes of WAL behind the last known position of the primary; "
            f"the limit is {max_lag_bytes:,} (max_lag_bytes)"
        )
        return [FailoverSafetyRule.NO_DATA_LOSS.format_refusal(reason)]
    return []


def _describe_loss(loss: UnreplicatedWal, chosen: SurveyedReplica, best: SurveyedReplica | None) -> str:
    lost_data = "data that only the primary has" if chosen is best else f"data that {chosen.name} lacks"
    return f"a failover would lose {lost_data}: {loss}"


def _add_split_brain_loss(loss: UnreplicatedWal | None, split_brain_nodes: Sequence[str]) -> UnreplicatedWal:
    """Return a loss of unknown size that names every node with commits which the candidate lacks."""
    nodes = set(split_brain_nodes)
    if loss:
        nodes.add(loss.node)
    return UnreplicatedWal(0, node=" or ".join(sorted(nodes)))


def _suggest_remedies(
    chosen: SurveyedReplica,
    best: SurveyedReplica | None,
    survivors: Sequence[SurveyedReplica],
    *,
    needs_old_primary: bool,
) -> tuple[Remedy, ...]:
    """Return the actions that may resolve a refusal to promote `chosen`."""
    actions = []
    if needs_old_primary:
        actions.append("start the old primary again")
    if unresponsive := [s.name for s in survivors if not s.answers]:
        actions.append(f"start {' and '.join(unresponsive)}")
    actions += [f"let {name} replay all of its WAL" for name in rules.list_replicas_with_unknown_wal(survivors, chosen)]
    if best and _rank_wal(best) > _rank_wal(chosen):
        actions.append(f"choose {best.name}")
    return tuple(map(make_text_remedy, actions))


def _measure_lag_on_timeline(replica: SurveyedReplica, lsn: int, timeline: int) -> int | None:
    """Return by how many bytes `replica` is behind `lsn`; None if it is unresponsive or on another timeline."""
    if replica.answers and _is_on_timeline(replica, timeline):
        return max(0, lsn - replica.highest_lsn)
    return None


def _is_on_timeline(replica: SurveyedReplica, timeline: int) -> bool:
    return not replica.stray and replica.timeline in (None, timeline)


def _rank_wal(replica: SurveyedReplica) -> tuple[bool, int, int]:
    return not replica.stray, replica.timeline or 0, replica.highest_lsn


def keep_earlier_choice(decision: PromotionDecision, name: str) -> PromotionDecision:
    """Change `decision` back to `name`, the replica chosen earlier, if it is as good as the newly chosen replica.

    Two replicas count as equally good if they differ only in how much WAL they have replayed so far.
    """
    earlier, chosen = next((s for s in decision.survivors if s.name == name), None), decision.chosen
    if (
        earlier
        and chosen
        and rules.may_be_promoted(earlier)
        and rules.rank_candidate(earlier) == rules.rank_candidate(chosen)
    ):
        return replace(decision, chosen=earlier)
    return decision


def prefer_pending_promotion(decision: PromotionDecision, promoting: str | None) -> PromotionDecision:
    """Choose the replica that an interrupted failover began to promote: promoting another would cause split brain."""
    pending = next((s for s in decision.survivors if s.name == promoting), None)
    if pending is None:
        return decision
    if pending.answers:
        return replace(decision, chosen=pending)
    reason = (
        f"{pending.name} was being promoted by an earlier failover that was interrupted, and does not respond: it may "
        "have acknowledged commits since"
    )
    refusals = (FailoverSafetyRule.ELIGIBILITY.format_refusal(reason), *decision.refusals)
    remedy = make_text_remedy(f"start {pending.name}")
    return replace(decision, refusals=refusals, remedies=(remedy, *decision.remedies))


def _explain_no_candidate(survivors: Sequence[SurveyedReplica]) -> tuple[tuple[str, ...], tuple[Remedy, ...]]:
    """Return the reasons why no replica can be promoted, and the remedies."""
    responsive = [s for s in survivors if s.answers]
    if not responsive:
        reason = FailoverSafetyRule.ELIGIBILITY.format_refusal("no replica responds: there is nothing to promote")
        return (reason,), (make_text_remedy("start a replica"), make_text_remedy("start the primary again"))
    reasons = "; ".join(
        f"{s.name}: {s.replay_pause_reason if s.is_replay_limited else 'its priority is 0'}" for s in responsive
    )
    suggestions = [s.build_resume_replay_remedy("makes it eligible") for s in responsive if s.is_replay_limited]
    suggestions += [make_text_remedy(f"raise the priority of {s.name}") for s in responsive if s.priority <= 0]
    return (FailoverSafetyRule.ELIGIBILITY.format_refusal(f"no replica is eligible ({reasons})"),), tuple(suggestions)


def _explain_ineligible_replica(name: str, best: SurveyedReplica) -> tuple[tuple[str, ...], tuple[Remedy, ...]]:
    reason = f"{name} is not eligible: it does not respond, its replay is paused or has a target, or its priority is 0"
    return (FailoverSafetyRule.ELIGIBILITY.format_refusal(reason),), (make_text_remedy(f"choose {best.name}"),)


def _predict_manager_choices(
    survivors: Sequence[SurveyedReplica], primary_lsn: int | None, replication: SyncReplicationSetting
) -> dict[str, str | None]:
    """Map each HA manager to the replica that it would promote. This is only reported, and decides nothing."""
    return {manager: rule(survivors, primary_lsn, replication) for manager, rule in MANAGER_RULES.items()}


def _choose_by_builtin_rule(
    survivors: Sequence[SurveyedReplica], primary_lsn: int | None, replication: SyncReplicationSetting
) -> str | None:
    del primary_lsn, replication
    chosen = rules.pick_best_candidate(survivors)
    return chosen.name if chosen else None


def _choose_by_patroni_rule(
    survivors: Sequence[SurveyedReplica], primary_lsn: int | None, replication: SyncReplicationSetting
) -> str | None:
    promotable = [s for s in survivors if s.priority > 0]
    eligible = [s for s in promotable if s.answers]
    if primary_lsn is not None:
        eligible = [s for s in eligible if primary_lsn - s.highest_lsn <= PATRONI_MAX_LAG_BYTES]
    if replication.mode == "FIRST":
        # With FIRST k, the first k in synchronous_standby_names are synchronous. Promotable replicas are listed first.
        listed = sorted(survivors, key=lambda s: (s.priority <= 0, s.name))
        eligible = [s for s in eligible if s in listed[: replication.k]]
    if replication.mode == "ANY" and sum(not s.answers for s in promotable) >= replication.k:
        return None
    return _pick_highest_ranked_replica(eligible, lambda s: (s.highest_lsn, s.priority))


def _choose_by_pg_auto_failover_rule(
    survivors: Sequence[SurveyedReplica], primary_lsn: int | None, replication: SyncReplicationSetting
) -> str | None:
    responsive = [s for s in survivors if s.answers]
    if len(responsive) < len(survivors) and replication.mode != "off":
        return None
    furthest = max((s.highest_lsn for s in responsive), default=0)
    if primary_lsn is not None and primary_lsn - furthest > PG_AUTO_FAILOVER_MAX_LAG_BYTES:
        return None
    return _pick_highest_ranked_replica(
        [s for s in responsive if s.priority > 0], lambda s: (s.priority, s.highest_lsn)
    )


def _choose_by_repmgr_rule(
    survivors: Sequence[SurveyedReplica], primary_lsn: int | None, replication: SyncReplicationSetting
) -> str | None:
    del primary_lsn, replication
    responsive = [s for s in survivors if s.answers]
    if len(responsive) <= len(survivors) / 2:
        return None
    return _pick_highest_ranked_replica(
        [s for s in responsive if s.priority > 0], lambda s: (s.received or 0, s.priority)
    )


MANAGER_RULES: dict[str, Callable[[Sequence[SurveyedReplica], int | None, SyncReplicationSetting], str | None]] = {
    "labkit": _choose_by_builtin_rule,
    "Patroni": _choose_by_patroni_rule,
    "pg_auto_failover": _choose_by_pg_auto_failover_rule,
    "repmgr": _choose_by_repmgr_rule,
}


def _pick_highest_ranked_replica(
    survivors: Sequence[SurveyedReplica], rank: Callable[[SurveyedReplica], tuple[int, ...]]
) -> str | None:
    """Return the name of the highest-ranked replica. A tie goes to the first name, which has the lowest node ID."""
    ordered = sorted(survivors, key=lambda s: s.name)
    return max(ordered, key=rank).name if ordered else None
