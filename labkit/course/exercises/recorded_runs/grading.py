"""The `RecordedRunExercise` class, and checks that grade a number, a choice or a prediction against a recorded run."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from labkit._internal.number_formatting import format_number
from labkit._internal.remedies import Remedy
from labkit.course.exercises.rubric import CriterionResult, TeachingNotes
from labkit.errors import BadInput, RunError
from labkit.results.store import Run, RunStore

PREDICTION_FACTOR = 2.0
"""A prediction counts as correct if it is within this factor of the measured value."""

GradingFunction = Callable[[Run, Sequence[str]], list[CriterionResult]]


@dataclass(frozen=True)
class RunResultsTable:
    """A table of a run's results, from which the student works out the answer.

    `choices` maps the name of each multiple-choice answer field to its options.
    """

    caption: str
    heads: Sequence[str]
    rows: Sequence[Sequence[str]]
    choices: Mapping[str, Sequence[str]] = field(default_factory=dict)


@dataclass(frozen=True)
class RunParameterInputField:
    """An input field for a run parameter that the student sets before the run.

    Attributes:
        parameter: the parameter's name. If it is empty, the student types `name=value` for any parameter.
        choices: if given, the student selects any number of these options instead of typing.
        file: if given, the typed text is saved in a file of this name, and the parameter is set to the file's path.
    """

    parameter: str
    label: str
    choices: Sequence[str] = ()
    file: str = ""
    initial_text: str = ""


@dataclass(frozen=True)
class RecordedRunExercise:
    """An exercise that is graded against a run of `experiment`.

    Attributes:
        worksheet: builds the table of results that the student sees.
        parameter_fields: the input fields that the student fills in before starting a run from the lesson.
        preset_overrides: `name=value` pairs that override the experiment's quick.yaml when the student starts a run
            from the lesson.
        answer: the names of the fields in which the student types the answer.
        parameters: the experiment parameters, as `name=value`, with which the run must be recorded.
        caution: a caveat that is shown once the exercise is solved.
        lesson: the file name of the lesson's notebook. The default is the experiment's notebook.
        repeats_lesson_question: whether the lesson already answers this question. Such an exercise is listed last.
    """

    name: str
    task: str
    experiment: str
    check: GradingFunction
    guide: TeachingNotes
    worksheet: Callable[[Run], RunResultsTable] | None = None
    parameter_fields: tuple[RunParameterInputField, ...] = ()
    preset_overrides: tuple[str, ...] = ()
    needs_several_runs: bool = False
    answer: tuple[str, ...] = ()
    parameters: tuple[str, ...] = ()
    caution: str = ""
    lesson: str = ""
    repeats_lesson_question: bool = False

    def select_and_grade_student_run(self, store: RunStore, answer: Sequence[str]) -> tuple[Run, list[CriterionResult]]:
        """Grade the exercise against one of the student's runs, and return that run and the result of each requirement.

        A typed answer is graded against the newest suitable run. If the exercise has no typed answer, its task is to
        record a run. In that case, use the run that meets the most requirements: the newest run may have been recorded
        for the lesson instead. Raises RunError if no run is suitable.
        """
        graded: list[tuple[Run, list[CriterionResult]]] = []
        errors: list[RunError] = []
        # If there are no runs, call `store.latest` only to have it raise its RunError.
        for name in store.ids(self.experiment)[::-1] or [store.latest(self.experiment).id]:
            try:
                run = store.open(name)
                require_parameter_digest(run)
                points = self.check(run, answer)
            except RunError as error:
                errors.append(error)
                continue
            if self.answer or all(point.is_met for point in points):
                return run, points
            graded.append((run, points))
        if not graded:
            raise errors[0]
        return max(graded, key=lambda candidate: sum(point.is_met for point in candidate[1]))


def build_number_check(template: str, measured: Callable[[Run], tuple[float, float]], hint: str) -> GradingFunction:
    """Build the grading function for a numeric answer. `measured(run)` returns the lowest and highest correct value.

    `template` is the feedback text, with {} in place of the number.
    """

    def grade_answer(run: Run, answer: Sequence[str]) -> list[CriterionResult]:
        number = parse_number(answer[0])
        low, high = measured(run)
        claim = template.format(format_number(number, 6))
        return [CriterionResult(claim, low <= number <= high, hint, f"this run does not show that {claim}")]

    return grade_answer


def build_choice_check(
    template: str, choices: Callable[[Run], Collection[str]], accepted: Callable[[Run], Collection[str]], hint: str
) -> GradingFunction:
    """Build the grading function for a multiple-choice answer.

    `choices(run)` returns all options, and `accepted(run)` the correct ones. `template` is the feedback text, with {}
    in place of the answer.
    """

    def grade_answer(run: Run, answer: Sequence[str]) -> list[CriterionResult]:
        choice = require_choice(choices(run), answer[0])
        claim = template.format(choice)
        return [CriterionResult(claim, choice in accepted(run), hint, f"`{choice}` is not what this run shows")]

    return grade_answer


def build_prediction_check(
    parameter: str, unit: str, measured: Callable[[Run], tuple[float, float]], hint: str, above: float = 0.0
) -> GradingFunction:
    """Build the grading function for a prediction that the student stored in the run parameter named `parameter`.

    `measured(run)` returns the lower and upper bound of the measured value. The prediction may be off by a factor of
    `PREDICTION_FACTOR`. Both values are compared after subtracting `above`: with `above=1` and a measured ratio of 1.4,
    predictions from 1.2 to 1.8 are accepted. `hint` is offered after a wrong prediction.
    """

    def grade_answer(run: Run, _: Sequence[str]) -> list[CriterionResult]:
        require_parameter_digest(run)
        low, high = measured(run)
        if high <= above:
            raise build_missing_data_error(run, f"more than {format_number(above)} {unit}")
        expected = float(run.parameters.get(parameter) or 0)
        predicted = CriterionResult(
            "a prediction was made before the run",
            expected > 0,
            f"Set the parameter `{parameter}` to what you expect, then run the experiment.",
            "this run was made without a prediction",
        )
        if not predicted.is_met:
            return [predicted]
        min_excess, max_excess = (low - above) / PREDICTION_FACTOR, (high - above) * PREDICTION_FACTOR
        is_close = expected > above and min_excess <= expected - above <= max_excess
        direction_hint = f"The measured value was {'less' if expected > high else 'more'}. {hint}"
        return [
            predicted,
            CriterionResult(
                f"{format_number(expected, 6)} {unit} is near what was measured",
                is_close,
                direction_hint,
                f"{format_number(expected, 6)} {unit} is too far from what was measured",
            ),
        ]

    return grade_answer


def require_parameter_digest(run: Run) -> None:
    """Raise RunError if the run has no hash of its parameters. The hash proves that a prediction was not edited."""
    if run.record.seal is None:
        remedy = Remedy("run", "makes a run that records this proof", experiment=run.experiment)
        raise RunError(f"{run.id} does not prove when its parameters were set", remedy=remedy)


def tolerance_bounds(value: float, share: float) -> tuple[float, float]:
    """Return the bounds of `value` with a relative tolerance: 200 and a `share` of 0.1 give (180, 220)."""
    return value * (1 - share), value * (1 + share)


def parse_number(text: str) -> float:
    """Parse a number that may have thousands separators. Raises BadInput."""
    try:
        return float(text.replace(",", ""))
    except ValueError:
        raise BadInput(f"{text!r} is not a number") from None


def require_choice(choices: Collection[str], given: str) -> str:
    """Return `given` if it is one of `choices`. Otherwise raise BadInput, which lists them."""
    if given not in choices:
        raise BadInput(f"{given!r} is not one of {', '.join(choices)}")
    return given


def build_missing_data_error(run: Run, missing: str, advice: str = "") -> RunError:
    """Build the error for a run that lacks the data to grade an answer.

    The message reads "<run> does not show <missing>; `labkit run <experiment>` <advice>". An example of `advice` is
    "with two replicas shows it".
    """
    return RunError(f"{run.id} does not show {missing}", remedy=Remedy("run", advice, experiment=run.experiment))
