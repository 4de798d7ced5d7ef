"""Workspaces for notebook exercises. Each holds the temporary cluster or recorded run that one exercise uses."""

import atexit
import contextlib
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.course.exercises.live_cluster import psql_console
from labkit.course.exercises.live_cluster.exercise import LiveClusterExercise
from labkit.course.exercises.recorded_runs.grading import RecordedRunExercise, RunResultsTable, require_parameter_digest
from labkit.course.exercises.rubric import CriterionResult
from labkit.course.exercises.ui import experiment_subprocess
from labkit.course.exercises.ui.submissions import Submission
from labkit.course.exercises.ui.view import ConsoleOutput, ServerStatus
from labkit.course.runtime.lesson_spec import load_lesson
from labkit.errors import BadInput, RunError
from labkit.kit.measuring import running_demos
from labkit.results.store import Run, RunStore

_LOG_LINES = 8


@dataclass(frozen=True)
class _ActiveCluster:
    name: str
    cluster: Cluster
    cleanup: contextlib.ExitStack


class ClusterExerciseWorkspace:
    """The temporary cluster of an exercise on live servers.

    A process has one such cluster at a time. The cluster is stored on the class, so that it survives when the student
    reruns the cell and thereby replaces the widget.
    """

    _active: ClassVar[_ActiveCluster | None] = None
    _lock: ClassVar[threading.RLock] = threading.RLock()

    def __init__(self, task: LiveClusterExercise) -> None:
        self.task = task
        self.console_outputs: list[ConsoleOutput] = []

    @property
    def is_started(self) -> bool:
        return (active := ClusterExerciseWorkspace._active) is not None and active.name == self.task.name

    @property
    def exercise_to_be_replaced(self) -> str:
        """The name of the other exercise whose cluster `recreate_cluster` would delete, or "" if there is none."""
        return active.name if (active := ClusterExerciseWorkspace._active) and not self.is_started else ""

    def recreate_cluster(self) -> None:
        with self._lock, contextlib.ExitStack() as cleanup:
            self.delete_cluster()
            self.console_outputs = []
            cluster = cleanup.enter_context(psql_console.create_exercise_cluster(self.task))
            ClusterExerciseWorkspace._active = _ActiveCluster(self.task.name, cluster, cleanup.pop_all())

    @classmethod
    def delete_cluster(cls) -> None:
        with cls._lock:
            active, cls._active = cls._active, None
            if active is not None:
                active.cleanup.close()

    def describe_servers(self) -> list[ServerStatus]:
        nodes = (
            active.cluster.nodes
            if (active := ClusterExerciseWorkspace._active) and active.name == self.task.name
            else ()
        )
        return [ServerStatus(node.name, node.port, node.control.running()) for node in nodes]

    def run_sql(self, server: str, psql_input: str) -> None:
        """Run the input in psql on the named server, or on every running server if `server` is empty."""
        if not psql_input.strip():
            raise BadInput("type a statement first")
        with self._lock:
            running = [node for node in self._require_cluster().nodes if node.control.running()]
            nodes = [self._require_cluster().node(server)] if server else running
            self.console_outputs = [ConsoleOutput(node.name, psql_console.run_psql(node, psql_input)) for node in nodes]

    def show_log_tail(self, server: str) -> None:
        tail = self._require_cluster().node(server).control.log_tail(_LOG_LINES)
        self.console_outputs = [ConsoleOutput(f"the log of {server}", tail)]

    def grade_answer(self, answer: Sequence[str]) -> tuple[Submission, list[CriterionResult]]:
        with self._lock:
            return Submission(answer, cluster=None), self.task.check(self._require_cluster(), answer)

    def _require_cluster(self) -> Cluster:
        if (active := ClusterExerciseWorkspace._active) is None or active.name != self.task.name:
            raise BadInput("the servers of this exercise are gone; start it again")
        return active.cluster


atexit.register(ClusterExerciseWorkspace.delete_cluster)


