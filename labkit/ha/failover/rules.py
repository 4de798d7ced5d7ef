"""The rules of a failover, in the order in which they are asked. Pure; docs/failover.md lists them in the same order.

1. Who may be promoted: of the replicas that answer, the one with the newest timeline, then the most WAL, received,
   replayed or stored in its pg_wal. Nobody whose timeline is older than one that the primary or another node has,
   and no stray: a timeline is known by its history, not by its number.
2. What proves that nothing is lost: the primary's WAL was read to its end, and the candidate has every commit of it; or
   so many replicas answer that every commit is on one of them, by the weakest promise that any server may have given.
   That quorum covers only commits made while the setting was in force (sync_history.py). What is not known proves
   nothing.
3. Who must be silent first: the old primary with every process of it, and every node that does not answer and could be
   a primary. What answers, even with a refusal, is not dead.
4. What is promised again afterwards: the strictest promise of before, for as many replicas as do follow.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum

from labkit._internal.remedies import Remedy
from labkit._internal.replication import Replication
from labkit._internal.units import count
from labkit.clusters import standstill
from labkit.clusters.sql import Role

DEFAULT_PRIORITY = 100


class Rule(Enum):
    """Each refusal names the rule that it comes from."""

    PROMOTED = "rule 1: who may be promoted"
    PROOF = "rule 2: what proves that nothing is lost"
    SILENCE = "rule 3: who must be silent first"

    def refuses(self, reason: str) -> str:
        return f"{reason} ({self.value})"


@dataclass(frozen=True)
class SurveyedReplica:
    """One replica after the primary's failure. LSNs are integers; None where it has none, or does not answer."""

    name: str
    answers: bool = True
    received: int | None = None
    replayed: int | None = None
    timeline: int | None = None
    replay_paused: bool = False
    priority: int = DEFAULT_PRIORITY
    """As repmgr, Patroni and pg_auto_failover have it: higher is preferred, 0 is never promoted."""
    role: Role = "replica"
    on_disk: int | None = None
    """Where the WAL in its pg_wal ends, if that had to be read: restarted, a server says that it received nothing."""
    may_have_more: bool = False
    """Restarted, it has not replayed to the end of its WAL, and that cannot be read: `has` is only a lower limit."""
    delayed: bool = False
    """It applies commits later than it receives them (recovery_min_apply_delay)."""
    lacks: Mapping[str, int] = field(default_factory=dict)
    """Settings that are lower than its primary's, and what they must be: until then its replay stands still."""
    stray: bool = False
    """Its WAL has a different history from the primary's: its timeline and its LSNs cannot be compared."""

    @property
    def has(self) -> int:
        """How much WAL it has: received, replayed or stored on its disk. A promotion replays all of it."""
        return max(self.received or 0, self.replayed or 0, self.on_disk or 0)

    @property
    def why_paused(self) -> str:
        return standstill.why(self.lacks)

    def resumes(self, effect: str) -> Remedy:
        """How to resume its replay."""
        return standstill.ends_with(self.lacks, effect, self.name)


@dataclass(frozen=True)
class Loss:
    """What only `node` has, the last primary. `commits` is None where they cannot be counted; `wal_bytes` is
    0 where these cannot either. `oldest_commit_at` is in seconds since the epoch; None if it is unknown."""

    wal_bytes: int
    commits: int | None = None
    node: str = ""
    oldest_commit_at: float | None = field(default=None, compare=False)

    def as_json(self) -> dict[str, int | str | None]:
        return {"wal_bytes": self.wal_bytes, "commits": self.commits, "node": self.node}

    def __str__(self) -> str:
        wal = f"{count(self.wal_bytes, 'byte')} of WAL" if self.wal_bytes else "WAL"
        return f"{wal} with {commits_in_words(self.commits)}"


def commits_in_words(number: int | None) -> str:
    """None: they cannot be counted."""
    return "an unknown number of commits" if number is None else count(number, "commit")


# --- 1. Who may be promoted ---------------------------------------------------------------------------------------


def may_be_promoted(survivor: SurveyedReplica) -> bool:
    return survivor.answers and not survivor.replay_paused and survivor.priority > 0


def best(survivors: Iterable[SurveyedReplica]) -> SurveyedReplica | None:
    """Choose the replica to promote.

    Ties are broken by priority, then by having no apply delay, then by the most WAL replayed, then by name. A promotion
    must finish replay first, and a reader may be blocking the replica that has replayed less.
    """
    able = sorted(filter(may_be_promoted, survivors), key=lambda s: s.name)
    return max(able, key=lambda s: (rank(s), s.replayed or 0), default=None)


def rank(survivor: SurveyedReplica) -> tuple[int, ...]:
    """Order replicas by what their replay does not change."""
    return not survivor.stray, survivor.timeline or 0, survivor.has, survivor.priority, not survivor.delayed


def outdated(chosen: SurveyedReplica, survivors: Iterable[SurveyedReplica], primary_timeline: int | None) -> list[str]:
    """Why it must not be promoted: others have gone on without it, on a newer timeline or another one."""
    if chosen.stray:
        reason = f"{chosen.name} is on a timeline that the primary was never on: it lacks what was committed there"
        return [Rule.PROMOTED.refuses(reason)]
    if chosen.timeline is None:
        return []
    known = {"the primary": primary_timeline} | {s.name: s.timeline for s in survivors if not s.stray}
    newer = {name: timeline for name, timeline in known.items() if (timeline or 0) > chosen.timeline}
    others = " and ".join(f"{name} has timeline {timeline}" for name, timeline in newer.items())
    reason = f"{chosen.name} has timeline {chosen.timeline}, but {others}: it lacks all that was committed there"
    return [Rule.PROMOTED.refuses(reason)] if newer else []


