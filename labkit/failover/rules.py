"""The safety rules of a failover, in the order in which they are checked and listed in docs/failover.md. No I/O.

1. Eligibility. Among the responsive replicas, promote the one with the newest timeline, then with the most WAL
   (received, replayed or stored in pg_wal). Never promote a replica whose timeline is older than that of the primary or
   of another node, or one that has diverged. A timeline is identified by its history, not by its ID.
2. Proof of no data loss. Either of two proofs is enough. The WAL proof: the primary's WAL was read to its end, and the
   candidate has every commit in it. The quorum proof: enough replicas respond that one of them must have every
   acknowledged commit. This proof assumes the weakest synchronous replication setting that any server may have had, and
   covers only commits made while that setting was in force (offline_state.py). An unknown value never counts as proof.
3. Fencing. Before the promotion, kill every process of the old primary, and of each unresponsive node that could be a
   primary. A server that responds, even with an error, is alive.
4. Synchronous replication afterwards. Restore the strictest setting from before the failover, capped at the number of
   replicas that follow the new primary.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum

from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters.replication import replay_blockers
from labkit.clusters.sql import Role

DEFAULT_PRIORITY = 100


class FailoverSafetyRule(Enum):
    """The rules that can refuse a failover. Each refusal cites its rule."""

    ELIGIBILITY = "rule 1: eligibility"
    NO_DATA_LOSS = "rule 2: proof of no data loss"
    FENCING = "rule 3: fencing"

    def format_refusal(self, reason: str) -> str:
        """Return `reason` followed by the name of this rule."""
        return f"{reason} ({self.value})"


@dataclass(frozen=True)
class SurveyedReplica:
    """The state of one replica after the primary's failure.

    LSNs are integers, or None if the replica reports none or does not respond.
    """

    name: str
    answers: bool = True
    received: int | None = None
    replayed: int | None = None
    timeline: int | None = None
    replay_paused: bool = False
    priority: int = DEFAULT_PRIORITY
    """The failover priority, as in HA managers: higher is preferred, and a node with 0 is never promoted."""
    role: Role = "replica"
    on_disk: int | None = None
    """The end of the WAL in pg_wal, read only if needed: pg_last_wal_receive_lsn() is NULL after a restart."""
    may_have_more: bool = False
    """Whether the replica may have more WAL than it reports: it was restarted, and its pg_wal is unreadable."""
    delayed: bool = False
    """Whether recovery_min_apply_delay is set."""
    lacks: Mapping[str, int] = field(default_factory=dict)
    """Settings such as max_connections that are lower than on the primary, each with the value that it needs.

    Replay pauses until they are raised.
    """
    stray: bool = False
    """Whether its WAL history has diverged from the primary's, so that its timeline and LSNs are not comparable."""
    recovery_target: str = ""
    """The name of its recovery target setting, if any. A promotion would stop at the target, or crash short of it."""

    @property
    def is_replay_limited(self) -> bool:
        """Return whether a pause or a recovery target keeps the replica from replaying all of its WAL."""
        return self.replay_paused or bool(self.recovery_target)

    @property
    def highest_lsn(self) -> int:
        """Return the highest LSN that the replica has received, replayed or stored. A promotion replays up to it."""
        return max(self.received or 0, self.replayed or 0, self.on_disk or 0)

    @property
    def replay_pause_reason(self) -> str:
        if self.recovery_target:
            effect = "is paused at" if self.replay_paused else "can end only at"
            return f"its WAL replay {effect} its recovery target ({self.recovery_target})"
        return replay_blockers.describe_replay_pause(self.lacks)

    def build_resume_replay_remedy(self, effect: str) -> Remedy:
        """Build the hint, for an error message, that tells the user how to resume this replica's paused replay."""
        if self.recovery_target:  # At a recovery target, pg_wal_replay_resume() would promote the replica.
            return make_text_remedy(f"reset {self.recovery_target} on {self.name} and restart it, which {effect}")
        return replay_blockers.make_resume_remedy(self.lacks, effect, self.name)


@dataclass(frozen=True)
class UnreplicatedWal:
    """The WAL and commits that exist only on `node`, the last primary.

    `commits` is None and `wal_bytes` is 0 if they cannot be counted. `oldest_commit_at` is in seconds since the epoch,
    or None if it is unknown. `is_upper_bound` means that some of the commits may have been waiting for a synchronous
    replica. No client saw those acknowledged, so they are not lost.
    """

    wal_bytes: int
    commits: int | None = None
    node: str = ""
    oldest_commit_at: float | None = field(default=None, compare=False)
    is_upper_bound: bool = field(default=False, compare=False)

    def as_json(self) -> dict[str, int | str | None]:
        return {"wal_bytes": self.wal_bytes, "commits": self.commits, "node": self.node}

    def __str__(self) -> str:
        wal = f"{format_quantity(self.wal_bytes, 'byte')} of WAL" if self.wal_bytes else "WAL"
        bound = "at most " if self.is_upper_bound and self.wal_bytes else ""
        return f"{bound}{wal} with {format_commit_count(self.commits)}"


