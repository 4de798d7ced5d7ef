"""Choice of the replica to promote: the ranking, each manager's rule, and the reasons to refuse."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from labkit._internal.error_text import format_remedies
from labkit._internal.remedies import make_text_remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.failover.candidates import SurveyedReplica, choose_candidate

ANY_1 = SyncReplicationSetting("ANY", 1, "on")
ASYNC = SyncReplicationSetting("off")
LSN = st.integers(1, 2**40)


def test_highest_received_lsn_wins_over_highest_replayed_lsn() -> None:
    decision = choose_candidate(
        [SurveyedReplica("pg2", received=100, replayed=90), SurveyedReplica("pg3", received=120, replayed=80)], ANY_1
    )
    assert decision.chosen is not None
    assert decision.chosen.name == "pg3"
    assert decision.tabulate_candidates()[0].behind_best_bytes == 20


def test_newer_timeline_wins_over_higher_lsn() -> None:
    decision = choose_candidate(
        [SurveyedReplica("pg2", received=100, timeline=2), SurveyedReplica("pg3", received=120, timeline=1)], ASYNC
    )
    assert decision.chosen is not None
    assert decision.chosen.name == "pg2"


def test_pg_auto_failover_prefers_priority_while_other_managers_prefer_lsn() -> None:
    """pg3 has the most WAL, pg2 the higher priority; pg_auto_failover fetches what pg2 lacks."""
    survivors = [SurveyedReplica("pg2", received=100, priority=200), SurveyedReplica("pg3", received=120)]
    assert choose_candidate(survivors, ANY_1).choices == {
        "labkit": "pg3",
        "Patroni": "pg3",
        "pg_auto_failover": "pg2",
        "repmgr": "pg3",
    }


@pytest.mark.parametrize(
    ("replication", "survivors", "promoted"),
    [
        ("off", [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", received=120)], "pg3"),
        ("off", [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", received=120, priority=0)], "pg2"),
        ("off", [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", received=100, priority=200)], "pg3"),
        ("off", [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", answers=False)], "pg2"),
        ("ANY 1", [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", received=120)], "pg3"),
        ("ANY 1", [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", received=120, priority=0)], "pg2"),
        ("ANY 1", [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", answers=False)], None),
        ("ANY 2", [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", answers=False)], "pg2"),
        ("FIRST 1", [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", received=120)], "pg2"),
        ("FIRST 1", [SurveyedReplica("pg2", answers=False), SurveyedReplica("pg3", received=120)], None),
        ("FIRST 1", [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", answers=False)], "pg2"),
    ],
)
def test_modelled_patroni_choice_matches_observed_patroni_behaviour(
    replication: str, survivors: list[SurveyedReplica], promoted: str | None
) -> None:
    """Seen on Patroni 4.1.5; the cases that tell rules apart are tried again in test_patroni.py."""
    assert choose_candidate(survivors, SyncReplicationSetting.parse(replication)).choices["Patroni"] == promoted


def test_repmgr_ignores_wal_of_a_replica_that_has_not_streamed_since_restart() -> None:
    """pg3 has more WAL, all of it replayed. repmgr promotes pg2, and what only pg3 has is lost."""
    choices = choose_candidate(
        [SurveyedReplica("pg2", received=100, replayed=100), SurveyedReplica("pg3", replayed=120)], ASYNC
    ).choices
    assert choices["labkit"] == choices["Patroni"] == "pg3"
    assert choices["repmgr"] == "pg2"


@pytest.mark.parametrize(
    ("answering", "chosen"),
    [([True], "pg0"), ([True, False], None), ([True, True, False], "pg0"), ([True, False, False], None)],
)
def test_repmgr_promotes_only_if_most_replicas_respond(answering: list[bool], chosen: str | None) -> None:
    survivors = [SurveyedReplica(f"pg{i}", answers=answers, received=100) for i, answers in enumerate(answering)]
    assert choose_candidate(survivors, ASYNC).choices["repmgr"] == chosen


def test_pg_auto_failover_refuses_when_all_replicas_lag_too_far() -> None:
    """The lag of the most advanced replica decides, even if that replica has priority 0."""
    far = 17 * 2**20

    def choice(*survivors: SurveyedReplica) -> str | None:
        return choose_candidate(survivors, ASYNC, primary_lsn=2 * far).choices["pg_auto_failover"]

    assert choice(SurveyedReplica("pg2", received=far), SurveyedReplica("pg3", received=far)) is None
    assert choice(SurveyedReplica("pg2", received=far), SurveyedReplica("pg3", received=2 * far)) == "pg3"
    assert choice(SurveyedReplica("pg2", received=far), SurveyedReplica("pg3", received=2 * far, priority=0)) == "pg2"


def test_unprovable_quorum_is_refused_with_reason_and_remedy() -> None:
    decision = choose_candidate([SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", answers=False)], ANY_1)
    assert "quorum cannot" in decision.refusals[0]
    assert "pg3 does not respond" in decision.refusals[0]
    assert decision.remedies == (make_text_remedy("start pg3"),)
    assert decision.choices["pg_auto_failover"] is None


def test_asynchronous_replication_has_no_quorum_to_prove() -> None:
    survivors = [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", answers=False)]
    assert not choose_candidate(survivors, ASYNC, primary_lsn=100).refusals


def test_unknown_primary_lsn_is_refused_unless_a_quorum_proves_safety() -> None:
    survivors = [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", received=100)]
    (refusal,) = choose_candidate(survivors, ASYNC).refusals
    assert re.search("pg2.*not known", refusal)
    assert not choose_candidate(survivors, SyncReplicationSetting("ANY", 1, "on")).refusals, (
        "the quorum proves what the position would"
    )
    assert choose_candidate(survivors, SyncReplicationSetting("ANY", 1, "local")).refusals, "local waits for no replica"


def test_a_replica_too_far_behind_is_refused() -> None:
    decision = choose_candidate([SurveyedReplica("pg2", received=100)], ASYNC, primary_lsn=5_000, max_lag_bytes=1_000)
    assert "4,900 bytes" in decision.refusals[0]


def test_promotion_is_refused_when_a_paused_replica_has_more_wal() -> None:
    survivors = [SurveyedReplica("pg2", received=100), SurveyedReplica("pg3", received=120, replay_paused=True)]
    decision = choose_candidate(survivors, ANY_1)
    assert decision.chosen is not None
    assert decision.chosen.name == "pg2"
    assert "replay is paused" in decision.refusals[0]


@pytest.mark.parametrize(
    ("survivors", "helps"),
    [
        ([], "start a replica, or start the primary again"),
        ([SurveyedReplica("pg2", answers=False)], "start a replica, or start the primary again"),
        (
            [SurveyedReplica("pg2", received=1, replay_paused=True)],
            "SELECT pg_wal_replay_resume() on pg2 makes it eligible",
        ),
        ([SurveyedReplica("pg2", received=1, priority=0)], "raise the priority of pg2"),
    ],
)
def test_without_an_eligible_replica_nothing_can_be_promoted(survivors: list[SurveyedReplica], helps: str) -> None:
    """The remedy is separate from the reason, so that each interface can format it."""
    decision = choose_candidate(survivors, ASYNC)
    assert decision.chosen is None
    assert decision.impossible
    assert format_remedies(decision.remedies) == helps
    assert not [reason for reason in decision.impossible if ";" in reason]


@given(st.lists(LSN, min_size=1, max_size=6), st.integers(1, 6), st.data())
def test_replica_promoted_without_refusal_has_every_quorum_acknowledged_commit(
    received: list[int], k: int, data: st.DataObject
) -> None:
    """A commit is acknowledged when any k replicas have it; then some replicas are lost with the primary."""
    n = len(received)
    k = min(k, n)
    acknowledged = sorted(received)[n - k]  # the highest LSN that at least k replicas have
    lost = data.draw(st.sets(st.integers(0, n - 1), max_size=n))
    survivors = [
        SurveyedReplica(f"pg{i + 2}", answers=False) if i in lost else SurveyedReplica(f"pg{i + 2}", received=lsn)
        for i, lsn in enumerate(received)
    ]
    decision = choose_candidate(survivors, SyncReplicationSetting("ANY", k, "on"))
    if decision.chosen is not None and not decision.refusals:
        assert decision.chosen.highest_lsn >= acknowledged
    if len(lost) < k:
        assert decision.chosen is not None
        assert not decision.refusals
