"""What a student's solution is judged by, point by point, and what a teacher says before and after."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Difficulty = Literal["easy", "medium", "hard"]


@dataclass(frozen=True)
class Point:
    """One thing that was asked of the servers or a run. The hint, whole sentences, never gives the answer.

    `what` is said if it is right, `otherwise` if not. Both are true when they are said, so neither can be mistaken for
    a correction.
    """

    what: str
    right: bool
    hint: str
    otherwise: str

    @property
    def said(self) -> str:
        return f"Right: {self.what}." if self.right else f"Not yet: {self.otherwise}."


@dataclass(frozen=True, kw_only=True)
class Guide:
    """`hint` says where to begin, when asked for. `explanation`, three sentences, and `solution` follow a success."""

    difficulty: Difficulty
    minutes: int
    hint: str
    explanation: str
    solution: str

    @property
    def tag(self) -> str:
        return f"{self.difficulty}, {self.minutes} min"
