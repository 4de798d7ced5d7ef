"""A student's work on one exercise in a lesson: on servers of its own, or on a run."""

from __future__ import annotations

import atexit
import contextlib
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from labkit._internal import paths, quiet
from labkit.clusters.cluster import Cluster
from labkit.course.exercises.on_runs.judging import RunExercise, Worksheet, made_before
from labkit.course.exercises.on_servers import console
from labkit.course.exercises.on_servers.exercise import Exercise
from labkit.course.exercises.points import Point
from labkit.course.exercises.ui import making
from labkit.course.exercises.ui.checks import Submission
from labkit.course.exercises.ui.view import Printout, ServerLine
from labkit.course.runtime.declared import declared
from labkit.errors import BadInput, RunError
from labkit.results.store import Run, RunStore

_LOG_LINES = 8


@dataclass(frozen=True)
class _Begun:
    name: str
    cluster: Cluster
    ending: contextlib.ExitStack


class ServerWork:
    """A process has the servers of one exercise at a time. They outlive the card: its cell may be run again."""

    _begun: ClassVar[_Begun | None] = None
    _lock: ClassVar[threading.RLock] = threading.RLock()

    def __init__(self, task: Exercise) -> None:
        self.task = task
        self.printed: list[Printout] = []

    @property
    def is_begun(self) -> bool:
        return (begun := ServerWork._begun) is not None and begun.name == self.task.name

    @property
    def displaces(self) -> str:
        """The other exercise whose servers `start` deletes; empty if there is none."""
        return begun.name if (begun := ServerWork._begun) and not self.is_begun else ""

    def start(self) -> None:
        with self._lock, contextlib.ExitStack() as ending:
            self.end()
            self.printed = []
            cluster = ending.enter_context(console.servers_for(self.task))
            ServerWork._begun = _Begun(self.task.name, cluster, ending.pop_all())

    @classmethod
    def end(cls) -> None:
        with cls._lock:
            begun, cls._begun = cls._begun, None
            if begun is not None:
                begun.ending.close()

    def servers(self) -> list[ServerLine]:
        nodes = begun.cluster.nodes if (begun := ServerWork._begun) and begun.name == self.task.name else ()
        return [ServerLine(node.name, node.port, node.control.running()) for node in nodes]

    def ask(self, server: str, typed: str) -> None:
        """Give psql these lines on one server, or on each that runs if none is named."""
        if not typed.strip():
            raise BadInput("type a statement first")
        with self._lock:
            running = [node for node in self._cluster().nodes if node.control.running()]
            nodes = [self._cluster().node(server)] if server else running
            self.printed = [Printout(node.name, console.psql(node, typed)) for node in nodes]

    def read_log(self, server: str) -> None:
        self.printed = [Printout(f"the log of {server}", self._cluster().node(server).control.log_tail(_LOG_LINES))]

    def check(self, answer: Sequence[str]) -> tuple[Submission, list[Point]]:
        with self._lock:
            return Submission(answer, cluster=None), self.task.check(self._cluster(), answer)

    def _cluster(self) -> Cluster:
        if (begun := ServerWork._begun) is None or begun.name != self.task.name:
            raise BadInput("the servers of this exercise are gone; start it again")
        return begun.cluster


atexit.register(ServerWork.end)


class RunWork:
    """`run` is the one that an answer is judged on, and `worksheet` has its figures. `lacks` says why there is none."""

    def __init__(self, task: RunExercise, shown: Run | None) -> None:
        self.task = task
        self.run: Run | None = None
        self.worksheet: Worksheet | None = None
        self.lacks, self.has_looked = "", False
        self.sample: Run | None = None
        """A run that comes with labkit, and could be taken instead."""
        self._shown = shown if shown and shown.experiment == task.experiment and not task.of_several_runs else None
        self._maker: making.RunMaker | None = None

    def look(self) -> None:
        """Take the lesson's run if it can judge an answer, else the student's newest that can."""
        try:
            if self.task.worksheet is not None and self.run is None:
                self._find()
        finally:
            self.has_looked = True

    def _find(self) -> None:
        if self._shown is not None:
            with contextlib.suppress(RunError):
                self.take(self._shown)
                return
        if own := self._newest(RunStore(paths.runs())):
            self.take(own)
        elif not self.task.of_several_runs:
            lacks = self.lacks  # why a sample does not fit is of no interest
            self.sample = self._newest(RunStore(paths.sample_runs()), declared(self.task.lesson).sample)
            self.lacks = lacks

    def take(self, run: Run) -> None:
        """Raises RunError if it cannot judge an answer."""
        self.worksheet, self.run = self._figures(run), run
        self.lacks, self.sample = "", None

    def make(self, filled: Mapping[str, str], says: Callable[[str], None]) -> None:
        self._maker = making.RunMaker()
        with making.parameters(self.task, filled) as values:
            quiet.make()
            self.take(self._maker.make(self.task.experiment, values, says))

    def stop(self) -> None:
        if self._maker is not None:
            self._maker.stop()

    def check(self, answer: Sequence[str]) -> tuple[Submission, list[Point]]:
        if self.run is not None:
            run, points = self.run, self.task.check(self.run, answer)
        elif (store := RunStore(paths.runs())).ids(self.task.experiment):
            run, points = self.task.judge_own(store, answer)
        else:
            raise BadInput("there is no run of yours to check; make one first")
        return Submission(answer, run=str(run.path)), points

    def _newest(self, store: RunStore, first: str = "") -> Run | None:
        """That can judge an answer. One with `first` in its name is tried before the others."""
        for name in sorted(store.ids(self.task.experiment), key=lambda name: first in name)[::-1]:
            with contextlib.suppress(RunError):
                made_before(run := store.open(name))
                self._figures(run)
                return run
        return None

    def _figures(self, run: Run) -> Worksheet | None:
        task = self.task
        if task.worksheet is None:
            return None
        try:
            if not task.of_several_runs:  # any answer will do: a check first looks whether the run can judge one
                with contextlib.suppress(BadInput):
                    task.check(run, ["1"] * len(task.answer))
            worksheet = task.worksheet(run)
            if worksheet.choices:
                task.check(run, [next(iter(worksheet.choices.get(name, ())), "1") for name in task.answer])
        except RunError as error:
            self.lacks = self.lacks or error.reason
            raise
        return worksheet
