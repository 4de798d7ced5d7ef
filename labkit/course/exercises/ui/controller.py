"""The controller of a lesson's exercise card: it handles clicks and builds the view, independently of any widget."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from labkit._internal import paths
from labkit._internal.error_text import escape_controls
from labkit.course.exercises.on_runs.grading import ParameterField
from labkit.course.exercises.on_servers.exercise import LiveClusterExercise
from labkit.course.exercises.rubric import RubricPoint
from labkit.course.exercises.ui import registry, submissions
from labkit.course.exercises.ui.view import CardView, ExerciseTab, FeedbackLine, InputField, SolvedPanel
from labkit.course.exercises.ui.workspaces import ClusterWorkspace, RunWorkspace
from labkit.errors import BadInput, LabkitError
from labkit.results.store import Run

_LABELS = {"NODE": "Server", "MS": "Milliseconds", "RATE": "Requests per second", "MODE/LEVEL": "Mode and level"}
_LABELS |= {"RUNS_A": "Baseline runs (A)", "RUNS_B": "Candidate runs (B)"}
_WIDE_FIELDS = ("CONNECTION_STRING", "RUNS_A", "RUNS_B")
_STATUS_BY_VERB = {
    "open": "Reading the run",
    "sample": "Reading the sample",
    "start": "Creating three servers and setting up the exercise (about 5 s)",
    "end": "Deleting the servers",
    "sql": "Waiting for the result (10 s at most for each server)",
    "log": "Reading the log",
    "make": "Running a short experiment on real servers (a minute or two)",
    "check": "Checking",
}
_SERVER_CHECK_STATUS = "Checking your solution on the servers; the check may stop or freeze one of them (up to 20 s)"


@dataclass(frozen=True)
class ButtonClick:
    """A button click. `target` names an exercise or a server, and `filled` maps field names to their contents."""

    verb: str
    target: str = ""
    filled: Mapping[str, str] = field(default_factory=dict)


@dataclass
class _ExerciseState:
    """The state of one exercise in the card."""

    work: ClusterWorkspace | RunWorkspace
    points: Sequence[RubricPoint] = ()
    wants_hint: bool = False
    problem: str = ""

    @property
    def is_right(self) -> bool:
        return bool(self.points) and all(point.right for point in self.points)


class ExerciseCardController:
    """The state and actions of one lesson's exercises. `show` receives each new view, in the thread of `click`."""

    def __init__(self, notebook: str, run: Run | None, show: Callable[[CardView], None]) -> None:
        self._pages = {
            task.name: _ExerciseState(
                ClusterWorkspace(task) if isinstance(task, LiveClusterExercise) else RunWorkspace(task, run)
            )
            for task in registry.list_lesson_exercises(notebook)
        }
        solved = submissions.solved_exercises()
        self._name = min(self._pages, key=lambda name: name in solved)
        self._show, self._status, self._running_verb = show, "", ""
        self._busy, self._view_lock = threading.Lock(), threading.Lock()

    def click(self, click: ButtonClick) -> None:
        """Handle a click, and return when its action has finished.

        While an action is running, only Hint and Stop are accepted. While a tab is opening, other clicks wait for it.
        """
        page = self._pages[self._name]
        if click.verb == "hint":
            page.wants_hint = True
        elif click.verb == "stop" and isinstance(page.work, RunWorkspace):
            page.work.stop()
        elif click.verb in _STATUS_BY_VERB and self._busy.acquire(blocking=self._running_verb == "open"):
            try:
                if click.verb == "open" and click.target in self._pages:
                    self._name = click.target
                self._run_action(self._pages[self._name], click)
            finally:
                self._status = self._running_verb = ""
                self._busy.release()
                self._set_status("")
            return
        self._set_status(self._status)

    def _run_action(self, page: _ExerciseState, click: ButtonClick) -> None:
        page.problem, self._running_verb = "", click.verb
        self._set_status(
            _SERVER_CHECK_STATUS
            if click.verb == "check" and isinstance(page.work, ClusterWorkspace)
            else _STATUS_BY_VERB[click.verb]
        )
        try:
            self._dispatch_click(page, click)
        except (LabkitError, OSError) as error:
            page.problem = _format_as_sentence(str(error))
        except Exception as error:
            # Show the error in the card, because a notebook does not display a thread's traceback.
            page.problem = f"This is a bug in labkit: {error!r}"
            raise

    def _dispatch_click(self, page: _ExerciseState, click: ButtonClick) -> None:
        match click.verb, page.work:
            case "open", RunWorkspace() as work:
                work.find_run()
            case "sample", RunWorkspace(sample=Run() as sample) as work:
                work.use_run(sample)
            case "make", RunWorkspace() as work:
                page.points = ()
                work.record_run(
                    click.filled,
                    lambda line: self._set_status(f"{_STATUS_BY_VERB['make']}. {_format_as_sentence(line, end='')}"),
                )
                if not work.task.answer:
                    self._grade_and_log_answer(page, {})
            case "start", ClusterWorkspace() as work:
                page.points = ()
                work.start()
            case "end", ClusterWorkspace(is_started=True) as work:
                work.end()
            case "sql", ClusterWorkspace() as work:
                work.run_sql(click.target, click.filled.get("sql", ""))
            case "log", ClusterWorkspace() as work:
                work.read_log(click.target)
            case "check", _:
                self._grade_and_log_answer(page, click.filled)

    def _grade_and_log_answer(self, page: _ExerciseState, filled: Mapping[str, str]) -> None:
        task, page.points, page.wants_hint = page.work.task, (), False
        answer = [filled.get(name, "").strip() for name in task.answer]
        if missing := [
            _format_field_label(name).lower() for name, word in zip(task.answer, answer, strict=True) if not word
        ]:
            raise BadInput(f"give your answer first: {' and '.join(missing)}")
        attempt, page.points = page.work.check(answer)
        try:
            paths.data_folder().mkdir(parents=True, exist_ok=True)
            submissions.append_submission(task.name, attempt, solved=page.is_right)
        except (OSError, BadInput) as error:  # Show the grade even if it cannot be saved.
            page.problem = _format_as_sentence(f"your progress could not be saved: {error}")

    def _set_status(self, status: str) -> None:
        with self._view_lock:
            self._status = status
            self._show(self.view())

    def view(self) -> CardView:
        page = self._pages[self._name]
        work, task = page.work, page.work.task
        solved = submissions.solved_exercises() | {name for name, tab_page in self._pages.items() if tab_page.is_right}
        servers = work.servers() if isinstance(work, ClusterWorkspace) else []
        worksheet = work.worksheet if isinstance(work, RunWorkspace) else None
        choices = worksheet.choices if worksheet else {"NODE": [server.name for server in servers]}
        offers = self._list_available_actions(work)
        missed = [point.hint for point in page.points if not point.right]
        return CardView(
            tally=f"{registry.format_progress(solved)} solved in all lessons",
            tabs=[_build_tab(tab_page.work.task, name in solved) for name, tab_page in self._pages.items()],
            name=task.name,
            task=task.task,
            offers=offers,
            about=_describe_workspace(work),
            servers=servers,
            first_sql=task.first_sql if isinstance(task, LiveClusterExercise) else "",
            printed=work.printed if isinstance(work, ClusterWorkspace) and servers else [],
            worksheet=worksheet,
            blanks=[_build_parameter_field(blank) for blank in work.task.blanks]
            if isinstance(work, RunWorkspace)
            else [],
            answers=[_build_answer_field(name, choices.get(name, ())) for name in task.answer if "check" in offers],
            waiting=self._status,
            is_busy=self._running_verb not in ("", "open"),
            problem=page.problem,
            remarks=[FeedbackLine(point.right, point.feedback) for point in page.points],
            hints=list(dict.fromkeys([*missed, task.guide.hint])) if page.wants_hint else [],
            reward=_build_solved_panel(task, solved)
            if page.is_right or (task.name in solved and not page.points)
            else None,
        )

    def _list_available_actions(self, work: ClusterWorkspace | RunWorkspace) -> dict[str, str]:
        """Return the available actions with their button labels."""
        if isinstance(work, ClusterWorkspace):
            begun = {"check": "Check", "start": "Start again", "end": "Delete the servers"}
            return begun if work.is_started else {"start": "Start"}
        offers = {"stop": "Stop"} if self._running_verb == "make" else {}
        if not work.task.answer:
            return offers | {"make": "Run and check", "check": "Check my earlier runs" if work.run is None else "Check"}
        if work.run is not None:
            return offers | {"check": "Check"} | ({"make": "Make another run"} if work.task.of_several_runs else {})
        if not work.has_searched:
            return offers
        return offers | {"make": "Make a run"} | ({"sample": "Use the recorded sample"} if work.sample else {})


