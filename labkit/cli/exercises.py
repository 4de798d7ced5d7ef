"""Commands for exercises: exercise, which sets the task, and check, which judges what was done."""

from __future__ import annotations

import contextlib
import difflib
import json
import os
import textwrap
import traceback
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from labkit import files, paths
from labkit.checkers.points import Point
from labkit.cli.options import as_json_option, tell
from labkit.errors import BadInput, LabkitError, RunNotFound
from labkit.experiments import course
from labkit.lab import clusters
from labkit.lab.exercises import EXERCISES
from labkit.lab.exercises.exercise import REPLICAS, Exercise, begin, begun_on, note_solved, unsolved_on
from labkit.lab.reservation import alone_on, keep
from labkit.remedies import Remedy, advice
from labkit.wording import printable

if TYPE_CHECKING:
    from labkit.experiments.run_exercises.judging import RunExercise

CLUSTER = "exercise"
_CHECKS = "checks.jsonl"
"""In the data folder: a line for each answer that was judged, so that a teacher can have it judged again."""
_LAST_CHECKS = 100_000
_WITH_BLANKS = ("CONNECTION_STRING", "MODE/LEVEL")
"""Answers that a shell would take apart."""
own_cluster = click.option("--name", default=CLUSTER, show_default=True, help="Name of the exercise's cluster.")


@click.command()
@click.argument("chosen", metavar="[EXERCISE]", required=False)
@own_cluster
@click.option("--discard", is_flag=True, help="Delete the servers of an earlier exercise even if it is not solved.")
def exercise(chosen: str | None, name: str, discard: bool) -> None:
    """Begin EXERCISE, or list all exercises.

    An exercise gives you a task on three new servers, or asks you to make a run. A cluster of the same name from an
    earlier exercise is deleted if that is solved; no other cluster is touched.
    """
    if chosen is None:
        for each in sorted(_every().values(), key=lambda each: each.lesson):
            click.echo(f"{each.name:<24} {each.lesson.removesuffix('.ipynb')}")
        click.echo("\nBegin one with `labkit exercise EXERCISE`; `labkit check EXERCISE` says whether it is solved.")
        return
    task = _named(chosen)
    if isinstance(task, Exercise):
        _set_up(task, name, discard)
    click.echo(textwrap.fill(task.task, 100))
    where = f" --name {name}"
    if isinstance(task, Exercise):
        click.echo(f"\nLook around:  labkit status{where}    labkit psql pg2{where}    labkit logs pg2{where}")
    else:
        from labkit.experiments.catalogue import EXPERIMENTS  # with pandas

        # The last lesson is about runs of others.
        notebook = EXPERIMENTS[task.experiment].notebook if task.lesson == course.LESSONS[-1] else task.lesson
        asked = "".join(f" -p {each}" for each in task.parameters)
        click.echo(f"\nMake a run:   labkit run {task.experiment}{asked}, or its notebook, {notebook}")
    on_another = where if isinstance(task, Exercise) and name != CLUSTER else ""
    click.echo(f"When done:    {_checking(task)}{on_another}")


def _set_up(task: Exercise, name: str, discard: bool) -> None:
    there = clusters.find(name)
    if there is not None and not begun_on(there):
        helps = [Remedy("down", "deletes it", name=name, purge=True), advice("take another name")]
        raise BadInput(f"there is a cluster {name!r} already, which is no exercise", remedy=helps)
    # No question: nobody can answer one in a notebook's cell.
    if there is not None and not discard and (unsolved := unsolved_on(there)):
        helps = [begin(task.name, name, discard=True), advice("take another name with --name")]
        raise BadInput(f"cluster {name} is the exercise {unsolved}, which no check has found solved", remedy=helps)
    clusters.down(name, purge=True)
    cluster = clusters.up(name, REPLICAS)
    keep(cluster.provider, name)
    cluster.wait_streaming()
    task.begin(cluster)


@click.command()
@click.argument("chosen", metavar="EXERCISE")
@click.argument("answer", nargs=-1, metavar="[ANSWER]...")
@own_cluster
@click.option(
    "--run", "run_name", help="The run to check, if the exercise needs one.  [default: your newest that fits]"
)
@click.option("--again", is_flag=True, help="Repeat the last check: the same answer, cluster and run.")
@as_json_option
def check(chosen: str, answer: tuple[str, ...], name: str, run_name: str | None, again: bool, as_json: bool) -> None:
    """Check your solution of EXERCISE against the servers or the recorded run. Wrong points get a hint.

    Exit code: 0 solved, 1 not yet, 2 it could not be checked.
    """
    with _or_not_judged(chosen, as_json):
        task = _named(chosen)
        question = _Question(answer, name, run_name)
        question = _last(task, question) if again else question
        asked, points = _judged(task, question)
    solved = all(point.right for point in points)
    lines = [*_lines(points), f"{'Solved' if solved else 'Not yet'}, says {asked}."]
    if solved and task.caution:
        lines.append(textwrap.fill(f"Note: {task.caution}", 100))
    if solved and isinstance(task, Exercise):
        lines.append(f"Its servers are still running; `labkit down --name {question.cluster} --purge` ends them.")
    rows = [asdict(point) | {"hint": None if point.right else point.hint} for point in points]
    tell(as_json, {"exercise": task.name, "asked": asked, "solved": solved, "points": rows}, *lines)
    if not solved:
        raise SystemExit(1)


