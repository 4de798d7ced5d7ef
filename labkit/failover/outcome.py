"""The outcome of a failover: the commits that it lost, checked against the LSN at which the new timeline begins."""

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace

from labkit._internal.lsn import parse_lsn
from labkit.clusters import sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import timeline_history
from labkit.clusters.replication.timeline_history import TimelineFork
from labkit.errors import ClusterError
from labkit.failover import offline_state
from labkit.failover.candidates import PromotionDecision
from labkit.failover.rules import SurveyedReplica, UnreplicatedWal, format_commit_count

_COMMIT_RECORD = re.compile(r"^rmgr: .*? desc: (?:COMMIT|PREPARE)", re.MULTILINE)


@dataclass(frozen=True)
class FailoverOutcome:
    """The values for `Cluster.lost_commits` and `Cluster.unreplicated_commits`, and the messages that go with them."""

    lost_commits: int | None
    unreplicated_commits: int | None
    loss_message: str
    warnings: list[str]
    is_upper_bound: bool = False
    """Whether `lost_commits` may include commits that no client saw acknowledged."""


def read_received_lsn(session: sql.Connection) -> int | None:
    """Return pg_last_wal_receive_lsn(), which a promoted server keeps reporting; None once it has restarted."""
    ((received,),) = session.execute("SELECT pg_last_wal_receive_lsn()::text")
    return parse_lsn(received) if received else None


def measure_discarded_wal(
    cluster: Cluster, survivors: Iterable[SurveyedReplica], old: Node, new: Node, session: sql.Connection
) -> UnreplicatedWal | None:
    """Measure the WAL that `survivors` had received beyond the start of the new timeline; None if it has no commit.

    `session` is a connection to the new primary. pg_waldump runs only if there is such WAL.
    """
    history = timeline_history.read_server_history(session)
    if (fork := history.forks.get(history.timeline)) is None:
        return None
    ends = {s.name: s.highest_lsn for s in survivors if s.timeline == fork.parent and not s.stray}
    ends.setdefault(new.name, read_received_lsn(session) or 0)
    if (end := max(ends.values())) <= fork.lsn:
        return None
    holders = [cluster.node(name) for name, lsn in ends.items() if lsn == end]
    commits = _count_commits_after_fork([*holders, old], fork, end)
    return None if commits == 0 else UnreplicatedWal(end - fork.lsn, commits, old.name)


def _count_commits_after_fork(nodes: Iterable[Node], fork: TimelineFork, end: int) -> int | None:
    """Count the parent timeline's commits from `fork` to `end`, on the first of `nodes` that still has that WAL."""
    for node in nodes:
        if isinstance(node.control, SupportsOfflineFileAccess):
            try:
                records = offline_state.run_waldump(node.control, fork.parent, fork.lsn, end, "--rmgr=Transaction")
                return len(_COMMIT_RECORD.findall(records))
            except ClusterError as error:
                if "could not find a valid record" in str(error):  # only the first part of a record was received
                    return 0
    return None


def add_unplanned_loss(
    decision: PromotionDecision, cluster: Cluster, old: Node, new: Node, session: sql.Connection
) -> PromotionDecision:
    """Add to the loss of `decision` the commits that a replica had received, but the promotion of `new` left out."""
    planned, unconfirmed = decision.loss, decision.unconfirmed
    # If the survey found `new` already promoted, the decision has counted from the start of the new timeline.
    counts_from_fork = any(s.role == "primary" for s in decision.survivors)
    if decision.lost_commits is None or (planned and counts_from_fork):
        return decision
    # A planned loss includes everything beyond the candidate's own WAL.
    survivors = [s for s in decision.survivors if not planned or s.name == new.name]
    if (loss := measure_discarded_wal(cluster, survivors, old, new, session)) is None:
        return decision
    if planned:
        commits = None if loss.commits is None else loss.commits + decision.lost_commits
        loss = replace(planned, wal_bytes=planned.wal_bytes + loss.wal_bytes, commits=commits)
    elif unconfirmed and counts_from_fork:
        commits = (unconfirmed.commits or 0) - (loss.commits or 0)
        unconfirmed = (
            UnreplicatedWal(unconfirmed.wal_bytes - loss.wal_bytes, commits, old.name) if commits > 0 else None
        )
    return replace(decision, loss=loss, unconfirmed=unconfirmed)


