"""The view model of the exercise card, a lesson's exercise widget. card.js renders it and has no exercise logic."""

from collections.abc import Sequence
from dataclasses import dataclass

from labkit.course.exercises.recorded_runs.grading import RunResultsTable


@dataclass(frozen=True)
class ExerciseTab:
    name: str
    title: str
    difficulty: str
    minutes: int
    is_solved: bool


@dataclass(frozen=True)
class InputField:
    """An input field.

    Attributes:
        kind: `line` (one line of text), `wide` (a full-width line), `text` (several lines), `one` (pick one of
            `choices`) or `several` (pick any number of them).
        first: the field's initial text.
    """

    name: str
    label: str
    kind: str
    choices: Sequence[str] = ()
    first: str = ""


@dataclass(frozen=True)
class ServerStatus:
    """A server as listed in the card. Its role is omitted, because the student has to find that out."""

    name: str
    port: int
    is_running: bool


@dataclass(frozen=True)
class ConsoleOutput:
    source: str
    text: str


@dataclass(frozen=True)
class FeedbackLine:
    is_right: bool
    words: str


@dataclass(frozen=True)
class SolvedPanel:
    """The panel shown once an exercise is solved. `next_lesson` is set if the next exercise is in another lesson."""

    explanation: str
    caution: str
    solution: str
    solution_is_code: bool
    next_name: str
    next_words: str
    next_lesson: str


@dataclass(frozen=True)
class ExerciseCardView:
    """Everything that the card displays.

    Attributes:
        tally: the number of solved exercises, as text.
        offers: the available actions, mapped to their button labels.
        about: a sentence about the exercise's servers or run.
        printed: the latest output of psql, or the end of a server's log.
        blanks: the input fields for parameters that the student sets before a run.
        waiting: the status text of the action in progress.
        remarks: the feedback on the last answer.
        reward: the explanation and model solution, once the exercise is solved.
    """

    tally: str
    tabs: Sequence[ExerciseTab]
    name: str
    task: str
    offers: dict[str, str]
    about: str
    servers: Sequence[ServerStatus]
    first_sql: str
    printed: Sequence[ConsoleOutput]
    worksheet: RunResultsTable | None
    blanks: Sequence[InputField]
    answers: Sequence[InputField]
    waiting: str
    is_busy: bool
    problem: str
    remarks: Sequence[FeedbackLine]
    hints: Sequence[str]
    reward: SolvedPanel | None
