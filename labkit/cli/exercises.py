"""`labkit exercise`, which sets up an exercise, and `labkit check`, which checks the solution."""

import contextlib
import textwrap
import traceback
from collections.abc import Iterator, Sequence
from dataclasses import replace

import click

from labkit._internal import paths
from labkit._internal.error_text import escape_control_characters
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.cli.options import as_json_option, print_result
from labkit.clusters.reservation.cluster_locks import reserve_cluster
from labkit.clusters.reservation.teardown_guard import cancel_teardown
from labkit.course import outline
from labkit.course.exercises.live_cluster.exercise import (
    REPLICAS,
    LiveClusterExercise,
    build_start_exercise_remedy,
    mark_solved,
    read_current_exercise,
    read_unsolved_exercise,
)
from labkit.course.exercises.rubric import CriterionResult
from labkit.course.exercises.ui import registry, submissions
from labkit.course.exercises.ui.submissions import DEFAULT_CLUSTER, Submission
from labkit.errors import BadInput, LabkitError, RunNotFound
from labkit.kit import up_down

_QUOTED_ANSWERS = ("CONNECTION_STRING", "MODE/LEVEL")
"""Placeholders for answers that may contain spaces, and so need quotes in a shell."""
_cluster_option = click.option(
    "--name", default=DEFAULT_CLUSTER, show_default=True, help="Name of the exercise's cluster."
)


@click.command("exercise")
@click.argument("chosen", metavar="[EXERCISE]", required=False)
@_cluster_option
@click.option("--discard", is_flag=True, help="Delete the servers of an earlier exercise even if it is not solved.")
@click.option("--hint", is_flag=True, help="Only print a hint; do not change any server.")
def exercise_command(chosen: str | None, name: str, discard: bool, hint: bool) -> None:
    """Begin EXERCISE, or list all exercises and your progress.

    An exercise gives you a task on three new servers, or asks you to run an experiment. The new servers replace those
    of an earlier, solved exercise with the same --name. No other cluster is touched.
    """
    if chosen is None:
        if hint:
            raise BadInput("--hint needs the name of an exercise")
        solved = submissions.solved_exercises()
        click.echo("\n".join(registry.format_exercise_list(registry.all_exercises().values(), solved)))
        click.echo(f"\n{registry.format_progress(solved)} solved.")
        click.echo("Begin one with `labkit exercise EXERCISE`; `labkit check EXERCISE` says whether it is solved.")
        return
    task = registry.get_exercise(chosen)
    if hint:
        click.echo(textwrap.fill(task.guide.hint, 100))
        return
    if isinstance(task, LiveClusterExercise):
        _set_up_cluster(task, name, discard)
    click.echo(f"{registry.format_title(task)} ({task.guide.difficulty_and_duration})")
    click.echo(textwrap.fill(task.task, 100))
    option = f" --name {name}"
    if isinstance(task, LiveClusterExercise):
        click.echo(f"\nLook around:  labkit status{option}    labkit psql pg2{option}    labkit logs pg2{option}")
    else:
        from labkit.experiments.catalogue import EXPERIMENTS  # imported late, because it loads pydantic

        # Suggest a notebook in which to record the required run: normally the exercise's lesson. The last lesson
        # records no run, so for its exercises suggest the experiment's notebook instead.
        notebook = EXPERIMENTS[task.experiment].notebook if task.lesson == outline.LESSONS[-1] else task.lesson
        arguments = "".join(f" -p {parameter}" for parameter in task.parameters)
        click.echo(f"\nMake a run:   labkit run {task.experiment}{arguments}, or its notebook, {notebook}")
    name_option = option if isinstance(task, LiveClusterExercise) and name != DEFAULT_CLUSTER else ""
    click.echo(f"If stuck:     labkit exercise {task.name} --hint")
    click.echo(f"When done:    {_format_check_command(task)}{name_option}")


def _set_up_cluster(task: LiveClusterExercise, name: str, discard: bool) -> None:
    existing = up_down.find_cluster(name)
    if existing is not None and not read_current_exercise(existing):
        remedies = [Remedy("down", "deletes it", name=name, purge=True), make_text_remedy("choose another name")]
        raise BadInput(f"there is a cluster {name!r} already, which is not an exercise", remedy=remedies)
    # Raise instead of prompting: a prompt cannot be answered in a notebook cell.
    if existing is not None and not discard and (unsolved := read_unsolved_exercise(existing)):
        remedies = [
            build_start_exercise_remedy(task.name, name, discard=True),
            make_text_remedy("choose another name with --name"),
        ]
        raise BadInput(f"cluster {name} is the exercise {unsolved}, which is not solved yet", remedy=remedies)
    up_down.down(name, purge=True)
    cluster = up_down.up(name, REPLICAS)
    cancel_teardown(cluster.provider, name)
    cluster.wait_streaming()
    task.set_up_cluster(cluster)


@click.command("check")
@click.argument("chosen", metavar="EXERCISE")
@click.argument("answer", nargs=-1, metavar="[ANSWER]...")
@_cluster_option
@click.option(
    "--run", "run_name", help="The run to check, if the exercise needs one.  [default: your newest matching run]"
)
@click.option("--again", is_flag=True, help="Repeat the last check: the same answer, cluster and run.")
@as_json_option
def check_command(
    chosen: str, answer: tuple[str, ...], name: str, run_name: str | None, again: bool, as_json: bool
) -> None:
    """Check your solution of EXERCISE against the servers or the recorded run. Each failed check prints a hint.

    Exit code: 0 solved, 1 not yet, 2 the solution could not be checked.
    """
    with _report_check_errors(chosen, as_json):
        task = registry.get_exercise(chosen)
        submission = Submission(answer, name, run_name)
        submission = _load_last_submission(task, submission) if again else submission
        subject, points = _check_submission(task, submission)
    solved = all(point.is_met for point in points)
    lines = [*_format_rubric_feedback(points), f"{'Solved' if solved else 'Not yet'}, says {subject}."]
    if solved and not as_json:
        lines += _format_model_solution(task)
    if solved and isinstance(task, LiveClusterExercise):
        lines.append(f"The servers are still running; `labkit down --name {submission.cluster} --purge` removes them.")
    rows = [
        {"what": point.success_text, "right": point.is_met, "hint": None if point.is_met else point.hint}
        for point in points
    ]
    print_result(as_json, {"exercise": task.name, "asked": subject, "solved": solved, "points": rows}, *lines)
    if not solved:
        raise SystemExit(1)


