"""The points on which a solution is graded, and the hint and explanation that accompany an exercise."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Difficulty = Literal["easy", "medium", "hard"]


@dataclass(frozen=True)
class RubricPoint:
    """One graded requirement of an exercise, and whether the solution meets it.

    `right` is whether the requirement is met. The student sees the text `what` if it is, and `otherwise` if not. Word
    each text as a statement that is true when it is shown, so that it cannot be mistaken for the correct answer. `hint`
    consists of full sentences and never reveals the answer.
    """

    what: str
    right: bool
    hint: str
    otherwise: str

    @property
    def feedback(self) -> str:
        return f"Right: {self.what}." if self.right else f"Not yet: {self.otherwise}."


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