# --- 2. What proves that nothing is lost --------------------------------------------------------------------------


def weakest(promised: Iterable[Replication]) -> Replication:
    """The setting whose commits are on the fewest replicas."""
    return min(promised, key=lambda promise: promise.promises)


def untold(survivors: Iterable[SurveyedReplica], chosen: SurveyedReplica | None) -> list[str]:
    """Who may have commits that nobody knows of. The chosen one may: its promotion replays them."""
    return [s.name for s in survivors if s.may_have_more and not (chosen and chosen.name == s.name)]


def is_on_one_of(
    survivors: Sequence[SurveyedReplica], promise: Replication, chosen: SurveyedReplica | None = None
) -> bool:
    """Whether every commit that waited as promised is on a replica that answers, and tells what it has.

    A stray that is told to stream confirms WAL that it cannot replay.
    """
    unknown = untold(survivors, chosen)
    return promise.promises > sum(s.stray or not s.answers or s.name in unknown for s in survivors)


def ahead_of(chosen: SurveyedReplica, survivors: Iterable[SurveyedReplica]) -> list[SurveyedReplica]:
    """The replicas that have more of the same WAL."""
    return [s for s in survivors if s.has > chosen.has and (s.timeline, s.stray) == (chosen.timeline, chosen.stray)]


def rivalled(rivals: Sequence[str]) -> str:
    """`rivals` have a history that no failover or rejoin has given up yet: it may be the one that clients wrote."""
    reason = f"there was a second primary: what it committed is only on {' and '.join(rivals)}"
    return Rule.PROOF.refuses(reason)


def doubts(
    chosen: SurveyedReplica,
    survivors: Sequence[SurveyedReplica],
    promised: Sequence[Replication],
    primary_end: int | None,
    loss: Loss | None,
) -> list[str]:
    """Why acknowledged commits may be lost with it.

    `promised` is all that commits may have waited for, `primary_end` where the WAL of the primary ends if that was
    read, `loss` what the candidate lacks of it.
    """
    if primary_end is not None and (chosen.has >= primary_end or (loss is not None and loss.commits == 0)):
        return []
    found = []
    least = weakest(promised)
    missing = [s.name for s in survivors if not s.answers]
    if any(promise.promises for promise in promised) and not is_on_one_of(survivors, least, chosen):
        silent = f"{', '.join(missing)} {'does' if len(missing) == 1 else 'do'} not answer"
        where = f"{silent}, so the only copy of one may be there" if missing else "so they may be nowhere else"
        if not missing and (unknown := untold(survivors, chosen)):
            where = f"the only copy of one may be on {' or '.join(unknown)}, whose WAL cannot be read after a restart"
        waited = f"commits waited for {least}" if least.promises else "some commits may have waited for no replica"
        found.append(f"the quorum cannot be proven: {waited}, and {where}")
    ahead = ahead_of(chosen, survivors)
    if better := best(ahead):
        found.append(f"{chosen.name} has {count(better.has - chosen.has, 'byte')} of WAL less than {better.name}")
    elif ahead:
        paused = [s.why_paused for s in ahead if s.replay_paused]
        found.append(
            f"{chosen.name} is the best that may be promoted, but {', '.join(s.name for s in ahead)} has "
            f"{max(s.has for s in ahead) - chosen.has:,} bytes of WAL more and is not eligible"
            + (f": {paused[0]}" if paused else "")
        )
    if primary_end is None and not least.promises:
        found.append(
            f"how far {chosen.name} is behind is not known: the primary's WAL cannot be read, and commits waited for "
            "no replica"
        )
    return [Rule.PROOF.refuses(reason) for reason in found]


# --- 3. Who must be silent first ----------------------------------------------------------------------------------


def could_be_primary(*, has_standby_signal: bool | None, was_told_to_promote: bool) -> bool:
    """Whether a node that does not answer may be a primary, or become one when it is started. None: its files do not
    say.

    A server deletes standby.signal before it takes its first write. It may have been told to promote by a failover, or
    by hand: one that hangs does so as soon as it goes on.
    """
    return was_told_to_promote or not has_standby_signal


# --- 4. What is promised again afterwards -------------------------------------------------------------------------


def promised_again(strictest: Replication, followers: int) -> Replication:
    """Commits wait for as many replicas as before, but for no more than follow."""
    k = min(strictest.k, followers)
    return replace(strictest, mode=strictest.mode if k else "off", k=k)


def weakened(before: Replication, now: Replication) -> str:
    """That commits wait for fewer replicas than before, in words; empty if they do not."""
    if now.promises >= before.promises:
        return ""
    return f"replication is now {now} instead of {before}, as too few replicas follow; a rejoin raises it again"


def listed(replicas: Iterable[str], followers: Sequence[str]) -> list[str]:
    """Those that follow come first: FIRST waits for the first that are connected, whether they keep up or not."""
    return sorted(replicas, key=lambda name: name not in followers)
