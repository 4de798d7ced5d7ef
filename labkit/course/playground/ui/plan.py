"""What a playground is asked to be. It is checked before anything starts, and needs no server for that."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from labkit.course.playground.settings import Settings
from labkit.errors import BadInput

MANAGERS = ("patroni",)


@dataclass(frozen=True)
class PlaygroundPlan:
    """As it was given. Raises BadInput with all that is wrong."""

    switches: Mapping[str, str]
    quests: Sequence[str] | None = None
    manager: str | None = None
    port: int | None = None

    def __post_init__(self) -> None:
        problems = []
        try:
            self.settings()
        except BadInput as error:
            problems += error.problems
        if self.manager is not None and self.manager not in MANAGERS:
            known = " or ".join(map(repr, MANAGERS))
            problems.append(f"manager: {self.manager!r} is not {known}; without one, you promote")
        if self.port is not None and not (type(self.port) is int and 0 <= self.port <= 65535):
            problems.append(f"port: {self.port!r} is not a number from 1 to 65535, or 0 for a free one")
        if problems:
            raise BadInput(problems, subject="playground")

    def settings(self) -> Settings:
        return Settings.of(quests=self.quests, **self.switches)