@contextlib.contextmanager
def _report_check_errors(name: str, as_json: bool) -> Iterator[None]:
    """Report any error in the with-block as "the solution could not be checked".

    With --json, the error is printed as JSON, for grading scripts. The exit code is never 1, which would mean "not
    solved".
    """
    try:
        yield
    except BaseException as error:
        problem = error.reason if isinstance(error, LabkitError) else f"{type(error).__name__}: {error}"
        print_result(as_json, {"exercise": name, "solved": None, "problem": problem})
        if isinstance(error, LabkitError):
            error.exit_code = 2
        elif isinstance(error, Exception):
            if not isinstance(error, OSError):
                click.echo(escape_control_characters(traceback.format_exc()), err=True)
            raise LabkitError(f"{name} could not be checked: {problem}") from error
        raise


def _check_submission(task: registry.AnyExercise, submission: Submission) -> tuple[str, list[CriterionResult]]:
    """Check a student's solution. Return the name of the checked cluster or run, and the result of each criterion."""
    answer, name, run_name = submission.answer, submission.cluster or DEFAULT_CLUSTER, submission.run
    if len(answer) != len(task.answer):
        raise BadInput(f"{task.name} is checked with `{_format_check_command(task)}`")
    if isinstance(task, LiveClusterExercise):
        cluster = up_down.find_cluster(name)
        if cluster is None:
            remedy = build_start_exercise_remedy(task.name, name)
            raise BadInput(f"there is no cluster {name!r}: the exercise has not been started", remedy=remedy)
        task.require_prepared_cluster(cluster)
        with reserve_cluster(cluster.provider, name):
            points = task.check(cluster, answer)
        if all(point.is_met for point in points):
            mark_solved(cluster)
        _save_submission(task, submission, points)
        return f"cluster {name}", points
    from labkit.results.store import RunStore, open_run  # imported late: pyarrow takes 0.1 s to load

    try:
        # Without --run, check only the student's own runs, not the sample runs that come with labkit.
        if run_name:
            run = open_run(run_name, task.experiment)
            run._warn_if_sample()
            points = task.check(run, answer)
        else:
            run, points = task.select_and_grade_student_run(RunStore(paths.runs_folder()), answer)
    except RunNotFound as error:
        error.add_note("`labkit lab DIR` stores runs in DIR/data: set LABKIT_DATA=DIR/data in other terminals.")
        error.add_note("If you cannot make a run, --run latest checks the sample that comes with labkit.")
        raise
    _save_submission(task, replace(submission, run=str(run.path)), points)
    return f"run {run.id}", points


def _save_submission(task: registry.AnyExercise, submission: Submission, points: Sequence[CriterionResult]) -> None:
    """Save a submission so that `labkit check --again` can repeat it. Do nothing if the data folder does not exist."""
    if not paths.data_folder().is_dir():
        return
    try:
        submissions.append_submission(task.name, submission, solved=all(point.is_met for point in points))
    except (OSError, BadInput) as error:
        # A failure to save does not affect the result of the check.
        click.echo(f"this answer could not be saved for --again: {error}", err=True)


def _load_last_submission(task: registry.AnyExercise, current: Submission) -> Submission:
    """Return the student's previous submission, for `labkit check --again`. Raises BadInput.

    If there is none, and the exercise needs no answer on the command line, return `current`.
    """
    if current.answer or current.run:
        raise BadInput("--again repeats the last check: do not pass an answer or --run")
    if attempt := submissions.last_submission(task.name):
        return attempt
    if not task.answer:
        return current
    raise BadInput(f"{task.name} was not checked yet: {submissions.log_path()} has no answer to check again")


def _format_rubric_feedback(points: Sequence[CriterionResult]) -> Iterator[str]:
    for point in points:
        yield point.feedback
        if not point.is_met:
            yield textwrap.indent(textwrap.fill(f"Hint: {point.hint}", 92), " " * 9)


def _format_model_solution(task: registry.AnyExercise) -> Iterator[str]:
    """Yield the text shown after a solved exercise: explanation, model solution and the next exercise."""
    yield f"\n{textwrap.fill(task.guide.explanation, 100)}"
    if task.caution:
        yield textwrap.fill(f"Note: {task.caution}", 100)
    solution = task.guide.solution if registry.has_code_solution(task) else textwrap.fill(task.guide.solution, 96)
    yield f"\nA model solution:\n{textwrap.indent(solution, ' ' * 4)}\n"
    solved = submissions.solved_exercises() | {task.name}
    next_task = registry.find_next_unsolved(task, solved)
    next_hint = (
        f" Next: labkit exercise {next_task.name} ({next_task.guide.difficulty_and_duration})" if next_task else ""
    )
    yield f"{registry.format_progress(solved)} solved.{next_hint}"


def _format_check_command(task: registry.AnyExercise) -> str:
    words = (f"'{word}'" if word in _QUOTED_ANSWERS else word for word in task.answer)
    return " ".join(["labkit check", task.name, *words])
