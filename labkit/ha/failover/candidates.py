"""Which survivor becomes primary: the table to decide by, and the rules of four managers. Pure.

LSNs count only once nothing more can arrive, that is after the WAL receivers have stopped.

The rules, those of others from each project's documentation and source:
    labkit           rules.py
    Patroni          the highest of received and replayed LSN among those within maximum_lag_on_failover (1 MiB) of the
                     last known position of the primary; failover_priority breaks ties, 0 never. Where commits waited:
                     with FIRST only one of those that they waited for, with ANY nobody while k replicas do not answer
                     (tests/cluster/test_patroni.py has Patroni itself decide)
    pg_auto_failover the highest candidate priority (0 never), then the LSN; what it lacks it fetches from another.
                     Nobody if all are more than promote_wal_log_threshold (16 MiB) behind the last known position of
                     the primary, or while a replica that commits may have waited for does not report. A paused replay
                     goes on, as servers are restarted first (tests/cluster/test_pg_auto_failover.py has it decide)
    repmgr           the highest received LSN, then priority (0 never), then node id; nobody unless more than half of
                     the replicas answer. One that was restarted and has not streamed since has received nothing; a
                     paused replay is resumed (seen on 5.3.3, tests/cluster/test_repmgr.py)
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from labkit._internal.remedies import Remedy, advice
from labkit._internal.replication import Replication
from labkit._internal.units import MIB
from labkit.ha.failover import rules
from labkit.ha.failover.policy import Policy
from labkit.ha.failover.rules import Loss, Rule
from labkit.ha.failover.rules import SurveyedReplica as SurveyedReplica
from labkit.results.schema import Standing

PATRONI_MAX_LAG_BYTES = MIB
PG_AUTO_FAILOVER_MAX_LAG_BYTES = 16 * MIB


@dataclass(frozen=True)
class Decision:
    """Which replica is promoted, or why none is.

    `refusals` are reasons not to go on, each of which `accept_data_loss` overrides; with `impossible` reasons nothing
    can be promoted at all; `remedies` help against them. `choices` says which replica each manager's rule would take,
    None if it would refuse. `loss` is what is lost with the choice, as far as it is known; None if nothing is, or if
    that is not known: then a refusal says so. `unconfirmed` are commits that only the primary has although the quorum
    is proven: none was acknowledged, unless its session had a lower synchronous_commit or its wait was cancelled.
    `unproven` says why the commits of `loss` may have been acknowledged, although the last setting asks for a quorum.
    """

    chosen: SurveyedReplica | None
    survivors: tuple[SurveyedReplica, ...]
    choices: dict[str, str | None]
    refusals: tuple[str, ...] = ()
    impossible: tuple[str, ...] = ()
    remedies: tuple[Remedy, ...] = ()
    primary_lsn: int | None = None
    loss: Loss | None = None
    unconfirmed: Loss | None = None
    unproven: str = ""

    def table(self) -> list[Standing]:
        """What is known of each survivor, how far it is behind the best, and who would choose it."""
        best = max((survivor.has for survivor in self.survivors if not survivor.stray), default=0)
        return [
            Standing(
                node=s.name,
                answers=s.answers,
                received=s.received,
                replayed=s.replayed,
                behind_best_bytes=best - s.has if s.answers and not s.stray else None,
                behind_primary_bytes=max(0, self.primary_lsn - s.has) if s.answers and self.primary_lsn else None,
                timeline=s.timeline,
                replay_paused=s.replay_paused,
                priority=s.priority,
                chosen_by=", ".join(manager for manager, name in self.choices.items() if name == s.name),
            )
            for s in self.survivors
        ]


@dataclass(frozen=True)
class Evidence:
    """What is known of the primary that failed, besides its last position.

    Attributes:
        promised: all that commits may have waited for.
        timeline: its newest; None if that is not known.
        is_end: its last known position is where its WAL ends, not only one that it has passed.
        lacks: what it has and a replica lacks.
        rivals: nodes that have commits of a second primary, which nobody has given up yet.
        why_unproven: given what a replica lacks, why the quorum may not cover that; "" if it does.
    """

    promised: Sequence[Replication] = ()
    timeline: int | None = None
    is_end: bool = True
    lacks: Callable[[SurveyedReplica], Loss | None] | None = None
    rivals: Sequence[str] = ()
    why_unproven: Callable[[Loss | None], str] | None = None


def decide(
    survivors: Sequence[SurveyedReplica],
    replication: Replication,
    primary_lsn: int | None = None,
    max_lag_bytes: int = Policy.max_lag_bytes,
    evidence: Evidence | None = None,
    to: str | None = None,
) -> Decision:
    """Choose among all replicas the dead primary had, those that do not answer included.

    `replication` is what the primary promised, `primary_lsn` its last known position. `to` is judged in place of the
    best one.
    """
    known = evidence or Evidence()
    choices = {manager: rule(survivors, primary_lsn, replication) for manager, rule in RULES.items()}
    best = rules.best(survivors)
    chosen = best if to is None else rules.best(s for s in survivors if s.name == to)
    if chosen is None:
        impossible, remedies = _nobody(survivors) if best is None else _not_that(str(to), best)
        return Decision(None, tuple(survivors), choices, (), impossible, remedies, primary_lsn)
    promised = known.promised or (replication,)
    behind = max(0, primary_lsn - chosen.has) if primary_lsn is not None else 0
    old = rules.outdated(chosen, survivors, known.timeline)
    loss = known.lacks(chosen) if known.lacks else Loss(behind) if behind else None
    unconfirmed, unproven = None, ""
    # The quorum is on the replica that has the most, which need not be the one that may be promoted.
    has_most = not rules.ahead_of(chosen, survivors)
    if not old and has_most and rules.is_on_one_of(survivors, rules.weakest(promised), chosen):
        unproven = known.why_unproven(loss) if known.why_unproven else ""
        if not unproven:
            loss, unconfirmed = None, loss if loss and loss.commits else None
    refusals = old or rules.doubts(chosen, survivors, promised, primary_lsn if known.is_end else None, loss)
    if unproven and not known.is_end:  # as with asynchronous replication, only a loss of known size is accepted
        refusals.append(
            Rule.PROOF.refuses(f"the quorum cannot be proven: {unproven}; the primary's WAL cannot be read")
        )
    if behind > max_lag_bytes:
        reason = f"{chosen.name} is {behind:,} bytes of WAL behind the last known position of the primary"
        refusals.append(Rule.PROOF.refuses(f"{reason}, allowed are {max_lag_bytes:,} (max_lag_bytes)"))
    if refusals and loss is not None:
        what = "what only the primary has" if chosen is best else f"what {chosen.name} lacks"
        refusals.append(f"a failover would lose {what}, {loss}")
    if known.rivals:
        refusals = [*refusals, rules.rivalled(known.rivals)]
        loss = Loss(0, node=" or ".join(sorted({*known.rivals, *([loss.node] if loss else [])})))
    missing = [s.name for s in survivors if not s.answers]
    helps = [advice("start the old primary again")] if old else []
    helps += [advice(f"start {' and '.join(missing)}")] if refusals and missing else []
    helps += [advice(f"let {name} replay all that it has") for name in rules.untold(survivors, chosen) if refusals]
    helps += [advice(f"choose {best.name}")] if refusals and best and best.has > chosen.has else []
    return Decision(
        chosen, tuple(survivors), choices, tuple(refusals), (), tuple(helps), primary_lsn, loss, unconfirmed, unproven
    )


def keeping_choice(decision: Decision, name: str) -> Decision:
    """Keep an earlier choice that differs from the new one only in how much it has replayed by now."""
    earlier, chosen = next((s for s in decision.survivors if s.name == name), None), decision.chosen
    if earlier and chosen and rules.may_be_promoted(earlier) and rules.rank(earlier) == rules.rank(chosen):
        return replace(decision, chosen=earlier)
    return decision


def as_begun(decision: Decision, promoting: str | None) -> Decision:
    """Choose the replica that an earlier failover told to become primary: a second one would split the cluster."""
    begun = next((s for s in decision.survivors if s.name == promoting), None)
    if begun is None:
        return decision
    if begun.answers:
        return replace(decision, chosen=begun)
    reason = (
        f"{begun.name} was told to become primary by an earlier failover that was cut off, and does not answer: it may "
        "have acknowledged commits since"
    )
    refusals, helps = (Rule.PROMOTED.refuses(reason), *decision.refusals), advice(f"start {begun.name}")
    return replace(decision, refusals=refusals, remedies=(helps, *decision.remedies))


def _nobody(survivors: Sequence[SurveyedReplica]) -> tuple[tuple[str, ...], tuple[Remedy, ...]]:
    """Why no replica can be promoted, and what helps."""
    there = [s for s in survivors if s.answers]
    if not there:
        reason = "no replica answers: there is nothing to promote"
        return (Rule.PROMOTED.refuses(reason),), (advice("start one"), advice("start the primary again"))
    reasons = "; ".join(f"{s.name}: {s.why_paused if s.replay_paused else 'its priority is 0'}" for s in there)
    helps = [s.resumes("makes it eligible") for s in there if s.replay_paused]
    helps += [advice(f"raise the priority of {s.name}") for s in there if s.priority <= 0]
    return (Rule.PROMOTED.refuses(f"no replica is eligible ({reasons})"),), tuple(helps)


def _not_that(name: str, best: SurveyedReplica) -> tuple[tuple[str, ...], tuple[Remedy, ...]]:
    reason = f"{name} is not eligible: it does not answer, its replay is paused, or its priority is 0"
    return (Rule.PROMOTED.refuses(reason),), (advice(f"choose {best.name}"),)


def _labkit(survivors: Sequence[SurveyedReplica], primary_lsn: int | None, replication: Replication) -> str | None:
    del primary_lsn, replication
    chosen = rules.best(survivors)
    return chosen.name if chosen else None


def _patroni(survivors: Sequence[SurveyedReplica], primary_lsn: int | None, replication: Replication) -> str | None:
    able = [s for s in survivors if s.priority > 0]
    near = [s for s in able if s.answers]
    if primary_lsn is not None:
        near = [s for s in near if primary_lsn - s.has <= PATRONI_MAX_LAG_BYTES]
    if replication.mode == "FIRST":
        # Whom commits waited for: the first that are listed, those that can be promoted before others.
        listed = sorted(survivors, key=lambda s: (s.priority <= 0, s.name))
        near = [s for s in near if s in listed[: replication.k]]
    if replication.mode == "ANY" and sum(not s.answers for s in able) >= replication.k:
        return None
    return _best(near, lambda s: (s.has, s.priority))


def _pg_auto_failover(
    survivors: Sequence[SurveyedReplica], primary_lsn: int | None, replication: Replication
) -> str | None:
    there = [s for s in survivors if s.answers]
    if len(there) < len(survivors) and replication.mode != "off":
        return None
    furthest = max((s.has for s in there), default=0)
    if primary_lsn is not None and primary_lsn - furthest > PG_AUTO_FAILOVER_MAX_LAG_BYTES:
        return None
    return _best([s for s in there if s.priority > 0], lambda s: (s.priority, s.has))


def _repmgr(survivors: Sequence[SurveyedReplica], primary_lsn: int | None, replication: Replication) -> str | None:
    del primary_lsn, replication
    there = [s for s in survivors if s.answers]
    if len(there) <= len(survivors) / 2:
        return None
    return _best([s for s in there if s.priority > 0], lambda s: (s.received or 0, s.priority))


RULES: dict[str, Callable[[Sequence[SurveyedReplica], int | None, Replication], str | None]] = {
    "labkit": _labkit,
    "Patroni": _patroni,
    "pg_auto_failover": _pg_auto_failover,
    "repmgr": _repmgr,
}


def _best(survivors: Sequence[SurveyedReplica], rank: Callable[[SurveyedReplica], tuple[int, ...]]) -> str | None:
    """The highest rank; among equals the first by name, as node ids count up."""
    ordered = sorted(survivors, key=lambda s: s.name)
    return max(ordered, key=rank).name if ordered else None
