"""The primary that failed: what was last known of it, what its files say, and what that means for the promotion."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from labkit._internal import replication
from labkit._internal.replication import Replication
from labkit.clusters import history, missed, sql, synchronize
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.ha.failover import candidates, note, offline_state, rules, strays, sync_history
from labkit.ha.failover.candidates import Decision, Evidence, SurveyedReplica
from labkit.ha.failover.sync_history import SyncHistory

_LOG_LINES = (2000, 100_000)
"""How much of a log is read to find the server's start: first a little, as this is part of the outage."""
# A replica's control file has the time of the last checkpoint that it has replayed, which survives a restart.
_REPLAYED_UNTIL = """
SELECT extract(epoch FROM greatest(pg_last_xact_replay_timestamp(),
    (SELECT checkpoint_time FROM pg_control_checkpoint() WHERE pg_is_in_recovery())))::float8
"""


class OldPrimary:
    """`lsn`, `promised` and `timeline` are what it said itself, if it was watched.

    Its files are read where replicas cannot prove that nothing is lost, and where nobody had watched it: that takes a
    part of the outage.
    """

    def __init__(self, node: Node, lsn: int | None, promised: Replication | None, timeline: int | None) -> None:
        self.node, self.lsn, self.promised, self._timeline = node, lsn, promised, timeline
        self.watched = promised is not None
        self._last_words = ""
        self._evidence = Evidence()
        self.strays: set[str] = set()

    def tell_apart(
        self, cluster: Cluster, survivors: Sequence[SurveyedReplica], sessions: Mapping[str, sql.Connection]
    ) -> list[SurveyedReplica]:
        """The survivors with the strays among them marked: by its history, or by that of one that is promoted."""
        if any((s.timeline or 1) > 1 or not s.answers for s in survivors) or strays.noted(cluster):
            primary = next((cluster.node(s.name) for s in survivors if s.role == "primary"), self.node)
            self.strays = strays.find(cluster, primary, sessions, last=self.watched)
        return [replace(s, stray=s.name in self.strays) for s in survivors]

    def strays_beside(self, new: Node, survivors: Sequence[SurveyedReplica]) -> set[str]:
        """Which nodes are strays once `new` is the primary."""
        if new.name not in self.strays:
            return self.strays
        return {self.node.name, *(s.name for s in survivors if (s.timeline or 1) > 1)} - {new.name}

    def look_at(
        self, cluster: Cluster, survivors: Sequence[SurveyedReplica], sessions: Mapping[str, sql.Connection]
    ) -> None:
        """Find out what is not known yet. `promised` is then the strictest of what commits may have waited for.

        One of the other nodes that are silent may have been primary later, or the wrong one was named: what counts is
        the WAL of the one that has the newest timeline, and the most on it.
        labkit gives all nodes the same setting, but one that was down at that time has kept its earlier one.
        While one is silent, or still out since an earlier failover, it may have promised less than all say.
        Until a rejoin that raises the promise has ended, earlier commits may be on no replica.
        """
        self._last_words = self.node.control.log_tail(1)
        silent = [cluster.node(s.name) for s in survivors if not s.answers]
        returns = [note.returning(cluster, s.name) for s in survivors]
        lowered = any(each.replication is not None for each in returns)
        if self.watched and self.promised is not None:
            found = [self.promised]
        else:
            own = offline_state.promised(self.node) or (Replication("off") if lowered or silent else None)
            theirs = {name: synchronize.current(session) for name, session in sessions.items()}
            its = [own] if own is not None else []
            found = [*theirs.values(), *its]
            told = [missed.by(cluster, name) or setting for name, setting in theirs.items()]
            self.promised = replication.strictest([*told, *its])
        if any(each.raising for each in returns):
            found.append(Replication("off"))
        if self._timeline is None:
            self._timeline = offline_state.timeline(self.node)
        replayed_until = _replayed_until(survivors, sessions) if rules.weakest(found).promises else None
        if (
            self.watched
            and rules.is_on_one_of(survivors, rules.weakest(found))
            and not _sync_history(cluster, self.node, found).why_unproven(replayed_until, replayed_until)
        ):
            self._evidence = Evidence(found, self._timeline, is_end=False)
            return
        if self.watched and (own := offline_state.promised(self.node)) is not None:  # changed since its last answer?
            found.append(own)
            self.promised = replication.strictest(found)
        ends = {self.node: offline_state.sure_end(self.node)}
        ends |= {node: offline_state.last_lsn(node) for node in silent if node.name not in self.strays}
        timelines = {s.name: s.timeline or 0 for s in survivors if not s.stray} | {self.node.name: self._timeline or 0}
        newest = max(ends, key=lambda node: (timelines[node.name], ends[node] or 0))
        promoted = next((cluster.node(s.name) for s in survivors if s.role == "primary"), None)
        was_last = promoted or timelines[newest.name] == max(timelines.values())
        end = ends[newest] if was_last and ends[self.node] is not None else None
        lacks = partial(offline_state.lacking, newest, end)
        rivals = strays.rivals(cluster, self.strays, ends, promoted or newest)
        if promoted and rivals == [self.node.name]:  # `judge_promoted` counts what it has
            rivals = []
        why_unproven = partial(_why_unproven, _sync_history(cluster, newest, found), replayed_until, end is not None)
        self._evidence = Evidence(found, self._timeline, end is not None, lacks, rivals, why_unproven)
        self.lsn = max((lsn for lsn in (end, self.lsn) if lsn is not None), default=None)

    def has_run_since(self) -> bool:
        """Whether its server was started after it was looked at: it says so in its log."""
        return self.node.control.log_tail(1) != self._last_words

    def newest_timeline(self, survivors: Sequence[SurveyedReplica]) -> int:
        """The highest of its timeline and those of all other nodes."""
        return max(self._timeline or 1, *(survivor.timeline or 1 for survivor in survivors))

    def judge(self, survivors: Sequence[SurveyedReplica], max_lag_bytes: int, to: str | None = None) -> Decision:
        """Which survivor may take its place."""
        assert self.promised is not None
        return candidates.decide(survivors, self.promised, self.lsn, max_lag_bytes, self._evidence, to)

    def judge_promoted(self, decision: Decision, promoted: sql.Connection, *, by_hand: bool) -> Decision:
        """What is lost with a node that is a primary already, counted from where the two timelines part.

        Beside one that was promoted `by_hand` the old primary may have gone on, with other replicas for its quorum.
        """
        on_quorum = rules.is_on_one_of(decision.survivors, rules.weakest(self._evidence.promised), decision.chosen)
        on_quorum = on_quorum and not by_hand and self.node.name not in self.strays
        why_unproven = self._evidence.why_unproven
        if self._evidence.rivals or (on_quorum and why_unproven is None):
            return decision
        own = None if self.node.name in self.strays else offline_state.history(self.node)
        parted = history.of_server(promoted).shared_until(own) if own else 0
        if parted is None:  # it has rejoined already
            return decision
        end = offline_state.sure_end(self.node)
        loss: rules.Loss | None = rules.Loss(0, node=self.node.name)
        if parted and end is not None:
            loss = offline_state.lacking(self.node, end, SurveyedReplica("", received=parted, timeline=self._timeline))
        unproven = why_unproven(loss) if on_quorum and why_unproven else ""
        if on_quorum and not unproven:
            return decision
        return replace(decision, loss=loss, unconfirmed=None, unproven=unproven)


