"""A lesson does not praise a guess that its run refutes or cannot judge, and luck does not complete a quest."""

import re

import pytest

import labkit
from labkit.analysis.animation import ReaderStats, WriterStats
from labkit.course.lessons import durability_matrix, read_scaling, your_own_queries
from labkit.course.playground.cluster_state import ClusterState, ServerState
from labkit.course.playground.quests import QuestTracker
from labkit.course.playground.settings import PlaygroundSettings
from labkit.course.runtime.guesses import GuessResult
from labkit.course.runtime.lesson_spec import MeasuredAnswer
from labkit.experiments.durability_matrix import findings


@pytest.mark.parametrize(("guess", "was", "close"), [("100", 82, False), ("90", 82, True), ("100", 97, True)])
def test_guess_of_no_difference_is_graded_wrong_when_the_run_shows_a_clear_difference(
    guess: str, was: float, close: bool
) -> None:
    assert GuessResult(your_own_queries.LESSON.questions[0], guess, MeasuredAnswer(was, "")).is_good_guess == close


@pytest.mark.parametrize(("factor", "shown"), [(1.0, "1.0 times"), (1.004, "1.0 times"), (2.0, "2 times")])
def test_factor_of_one_is_shown_with_a_decimal(factor: float, shown: str) -> None:
    assert shown in GuessResult(read_scaling.LESSON.questions[0], "", MeasuredAnswer(factor, "")).heading


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.parametrize("kept", ["losing == 0", "mode == 'async'", "mode == 'ANY 1' and level == 'on'"])
def test_question_on_lost_rows_has_no_answer_without_losses_or_with_one_commit_mode(
    kept: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, losers = labkit.open_run("9ba61c"), durability_matrix.LESSON.questions[0]
    assert re.search("only.*no replica", losers.compute_answer(run).value)
    some = findings.summarize_by_mode_level_and_fault(run).query(kept)
    assert some["judged"].any()
    monkeypatch.setattr(findings, "summarize_by_mode_level_and_fault", lambda _: some)
    assert losers.compute_answer(run).value is None


def test_lesson_derives_299_trials_from_the_rule_of_three() -> None:
    assert "takes 299." in durability_matrix.LESSON.questions[2].compute_answer(labkit.open_run("9ba61c")).explanation


@pytest.mark.parametrize(
    ("switches", "ask", "done"),
    [
        ({"readers": "primary"}, ("pg1",), True),
        ({"stored": "visible"}, ("pg2",), False),
        ({"stored": "visible", "confirm": "any"}, ("pg2", "pg3"), False),
        ({"stored": "visible", "confirm": "any"}, ("pg2",), True),
    ],
)
def test_fresh_reads_task_is_completed_only_by_settings_that_guarantee_fresh_reads(
    switches: dict[str, str], ask: tuple[str, ...], done: bool
) -> None:
    replicas = (
        ServerState(name, "up" if name in ask else "dead", follows="pg1", streams=True) for name in ("pg2", "pg3")
    )
    servers, board = (
        (ServerState("pg1", "up", has_primary_role=True), *replicas),
        QuestTracker(["fresh"], managed=False),
    )
    for time_s in (0, 5):
        board.update(
            ClusterState(
                time_s,
                servers,
                servers[:1],
                {**PlaygroundSettings().switches, **switches},
                WriterStats(9, 9),
                ReaderStats(ask, 0),
            )
        )
    assert board.quests[0].done == done
