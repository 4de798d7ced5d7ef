"""The classes that declare a lesson. Each module in `lessons/` sets `LESSON` to a `Lesson`."""

import importlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from labkit.analysis.html_charts import Chart
from labkit.course import outline
from labkit.errors import BadInput
from labkit.experiments import catalogue, quick_preset
from labkit.kit.parameters.server_parameters import ServerParameters
from labkit.results.schema import Scalar
from labkit.results.schema.answer import KeyFigure

MAX_GRADED_LIMIT = 0.3
"""A guess is not graded against an inconclusive change whose confidence interval reaches this share."""


@dataclass(frozen=True)
class MeasuredAnswer:
    """The answer to a lesson's question, as measured in a run, and its explanation for the student.

    `value` is a number in the question's unit, one of the question's choices, or None if the run is inconclusive.
    """

    value: float | str | None
    explanation: str


def is_too_wide_to_grade(row: KeyFigure) -> bool:
    """Return whether a change of throughput is inconclusive, and its interval is also too wide to grade a guess."""
    return row.verdict == "inconclusive" and (row.high is None or row.high >= MAX_GRADED_LIMIT)


@dataclass(frozen=True)
class Question:
    """A question whose answer the student guesses before the run: a number in `unit`, or one of `choices`."""

    text: str
    compute_answer: Callable[..., MeasuredAnswer]
    """Computes the answer from the arguments of `lesson.answers()`: the run, or the groups of runs to compare."""
    unit: str = ""
    choices: tuple[str, ...] = ()
    parameter: str = ""
    """The name of a run parameter, such as `expect_outage_ms`, that serves as the guess if the student types none."""
    neutral_value: float | None = None
    """The value that means "no difference", such as 1 for a ratio.

    If the result clearly differs from this value, a guess counts as close only if it differs in the same direction.
    """


@dataclass(frozen=True)
class Lesson:
    """A lesson's experiment, parameters and three questions. Its chart answers the first question."""

    experiment: str
    """The name of the lesson's experiment; empty if it runs none."""
    main_parameters: Mapping[str, str]
    """The parameters in the notebook's parameter cell, each mapped to its comment, or to "" to show its help text."""
    questions: tuple[Question, ...]
    quick_s: int
    """The approximate duration of the lesson's short version on 2 cores, in seconds."""
    defaults: Mapping[str, Scalar] = field(default_factory=dict)
    """Parameter defaults for this lesson, which override the experiment's defaults."""
    quick: Mapping[str, Scalar] | None = None
    """The parameters of the short version. None means the experiment's quick.yaml."""
    interactive_defaults: Mapping[str, Scalar] = field(default_factory=dict)
    """Defaults that apply only in an interactive notebook."""
    build_chart: Callable[..., Chart | None] | None = None
    """Builds the lesson's chart. None means the experiment's chart."""
    sample: str = ""
    """Selects the sample run to show if the student's own run is inconclusive.

    The value is a substring of the sample run's ID. If it is empty, the newest sample run is used.
    """

    @property
    def parameter_class(self) -> type[ServerParameters]:
        return catalogue.get_experiment(self.experiment).parameters

    def short_run_parameters(self) -> dict[str, Scalar]:
        """Return the parameter values that make the lesson's run short, which apply with `quick=True`."""
        if self.quick is not None:
            return dict(self.quick)
        # The values in quick.yaml are loaded as strings, so parse them.
        preset = quick_preset.load_preset(self.parameter_class)
        parsed = self.parameter_class.build(preset).as_dict()
        return {name: parsed[name] for name in preset}

    def full_run_parameters(self) -> dict[str, Scalar]:
        """Return the parameter values of the lesson's full-length run, which apply with `quick=False`."""
        return {**catalogue.get_default_parameters(self.experiment), **self.defaults}

    def interactive_parameters(self) -> dict[str, Scalar]:
        """Return the default parameter values for an interactive notebook."""
        return {**self.full_run_parameters(), **self.short_run_parameters(), **self.interactive_defaults}

    def parameter_cell_values(self) -> dict[str, Scalar | None]:
        """Return the value that each parameter has in an unedited parameter cell.

        All parameters are included, because a user may add any of them to the cell.
        Some parameters have different defaults in an interactive notebook and in a full-length run. Their value is
        None, which means that the default is chosen when the notebook runs.
        """
        full, interactive = self.full_run_parameters(), self.interactive_parameters()
        values = {name: value if interactive[name] == value else None for name, value in full.items()}
        values["fail_if"] = None  # see `Parameters.choose_fail_if`
        return {"quick": None} | {name: values[name] for name in self.main_parameters} | values


def find_lesson_notebook(number: str) -> str:
    """Return the notebook's file name for a lesson number. Raises BadInput."""
    known = {notebook.partition("_")[0]: notebook for notebook in outline.LESSONS}
    if (filename := known.get(str(number).zfill(2))) is None:
        raise BadInput(f"there is no lesson {number!r}; there are: {', '.join(known)}")
    return filename


def load_lesson(notebook: str) -> Lesson:
    """Import and return the `Lesson` that belongs to a notebook's file name."""
    lesson: Lesson = importlib.import_module(f"labkit.course.lessons.{outline.lesson_name(notebook)}").LESSON
    return lesson
