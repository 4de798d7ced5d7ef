"""Paired rounds: the alternating order of the arms, and the parameters that divide a load's duration into rounds.

An arm is a configuration under test. A round measures every arm once, so the arms can be compared round by round.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, ClassVar, Literal

from labkit._internal.number_formatting import format_quantity
from labkit.kit.parameters.base import DefaultAdjustment, param
from labkit.kit.parameters.load_parameters import REPEAT_DISTURBED, ReadLoadParameters

MIN_ROUND_S = 0.5
_MIN_ROUNDS = 3  # a confidence interval needs at least this many rounds
MIN_TURN_S = 0.25  # in the same total time, shorter turns gave no narrower interval
MAX_TURNS = 60  # A longer measurement gets longer turns, so that its run keeps a small number of files.
_TURN_OVERHEAD_S = 0.17  # a turn's lead-in and lead-out, and the switch to the next arm


def reverse_in_odd_rounds[T](number: int, items: Iterable[T]) -> list[T]:
    """Return the items in their order for a round: reversed in odd rounds, so that no item is always first."""
    return list(items)[:: -1 if number % 2 else 1]


class InterleavingParameters(ReadLoadParameters):
    """Parameters of a load that is measured in interleaved turns if possible, and otherwise in `rounds` rounds."""

    max_default_turns_s: ClassVar[float] = 5.0

    if TYPE_CHECKING:  # each experiment declares these fields itself
        duration_s: float
        rounds: int
    repeat_disturbed: int = REPEAT_DISTURBED
    comparison: Literal["auto", "turns", "rounds"] = param(
        "auto",
        "how arms are compared; auto: in turns (short alternating time slices), unless you set rounds",
        shapes_load=False,
    )
    turns_s: float = param(
        0.0,
        "measured seconds of turns per workload and arm; 0: derived from duration_s",
        low=0,
        high=3600,
        shapes_load=False,
    )

    @property
    def block_s(self) -> float:
        """Measured seconds of one block: one workload on one arm in one round."""
        return self.duration_s / self.rounds

    @property
    def min_block_s(self) -> float:
        """The minimum time for which a round must measure each arm, in seconds."""
        return MIN_ROUND_S

    @property
    def interleaves_arms(self) -> bool:
        """Whether the arms are compared in short alternating time slices (turns)."""
        if self.comparison == "rounds" or len(self.measured_arms) < 2:
            return False
        has_default_rounds = self.rounds == type(self).model_fields["rounds"].default
        return self.comparison == "turns" or bool(self.turns_s) or (has_default_rounds and self.can_be_interleaved)

    @property
    def can_be_interleaved(self) -> bool:
        """Whether this load can be paused and resumed, which alternating the arms in time slices requires."""
        return True

    @property
    def measured_in_turns_s(self) -> float:
        """The measured seconds per workload and arm, if all results come from turns."""
        return max(self.duration_s, self.turns_s)

    @property
    def interleaved_duration_s(self) -> float:
        """The measured seconds per workload and arm of turns, or of fallback rounds, that follow the planned rounds."""
        return self.turns_s or min(self.duration_s, self.max_default_turns_s)

    def estimate_time_in_turns_s(self, measured_s: float) -> float:
        """Estimate how long it takes to measure one arm for `measured_s` in turns."""
        return self.warmup_s + measured_s + _TURN_OVERHEAD_S * min(measured_s / MIN_TURN_S, MAX_TURNS)

    def estimate_load_per_arm_s(self, *, in_turns: bool) -> float:
        """Estimate the seconds of load for one workload on one arm, including warm-ups."""
        if in_turns:
            return self.estimate_time_in_turns_s(self.measured_in_turns_s)
        return self.rounds * self.warmup_s + self.duration_s

    def model_post_init(self, context: object, /) -> None:
        has_only_rounds = self.model_fields_set & {"rounds", "comparison", "turns_s"} == {"rounds"}
        if has_only_rounds and self.interleaves_arms and not self.run_id:
            vars(self)["comparison"] = "rounds"  # the user set `rounds` explicitly, so do not interleave the arms
        super().model_post_init(context)

    def adjust_defaults(self) -> Iterator[DefaultAdjustment]:
        """Lengthen rounds that are too short.

        A round lasts `duration_s` / `rounds` per arm, so first lower `rounds`, but not below 3. If that is not enough,
        raise `duration_s`. If the user has set `duration_s`, lower `rounds` further instead.
        """
        interleaves = self.interleaves_arms
        yield from super().adjust_defaults()
        reason = f"because a round takes at least {self.min_block_s:g} s"
        if _MIN_ROUNDS <= (max_rounds := int(self.duration_s / self.min_block_s)) < self.rounds:
            yield "rounds", max_rounds, reason
        if self.block_s < self.min_block_s:
            is_given = self.rounds != type(self).model_fields["rounds"].default
            yield "duration_s", float(math.ceil(self.min_block_s * (self.rounds if is_given else _MIN_ROUNDS))), reason
            yield "rounds", max(1, int(self.duration_s / self.min_block_s)), reason
        # `interleaves_arms` mistakes a lowered `rounds` for the user's choice, so force interleaving.
        if interleaves and not self.interleaves_arms:
            yield "comparison", "turns", ""

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if self.block_s < MIN_ROUND_S:
            problems.append(
                f"rounds: {format_quantity(self.rounds, 'round')} of {self.block_s:.2g} "
                "s: too short to measure; a round needs at least "
                f"{MIN_ROUND_S:g} s, so raise duration_s to {self.rounds * MIN_ROUND_S:g} or lower rounds"
            )
        if 0 < self.turns_s < 1:
            problems.append(f"turns_s: {self.turns_s:g} s yields too few turns; use at least 1")
        return problems

    def list_adjustment_notices(self) -> list[str]:
        notices = super().list_adjustment_notices()
        if self.comparison == "rounds" and self.turns_s and self.rounds < _MIN_ROUNDS:
            notices.append(
                f"comparison: set to rounds, but a confidence interval needs {_MIN_ROUNDS} rounds; raise rounds"
            )
        return notices
