"""The lessons' interactive demos on real servers: each action has the effect that the lesson describes."""

import threading

import pytest
from fixtures.demos import press_button

from labkit._internal import paths
from labkit.clusters.waiting import wait_until
from labkit.course.demos.base import DemoRunner, DemoView
from labkit.course.demos.concurrency_sweep import PoolSaturationDemo
from labkit.course.demos.read_scaling import ExplainComparisonDemo
from labkit.course.demos.routing import HEALTH_CHECKED, ROUND_ROBIN, ReplicaFailureDemo
from labkit.errors import BadInput
from labkit.kit.explain_statements import explain

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("lab_data")]
EXPLAIN = "EXPLAIN (ANALYZE, BUFFERS) on both"


class Student:
    def __init__(self) -> None:
        self.sight: DemoView | None = None
        self.why, self.over = "", threading.Event()

    def on_busy(self, doing: str) -> None:
        del doing

    def on_view(self, view: DemoView, refusal: str) -> None:
        self.sight, self.why = view, refusal

    def on_stopped(self, why: str) -> None:
        self.why = why
        self.over.set()


def test_users_beyond_the_pool_size_queue_and_an_idle_demo_stops() -> None:
    demo, student, before = PoolSaturationDemo(), Student(), set(paths.clusters_folder().glob("*"))
    runner = DemoRunner(demo, student)

    def users_queue() -> bool:
        step = demo.measurements.get((16, 4)) if student.sight else None
        return step is not None and step.wait_ms > 2 * step.query_ms

    try:
        for _ in range(3):
            runner.queue_button_press("Double the users")
        wait_until(users_queue, 90, "16 users to wait twice as long as their queries take", interval_s=0.1)
        runner._idle_s = 0.1
        assert student.over.wait(90)
    finally:
        runner.stop()
        runner.wait()
    assert "no button" in student.why
    assert set(paths.clusters_folder().glob("*")) <= before


@pytest.mark.before_release
def test_round_robin_fails_more_reads_than_health_checks_after_a_replica_dies() -> None:
    demo = ReplicaFailureDemo()
    with demo.run_servers_and_load():
        press_button(demo, "Kill pg3")
        wait_until(
            lambda: demo.count_failed_reads()[ROUND_ROBIN] > demo.count_failed_reads()[HEALTH_CHECKED] + 20,
            30,
            "reads to fail",
        )
        assert [button.label for button in demo.current_view().buttons] == ["Start pg3 again"]


@pytest.mark.before_release
def test_explain_shows_the_same_scan_on_both_servers_and_writes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    def explain_briefly(*arguments, **named):
        """Shorten the repetitions, which only measure the duration."""
        return explain(*arguments, **named | {"seconds": 0.3})

    monkeypatch.setattr("labkit.course.demos.read_scaling.explain", explain_briefly)
    demo = ExplainComparisonDemo()
    with demo.run_servers_and_load():
        press_button(demo, EXPLAIN)
        assert demo.explanation is not None
        primary, replica = demo.explanation.measured.primary, demo.explanation.measured.replica
        assert primary.plan == replica.plan == ("Aggregate", "  Seq Scan on orders")
        assert primary.hit + primary.read == replica.hit + replica.read > 1000
        assert primary.all_visible_rows == 300_000
        for writes in ("DELETE FROM orders", "CREATE TABLE more AS SELECT 1", "SELECT 1; DROP TABLE orders"):
            demo.editable_text = writes
            with pytest.raises(BadInput, match="pg2 rejects"):
                press_button(demo, EXPLAIN)
        demo.editable_text = ExplainComparisonDemo.editable_text
        press_button(demo, "Add an index on region")
        assert "Index Only Scan" in demo.explanation.measured.replica.plan[-1]
        assert demo.explanation.measured.primary.all_visible_rows == 0
