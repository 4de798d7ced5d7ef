"""Paired rounds: their order, and the parameters of loads whose time is shared out between them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, TypeVar

from labkit.experiments.load_parameters import Repeated
from labkit.experiments.parameters import Fit
from labkit.units import count

LEAST_S = 0.5  # of a round
_FEWEST = 3  # rounds that give a range
T = TypeVar("T")


def in_round(r: int, things: Iterable[T]) -> list[T]:
    """Their order in a round: reversed in every other one, so that none always comes first."""
    return list(things)[:: -1 if r % 2 else 1]


class Paired(Repeated):
    """`duration_s` in `rounds`."""

    if TYPE_CHECKING:  # every experiment has its own of these
        duration_s: float
        rounds: int

    @property
    def block_s(self) -> float:
        """Measured seconds of one block: one workload on one arm in one round."""
        return self.duration_s / self.rounds

    @property
    def least_s(self) -> float:
        """How long a round must be."""
        return LEAST_S

    def fitting(self) -> Iterator[Fit]:
        """Fewer rounds, as long as they give a range; else more time; else fewer still."""
        yield from super().fitting()
        why = f"as a round takes at least {self.least_s:g} s"
        if _FEWEST <= (most := int(self.duration_s / self.least_s)) < self.rounds:
            yield "rounds", most, why
        if self.block_s < self.least_s:
            is_given = self.rounds != type(self).model_fields["rounds"].default
            yield "duration_s", float(math.ceil(self.least_s * (self.rounds if is_given else _FEWEST))), why
            yield "rounds", max(1, int(self.duration_s / self.least_s)), why

    def conflicts(self) -> list[str]:
        found = super().conflicts()
        if self.block_s < LEAST_S:
            found.append(
                f"rounds: {count(self.rounds, 'round')} of {self.block_s:.2g} s: too short to measure; at least "
                f"{LEAST_S:g} s per round, so raise duration_s to {self.rounds * LEAST_S:g} or lower rounds"
            )
        return found
