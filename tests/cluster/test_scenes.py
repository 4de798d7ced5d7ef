"""What a student does to live servers in a lesson has the consequence that the lesson tells of."""

from __future__ import annotations

import threading

import pytest

from labkit import paths
from labkit.errors import BadInput
from labkit.experiments.concurrency_sweep.scene import FillThePool
from labkit.experiments.hands_on.playing import Playing
from labkit.experiments.hands_on.scene import Sight
from labkit.experiments.read_scaling.scene import ExplainOnBoth
from labkit.experiments.routing.scene import IN_TURN, WATCHED, StopAReplica
from labkit.lab.cluster.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("lab_data")]
EXPLAIN = "EXPLAIN (ANALYZE, BUFFERS) on both"


class Student:
    def __init__(self) -> None:
        self.sight: Sight | None = None
        self.why, self.over = "", threading.Event()

    def waits(self, doing: str) -> None:
        del doing

    def sees(self, sight: Sight, refusal: str) -> None:
        self.sight, self.why = sight, refusal

    def ended(self, why: str) -> None:
        self.why = why
        self.over.set()


def test_users_beyond_the_pool_wait_and_a_scene_that_is_left_alone_ends() -> None:
    scene, student, before = FillThePool(), Student(), set(paths.clusters().glob("*"))
    playing = Playing(scene, student, idle_s=4)
    try:
        for _ in range(3):
            playing.press("Double the users")
        assert student.over.wait(90)
    finally:
        playing.stop()
        playing.wait()
    assert "no button" in student.why
    assert scene.steps[16, 4].wait_ms > 2 * scene.steps[16, 4].query_ms
    assert set(paths.clusters().glob("*")) <= before


def test_only_the_route_that_does_not_look_keeps_failing_at_a_dead_replica() -> None:
    scene = StopAReplica()
    with scene.running():
        scene.look().press("Kill pg3")
        wait_until(lambda: scene.failed()[IN_TURN] > scene.failed()[WATCHED] + 20, 30, "reads to fail")
        assert [button.words for button in scene.look().verbs] == ["Start pg3 again"]


def test_explain_shows_the_same_scan_on_both_servers_and_writes_nothing() -> None:
    scene = ExplainOnBoth()
    with scene.running():
        scene.look().press(EXPLAIN)
        assert scene.found is not None
        primary, replica = scene.found.measured.primary, scene.found.measured.replica
        assert primary.plan == replica.plan == ("Aggregate", "  Seq Scan on orders")
        assert primary.hit + primary.read == replica.hit + replica.read > 1000
        assert primary.all_visible_rows == 300_000
        for writes in ("DELETE FROM orders", "CREATE TABLE more AS SELECT 1", "SELECT 1; DROP TABLE orders"):
            scene.typed = writes
            with pytest.raises(BadInput, match="pg2 refuses"):
                scene.look().press(EXPLAIN)
        scene.typed = ExplainOnBoth.typed
        scene.look().press("Add an index on region")
        assert "Index Only Scan" in scene.found.measured.replica.plan[-1]
        assert scene.found.measured.primary.all_visible_rows == 0
