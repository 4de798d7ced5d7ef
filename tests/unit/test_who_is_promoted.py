"""The rules of a failover: what they refuse, and that nothing that was promised is lost where they do not."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from labkit._internal.replication import Replication, strictest
from labkit.ha.failover import rules
from labkit.ha.failover.candidates import PrimaryEvidence, decide
from labkit.ha.failover.rules import Loss, SurveyedReplica

ANY_1, ANY_2, ASYNC = Replication("ANY", 1), Replication("ANY", 2), Replication("off")
PROMISES = st.sampled_from([ANY_1, ANY_2, ASYNC])


def test_nobody_is_promoted_whose_timeline_another_has_left_behind() -> None:
    """Whoever that is: the primary, or a node that does not answer."""
    old = SurveyedReplica("pg2", received=900, timeline=1)
    newer = [
        decide([old], ASYNC, 100, evidence=PrimaryEvidence(timeline=2)),
        decide(
            [old, SurveyedReplica("pg3", answers=False, timeline=2)], ASYNC, 100, evidence=PrimaryEvidence(timeline=1)
        ),
    ]
    for decision in newer:
        assert "rule 1" in decision.refusals[0]
    assert not decide([old], ASYNC, 100, evidence=PrimaryEvidence(timeline=1)).refusals


def test_what_lies_on_the_disk_counts() -> None:
    decision = decide([SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", replayed=90, on_disk=120)], ANY_1)
    assert decision.chosen is not None
    assert decision.chosen.name == "pg3"


def test_a_restarted_replica_whose_wal_cannot_be_read_proves_no_quorum() -> None:
    """As without pg_waldump. It may be the one that confirmed the last commit."""
    other, unread = SurveyedReplica("pg2", received=100), PrimaryEvidence(is_end=False)
    behind, ahead = (SurveyedReplica("pg3", replayed=lsn, may_have_more=True) for lsn in (90, 110))
    assert "on pg3" in decide([other, behind], ANY_1, evidence=unread).refusals[0]
    assert not decide([other, behind], ANY_2, evidence=unread).refusals
    assert not decide([other, ahead], ANY_1, evidence=unread).refusals, "its promotion replays all that it has"


def test_the_weakest_promise_proves() -> None:
    survivors = [
        SurveyedReplica("pg2", received=100),
        SurveyedReplica("pg3", received=100),
        SurveyedReplica("pg4", answers=False),
    ]
    assert not decide(survivors, ANY_2, evidence=PrimaryEvidence([ANY_2], is_end=False)).refusals
    assert decide(survivors, ANY_2, evidence=PrimaryEvidence([ANY_2, ANY_1], is_end=False)).refusals
    assert not decide(survivors, ANY_2, 100, evidence=PrimaryEvidence([ANY_2, ANY_1])).refusals, (
        "it has all that there was"
    )


def test_wal_without_a_commit_is_no_loss() -> None:
    """A checkpoint, or a transaction that had not ended."""
    survivors = [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", answers=False)]
    for commits, refused in ((0, False), (1, True), (None, True)):
        evidence = PrimaryEvidence(lacks=lambda _, commits=commits: Loss(20, commits))  # type: ignore[misc]
        assert bool(decide(survivors, ANY_1, 120, evidence=evidence).refusals) == refused


@given(st.data(), st.lists(st.integers(1, 50), min_size=1, max_size=5), st.booleans())
def test_without_a_refusal_nothing_acknowledged_is_lost(
    data: st.DataObject, received: list[int], is_read: bool
) -> None:
    """The primary acknowledged by one promise; others have another, and some are lost with it."""
    given_by_primary, others = data.draw(PROMISES), data.draw(st.lists(PROMISES, max_size=2))
    k = min(given_by_primary.guaranteed_replicas, len(received))
    end = data.draw(st.integers(max(received), 60))
    acknowledged = sorted(received)[-k] if k else end
    lost = data.draw(st.sets(st.integers(0, len(received) - 1)))
    survivors = [SurveyedReplica(f"pg{i + 2}", answers=i not in lost, received=lsn) for i, lsn in enumerate(received)]
    promised = [given_by_primary, *others]
    decision = decide(
        survivors, strictest(promised), end if is_read else None, 0, PrimaryEvidence(promised, is_end=is_read)
    )
    if decision.chosen is not None and not decision.refusals:
        assert decision.chosen.has >= acknowledged


def test_as_much_is_promised_again_as_can_be_kept() -> None:
    assert [rules.cap_sync_setting(ANY_2, followers).guaranteed_replicas for followers in (3, 2, 1, 0)] == [2, 2, 1, 0]


def test_the_strictest_keeps_what_sessions_can_ask_for_and_the_level() -> None:
    """In whichever order the nodes are asked."""
    for one, other, expected in [
        (ASYNC.with_level("local"), ANY_1.at("local"), ANY_1.at("local")),
        (ANY_1.with_level("off"), ANY_2.at("off"), ANY_2.at("off")),
        (ASYNC.with_level("off"), ASYNC, ASYNC),
        (ANY_2.with_level("local"), ANY_1, ANY_1),
        (ANY_1.with_level("off"), ASYNC, ANY_1.at("local")),
    ]:
        assert strictest([one, other]) == strictest([other, one]) == expected