def format_commit_count(number: int | None) -> str:
    """Format a number of commits for a message. None means that the number is unknown."""
    return "an unknown number of commits" if number is None else format_quantity(number, "commit")


# --- 1. Eligibility -----------------------------------------------------------------------------------------------


def may_be_promoted(survivor: SurveyedReplica) -> bool:
    return survivor.answers and not survivor.is_replay_limited and survivor.priority > 0


def pick_best_candidate(survivors: Iterable[SurveyedReplica]) -> SurveyedReplica | None:
    """Choose the replica to promote: prefer one that has not diverged, then the newest timeline, then the most WAL.

    Ties are broken by priority, then by having no apply delay, then by the most WAL replayed, then by name. Replay
    matters because a promotion must finish it first, and a query may be blocking the replica that has replayed less.
    """
    eligible = sorted(filter(may_be_promoted, survivors), key=lambda s: s.name)
    return max(eligible, key=lambda s: (rank_candidate(s), s.replayed or 0), default=None)


def rank_candidate(survivor: SurveyedReplica) -> tuple[int, ...]:
    """Return a sort key that is highest for the best candidate, and does not change while the replica replays WAL."""
    return not survivor.stray, survivor.timeline or 0, survivor.highest_lsn, survivor.priority, not survivor.delayed


def find_timeline_refusals(
    chosen: SurveyedReplica, survivors: Iterable[SurveyedReplica], primary_timeline: int | None
) -> list[str]:
    """Return the reasons to refuse a candidate whose timeline has diverged or is older than another node's."""
    if chosen.stray:
        reason = f"{chosen.name} is on a timeline that the primary was never on: it lacks the primary's commits"
        return [FailoverSafetyRule.ELIGIBILITY.format_refusal(reason)]
    if chosen.timeline is None:
        return []
    timelines = {"the primary": primary_timeline} | {s.name: s.timeline for s in survivors if not s.stray}
    newer = {name: timeline for name, timeline in timelines.items() if (timeline or 0) > chosen.timeline}
    others = " and ".join(f"{name} has timeline {timeline}" for name, timeline in newer.items())
    reason = f"{chosen.name} has timeline {chosen.timeline}, but {others}: it lacks every commit on the newer timeline"
    return [FailoverSafetyRule.ELIGIBILITY.format_refusal(reason)] if newer else []


# --- 2. Proof of no data loss -------------------------------------------------------------------------------------


def pick_weakest_sync_setting(settings: Iterable[SyncReplicationSetting]) -> SyncReplicationSetting:
    """Return the synchronous replication setting that waits for the fewest replicas."""
    return min(settings, key=lambda setting: setting.guaranteed_replicas)


def list_replicas_with_unknown_wal(survivors: Iterable[SurveyedReplica], chosen: SurveyedReplica | None) -> list[str]:
    """Return the replicas that may have more WAL than they report.

    `chosen` is left out, because its promotion replays all of its WAL anyway.
    """
    return [s.name for s in survivors if s.may_have_more and not (chosen and chosen.name == s.name)]


def is_quorum_proven(
    survivors: Sequence[SurveyedReplica], setting: SyncReplicationSetting, chosen: SurveyedReplica | None = None
) -> bool:
    """Return whether at least one usable replica must have every acknowledged commit, given the quorum `setting`.

    With ANY 2, for example, each commit is on two replicas, so at most one replica may be unusable. A replica is
    unusable if it does not respond, if the end of its WAL is unknown, or if it has diverged. A diverged replica may
    have acknowledged WAL that it cannot replay.
    """
    unknown = list_replicas_with_unknown_wal(survivors, chosen)
    return setting.guaranteed_replicas > sum(s.stray or not s.answers or s.name in unknown for s in survivors)


def list_replicas_ahead_of(chosen: SurveyedReplica, survivors: Iterable[SurveyedReplica]) -> list[SurveyedReplica]:
    """Return the replicas that have more WAL than `chosen` on the same timeline."""
    return [
        s
        for s in survivors
        if s.highest_lsn > chosen.highest_lsn and (s.timeline, s.stray) == (chosen.timeline, chosen.stray)
    ]


def describe_split_brain_refusal(split_brain_nodes: Sequence[str]) -> str:
    """Return the reason to refuse a failover while some nodes hold the commits of a second primary.

    No failover or rejoin has discarded these commits yet, and clients may depend on them.
    """
    reason = f"there was a second primary: its commits are only on {' and '.join(split_brain_nodes)}"
    return FailoverSafetyRule.NO_DATA_LOSS.format_refusal(reason)


def find_data_loss_refusals(
    chosen: SurveyedReplica,
    survivors: Sequence[SurveyedReplica],
    sync_settings: Sequence[SyncReplicationSetting],
    primary_end: int | None,
    loss: UnreplicatedWal | None,
) -> list[str]:
    """Return the reasons why promoting `chosen` may lose acknowledged commits.

    `sync_settings` holds every synchronous replication setting that may have been in force. `primary_end` is the end of
    the primary's WAL, if it was read. `loss` is the part of that WAL which the candidate lacks.
    """
    if _has_wal_proof(chosen, primary_end, loss):
        return []
    reasons = [
        _explain_missing_quorum(chosen, survivors, sync_settings),
        _explain_replica_ahead(chosen, survivors),
        _explain_unknown_lag(chosen, sync_settings, primary_end),
    ]
    return [FailoverSafetyRule.NO_DATA_LOSS.format_refusal(reason) for reason in reasons if reason]


