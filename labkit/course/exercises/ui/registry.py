"""The registry of all exercises, in course order."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Mapping
from functools import cache
from typing import TYPE_CHECKING, get_args

from labkit.course.exercises.live_cluster import EXERCISES
from labkit.course.exercises.live_cluster.exercise import LiveClusterExercise
from labkit.course.exercises.rubric import Difficulty
from labkit.errors import BadInput

if TYPE_CHECKING:
    from labkit.course.exercises.recorded_runs.grading import RecordedRunExercise

type AnyExercise = LiveClusterExercise | RecordedRunExercise


@cache
def all_exercises() -> Mapping[str, AnyExercise]:
    """Return all exercises by name, ordered by lesson and then by difficulty.

    Within a lesson, exercises that repeat one of the lesson's own questions come last.
    """
    from labkit.course.exercises.recorded_runs import RUN_EXERCISES  # imported here because it loads pandas

    def sort_key(task: AnyExercise) -> tuple[str, bool, int, int]:
        is_repeat = not isinstance(task, LiveClusterExercise) and task.repeats_lesson_question
        return task.lesson, is_repeat, get_args(Difficulty).index(task.guide.difficulty), task.guide.minutes

    exercises: list[AnyExercise] = [*EXERCISES.values(), *RUN_EXERCISES.values()]
    return {task.name: task for task in sorted(exercises, key=sort_key)}


def get_exercise(name: str) -> AnyExercise:
    """Return the exercise with this name. Raises BadInput with a close match or the list of names."""
    if name in EXERCISES:
        return EXERCISES[name]
    if name in all_exercises():
        return all_exercises()[name]
    close_matches = difflib.get_close_matches(name, all_exercises(), n=1)
    hint = f"did you mean {close_matches[0]!r}?" if close_matches else f"there are: {', '.join(all_exercises())}"
    raise BadInput(f"unknown exercise {name!r}; {hint}")


def list_lesson_exercises(notebook: str) -> list[AnyExercise]:
    return [task for task in all_exercises().values() if task.lesson == notebook]


def find_next_unsolved(task: AnyExercise, solved: Collection[str]) -> AnyExercise | None:
    """Return the next unsolved exercise. Search the same lesson first, then later lessons, then earlier ones."""
    unsolved = [other for other in all_exercises().values() if other.name != task.name and other.name not in solved]
    return min(unsolved, key=lambda other: (other.lesson < task.lesson, other.lesson), default=None)


def format_title(task: AnyExercise) -> str:
    return task.name.replace("-", " ").capitalize().replace("P99", "p99")


def has_code_solution(task: AnyExercise) -> bool:
    """Return whether the model solution is code rather than prose."""
    return isinstance(task, LiveClusterExercise) or any(blank.file for blank in task.parameter_fields)


def format_progress(solved: Collection[str]) -> str:
    """Format the student's progress, such as `6 of 34`."""
    return f"{len(all_exercises().keys() & solved)} of {len(all_exercises())}"


def format_exercise_list(tasks: Collection[AnyExercise], solved: Collection[str]) -> list[str]:
    """Format one line per exercise for the terminal."""
    return [
        f"{task.name:<24} {task.lesson.removesuffix('.ipynb'):<30} {task.guide.difficulty:<6} "
        f"{task.guide.minutes:>2} min  {'solved' if task.name in solved else ''}".rstrip()
        for task in tasks
    ]
