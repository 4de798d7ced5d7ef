"""Paired rounds: their order, and the parameters of loads whose time is shared out between them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, ClassVar, Literal, TypeVar

from labkit._internal.units import count
from labkit.experiments.load_parameters import Repeated
from labkit.experiments.parameters import Fit, param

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


class Interleaving(Paired):
    """Rounds of continuous load for the absolute figures, then short interleaved turns for the change of throughput."""

    longest_default_turns_s: ClassVar[float] = 5.0

    comparison: Literal["auto", "turns", "rounds"] = param(
        "auto", "what the change of throughput is taken from; auto: short interleaved turns, unless you give rounds"
    )
    turns_s: float = param(
        0.0, "seconds of interleaved turns of each workload on each arm; 0: a few, at most duration_s", low=0, high=3600
    )

    @property
    def interleaves(self) -> bool:
        """Whether the arms are to take turns."""
        if self.comparison == "rounds" or len(self.measured) < 2:
            return False
        has_default_rounds = self.rounds == type(self).model_fields["rounds"].default
        return self.comparison == "turns" or bool(self.turns_s) or (has_default_rounds and self.suits_turns)

    @property
    def suits_turns(self) -> bool:
        """Whether the other parameters describe a load that can be paused."""
        return self.generators == 1

    @property
    def seconds_in_turns(self) -> float:
        return self.turns_s or min(self.duration_s, self.longest_default_turns_s)

    def model_post_init(self, context: object, /) -> None:
        if (
            self.model_fields_set & {"rounds", "comparison", "turns_s"} == {"rounds"}
            and self.interleaves
            and not self.run_id
        ):
            vars(self)["comparison"] = "rounds"  # the user gave rounds, which happen to equal the default
        super().model_post_init(context)

    def fitting(self) -> Iterator[Fit]:
        """Keep the choice of turns when the default of `rounds` is overridden to fit a short duration."""
        interleaves = self.interleaves
        yield from super().fitting()
        if interleaves and not self.interleaves:
            yield "comparison", "turns", ""

    def conflicts(self) -> list[str]:
        found = super().conflicts()
        if 0 < self.turns_s < 1:
            found.append(f"turns_s: {self.turns_s:g} s give too few turns; use at least 1")
        return found

    def adapted(self) -> list[str]:
        found = super().adapted()
        if self.comparison == "rounds" and self.turns_s and self.rounds < _FEWEST:
            found.append(f"comparison: rounds, but a confidence interval needs {_FEWEST} of them; raise rounds")
        return found
