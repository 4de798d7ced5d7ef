"""The points on which a solution is graded, and the hint and explanation that accompany an exercise."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Difficulty = Literal["easy", "medium", "hard"]


@dataclass(frozen=True)
class RubricPoint:
    """One graded requirement of an exercise, and whether the solution meets it.

    If the requirement is met, `right` is true and the student sees `what`. Otherwise the student sees `failure_text`.
    Word both texts as statements that are true when shown, or a student may mistake one for the correct answer. `hint`
    consists of full sentences and never reveals the answer.
    """

    what: str
    right: bool
    hint: str
    failure_text: str

    @property
    def feedback(self) -> str:
        return f"Right: {self.what}." if self.right else f"Not yet: {self.failure_text}."


@dataclass(frozen=True, kw_only=True)
class TeachingNotes:
    """Teaching notes for an exercise.

    `hint` is shown on request. `explanation` (three sentences) and `solution` are shown once the exercise is solved.
    """

    difficulty: Difficulty
    minutes: int
    hint: str
    explanation: str
    solution: str

    @property
    def tag(self) -> str:
        return f"{self.difficulty}, {self.minutes} min"
