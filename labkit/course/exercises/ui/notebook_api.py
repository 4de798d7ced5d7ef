"""`labkit.exercises()`: a lesson's exercises, or the progress through all of them."""

from typing import Any

from markupsafe import Markup

from labkit._internal import notebook_context
from labkit.analysis.html_charts.markup import tag
from labkit.analysis.html_charts.notebook_output import build_html_output
from labkit.course import outline
from labkit.course.exercises.ui import registry, submissions
from labkit.errors import BadInput
from labkit.results.store import Run


def exercises(lesson: str | int | None = None, run: Run | None = None) -> ExercisesDisplay:
    """Show a lesson's exercises in the notebook. Use `labkit.exercises("01", run)` as a cell's last line.

    Without `lesson`, show which exercises are solved. Answers are graded against `run` if it is suitable, and otherwise
    against your newest suitable run. Nothing starts until you press a button. Outside an interactive notebook, the
    output is plain text.

    Raises BadInput.
    """
    numbers = {notebook.partition("_")[0]: notebook for notebook in outline.LESSONS}
    notebook = "" if lesson is None else numbers.get(str(lesson).partition("_")[0].zfill(2), "")
    problems = []
    if lesson is not None and not (str(lesson) and registry.list_lesson_exercises(notebook)):
        with_exercises = dict.fromkeys(task.lesson.partition("_")[0] for task in registry.all_exercises().values())
        problems.append(f"lesson: {lesson!r} has no exercises; lessons with exercises: {', '.join(with_exercises)}")
    if not isinstance(run, Run | None):
        problems.append(f"run: this is a {type(run).__name__}, not a run; omit it, or pass the lesson's run")
    if problems:
        raise BadInput(problems, subject="arguments")
    return ExercisesDisplay(notebook, run)


class ExercisesDisplay:
    """The result of `labkit.exercises()`, displayed as a widget, a progress overview or plain text."""

    def __init__(self, notebook: str, run: Run | None) -> None:
        self._notebook, self._run = notebook, run

    def __repr__(self) -> str:
        solved = submissions.solved_exercises()
        if not self._notebook:
            return f"{registry.format_progress(solved)} exercises are solved; `labkit exercise` lists them."
        tasks = registry.list_lesson_exercises(self._notebook)
        lines = [f"labkit exercise {task.name}  # {task.guide.difficulty_and_duration}" for task in tasks]
        return "\n".join(["Exercises, in JupyterLab or in a terminal:", *lines])

    def _repr_mimebundle_(self, **_: object) -> dict[str, Any]:
        outputs: dict[str, Any] = {"text/plain": repr(self)}
        if not notebook_context.is_interactive_notebook():
            return outputs
        if not self._notebook:
            return outputs | {"text/html": _render_progress_html()}
        from labkit.course.exercises.ui.card import ExerciseCard

        bundle, _metadata = ExerciseCard(self._notebook, self._run)._repr_mimebundle_()
        return dict(bundle) | outputs


def _render_progress_html() -> str:
    solved = submissions.solved_exercises()
    lessons = [
        tag("a", notebook.partition("_")[0], href=notebook, title=outline.read_lesson_title(notebook))
        + "\N{NO-BREAK SPACE}"
        + "".join("●" if task.name in solved else "○" for task in lesson_tasks)
        for notebook in outline.LESSONS
        if (lesson_tasks := registry.list_lesson_exercises(notebook))
    ]
    unsolved = [task for task in registry.all_exercises().values() if task.name not in solved]
    next_links = [
        "Next: " + tag("a", registry.format_title(task), href=task.lesson) + f" ({task.guide.difficulty_and_duration})"
        for task in unsolved[:1]
    ]
    heading = tag("b", registry.format_progress(solved)) + " exercises solved"
    return str(build_html_output(heading, Markup(" · ").join(lessons), *next_links).data["text/html"])
