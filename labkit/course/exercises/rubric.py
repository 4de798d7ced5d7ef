"""The points on which a solution is graded, and the hint and explanation that accompany an exercise."""

from dataclasses import dataclass
from typing import Literal

Difficulty = Literal["easy", "medium", "hard"]


@dataclass(frozen=True)
class CriterionResult:
    """One graded requirement of an exercise, and whether the student's solution meets it.

    Word each feedback text as a statement that is true when it is shown. If a failure were reported as "Not yet: pg2 is
    the primary", a student could mistake that for the correct answer.

    Attributes:
        success_text: the feedback if the requirement is met, such as "pg2 is the primary".
        hint: help in full sentences, which never reveals the answer.
        failure_text: the feedback if the requirement is not met, such as "pg2 is not the primary".
    """

    success_text: str
    is_met: bool
    hint: str
    failure_text: str

    @property
    def feedback(self) -> str:
        return f"Right: {self.success_text}." if self.is_met else f"Not yet: {self.failure_text}."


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
    def difficulty_and_duration(self) -> str:
        return f"{self.difficulty}, {self.minutes} min"
