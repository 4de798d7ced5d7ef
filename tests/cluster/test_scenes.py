"""What a student does to live servers in a lesson has the consequence that the lesson tells of."""

from __future__ import annotations

import threading

import pytest

from labkit._internal import paths
from labkit.clusters.waiting import wait_until
from labkit.course.demos.base import DemoRunner, DemoView
from labkit.course.demos.concurrency_sweep import FillThePool
from labkit.course.demos.read_scaling import ExplainOnBoth
from labkit.course.demos.routing import HEALTH_CHECKED, ROUND_ROBIN, StopAReplica
from labkit.errors import BadInput
from labkit.experiments.explain_statements import explain

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("lab_data")]
EXPLAIN = "EXPLAIN (ANALYZE, BUFFERS) on both"


class Student:
    def __init__(self) -> None:
        self.sight: DemoView | None = None
        self.why, self.over = "", threading.Event()

    def waits(self, doing: str) -> None:
        del doing

    def sees(self, sight: DemoView, refusal: str) -> None:
        self.sight, self.why = sight, refusal

    def ended(self, why: str) -> None:
        self.why = why
        self.over.set()


def test_users_beyond_the_pool_wait_and_a_scene_that_is_left_alone_ends() -> None:
    scene, student, before = FillThePool(), Student(), set(paths.clusters().glob("*"))
    playing = DemoRunner(scene, student)

    def users_queue() -> bool:
        step = scene.steps.get((16, 4)) if student.sight else None
        return step is not None and step.wait_ms > 2 * step.query_ms

    try:
        for _ in range(3):
            playing.press("Double the users")
        wait_until(users_queue, 90, "16 users to wait twice as long as their queries take", interval_s=0.1)
        playing._idle_s = 0.1
        assert student.over.wait(90)
    finally:
        playing.stop()
        playing.wait()
    assert "no button" in student.why
    assert set(paths.clusters().glob("*")) <= before


def test_only_the_route_that_does_not_look_keeps_failing_at_a_dead_replica() -> None:
    scene = StopAReplica()
    with scene.running():
        scene.current_view().press("Kill pg3")
        wait_until(lambda: scene.failed_reads()[ROUND_ROBIN] > scene.failed()[HEALTH_CHECKED] + 20, 30, "reads to fail")
        assert [button.words for button in scene.current_view().verbs] == ["Start pg3 again"]


def test_explain_shows_the_same_scan_on_both_servers_and_writes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    def explain_briefly(*arguments, **named):
        """Shorten the repetitions, which only measure the duration."""
        return explain(*arguments, **named | {"seconds": 0.3})

    monkeypatch.setattr("labkit.course.demos.read_scaling.explain", explain_briefly)
    scene = ExplainOnBoth()
    with scene.running():
        scene.current_view().press(EXPLAIN)
        assert scene.found is not None
        primary, replica = scene.found.measured.primary, scene.found.measured.replica
        assert primary.plan == replica.plan == ("Aggregate", "  Seq Scan on orders")
        assert primary.hit + primary.read == replica.hit + replica.read > 1000
        assert primary.all_visible_rows == 300_000
        for writes in ("DELETE FROM orders", "CREATE TABLE more AS SELECT 1", "SELECT 1; DROP TABLE orders"):
            scene.typed = writes
            with pytest.raises(BadInput, match="pg2 refuses"):
                scene.current_view().press(EXPLAIN)
        scene.typed = ExplainOnBoth.typed
        scene.current_view().press("Add an index on region")
        assert "Index Only Scan" in scene.found.measured.replica.plan[-1]
        assert scene.found.measured.primary.all_visible_rows == 0