def _describe_workspace(work: ClusterWorkspace | RunWorkspace) -> str:
    if isinstance(work, ClusterWorkspace):
        if work.is_started:
            return "You can safely break these servers. They are deleted when the kernel ends."
        other = f" It deletes the servers of {work.exercise_to_be_replaced}." if work.exercise_to_be_replaced else ""
        return f"Start creates three servers for this task, in about 5 s.{other}"
    if work.run is not None:
        is_sample = work.run.path.is_relative_to(paths.sample_runs_folder())
        return f"From {'the recorded sample' if is_sample else 'your run'} {work.run.id}."
    if not work.has_searched:
        return ""
    if work.unsuitable_reason:
        return f"This task needs another run: {work.unsuitable_reason}."
    return "This task needs a short run, which takes a minute or two."


def _format_as_sentence(text: str, end: str = ".") -> str:
    """Format a message as a sentence, but do not capitalise a leading identifier."""
    text = escape_controls(text).rstrip()
    is_name = any(character.isdigit() or character == "_" for character in text.partition(" ")[0])
    return (text if is_name else text[:1].upper() + text[1:]) + end * (text[-1:] not in ".?" and "\n" not in text)


def _format_field_label(name: str) -> str:
    return _LABELS.get(name) or name.replace("_", " ").capitalize()


def _build_answer_field(name: str, choices: Sequence[str]) -> InputField:
    return InputField(
        name, _format_field_label(name), "one" if choices else "wide" if name in _WIDE_FIELDS else "line", choices
    )


def _build_parameter_field(blank: ParameterField) -> InputField:
    kind = "several" if blank.choices else "text" if blank.file else "line"
    return InputField(blank.parameter, blank.label, kind, blank.choices, blank.first)


def _build_tab(task: registry.AnyExercise, is_solved: bool) -> ExerciseTab:
    return ExerciseTab(task.name, registry.format_title(task), task.guide.difficulty, task.guide.minutes, is_solved)


def _build_solved_panel(task: registry.AnyExercise, solved: set[str]) -> SolvedPanel:
    is_code = registry.has_code_solution(task)
    name, next_label, lesson = "", "You have solved them all.", ""
    if following := registry.find_next_unsolved(task, solved):
        name, next_label = following.name, f"Next: {registry.format_title(following)} ({following.guide.tag})"
        if following.lesson != task.lesson:
            next_label, lesson = f"{next_label}, in lesson {following.lesson[:2]}", following.lesson
    return SolvedPanel(task.guide.explanation, task.caution, task.guide.solution, is_code, name, next_label, lesson)
