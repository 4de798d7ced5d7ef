"""The controller of the exercise card, a lesson's exercise UI. It handles clicks and builds the view model."""

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from labkit._internal import paths
from labkit._internal.error_text import escape_control_characters
from labkit.course.exercises.live_cluster.exercise import LiveClusterExercise
from labkit.course.exercises.recorded_runs.grading import RunParameterInputField
from labkit.course.exercises.rubric import CriterionResult
from labkit.course.exercises.ui import registry, submissions
from labkit.course.exercises.ui.view import ExerciseCardView, ExerciseTab, FeedbackLine, InputField, SolvedPanel
from labkit.course.exercises.ui.workspaces import ClusterExerciseWorkspace, RunExerciseWorkspace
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
    """One exercise's state in the notebook UI, such as its cluster or run and its latest grade."""

    workspace: ClusterExerciseWorkspace | RunExerciseWorkspace
    points: Sequence[CriterionResult] = ()
    wants_hint: bool = False
    problem: str = ""

    @property
    def is_right(self) -> bool:
        return bool(self.points) and all(point.is_met for point in self.points)


class ExerciseCardController:
    """Holds the state of one lesson's exercises, and handles the student's clicks.

    The callback `show` receives each updated view. It is called in the thread that called `handle_click`.
    """

    def __init__(self, notebook: str, run: Run | None, show: Callable[[ExerciseCardView], None]) -> None:
        self._states = {
            task.name: _ExerciseState(
                ClusterExerciseWorkspace(task)
                if isinstance(task, LiveClusterExercise)
                else RunExerciseWorkspace(task, run)
            )
            for task in registry.list_lesson_exercises(notebook)
        }
        solved = submissions.solved_exercises()
        self._name = min(self._states, key=lambda name: name in solved)
        self._show, self._status, self._running_verb = show, "", ""
        self._busy, self._view_lock = threading.Lock(), threading.Lock()

    def handle_click(self, click: ButtonClick) -> None:
        """Handle a click, and return when its action has finished.

        While another action is running, all clicks except Hint and Stop are ignored. But if the running action is
        opening an exercise's tab, the click waits for it to finish and is then handled.
        """
        state = self._states[self._name]
        if click.verb == "hint":
            state.wants_hint = True
        elif click.verb == "stop" and isinstance(state.workspace, RunExerciseWorkspace):
            state.workspace.stop_experiment()
        elif click.verb in _STATUS_BY_VERB and self._busy.acquire(blocking=self._running_verb == "open"):
            try:
                if click.verb == "open" and click.target in self._states:
                    self._name = click.target
                self._run_action(self._states[self._name], click)
            finally:
                self._status = self._running_verb = ""
                self._busy.release()
                self._set_status("")
            return
        self._set_status(self._status)

    def _run_action(self, state: _ExerciseState, click: ButtonClick) -> None:
        state.problem, self._running_verb = "", click.verb
        checks_servers = click.verb == "check" and isinstance(state.workspace, ClusterExerciseWorkspace)
        self._set_status(_SERVER_CHECK_STATUS if checks_servers else _STATUS_BY_VERB[click.verb])
        try:
            self._dispatch_click(state, click)
        except (LabkitError, OSError) as error:
            state.problem = _format_as_sentence(str(error))
        except Exception as error:
            # Show the error in the card, because a notebook does not display a thread's traceback.
            state.problem = f"This is a bug in labkit: {error!r}"
            raise

    def _dispatch_click(self, state: _ExerciseState, click: ButtonClick) -> None:
        match click.verb, state.workspace:
            case "open", RunExerciseWorkspace() as workspace:
                workspace.select_run_to_grade()
            case "sample", RunExerciseWorkspace(sample=Run() as sample) as workspace:
                workspace.use_run(sample)
            case "make", RunExerciseWorkspace() as workspace:
                state.points = ()
                workspace.record_run(
                    click.filled,
                    lambda line: self._set_status(f"{_STATUS_BY_VERB['make']}. {_format_as_sentence(line, end='')}"),
                )
                if not workspace.task.answer:
                    self._grade_and_log_answer(state, {})
            case "start", ClusterExerciseWorkspace() as workspace:
                state.points = ()
                workspace.recreate_cluster()
            case "end", ClusterExerciseWorkspace(is_started=True) as workspace:
                workspace.delete_cluster()
            case "sql", ClusterExerciseWorkspace() as workspace:
                workspace.run_sql(click.target, click.filled.get("sql", ""))
            case "log", ClusterExerciseWorkspace() as workspace:
                workspace.show_log_tail(click.target)
            case "check", _:
                self._grade_and_log_answer(state, click.filled)

    def _grade_and_log_answer(self, state: _ExerciseState, filled: Mapping[str, str]) -> None:
        task, state.points, state.wants_hint = state.workspace.task, (), False
        answer = [filled.get(name, "").strip() for name in task.answer]
        missing = [_format_field_label(name).lower() for name in task.answer if not filled.get(name, "").strip()]
        if missing:
            raise BadInput(f"give your answer first: {' and '.join(missing)}")
        submission, state.points = state.workspace.grade_answer(answer)
        try:
            paths.data_folder().mkdir(parents=True, exist_ok=True)
            submissions.append_submission(task.name, submission, solved=state.is_right)
        except (OSError, BadInput) as error:  # Show the grade even if it cannot be saved.
            state.problem = _format_as_sentence(f"your progress could not be saved: {error}")

    def _set_status(self, status: str) -> None:
        with self._view_lock:
            self._status = status
            self._show(self.build_view())

    def build_view(self) -> ExerciseCardView:
        state = self._states[self._name]
        workspace, task = state.workspace, state.workspace.task
        solved = submissions.solved_exercises() | {name for name, tab in self._states.items() if tab.is_right}
        servers = workspace.describe_servers() if isinstance(workspace, ClusterExerciseWorkspace) else []
        worksheet = workspace.worksheet if isinstance(workspace, RunExerciseWorkspace) else None
        choices = worksheet.choices if worksheet else {"NODE": [server.name for server in servers]}
        offers = self._list_available_actions(workspace)
        missed_hints = [point.hint for point in state.points if not point.is_met]
        blanks = workspace.task.parameter_fields if isinstance(workspace, RunExerciseWorkspace) else ()
        shows_solution = state.is_right or (task.name in solved and not state.points)
        return ExerciseCardView(
            tally=f"{registry.format_progress(solved)} solved in all lessons",
            tabs=[_build_tab(tab_state.workspace.task, name in solved) for name, tab_state in self._states.items()],
            name=task.name,
            task=task.task,
            offers=offers,
            about=_describe_workspace(workspace),
            servers=servers,
            first_sql=task.first_sql if isinstance(task, LiveClusterExercise) else "",
            printed=workspace.console_outputs if isinstance(workspace, ClusterExerciseWorkspace) and servers else [],
            worksheet=worksheet,
            blanks=[_build_parameter_field(blank) for blank in blanks],
            answers=[_build_answer_field(name, choices.get(name, ())) for name in task.answer if "check" in offers],
            waiting=self._status,
            is_busy=self._running_verb not in ("", "open"),
            problem=state.problem,
            remarks=[FeedbackLine(point.is_met, point.feedback) for point in state.points],
            hints=list(dict.fromkeys([*missed_hints, task.guide.hint])) if state.wants_hint else [],
            reward=_build_solved_panel(task, solved) if shows_solution else None,
        )

    def _list_available_actions(self, workspace: ClusterExerciseWorkspace | RunExerciseWorkspace) -> dict[str, str]:
        """Map the name of each action that is available now to its button label."""
        if isinstance(workspace, ClusterExerciseWorkspace):
            running_actions = {"check": "Check", "start": "Start again", "end": "Delete the servers"}
            return running_actions if workspace.is_started else {"start": "Start"}
        offers = {"stop": "Stop"} if self._running_verb == "make" else {}
        if not workspace.task.answer:
            check_label = "Check my earlier runs" if workspace.run is None else "Check"
            return offers | {"make": "Run and check", "check": check_label}
        if workspace.run is not None:
            another_run = {"make": "Make another run"} if workspace.task.needs_several_runs else {}
            return offers | {"check": "Check"} | another_run
        if not workspace.has_searched:
            return offers
        return offers | {"make": "Make a run"} | ({"sample": "Use the recorded sample"} if workspace.sample else {})


