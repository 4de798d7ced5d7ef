"""Exercises in a lesson, without a browser or a server: declarations, clicks on the card, and saved progress."""

import os
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from fixtures.command_line import invoke
from fixtures.synthetic_runs import shares_samples

import labkit
from labkit._internal import paths
from labkit.course import outline
from labkit.course.exercises.recorded_runs import RUN_EXERCISES
from labkit.course.exercises.ui import experiment_subprocess, registry, submissions
from labkit.course.exercises.ui.controller import ButtonClick, ExerciseCardController
from labkit.course.exercises.ui.view import ExerciseCardView
from labkit.errors import BadInput
from labkit.results.store import open_run

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _own_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))


def click(controller: ExerciseCardController, verb: str, target: str = "", **filled: str) -> ExerciseCardView:
    controller.handle_click(ButtonClick(verb, target, filled))
    return controller.build_view()


def test_every_lesson_has_exercises_with_three_sentence_explanations() -> None:
    assert {task.lesson for task in registry.all_exercises().values()} == set(outline.LESSONS)
    for task in registry.all_exercises().values():
        assert len(re.findall(r"\.(?: |$)", task.guide.explanation)) == 3, task.name


@shares_samples
def test_exercise_widget_checks_answers_gives_hints_and_rewards_a_correct_answer() -> None:
    controller = ExerciseCardController(outline.LESSONS[1], open_run("777bd0"), lambda _: None)
    view = click(controller, "open", "find-the-queue")
    assert view.worksheet is not None
    users, connections = (int(cell) for cell in view.worksheet.rows[0][1:3])
    assert "answer first" in click(controller, "check").problem
    view = click(controller, "check", PERCENT="5")
    assert [remark.words[:8] for remark in view.remarks] == ["Not yet:"]
    assert (view.hints, view.reward, view.tally[:2]) == ([], None, "0 ")
    assert len(click(controller, "hint").hints) == 2
    view = click(controller, "check", PERCENT=f"{100 * (1 - connections / users):.0f}")
    assert view.reward is not None
    assert (view.reward.next_name, view.reward.next_lesson, view.tally[:2]) == ("more-or-not", "", "1 ")
    assert invoke("check", "find-the-queue", "--again").exit_code == 0
    assert f"1 of {len(registry.all_exercises())}" in invoke("exercise").output
    assert f"1 of {len(registry.all_exercises())}" in repr(labkit.exercises())


@shares_samples
@pytest.mark.parametrize("name", [name for name, task in RUN_EXERCISES.items() if task.worksheet])
def test_worksheet_has_rows_that_match_its_headers(name: str) -> None:
    task = RUN_EXERCISES[name]
    assert task.worksheet is not None
    worksheet = task.worksheet(open_run(max((paths.sample_runs_folder() / task.experiment).iterdir())))
    assert worksheet.rows
    assert {len(row) for row in worksheet.rows} == {len(worksheet.heads)}
    assert worksheet.choices.keys() <= set(task.answer)


def test_exercise_widget_offers_no_check_when_the_run_lacks_the_data_to_grade_it() -> None:
    controller = ExerciseCardController(
        outline.LESSONS[11], open_run(min((paths.sample_runs_folder() / "failover").iterdir())), lambda _: None
    )
    view = click(controller, "open", "promote-the-other")
    assert re.search("not show.*other replica", view.about)
    assert view.offers.keys() == {"make", "sample"}
    assert "check" in click(controller, "sample").offers


def test_every_exercise_starts_its_experiment_with_valid_parameters() -> None:
    for task in RUN_EXERCISES.values():
        filled = {
            blank.parameter: task.guide.solution if blank.parameter == "workload" else blank.initial_text or "2"
            for blank in task.parameter_fields
            if blank.parameter
        } | {blank.parameter: blank.choices[0] for blank in task.parameter_fields if blank.choices}
        with experiment_subprocess.prepare_run_parameters(task, filled) as values:
            assert values.keys() >= filled.keys()


@pytest.mark.parametrize(
    ("name", "filled", "message"),
    [
        ("predict-the-outage", {}, "before the run"),
        ("predict-the-outage", {"expect_outage_ms": "soon"}, "soon"),
        ("change-one-thing", {"": "faster"}, "is not name=value"),
    ],
)
def test_invalid_input_is_reported_and_starts_no_run(name: str, filled: dict[str, str], message: str) -> None:
    controller = ExerciseCardController(RUN_EXERCISES[name].lesson, None, lambda _: None)
    click(controller, "open", name)
    controller.handle_click(ButtonClick("make", "", filled))
    assert message in controller.build_view().problem
    assert not paths.runs_folder().exists()


def test_exercises_display_as_text_outside_a_notebook_and_write_no_files(tmp_path: Path) -> None:
    shown = labkit.exercises("06")._repr_mimebundle_()
    assert list(shown) == ["text/plain"]
    assert "labkit exercise bring-a-replica-back" in shown["text/plain"]
    assert not list(tmp_path.iterdir())
    with pytest.raises(BadInput, match="2 problems"):
        labkit.exercises("99", "latest")  # type: ignore[arg-type]


def test_progress_survives_concurrent_writers_and_a_corrupt_log() -> None:
    names = list(registry.all_exercises())
    submissions.log_path().write_bytes(
        b'\xff\x00\n[]\n{"exercise": [], "solved": true}\n' + b"[" * 5000 + b'\n{"exercise": "fi'
    )
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: submissions.append_submission(name, submissions.Submission([]), solved=True), names))
    submissions.append_submission(names[0], submissions.Submission([]), solved=False)
    assert submissions.solved_exercises() == set(names)
    assert registry.find_next_unsolved(registry.get_exercise(names[0]), submissions.solved_exercises()) is None


@shares_samples
def test_correct_answer_is_rewarded_even_if_progress_cannot_be_saved() -> None:
    os.mkfifo(submissions.log_path())
    controller = ExerciseCardController(outline.LESSONS[1], open_run("777bd0"), lambda _: None)
    click(controller, "open", "more-or-not")
    view = click(controller, "check", ANSWER="unknown")
    assert view.reward is not None
    assert "not be saved" in view.problem


@shares_samples
def test_check_command_shows_the_model_solution_only_after_a_correct_answer() -> None:
    asked = ("check", "more-or-not", "--run", "777bd0")
    wrong, right = invoke(*asked, "more"), invoke(*asked, "unknown")
    assert (wrong.exit_code, right.exit_code) == (1, 0)
    assert "Not yet: `more`" in wrong.output
    assert "A model solution" not in wrong.output
    assert "A model solution" in right.output
    assert "Next: labkit exercise find-the-queue" in right.output
    assert "pg_is_in_recovery" in invoke("exercise", "find-the-primary", "--hint").output
    assert not paths.clusters_folder().exists()