def _sync_history(cluster: Cluster, primary: Node, settings: Sequence[Replication]) -> SyncHistory:
    """Read a primary's log, for the weakest of the `settings` that it may have had."""
    needed = rules.weakest(settings).promises
    if not needed:
        return SyncHistory()
    for lines in _LOG_LINES:
        log = primary.control.log_tail(lines)
        if sync_history.STARTED in log:
            break
    return sync_history.parse(log, [node.name for node in cluster.nodes], needed)


def _replayed_until(survivors: Sequence[SurveyedReplica], sessions: Mapping[str, sql.Connection]) -> float | None:
    """Return a time on the old primary's clock before which the survivors lack no commit; None if none is known."""
    there = [s for s in survivors if s.answers and not s.stray]
    # After a promotion the other replicas replay commits of the new primary.
    furthest = max(there, key=lambda s: (s.role == "primary", s.replayed or 0), default=None)
    if furthest is None:
        return None
    ((seconds,),) = sessions[furthest.name].execute(_REPLAYED_UNTIL)
    return None if seconds is None else float(seconds)


def _why_unproven(log: SyncHistory, replayed_until: float | None, wal_was_read: bool, loss: rules.Loss | None) -> str:
    """Explain why the quorum may not cover what a replica lacks; return "" if it does."""
    if not wal_was_read:  # no commit is known to be missing, and a lost disk usually takes the log with it
        return log.evidence_against(replayed_until)
    if loss is None or loss.commits == 0:
        return ""
    return log.why_unproven(loss.oldest_commit_at or replayed_until, replayed_until)
