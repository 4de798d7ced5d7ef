"""What a student sees after each step of lessons 00, 11 and 13, on real servers."""

import pytest
from fixtures.demos import press_button

import labkit
from labkit.analysis.animation import Frame
from labkit.course import outline
from labkit.course.demos.promotion_crash import PromotionCrashDemo
from labkit.course.lessons.failover import LESSON
from labkit.course.runtime import headless
from labkit.experiments.failover.drill import FailoverDrill

pytestmark = pytest.mark.long


def after(drill: FailoverDrill, *verbs: str) -> Frame:
    for verb in verbs:
        getattr(drill, verb)()
    look = drill.look()
    assert [summary.step.name for summary in look.summaries] == list(verbs)
    assert look.frame is not None
    return look.frame


@pytest.mark.usefixtures("provider", "small_clusters")
def test_first_lesson_runs_a_failover_that_loses_no_row(tmp_path) -> None:
    small = {"cluster": "first-lesson", "before_s": 0.3, "after_s": 0.2, "writers": 2, "think_s": 0.02}
    run = headless.execute_lesson(outline.list_lesson_notebooks()[0], small, tmp_path / "executed.ipynb").run
    assert (run.status, run.parameters["cluster"]) == ("complete", "first-lesson")
    assert [block.counts.lost for block in run.blocks] == [0]


@pytest.mark.usefixtures("provider", "small_clusters")
def test_animation_frame_after_each_drill_step_agrees_with_the_audit() -> None:
    small = {"cluster": "looked-at", "writers": 4, "before_s": 0.1, "behind_s": 1, "after_s": 0.1, "rejoin": False}
    with FailoverDrill(labkit.Failover.build({**LESSON.interactive_defaults, **small})) as drill:
        lost = after(drill, "write", "lose_primary")
        assert [server.state for server in lost.servers] == ["dead", "up", "up"]
        better, other = sorted(lost.servers[1:], key=lambda server: server.lacks)
        promoted = after(drill, "survey", "decide", "preflight", "fence", "promote")
        assert [s.name for s in promoted.servers if (s.role, s.state) == ("primary", "up")] == [better.name]
        held = after(drill, "repair", "route")
        assert (held.writers.to, held.writers.per_s) == ((better.name,), 0)
        assert after(drill, "repoint").writers.confirmed > held.writers.confirmed
        checked = after(drill, "stop_writing", "read_back")
        assert [server.lacks for server in checked.servers if server.role == "primary"] == [None, 0]
    assert drill.look().frame is None
    steps_ms, with_better, with_other = (question.compute_answer(drill.run).value for question in LESSON.questions)
    assert (with_better, with_other) == (0, other.lacks)
    assert other.lacks > 0
    assert steps_ms < drill.run.blocks[0].rto_ms - 1000, "the time between the steps is left out"


@pytest.mark.before_release
def test_promotion_crash_demo_crashes_the_replica_shows_its_log_and_recovers() -> None:
    scene = PromotionCrashDemo()
    with scene.run_servers_and_load():
        press_button(scene, "rm standby.signal")
        press_button(scene, "SELECT pg_promote()")
        assert "crashed" in scene.current_view().status
        assert "could not remove" not in scene.current_view().chart.html()
        press_button(scene, "Read the server's log")
        assert "could not remove" in scene.current_view().chart.html()
        press_button(scene, "Put the file back, and start")
        press_button(scene, "SELECT pg_promote()")
        assert scene.current_view().status.endswith("a primary.")
