"""Playground logic that needs no server, and the tailing of the write log."""

import itertools
import re
from pathlib import Path

import pytest

from labkit import BadInput
from labkit._internal import paths
from labkit.analysis.animation import ReaderStats, WriterStats, to_plain_text
from labkit.course.playground import actions, frame_builder, narration
from labkit.course.playground.cluster_state import ClusterState, ServerState
from labkit.course.playground.quests import QUEST_SPECS, QuestTracker
from labkit.course.playground.settings import QUESTS, PlaygroundSettings
from labkit.errors import RunUnreadable
from labkit.results.client_write_log import INTENT, OK, WriteLogFile, WriteLogTail


def test_write_log_tail_reads_each_record_once_while_the_log_stays_small(tmp_path: Path) -> None:
    file = tmp_path / "ledger"
    tail, seen = WriteLogTail(file), []
    assert tail.read_new() == []
    write_log = WriteLogFile(file, ["pg1", "pg2"], 0, most_transactions=5)
    for key in range(100):
        write_log.record_intent(key, 1, 1, key)
        if key % 3 == 0:
            seen += tail.read_new()
        write_log.record_outcome(key, 1, 1, key, OK)
    write_log.close()
    seen += tail.read_new()
    tail.close()
    assert [(e.key, e.node, e.kind) for e in seen] == [(k, "pg2", kind) for k in range(100) for kind in (INTENT, OK)]
    assert sum(each.stat().st_size for each in tmp_path.iterdir()) < 400


def test_write_log_tail_waits_for_the_rest_of_a_partial_record(tmp_path: Path) -> None:
    write_log = WriteLogFile(tmp_path / "whole", ["pg1"], 0)
    write_log.record_intent(7, 1, 0, 0)
    write_log.close()
    tail, seen = WriteLogTail(tmp_path / "slow"), []
    with (tmp_path / "slow").open("wb", buffering=0) as slow:
        for byte in (tmp_path / "whole").read_bytes():
            assert not seen
            slow.write(bytes([byte]))
            seen += tail.read_new()
    assert [entry.key for entry in seen] == [7]
    tail.close()
    (tmp_path / "slow").write_text("something else")
    with pytest.raises(RunUnreadable):
        tail.read_new()
    tail.close()


def test_all_invalid_settings_are_reported_together() -> None:
    with pytest.raises(BadInput, match=r"(?s)'moon'.*colour.*'win'"):
        PlaygroundSettings.from_options("lose, win", distance="moon", colour="red")
    assert PlaygroundSettings.from_options(confirm=None) == PlaygroundSettings()


def test_each_playground_task_has_a_lesson() -> None:
    assert tuple(QUEST_SPECS) == QUESTS
    assert all((paths.configs_folder().parent / "notebooks" / goal.notebook).exists() for goal in QUEST_SPECS.values())


@pytest.mark.parametrize("manager", ["", "Patroni"])
def test_hint_suggests_an_available_action_in_every_cluster_state(manager: str) -> None:
    troubles = (("up", False), ("up", True), ("dead", True), ("frozen", False))
    roles = ((True, False, False), (True, False, True), (True, True, False), (False, False, False))
    for states, (leads, rival, diverged) in itertools.product(itertools.product(troubles, repeat=3), roles):
        servers = tuple(
            ServerState(
                name,
                state,
                cut,
                is_primary,
                None if is_primary else "pg1",
                state == "up" and not cut,
                diverged and not is_primary,
            )  # type: ignore[arg-type]
            for name, (state, cut), is_primary in zip(("pg1", "pg2", "pg3"), states, (leads, rival, False), strict=True)
        )
        now = ClusterState(
            0,
            servers,
            servers[: 1 + rival],
            PlaygroundSettings().switches,
            WriterStats(9, 9),
            ReaderStats((), 0),
            manager,
        )
        for names in ((), *((name,) for name in QUESTS)):
            move = QuestTracker(names, managed=bool(manager)).suggest_next_step(now)
            assert to_plain_text(move.hint)
            if move.click and move.click[0] in actions.ACTIONS:
                assert not actions.explain_action_refusal(now, *move.click), now
            assert move.click or names or now.is_healthy or manager, now
        assert to_plain_text(frame_builder.build_frame(now, move).story)


def test_hint_mentions_the_leader_lease_only_while_patroni_waits_for_it_to_expire() -> None:
    def after(old: ServerState, vacant_s: float = 0.0) -> ClusterState:
        servers = (old, ServerState("pg2", "up", follows="pg1"), ServerState("pg3", "up", follows="pg1"))
        switches, readers = PlaygroundSettings().switches, ReaderStats((), 0)
        return ClusterState(
            0, servers, servers[:1], switches, WriterStats(9, 0), readers, "Patroni", leaderless_s=vacant_s
        )

    killed, unplugged, cut = (
        ServerState("pg1", "dead", has_primary_role=True),
        ServerState("pg1", "dead", True, True),
        ServerState("pg1", "up", True, True),
    )
    waits = [
        "waits until the lease" in to_plain_text(narration.suggest_repair_step(now).hint)
        for now in map(after, (killed, unplugged, cut))
    ]
    assert waits == [False, True, True]
    assert re.search("Nobody.*lease", to_plain_text(narration.suggest_repair_step(after(unplugged, 1)).hint))
    assert narration.suggest_repair_step(after(unplugged, 30)).click == ("start", "pg1")
    assert re.search("pg1.*partitioned.*Patroni", actions.explain_setting_change_refusal(after(cut), "confirm"))
    assert not actions.explain_setting_change_refusal(after(cut), "distance")