def _has_wal_proof(chosen: SurveyedReplica, primary_end: int | None, loss: UnreplicatedWal | None) -> bool:
    """Return whether the primary's WAL was read to its end, and `chosen` has every commit in it."""
    if primary_end is None:
        return False
    return chosen.highest_lsn >= primary_end or (loss is not None and loss.commits == 0)


def _explain_missing_quorum(
    chosen: SurveyedReplica, survivors: Sequence[SurveyedReplica], sync_settings: Sequence[SyncReplicationSetting]
) -> str:
    """Explain why a commit may be on no usable replica despite synchronous replication; otherwise return ""."""
    weakest = pick_weakest_sync_setting(sync_settings)
    was_synchronous = any(setting.guaranteed_replicas for setting in sync_settings)
    if not was_synchronous or is_quorum_proven(survivors, weakest, chosen):
        return ""
    if unresponsive := [s.name for s in survivors if not s.answers]:
        verb = "does" if len(unresponsive) == 1 else "do"
        gap = f"{', '.join(unresponsive)} {verb} not respond and may have a commit's only copy"
    elif unknown := list_replicas_with_unknown_wal(survivors, chosen):
        gap = f"a commit's only copy may be on {' or '.join(unknown)}, whose WAL cannot be read after a restart"
    else:
        gap = "those commits may be on no replica"
    if weakest.guaranteed_replicas:
        return f"the quorum cannot be proven: commits waited for {weakest}, and {gap}"
    return f"the quorum cannot be proven: some commits may have waited for no replica, and {gap}"


def _explain_replica_ahead(chosen: SurveyedReplica, survivors: Sequence[SurveyedReplica]) -> str:
    """Name the replicas that have more WAL than `chosen`; "" if there are none."""
    ahead = list_replicas_ahead_of(chosen, survivors)
    if not ahead:
        return ""
    if better := pick_best_candidate(ahead):
        shortfall = format_quantity(better.highest_lsn - chosen.highest_lsn, "byte")
        return f"{chosen.name} has {shortfall} of WAL less than {better.name}"
    reason = (
        f"{chosen.name} is the best eligible replica, but {', '.join(s.name for s in ahead)} has "
        f"{max(s.highest_lsn for s in ahead) - chosen.highest_lsn:,} bytes of WAL more and is not eligible"
    )
    pauses = [s.replay_pause_reason for s in ahead if s.is_replay_limited]
    return f"{reason}: {pauses[0]}" if pauses else reason


def _explain_unknown_lag(
    chosen: SurveyedReplica, sync_settings: Sequence[SyncReplicationSetting], primary_end: int | None
) -> str:
    """Explain that neither the primary's WAL nor synchronous replication bounds the loss; "" if one does."""
    if primary_end is not None or pick_weakest_sync_setting(sync_settings).guaranteed_replicas:
        return ""
    return f"the lag of {chosen.name} is not known: the primary's WAL cannot be read, and commits waited for no replica"


# --- 3. Fencing ---------------------------------------------------------------------------------------------------


def could_be_primary(*, has_standby_signal: bool | None, promote_requested: bool) -> bool:
    """Return whether an unresponsive node may be a primary, or become one when it is started or resumed.

    A node without standby.signal may be a primary, because a server deletes that file before it accepts its first
    write. `has_standby_signal` is None if the node's files cannot be read. A hung server that was asked to promote, by
    a failover or a user, does so as soon as it resumes.
    """
    return promote_requested or not has_standby_signal


# --- 4. Synchronous replication afterwards ------------------------------------------------------------------------


def cap_sync_setting(strictest: SyncReplicationSetting, followers: int) -> SyncReplicationSetting:
    """Return the setting `strictest`, capped at `followers` replicas. With one follower, ANY 2 becomes ANY 1."""
    k = min(strictest.k, followers)
    return replace(strictest, mode=strictest.mode if k else "off", k=k)


def describe_weakened_sync(
    before: SyncReplicationSetting, after: SyncReplicationSetting, remedy: str = "a rejoin restores the setting"
) -> str:
    """Return a warning if commits now wait for fewer replicas than before, otherwise ""."""
    if after.guaranteed_replicas >= before.guaranteed_replicas:
        return ""
    return f"replication is now {after} instead of {before}, as too few replicas follow; {remedy}"


def order_sync_standby_names(replicas: Iterable[str], followers: Sequence[str]) -> list[str]:
    """Order replicas for synchronous_standby_names, starting with `followers`, those that can follow the primary.

    FIRST waits for the first connected standbys in the list, whether or not they keep up.
    """
    return sorted(replicas, key=lambda name: name not in followers)
