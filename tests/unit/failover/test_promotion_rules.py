"""Promotion rules: when a failover is refused, and that no acknowledged commit is lost otherwise."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from labkit._internal.sync_replication_setting import SyncReplicationSetting, choose_strictest_setting
from labkit.failover import rules
from labkit.failover.candidates import FailedPrimaryEvidence, choose_candidate
from labkit.failover.rules import SurveyedReplica, UnreplicatedWal

ANY_1, ANY_2, ASYNC = SyncReplicationSetting("ANY", 1), SyncReplicationSetting("ANY", 2), SyncReplicationSetting("off")
SYNC_SETTINGS = st.sampled_from([ANY_1, ANY_2, ASYNC])


def test_replica_on_an_outdated_timeline_is_not_promoted() -> None:
    """The newer timeline may be known from the primary or from an unresponsive node."""
    old = SurveyedReplica("pg2", received=900, timeline=1)
    newer = [
        choose_candidate([old], ASYNC, 100, evidence=FailedPrimaryEvidence(timeline=2)),
        choose_candidate(
            [old, SurveyedReplica("pg3", answers=False, timeline=2)],
            ASYNC,
            100,
            evidence=FailedPrimaryEvidence(timeline=1),
        ),
    ]
    for decision in newer:
        assert "rule 1" in decision.refusals[0]
    assert not choose_candidate([old], ASYNC, 100, evidence=FailedPrimaryEvidence(timeline=1)).refusals


def test_candidate_choice_counts_wal_on_disk() -> None:
    decision = choose_candidate(
        [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", replayed=90, on_disk=120)], ANY_1
    )
    assert decision.chosen is not None
    assert decision.chosen.name == "pg3"


def test_a_restarted_replica_whose_wal_cannot_be_read_proves_no_quorum() -> None:
    """This happens without pg_waldump. The replica may be the one that acknowledged the last commit."""
    other, unread = SurveyedReplica("pg2", received=100), FailedPrimaryEvidence(is_wal_end_known=False)
    behind, ahead = (SurveyedReplica("pg3", replayed=lsn, may_have_more=True) for lsn in (90, 110))
    assert "on pg3" in choose_candidate([other, behind], ANY_1, evidence=unread).refusals[0]
    assert not choose_candidate([other, behind], ANY_2, evidence=unread).refusals
    assert not choose_candidate([other, ahead], ANY_1, evidence=unread).refusals, "promotion replays all local WAL"


def test_quorum_proof_uses_the_weakest_synchronous_setting() -> None:
    survivors = [
        SurveyedReplica("pg2", received=100),
        SurveyedReplica("pg3", received=100),
        SurveyedReplica("pg4", answers=False),
    ]
    assert not choose_candidate(
        survivors, ANY_2, evidence=FailedPrimaryEvidence([ANY_2], is_wal_end_known=False)
    ).refusals
    assert choose_candidate(
        survivors, ANY_2, evidence=FailedPrimaryEvidence([ANY_2, ANY_1], is_wal_end_known=False)
    ).refusals
    assert not choose_candidate(survivors, ANY_2, 100, evidence=FailedPrimaryEvidence([ANY_2, ANY_1])).refusals, (
        "the candidate has all of the primary's WAL"
    )


def test_wal_without_a_commit_is_no_loss() -> None:
    """Examples are a checkpoint and an unfinished transaction."""
    survivors = [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", answers=False)]
    for commits, refused in ((0, False), (1, True), (None, True)):
        evidence = FailedPrimaryEvidence(measure_loss=lambda _, commits=commits: UnreplicatedWal(20, commits))  # type: ignore[misc]
        assert bool(choose_candidate(survivors, ANY_1, 120, evidence=evidence).refusals) == refused


@given(st.data(), st.lists(st.integers(1, 50), min_size=1, max_size=5), st.booleans())
def test_accepted_promotion_loses_no_acknowledged_commit(
    data: st.DataObject, received: list[int], is_read: bool
) -> None:
    """The primary acknowledged under one setting; other nodes may have another, and some replicas fail too."""
    given_by_primary, others = data.draw(SYNC_SETTINGS), data.draw(st.lists(SYNC_SETTINGS, max_size=2))
    k = min(given_by_primary.guaranteed_replicas, len(received))
    end = data.draw(st.integers(max(received), 60))
    acknowledged = sorted(received)[-k] if k else end
    lost = data.draw(st.sets(st.integers(0, len(received) - 1)))
    survivors = [SurveyedReplica(f"pg{i + 2}", answers=i not in lost, received=lsn) for i, lsn in enumerate(received)]
    promised = [given_by_primary, *others]
    decision = choose_candidate(
        survivors,
        choose_strictest_setting(promised),
        end if is_read else None,
        0,
        FailedPrimaryEvidence(promised, is_wal_end_known=is_read),
    )
    if decision.chosen is not None and not decision.refusals:
        assert decision.chosen.highest_lsn >= acknowledged


@pytest.mark.parametrize("level", ["off", "local", "remote_write", "on", "remote_apply"])
@pytest.mark.parametrize("mode", ["ANY", "FIRST"])
def test_quorum_is_proven_exactly_if_every_acknowledging_set_has_a_usable_replica(mode, level) -> None:
    conditions = [{}, {"answers": False}, {"stray": True}, {"may_have_more": True}]
    for k, faults in itertools.product((1, 2, 3), itertools.product(conditions, repeat=3)):
        survivors = [SurveyedReplica(f"pg{i + 2}", received=100, **fault) for i, fault in enumerate(faults)]
        acknowledging_sets = itertools.combinations(faults, 0 if level in ("off", "local") else k)
        expected = all({} in replicas for replicas in acknowledging_sets)
        assert rules.is_quorum_proven(survivors, SyncReplicationSetting(mode, k, level)) == expected, (k, faults)


@pytest.mark.parametrize("level", ["off", "local", "remote_write", "on", "remote_apply"])
@pytest.mark.parametrize("mode", ["ANY", "FIRST"])
def test_capped_setting_keeps_its_level_and_is_restored_when_the_replicas_return(mode, level) -> None:
    for k, followers in itertools.product((1, 2, 3), range(4)):
        before = SyncReplicationSetting(mode, k, level)
        capped = rules.cap_sync_setting(before, followers)
        assert (capped.k, capped.level) == (min(k, followers), level)
        assert rules.cap_sync_setting(choose_strictest_setting([capped, before]), 3) == before


def test_synchronous_setting_is_capped_at_the_remaining_replicas() -> None:
    assert [rules.cap_sync_setting(ANY_2, followers).guaranteed_replicas for followers in (3, 2, 1, 0)] == [2, 2, 1, 0]


def test_strictest_setting_keeps_the_standby_count_and_the_commit_level() -> None:
    """The result does not depend on the order of the nodes."""
    for one, other, expected in [
        (ASYNC.with_level("local"), ANY_1.with_level("local"), ANY_1.with_level("local")),
        (ANY_1.with_level("off"), ANY_2.with_level("off"), ANY_2.with_level("off")),
        (ASYNC.with_level("off"), ASYNC, ASYNC),
        (ANY_2.with_level("local"), ANY_1, ANY_1),
        (ANY_1.with_level("off"), ASYNC, ANY_1.with_level("local")),
    ]:
        assert choose_strictest_setting([one, other]) == choose_strictest_setting([other, one]) == expected
