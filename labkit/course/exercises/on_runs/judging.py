"""What an exercise on a recorded run is, and how a figure, a word or a prediction is judged."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from labkit._internal.remedies import Remedy
from labkit.analysis.words import number
from labkit.course.exercises.points import Guide, Point
from labkit.errors import BadInput, RunError
from labkit.results.store import Run, RunStore

NEAR = 2.0
"""A prediction is right if it is off by no more than this factor: knowing what takes the time gets you closer."""

Check = Callable[[Run, Sequence[str]], list[Point]]


@dataclass(frozen=True)
class Worksheet:
    """The figures of a run from which an answer can be worked out; `choices` are the words that an answer may be."""

    caption: str
    heads: Sequence[str]
    rows: Sequence[Sequence[str]]
    choices: Mapping[str, Sequence[str]] = field(default_factory=dict)


@dataclass(frozen=True)
class Blank:
    """A parameter that the student fills in before the run. Without a name, it is written as `name=value`.

    Of `choices` any number is taken. With a `file`, the text is written to one of that name, which is the parameter.
    """

    parameter: str
    label: str
    choices: Sequence[str] = ()
    file: str = ""
    first: str = ""


@dataclass(frozen=True)
class RunExercise:
    """A task that a run of `experiment` is asked about; `answer` names the words that a student gives.

    `parameters`, as `name=value`: a run without them cannot be used. `caution` is said once it is solved.
    A lesson shows the `worksheet`, and can make the run: the experiment's short one, with `blanks` and `shorter`.
    """

    name: str
    task: str
    experiment: str
    check: Check
    guide: Guide
    worksheet: Callable[[Run], Worksheet] | None = None
    blanks: tuple[Blank, ...] = ()
    shorter: tuple[str, ...] = ()
    of_several_runs: bool = False
    answer: tuple[str, ...] = ()
    parameters: tuple[str, ...] = ()
    caution: str = ""
    lesson: str = ""  # the notebook that sets it, where that is not the one of its experiment
    repeats: bool = False
    """It asks what its lesson has just answered, so the lesson's other exercise comes first."""

    def judge_own(self, store: RunStore, answer: Sequence[str]) -> tuple[Run, list[Point]]:
        """The run that is meant where none is named, and its points. Raises RunError if no run can be judged.

        An answer is about the newest run that can judge it. Where the run itself is the solution, the best one counts:
        the lesson goes on to further runs.
        """
        judged: list[tuple[Run, list[Point]]] = []
        refused: list[RunError] = []
        for name in store.ids(self.experiment)[::-1] or [store.latest(self.experiment).id]:  # which says there is none
            try:
                run = store.open(name)
                made_before(run)
                points = self.check(run, answer)
            except RunError as error:
                refused.append(error)
                continue
            if self.answer or all(point.right for point in points):
                return run, points
            judged.append((run, points))
        if not judged:
            raise refused[0]
        return max(judged, key=lambda each: sum(point.right for point in each[1]))


def figure(said: str, measured: Callable[[Run], tuple[float, float]], hint: str) -> Check:
    """One number, right if it is one of those from `measured`, the least and the most. `said` has {} in its place."""

    def check(run: Run, answer: Sequence[str]) -> list[Point]:
        given = as_number(answer[0])
        low, high = measured(run)
        return [
            Point(
                said.format(number(given)),
                low <= given <= high,
                hint,
                f"this run does not show that {said.format(number(given))}",
            )
        ]

    return check


def word(
    said: str, words: Callable[[Run], Collection[str]], right: Callable[[Run], Collection[str]], hint: str
) -> Check:
    """One of `words`, right if it is among `right`. `said` has {} in its place."""

    def check(run: Run, answer: Sequence[str]) -> list[Point]:
        return [
            Point(
                said.format(one_of(words(run), answer[0])),
                answer[0] in right(run),
                hint,
                f"`{answer[0]}` is not what this run shows",
            )
        ]

    return check


def prediction(
    parameter: str, unit: str, measured: Callable[[Run], tuple[float, float]], hint: str, above: float = 0.0
) -> Check:
    """A parameter of the run, set before it; `measured`, the least and the most, is what came of it.

    What both are `above` that number may be wrong by a factor of `NEAR`; `hint` is where to look.
    """

    def check(run: Run, _: Sequence[str]) -> list[Point]:
        made_before(run)
        low, high = measured(run)
        if high <= above:
            raise not_shown(run, f"more than {number(above)} {unit}")
        expected = float(run.parameters.get(parameter) or 0)
        made = Point(
            "a prediction was made before the run",
            expected > 0,
            f"Set the parameter `{parameter}` to what you expect, then make the run.",
            "this run was made without a prediction",
        )
        if not made.right:
            return [made]
        near = expected > above and (low - above) / NEAR <= expected - above <= (high - above) * NEAR
        helps = f"It was {'less' if expected > high else 'more'}. {hint}"
        return [
            made,
            Point(
                f"{number(expected)} {unit} is near what was measured",
                near,
                helps,
                f"{number(expected)} {unit} is too far from what was measured",
            ),
        ]

    return check


def made_before(run: Run) -> None:
    """Raises RunError for a run without the digest of its parameters: they may have been changed since."""
    if run.record.seal is None:
        helps = Remedy("run", "makes a run that does", experiment=run.experiment)
        raise RunError(f"{run.id} does not prove when its parameters were set", remedy=helps)


def around(value: float, share: float) -> tuple[float, float]:
    """The numbers that differ from `value` by no more than this share of it."""
    return value * (1 - share), value * (1 + share)


def as_number(text: str) -> float:
    """Raises BadInput if it is not a number."""
    try:
        return float(text.replace(",", ""))
    except ValueError:
        raise BadInput(f"{text!r} is not a number") from None


def one_of(words: Collection[str], given: str) -> str:
    """Raises BadInput, naming them, if it is none of `words`."""
    if given not in words:
        raise BadInput(f"{given!r} is none of {', '.join(words)}")
    return given


def not_shown(run: Run, what: str, how: str = "") -> RunError:
    """The error, not raised, for a run that cannot judge an answer; `how` says which run could."""
    return RunError(f"{run.id} does not show {what}", remedy=Remedy("run", how, experiment=run.experiment))