def summarize_outcome(
    decision: PromotionDecision,
    old: str,
    new: str,
    *,
    is_wal_end_known: bool,
    can_old_commit: bool,
    is_upper_bound: bool,
    check_failure: str,
) -> FailoverOutcome:
    """Count and describe the commits of the old primary that the new one lacks.

    `is_upper_bound` means that the loss may include commits that were waiting for a synchronous replica.
    `check_failure` is the error that kept `add_unplanned_loss` from checking the result, if any.
    """
    lost = _count_lost_commits(decision, can_old_commit=can_old_commit, has_check_failed=bool(check_failure))
    waiting = 0
    if decision.unconfirmed:
        waiting = decision.unconfirmed.commits or 0
    if not lost or not decision.loss:
        is_upper_bound = False
    elif decision.loss.is_upper_bound:
        is_upper_bound = True

    if can_old_commit:
        message = _describe_unfenced_primary(old, new, decision.loss)
    else:
        message = _describe_lost_commits(new, lost, is_upper_bound=is_upper_bound)

    warnings = []
    if decision.unproven:
        warnings.append(decision.describe_unproven_quorum())
    if is_upper_bound:
        warnings.append(
            "the count includes any commits that were still waiting for a replica, which no client saw acknowledged; "
            "an audit shows whether acknowledged rows are lost"
        )
    if check_failure:
        warnings.append(f"the loss could not be checked against the new timeline: {check_failure}")
    if waiting and lost is not None:
        warnings.append(
            f"{old} has {format_commit_count(waiting)} that no replica received: those clients were still waiting, "
            "unless they had lowered synchronous_commit or cancelled the wait, "
            "and an audit shows whether acknowledged rows are lost"
        )

    unreplicated = None
    if lost is not None and is_wal_end_known:
        unreplicated = lost + waiting
    return FailoverOutcome(lost, unreplicated, message, warnings, is_upper_bound)


def _count_lost_commits(decision: PromotionDecision, *, can_old_commit: bool, has_check_failed: bool) -> int | None:
    """Return the number of commits that the failover lost; None if it is unknown."""
    if can_old_commit:
        return None
    if has_check_failed and not decision.loss:  # never report "0 lost" without the check against the new timeline
        return None
    return decision.lost_commits


def _describe_unfenced_primary(old: str, new: str, loss: UnreplicatedWal | None) -> str:
    message = f"{old} is not fenced and can still commit, so {new} may lack an unknown number of commits"
    if loss:
        return f"{message} (so far {loss})"
    return message


def _describe_lost_commits(new: str, lost: int | None, *, is_upper_bound: bool) -> str:
    if lost == 0:
        return ""
    if lost is None:
        return f"the failover to {new} may have lost {format_commit_count(None)}"
    if is_upper_bound:
        return f"the failover to {new} lost at most {format_commit_count(lost)}"
    return f"the failover to {new} has lost {format_commit_count(lost)}"


def mark_loss_as_uncountable(outcome: FailoverOutcome, old: str, new: str) -> FailoverOutcome:
    """Make the counts of `outcome` unknown, because `old` acknowledged commits before it wrote them to its WAL."""
    if outcome.lost_commits is None:
        return outcome
    message = f"the failover to {new} may have lost {format_commit_count(None)}"
    if outcome.lost_commits:
        message = f"the failover to {new} has lost at least {format_commit_count(outcome.lost_commits)}"
    warning = (
        f"the cluster had synchronous_commit = off, so the last commits that {old} acknowledged may be in no WAL and "
        "cannot be counted; an audit shows whether acknowledged rows are lost"
    )
    return FailoverOutcome(None, None, message, [warning, *outcome.warnings])
