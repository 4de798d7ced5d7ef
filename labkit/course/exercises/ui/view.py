"""What the card of a lesson's exercises shows. card.js draws it, and decides nothing."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from labkit.course.exercises.on_runs.judging import Worksheet


@dataclass(frozen=True)
class TaskTab:
    name: str
    title: str
    difficulty: str
    minutes: int
    is_solved: bool


@dataclass(frozen=True)
class Entry:
    """Something to fill in: a `line`, a `wide` one, `text` of several lines, `one` of the choices, or `several`."""

    name: str
    label: str
    kind: str
    choices: Sequence[str] = ()
    first: str = ""


@dataclass(frozen=True)
class ServerLine:
    """It does not say the role: that is for the student to find out."""

    name: str
    port: int
    is_running: bool


@dataclass(frozen=True)
class Printout:
    source: str
    text: str


@dataclass(frozen=True)
class Remark:
    is_right: bool
    words: str


@dataclass(frozen=True)
class Reward:
    """What follows a success. The next task is in this card, unless it has a `next_lesson`."""

    explanation: str
    caution: str
    solution: str
    solution_is_code: bool
    next_name: str
    next_words: str
    next_lesson: str


@dataclass(frozen=True)
class CardView:
    """`offers` maps the verbs that can be asked for now to the words of their buttons."""

    tally: str
    tabs: Sequence[TaskTab]
    name: str
    task: str
    offers: dict[str, str]
    about: str
    servers: Sequence[ServerLine]
    first_sql: str
    printed: Sequence[Printout]
    worksheet: Worksheet | None
    blanks: Sequence[Entry]
    answers: Sequence[Entry]
    waiting: str
    is_busy: bool
    problem: str
    remarks: Sequence[Remark]
    hints: Sequence[str]
    reward: Reward | None