class RunExerciseWorkspace:
    """The run against which an answer is graded, and the table of its results that the student sees.

    If none of the student's runs suits the exercise, `unsuitable_reason` says why.
    """

    def __init__(self, task: RecordedRunExercise, lesson_run: Run | None) -> None:
        self.task = task
        self.run: Run | None = None
        self.worksheet: RunResultsTable | None = None
        self.unsuitable_reason, self.has_searched = "", False
        self.sample: Run | None = None
        """A sample run that ships with labkit, offered if the student has no suitable run."""
        is_usable = lesson_run and lesson_run.experiment == task.experiment and not task.needs_several_runs
        self._lesson_run = lesson_run if is_usable else None
        self._process: experiment_subprocess.ExperimentSubprocess | None = None

    def select_run_to_grade(self) -> None:
        """Select the run to grade against: the one made in the lesson if it is suitable, else the student's newest."""
        try:
            if self.task.worksheet is not None and self.run is None:
                self._select_run()
        finally:
            self.has_searched = True

    def _select_run(self) -> None:
        if self._lesson_run is not None:
            with contextlib.suppress(RunError):
                self.use_run(self._lesson_run)
                return
        if own_run := self._find_newest_suitable_run(RunStore(paths.runs_folder())):
            self.use_run(own_run)
        elif not self.task.needs_several_runs:
            # Searching the sample runs may set `unsuitable_reason`. Restore it afterwards, because it must describe the
            # student's own runs.
            reason = self.unsuitable_reason
            samples = RunStore(paths.sample_runs_folder())
            self.sample = self._find_newest_suitable_run(samples, load_lesson(self.task.lesson).sample)
            self.unsuitable_reason = reason

    def use_run(self, run: Run) -> None:
        """Select `run` for grading. Raises RunError if it does not suit the exercise."""
        self.worksheet, self.run = self._build_worksheet(run), run
        self.unsuitable_reason, self.sample = "", None

    def record_run(self, filled: Mapping[str, str], on_progress: Callable[[str], None]) -> None:
        self._process = experiment_subprocess.ExperimentSubprocess()
        with experiment_subprocess.prepare_run_parameters(self.task, filled) as values:
            running_demos.stop_all_tasks()
            self.use_run(self._process.run_experiment(self.task.experiment, values, on_progress))

    def stop_experiment(self) -> None:
        if self._process is not None:
            self._process.stop()

    def grade_answer(self, answer: Sequence[str]) -> tuple[Submission, list[CriterionResult]]:
        if self.run is not None:
            run, points = self.run, self.task.check(self.run, answer)
        elif (store := RunStore(paths.runs_folder())).ids(self.task.experiment):
            run, points = self.task.select_and_grade_student_run(store, answer)
        else:
            raise BadInput("there is no run of yours to check; make one first")
        return Submission(answer, run=str(run.path)), points

    def _find_newest_suitable_run(self, store: RunStore, preferred: str = "") -> Run | None:
        """Return the newest suitable run in the store, preferring those with `preferred` in their name."""
        for name in sorted(store.ids(self.task.experiment), key=lambda name: preferred in name)[::-1]:
            with contextlib.suppress(RunError):
                require_parameter_digest(run := store.open(name))
                self._build_worksheet(run)
                return run
        return None

    def _build_worksheet(self, run: Run) -> RunResultsTable | None:
        """Build the table of results that the student sees. Raises RunError if the run lacks data for the exercise."""
        task = self.task
        if task.worksheet is None:
            return None
        try:
            # Test the run by grading a dummy answer. Every grading function raises RunError for an unsuitable run
            # before it looks at the answer.
            if not task.needs_several_runs:
                with contextlib.suppress(BadInput):
                    task.check(run, ["1"] * len(task.answer))
            worksheet = task.worksheet(run)
            if worksheet.choices:
                task.check(run, [next(iter(worksheet.choices.get(name, ())), "1") for name in task.answer])
        except RunError as error:
            self.unsuitable_reason = self.unsuitable_reason or error.reason
            raise
        return worksheet
