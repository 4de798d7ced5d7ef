"""A lesson as its notebook takes it: guess, run, picture, answers, more."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Mapping
from typing import Any

from labkit._internal import paths, progress
from labkit.analysis.charts import Chart
from labkit.analysis.report.cells import Cells
from labkit.analysis.report.template import read_cells
from labkit.course import outline
from labkit.course.runtime import given, guesses, more, pictures
from labkit.course.runtime.declared import Question, Told, declared
from labkit.errors import LabkitError, ProviderUnavailable
from labkit.experiments import by_name, catalogue
from labkit.results.store import Run, RunStore, read_run

_NOT_THERE = Told(None, "With these parameters it did not measure that.")
_GUESSES: dict[str, dict[int, str]] = {}
"""By lesson and question: they outlast the cell, which is run again after each change of a parameter."""


class TakenLesson:
    """The steps of a lesson. `p` has the checked parameters, each as an attribute."""

    def __init__(self, notebook: str, namespace: Mapping[str, Any]) -> None:
        self._notebook, self._namespace, self._lesson = notebook, namespace, declared(notebook)
        self._guesses = _GUESSES.setdefault(notebook, {})
        self._answered: tuple[Any, list[tuple[Told, Told | None]]] | None = None
        self._run: Run | None = None
        self._note = ""
        self.p: Any = given.parameters(self._lesson, namespace) if self._lesson.experiment else None

    @property
    def live(self) -> bool:
        """Whether a person is there, and servers may be started: false in a batch, and for a recorded run."""
        return progress.watched() and not getattr(self.p, "run_id", "")

    def show(self, *things: object) -> None:
        """Show something from within an `if` or a loop, where a cell shows nothing by itself."""
        from IPython.display import display

        display(*things)

    def guess(self) -> object:
        """The three questions, with fields for a person's guesses."""
        if not progress.watched():
            return guesses.Questions(self._lesson.questions)
        return guesses.fields(self._lesson.questions, self._guesses, self._guessed)

    def run(self) -> Run:
        """Run the experiment, or open the run that `run_id` names. A person who lacks a program gets the sample."""
        try:
            run = by_name.run(self.p)
        except ProviderUnavailable as error:
            if not self.live or (sample := self._sample) is None:
                raise
            progress.notice(f"{error}\n\nSo this lesson goes on with a recorded run, {sample.id}.")
            run = sample
        if self.live:
            with progress.waiting("reading what was recorded", about_s=2):
                catalogue.shown(run)
        return run

    def picture(self, *subject: Any) -> object:
        """The one picture of a run. If a person's run is inconclusive, the recorded sample's follows it."""
        if not self._lesson.experiment:
            assert self._lesson.picture is not None
            return self._lesson.picture(*subject)
        (run,) = subject
        self._run, self._note, carried = run, "", run._repr_mimebundle_()
        if "text/html" not in carried:  # it has no answer
            return run
        seen = self._seen(self._lesson.questions[0], run)
        if seen.value is None and (sample := self._sample_for(run)):
            change = f'set `run_id = "{sample.id.rpartition("-")[2]}"` in the parameters'
            self._note = f"They are of your run, which is inconclusive. For those of the recorded one, {change}."
            short = self.live and self._namespace.get("quick") is not False
            recorded = pictures.Recorded(sample, self._drawn(sample), seen.says, is_short=short)
            return pictures.Pictured(run, self._drawn(run), carried, recorded)
        return pictures.Pictured(run, self._drawn(run), carried)

    def answers(self, *subject: Any) -> object:
        """The three questions answered from the run, each against its guess; a guess may still follow."""
        found = []
        for question in self._lesson.questions:
            seen = self._seen(question, *subject)
            sample = self._sample_for(subject[0]) if seen.value is None and self._lesson.experiment else None
            found.append((seen, self._seen(question, sample) if sample else None))
        if not progress.watched():
            return self._replies(found)
        from IPython.display import display

        self._answered = display(self._replies(found).output().data, raw=True, display_id=True), found
        return None

    def more(self) -> None:
        """All other tables and figures: closed for a person, and computed when opened; all at once in a batch.

        Raises RunError if the run is one that `fail_if` names.
        """
        if not progress.in_report():  # `headless.execute` appends these cells to the notebook instead
            self._show_more()
        run = self._namespace.get("run", self._run)
        if isinstance(run, Run) and self.p is not None and self.p.fail_if != "never":
            catalogue.verdicts(run, self.p.fail_if)

    def _show_more(self) -> None:
        from IPython.display import display

        cells, variables = read_cells(outline.more(self._notebook)), dict(self._namespace)
        if progress.watched():
            self.show(more.closed(cells, variables, self._note))
            return
        for each in more.outputs(cells, Cells(variables=variables, as_images=True)):
            display(each["data"], metadata=each["metadata"], raw=True)

    def _drawn(self, run: Run) -> Chart | None:
        if self._lesson.picture is not None and not run.answer.problems:
            with contextlib.suppress(LookupError, StopIteration):  # as in `_seen`
                return self._lesson.picture(run)
        return catalogue.picture(run)

    def _seen(self, question: Question, *subject: Any) -> Told:
        try:
            if self._lesson.experiment and (problems := subject[0].answer.problems):
                return Told(None, f"It is not valid: {problems[0]}.")
            return question.find(*subject)
        except (LookupError, StopIteration):  # parameters can leave out the arm or the mode that it asks about
            return _NOT_THERE
        except LabkitError as error:
            return Told(None, f"{error.reason[:1].upper()}{error.reason[1:]}.")

    def _sample_for(self, run: Run) -> Run | None:
        """For a person, unless the run is that very sample."""
        sample = self._sample if progress.watched() else None
        return sample if sample is not None and sample.id != run.id else None

    @functools.cached_property
    def _sample(self) -> Run | None:
        store = RunStore(paths.sample_runs())
        names = [name for name in store.ids(self._lesson.experiment) if self._lesson.sample in name]
        return read_run(store.root / names[-1]) if names else None

    def _replies(self, found: list[tuple[Told, Told | None]]) -> guesses.Replies:
        replies = []
        for number, (question, seen) in enumerate(zip(self._lesson.questions, found, strict=True), start=1):
            expected = getattr(self.p, question.parameter) if question.parameter else None
            guess = self._guesses.get(number, "").strip() or (str(expected) if expected else "")
            replies.append(guesses.Reply(question, guess, *seen))
        return guesses.Replies(replies)

    def _guessed(self) -> None:
        """What is typed while cells run reaches the kernel only after them."""
        if self._answered is not None:
            shown, found = self._answered
            shown.update(self._replies(found).output().data, raw=True)
