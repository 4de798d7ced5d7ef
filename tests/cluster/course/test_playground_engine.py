"""The playground's engine, used as its page uses it. The tests share one engine, and each leaves it healthy."""

from collections.abc import Iterator

import numpy as np
import pytest
from fixtures.clusters import data_in, folder_for_servers, in_memory
from fixtures.playground_engine import audited, buttons, click, idle, make_whole, settled_price, shown, until, walk

from labkit.analysis.animation import Frame, to_plain_text
from labkit.course.playground import monitor, shop_workload
from labkit.course.playground.engine import PlaygroundEngine
from labkit.course.playground.settings import QUESTS, PlaygroundSettings
from labkit.failover import readback
from labkit.results import client_write_log

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("lab_data")]


@pytest.fixture(scope="module")
def stage() -> Iterator[PlaygroundEngine]:
    with folder_for_servers(in_memory()) as folder, data_in(folder):
        with PlaygroundEngine(PlaygroundSettings.from_options(QUESTS)) as live:
            yield live
            live.start_action("kill", "pg2")  # shut down while an action is in progress
        assert not live.control.links.folder.exists()
        assert "not run" in live.start_action("start", "pg2")


def missing_on(stage: PlaygroundEngine, name: str) -> set[int]:
    """Return the acknowledged orders that a node lacks, using only the write log file and the table."""
    written, _ = client_write_log.read_write_log_columns(stage.control.links.folder / "customers.ledger")
    present, _ = readback.read_primary_rows(stage.control.cluster.node(name), shop_workload.TABLE)
    return set(np.setdiff1d(written["key"][written["outcome"][0] == client_write_log.OK], present).tolist())


def done(frame: Frame) -> set[str]:
    return {quest.name for quest in frame.quests if quest.done}


def follow_hints(stage: PlaygroundEngine, quest: str) -> Frame:
    for _ in range(12):
        frame = until(stage, lambda each: not each.doing and (quest in done(each) or buttons(each, urged=True)))
        if quest in done(frame):
            return frame
        stage.start_action(*buttons(frame, urged=True)[0])
    raise AssertionError(f"the hints do not lead to {quest}: {stage.cluster_state}")


def test_promotion_loses_as_many_rows_as_the_promote_button_predicted(stage: PlaygroundEngine) -> None:
    assert buttons(idle(stage), urged=True) == [("unplug", "pg1")]
    click(stage, "cut", "pg3")
    until(stage, lambda frame: (shown(frame, "pg3").lacks or 0) > (shown(frame, "pg2").lacks or 0) + 30)
    click(stage, "unplug", "pg1")
    assert "dead" in stage.start_action("kill", "pg1")
    assert "partitioned" in stage.start_action("promote", "pg3")
    assert "no such button" in stage.start_action("rm -rf", "pg1")
    assert "pg1, pg2, pg3" in stage.start_action("kill", "pg9")
    click(stage, "reconnect", "pg3")
    price = settled_price(stage, "pg3")

    assert stage.start_action("promote", "pg3") == ""
    assert stage.start_action("promote", "pg2").startswith("One thing")
    assert audited(stage) == price > 0
    frame, missing = idle(stage), missing_on(stage, "pg3")
    (gone,) = frame.audit
    assert gone.count == len(missing) == price
    assert set(gone.rows) <= {shop_workload.describe_order(key) for key in missing}
    assert f"{price} acknowledged order" in to_plain_text(frame.story)
    assert "lose" in done(frame)
    make_whole(stage)


@pytest.mark.before_release
def test_following_the_hints_completes_the_playground_tasks_and_every_lost_row_is_reported(
    stage: PlaygroundEngine,
) -> None:
    before = missing_on(stage, stage.cluster_state.primary.name)
    follow_hints(stage, "keep")
    assert missing_on(stage, stage.cluster_state.primary.name) == before

    waiting = follow_hints(stage, "wait").writers
    assert waiting is not None
    assert (waiting.waiting, waiting.per_s) == (10, 0)

    frame = follow_hints(stage, "split")
    old, new = (each.name for each in stage.cluster_state.primaries)
    for listing, other in zip(frame.audit, (new, old), strict=True):
        assert listing.rows
        assert set(listing.rows) <= {shop_workload.describe_order(key) for key in missing_on(stage, other)}
    click(stage, "rejoin", old)
    assert audited(stage) == len(missing_on(stage, new) - before) > 0
    make_whole(stage)


@pytest.mark.before_release
def test_synchronous_mode_acknowledges_no_commit_without_a_replica(stage: PlaygroundEngine) -> None:
    old, (ahead, behind) = stage.cluster_state.primary.name, (each.name for each in stage.cluster_state.replicas)

    def acknowledged_once_stalled(story_text: str) -> int:
        frame = until(
            stage, lambda each: story_text in to_plain_text(each.story) and each.writers and not each.writers.per_s
        )
        assert frame.writers is not None
        return frame.writers.confirmed

    # The primary is frozen when synchronous replication is switched on.
    for step in (("confirm", "primary"), ("cut", behind)):
        click(stage, *step)
    until(stage, lambda frame: (shown(frame, behind).lacks or 0) > (shown(frame, ahead).lacks or 0) + 30)
    for step in (("cut", ahead), ("freeze", old), ("confirm", "any")):
        click(stage, *step)
    before = acknowledged_once_stalled("frozen")
    click(stage, "thaw", old)
    assert acknowledged_once_stalled("Every customer waits") == before

    # The other replica is too far ahead to follow, so it must not acknowledge orders that it never receives.
    for step in (("unplug", old), ("reconnect", ahead), ("reconnect", behind), ("promote", behind)):
        click(stage, *step)
    waiting_s = until(stage, lambda each: "Every customer waits" in to_plain_text(each.story)).time_s
    until(stage, lambda each: each.time_s > waiting_s + 1)  # it would have connected by now
    assert acknowledged_once_stalled("Every customer waits") == before
    click(stage, "distance", "room")
    make_whole(stage)


@pytest.mark.before_release
def test_cluster_recovers_after_random_actions(stage: PlaygroundEngine) -> None:
    click(stage, "distance", "room")
    walk(stage, seed=3, steps=6)


@pytest.mark.before_release
def test_orders_table_stays_bounded_while_a_replica_is_partitioned(
    stage: PlaygroundEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    for switch, value in (("confirm", "primary"), ("distance", "room"), ("readers", "copies")):
        click(stage, switch, value)
    primary, copy = stage.control.cluster.node(stage.cluster_state.primary.name), stage.cluster_state.replicas[0].name
    monkeypatch.setattr(monitor, "KEPT_ORDERS", 50)
    until(stage, lambda _: len(readback.read_primary_rows(primary, shop_workload.TABLE)[0]) < 200)
    monkeypatch.setattr(monitor, "MAX_ORDERS", 450)
    click(stage, "cut", copy)
    frame = until(stage, lambda each: stage.cluster_state.is_table_full and each.writers and not each.writers.per_s)
    assert buttons(frame, urged=True) == [("reconnect", copy)]
    assert frame.readers is not None
    assert frame.readers.stale_share
    click(stage, "reconnect", copy)
    frame = until(stage, lambda _: stage.cluster_state.is_healthy)
    assert (shown(frame, primary.name).has or 0) > 450
    assert {"behind", "past", "mend"} <= done(frame)