@contextlib.contextmanager
def _or_not_judged(name: str, as_json: bool) -> Iterator[None]:
    """Whatever goes wrong, whoever grades gets JSON, and never exit code 1, which says that it is not solved."""
    try:
        yield
    except BaseException as error:
        problem = error.reason if isinstance(error, LabkitError) else f"{type(error).__name__}: {error}"
        tell(as_json, {"exercise": name, "solved": None, "problem": problem})
        if isinstance(error, LabkitError):
            error.exit_code = 2
        elif isinstance(error, Exception):
            if not isinstance(error, OSError):
                click.echo(printable(traceback.format_exc()), err=True)
            raise LabkitError(f"{name} could not be checked: {problem}") from error
        raise


@dataclass(frozen=True)
class _Question:
    """A student's answer, and what it is about: the cluster of that name, or a run, if not the newest."""

    answer: Sequence[str]
    cluster: str
    run: str | None


def _judged(task: Exercise | RunExercise, question: _Question) -> tuple[str, list[Point]]:
    """What was asked, and what it said."""
    answer, name, run_name = question.answer, question.cluster, question.run
    if len(answer) != len(task.answer):
        raise BadInput(f"{task.name} is checked with `{_checking(task)}`")
    if isinstance(task, Exercise):
        cluster = clusters.find(name)
        if cluster is None:
            helps = begin(task.name, name)
            raise BadInput(f"there is no cluster {name!r}: the exercise was not begun", remedy=helps)
        task.check_begun(cluster)
        with alone_on(cluster.provider, name):
            points = task.check(cluster, answer)
        if all(point.right for point in points):
            note_solved(cluster)
        _note(task, question)
        return f"cluster {name}", points
    from labkit.run.store import RunStore, open_run  # with pyarrow, which takes a tenth of a second to load

    try:
        # A sample that comes with labkit is no student's work: it is judged only if it is named.
        if run_name:
            run = open_run(run_name, task.experiment)
            points = task.check(run, answer)
        else:
            run, points = task.judge_own(RunStore(paths.runs()), answer)
    except RunNotFound as error:
        error.add_note("After `labkit lab DIR` runs are in DIR/data: set LABKIT_DATA to that in other terminals.")
        error.add_note("If you cannot make a run, --run latest checks the sample that comes with labkit.")
        raise
    _note(task, replace(question, run=str(run.path)))
    return f"run {run.id}", points


def _note(task: Exercise | RunExercise, question: _Question) -> None:
    """Keep what is judged, where there is a folder for data: whoever asks about a sample may have none."""
    if not paths.data().is_dir():
        return
    try:
        with _checks().open("a+b") as file:
            is_torn = file.tell() and os.pread(file.fileno(), 1, file.tell() - 1) != b"\n"
            line = json.dumps({"exercise": task.name} | asdict(question))
            file.write((f"\n{line}\n" if is_torn else f"{line}\n").encode())
    except (OSError, BadInput) as error:  # the verdict stands
        click.echo(f"this answer could not be saved for --again: {error}", err=True)


def _checks() -> Path:
    """The file of answers. Raises BadInput if a pipe or the like is in its place, which may never end."""
    file = paths.data() / _CHECKS
    if file.exists() and not file.is_file():
        raise BadInput(f"{file} is not a regular file", remedy=advice("remove it"))
    return file


def _last(task: Exercise | RunExercise, asked: _Question) -> _Question:
    """What was judged last; what is `asked` if nothing was and it takes no answer. Raises BadInput."""
    if asked.answer or asked.run:
        raise BadInput("--again repeats the last check: give no answer and no --run")
    file = _checks()
    for line in reversed(files.tail(file, _LAST_CHECKS).splitlines()):
        with contextlib.suppress(ValueError):  # a crash or a full disk leaves part of a line
            match json.loads(line):
                case {"exercise": task.name, "answer": list(words), "cluster": str(name), "run": str() | None as run}:
                    return _Question([str(word) for word in words], name, run)
    if not task.answer:
        return asked
    raise BadInput(f"{task.name} was not checked yet: {file} has no answer to judge again")


def _lines(points: Sequence[Point]) -> Iterator[str]:
    for point in points:
        yield f"{'right' if point.right else 'WRONG'}  {point.what}"
        if not point.right:
            yield textwrap.indent(textwrap.fill(f"Hint: {point.hint}", 92), " " * 7)


def _checking(task: Exercise | RunExercise) -> str:
    words = (f"'{word}'" if word in _WITH_BLANKS else word for word in task.answer)
    return " ".join(["labkit check", task.name, *words])


def _every() -> Mapping[str, Exercise | RunExercise]:
    from labkit.experiments.run_exercises import RUN_EXERCISES  # with pandas

    return {**EXERCISES, **RUN_EXERCISES}


def _named(name: str) -> Exercise | RunExercise:
    """Raises BadInput listing those there are."""
    if name in EXERCISES:
        return EXERCISES[name]
    every = _every()
    if name in every:
        return every[name]
    near = difflib.get_close_matches(name, every, n=1)
    hint = f"did you mean {near[0]!r}?" if near else f"there are: {', '.join(every)}"
    raise BadInput(f"unknown exercise {name!r}; {hint}")
