"""Replication modes such as `ANY 1`, and their translation to and from synchronous_standby_names."""

import pytest

from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.errors import BadInput

REPLICAS = ["pg2", "pg3"]


@pytest.mark.parametrize(
    ("words", "setting", "states"),
    [
        ("off", "", ["async", "async"]),
        ("async", "", ["async", "async"]),
        ("FIRST 1", "FIRST 1 (pg2, pg3)", ["sync", "potential"]),
        ("first 2", "FIRST 2 (pg2, pg3)", ["sync", "sync"]),
        ("ANY 1", "ANY 1 (pg2, pg3)", ["quorum", "quorum"]),
    ],
)
def test_mode_maps_to_standby_names_and_sync_states(words: str, setting: str, states: list[str]) -> None:
    wanted = SyncReplicationSetting.parse(words)
    assert wanted.format_standby_names(REPLICAS) == setting
    assert list(wanted.expected_sync_states(REPLICAS).values()) == states


@pytest.mark.parametrize("words", ["", "ANY", "SOME 1", "ANY 1 (pg2)", "ANY -1"])
def test_malformed_replication_mode_is_rejected(words: str) -> None:
    with pytest.raises(BadInput, match="replication mode"):
        SyncReplicationSetting.parse(words)


@pytest.mark.parametrize(
    ("value", "meaning"),
    [("", "async"), ("pg2, pg3", "FIRST 1"), ("*", "FIRST 1"), ("2 (pg2, pg3)", "FIRST 2"), ("ANY 1 (pg2)", "ANY 1")],
)
def test_mode_is_parsed_from_any_form_of_synchronous_standby_names(value: str, meaning: str) -> None:
    assert str(SyncReplicationSetting.from_standby_names(value)) == meaning


def test_all_replication_problems_are_reported_together() -> None:
    with pytest.raises(BadInput) as refused:
        SyncReplicationSetting("SOME", 0, "fast").check_satisfiable(2)  # type: ignore[arg-type]
    assert len(refused.value.problems) == 3


@pytest.mark.parametrize(("level", "promised"), [("local", 0), ("remote_write", 1), ("on", 1), ("remote_apply", 1)])
def test_only_remote_commit_levels_guarantee_a_replica(level: str, promised: int) -> None:
    assert SyncReplicationSetting.parse("ANY 1", level).guaranteed_replicas == promised