def _describe_workspace(workspace: ClusterExerciseWorkspace | RunExerciseWorkspace) -> str:
    if isinstance(workspace, ClusterExerciseWorkspace):
        if workspace.is_started:
            return "You can safely break these servers. They are deleted when the kernel ends."
        replaced = workspace.exercise_to_be_replaced
        other = f" It deletes the servers of {replaced}." if replaced else ""
        return f"The Start button creates three servers for this task, in about 5 s.{other}"
    if workspace.run is not None:
        return f"From {'the recorded sample' if workspace.run.is_sample else 'your run'} {workspace.run.id}."
    if not workspace.has_searched:
        return ""
    if workspace.unsuitable_reason:
        return f"This task needs another run: {workspace.unsuitable_reason}."
    return "This task needs a short run, which takes a minute or two."


def _format_as_sentence(text: str, end: str = ".") -> str:
    """Format a message as a sentence, but do not capitalise a leading identifier."""
    text = escape_control_characters(text).rstrip()
    is_name = any(character.isdigit() or character == "_" for character in text.partition(" ")[0])
    return (text if is_name else text[:1].upper() + text[1:]) + (
        end if text[-1:] not in ".?" and "\n" not in text else ""
    )


def _format_field_label(name: str) -> str:
    return _LABELS.get(name) or name.replace("_", " ").capitalize()


def _build_answer_field(name: str, choices: Sequence[str]) -> InputField:
    kind = "one" if choices else "wide" if name in _WIDE_FIELDS else "line"
    return InputField(name, _format_field_label(name), kind, choices)


def _build_parameter_field(blank: RunParameterInputField) -> InputField:
    kind = "several" if blank.choices else "text" if blank.file else "line"
    return InputField(blank.parameter, blank.label, kind, blank.choices, blank.initial_text)


def _build_tab(task: registry.AnyExercise, is_solved: bool) -> ExerciseTab:
    return ExerciseTab(task.name, registry.format_title(task), task.guide.difficulty, task.guide.minutes, is_solved)


def _build_solved_panel(task: registry.AnyExercise, solved: set[str]) -> SolvedPanel:
    is_code = registry.has_code_solution(task)
    name, next_label, lesson = "", "You have solved them all.", ""
    if next_task := registry.find_next_unsolved(task, solved):
        name, next_label = (
            next_task.name,
            f"Next: {registry.format_title(next_task)} ({next_task.guide.difficulty_and_duration})",
        )
        if next_task.lesson != task.lesson:
            next_label, lesson = f"{next_label}, in lesson {next_task.lesson[:2]}", next_task.lesson
    return SolvedPanel(task.guide.explanation, task.caution, task.guide.solution, is_code, name, next_label, lesson)
