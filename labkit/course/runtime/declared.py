"""The record with which a lesson declares itself, as `LESSON` in its module of `lessons/`."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from labkit.analysis.charts import Chart
from labkit.course import outline
from labkit.errors import BadInput
from labkit.experiments import catalogue, quick
from labkit.experiments.server_parameters import OnServers
from labkit.results.schema import Scalar


@dataclass(frozen=True)
class Told:
    """What a run says to a question: a number in its unit or one of its choices, and a sentence or two.

    Without a value the run cannot tell, and the sentence says why.
    """

    value: float | str | None
    says: str


@dataclass(frozen=True)
class Question:
    """What a student guesses before the run: a number in `unit`, or one of `choices`."""

    asks: str
    find: Callable[..., Told]
    """Of the run; in a lesson without an experiment, of what its notebook passes."""
    unit: str = ""
    choices: tuple[str, ...] = ()
    parameter: str = ""
    """A parameter that stands for the guess where it is set."""
    same: float | None = None
    """The number that means "no difference". To guess it, or the wrong side of it, is never near a clear difference."""


@dataclass(frozen=True)
class Lesson:
    """One idea, and the run that shows it. The picture answers the first of its three questions."""

    experiment: str
    """Empty if it drives none."""
    shown: Mapping[str, str]
    """The parameters that head its cell after `quick`, each with its comment; an empty one is the experiment's."""
    questions: tuple[Question, ...]
    quick_s: int
    """About how long the short version takes on 2 cores."""
    defaults: Mapping[str, Scalar] = field(default_factory=dict)
    """Where they are not the experiment's."""
    quick: Mapping[str, Scalar] | None = None
    """Its short version, unless that is the experiment's quick.yaml."""
    in_person: Mapping[str, Scalar] = field(default_factory=dict)
    """Defaults that hold only where a person works in the notebook."""
    picture: Callable[..., Chart | None] | None = None
    """Without it the picture is the experiment's."""
    sample: str = ""
    """The recorded run that stands beside one that cannot tell; else the experiment's newest sample."""

    @property
    def parameters(self) -> type[OnServers]:
        return catalogue.experiment(self.experiment).parameters

    def short(self) -> dict[str, Scalar]:
        """What `quick` sets."""
        if self.quick is not None:
            return dict(self.quick)
        written = quick.preset(self.parameters)  # as texts
        parsed = self.parameters.build(written).as_dict()
        return {name: parsed[name] for name in written}

    def full(self) -> dict[str, Scalar]:
        """Return the values of the full version."""
        return {**catalogue.defaults(self.experiment), **self.defaults}

    def first_look(self) -> dict[str, Scalar]:
        """Return the values that a person in JupyterLab gets by default."""
        return {**self.full(), **self.short(), **self.in_person}

    def cell(self) -> dict[str, Scalar | None]:
        """Return the parameter cell as it comes. A value that depends on the version is None."""
        full, first_look = self.full(), self.first_look()
        values = {name: value if first_look[name] == value else None for name, value in full.items()}
        return {"quick": None} | {name: values[name] for name in self.shown} | values

    def earlier_cell(self) -> dict[str, Scalar]:
        """Return the parameter cell of copies that were saved from labkit 0.3."""
        values = self.first_look()
        return {"quick": True} | {name: values[name] for name in self.shown}


def notebook_of(number: str) -> str:
    """The file of a lesson, by its number. Raises BadInput."""
    known = {notebook.partition("_")[0]: notebook for notebook in outline.LESSONS}
    if (found := known.get(str(number).zfill(2))) is None:
        raise BadInput(f"there is no lesson {number!r}; there are: {', '.join(known)}")
    return found


def declared(notebook: str) -> Lesson:
    """The lesson of a notebook's file."""
    lesson: Lesson = importlib.import_module(f"labkit.course.lessons.{outline.name(notebook)}").LESSON
    return lesson
