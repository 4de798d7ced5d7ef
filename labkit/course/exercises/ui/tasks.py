"""All exercises in the order of the course."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Mapping
from functools import cache
from typing import TYPE_CHECKING, TypeAlias, get_args

from labkit.course.exercises.on_servers import EXERCISES
from labkit.course.exercises.on_servers.exercise import Exercise
from labkit.course.exercises.points import Difficulty
from labkit.errors import BadInput

if TYPE_CHECKING:
    from labkit.course.exercises.on_runs.judging import RunExercise

Task: TypeAlias = "Exercise | RunExercise"


@cache
def every() -> Mapping[str, Task]:
    """By name, lesson by lesson, the easier one first. Those that their lesson has just answered come last in it."""
    from labkit.course.exercises.on_runs import RUN_EXERCISES  # with pandas

    def place(task: Task) -> tuple[str, bool, int, int]:
        repeats = not isinstance(task, Exercise) and task.repeats
        return task.lesson, repeats, get_args(Difficulty).index(task.guide.difficulty), task.guide.minutes

    both: list[Task] = [*EXERCISES.values(), *RUN_EXERCISES.values()]
    return {task.name: task for task in sorted(both, key=place)}


def named(name: str) -> Task:
    """Raises BadInput listing those there are."""
    if name in EXERCISES:
        return EXERCISES[name]
    if name in every():
        return every()[name]
    near = difflib.get_close_matches(name, every(), n=1)
    hint = f"did you mean {near[0]!r}?" if near else f"there are: {', '.join(every())}"
    raise BadInput(f"unknown exercise {name!r}; {hint}")


def of_lesson(notebook: str) -> list[Task]:
    return [task for task in every().values() if task.lesson == notebook]


def after(task: Task, solved: Collection[str]) -> Task | None:
    """What to do next: an unsolved one of the same lesson, else of the lessons after it, else of those before."""
    left = [other for other in every().values() if other.name != task.name and other.name not in solved]
    return min(left, key=lambda other: (other.lesson < task.lesson, other.lesson), default=None)


def title(task: Task) -> str:
    return task.name.replace("-", " ").capitalize().replace("P99", "p99")


def is_solved_by_code(task: Task) -> bool:
    """Whether its model solution is lines to type, and not sentences."""
    return isinstance(task, Exercise) or any(blank.file for blank in task.blanks)


def tally(solved: Collection[str]) -> str:
    """`6 of 34`."""
    return f"{len(every().keys() & solved)} of {len(every())}"


def listing(tasks: Collection[Task], solved: Collection[str]) -> list[str]:
    """A line for each, for a terminal."""
    return [
        f"{task.name:<24} {task.lesson.removesuffix('.ipynb'):<30} {task.guide.difficulty:<6} "
        f"{task.guide.minutes:>2} min  {'solved' * (task.name in solved)}".rstrip()
        for task in tasks
    ]
