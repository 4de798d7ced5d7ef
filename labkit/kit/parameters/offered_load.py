"""The parameters of the offered load: virtual users or a request rate, and the duration."""

import math
from collections.abc import Iterator
from typing import Annotated

from labkit.kit.parameters.base import DefaultAdjustment, param
from labkit.kit.parameters.load_parameters import (
    MAX_USERS,
    PROCESSES,
    UNLIMITED_RATE_DESCRIPTION,
    find_process_count_problems,
)
from labkit.kit.parameters.paired_rounds import InterleavingParameters
from labkit.kit.parameters.parameter_types import CommaSeparatedTuple, Parsed, TextConversion, join_list
from labkit.loadgen.generator.arrivals import ArrivalKind, Arrivals, ClosedLoop, OpenLoop, Stage, parse_stages

_MAX_RATE = 1e6


class OfferedLoadParameters(InterleavingParameters):
    """Parameters that set how much load is sent: a number of virtual users (closed loop), or a rate (open loop)."""

    processes: int = PROCESSES
    vus: int = param(
        1000, "number of virtual users, each with one request in flight; 0 if rate is set", low=0, high=MAX_USERS
    )
    think_s: float = param(0.0, "think time: seconds between a user's response and the next request", low=0, high=600)
    rate: float = param(
        0.0, "fixed request rate per second, independent of responses; 0 if vus is set", low=0, high=_MAX_RATE
    )
    arrival: ArrivalKind = param(
        "poisson", "distribution of request arrival times, if rate is set", used_by="fixed rates"
    )
    max_in_flight: int = param(
        10_000,
        "maximum requests in flight if rate is set; further requests count as dropped",
        low=1,
        high=1e6,
        used_by="fixed rates",
    )
    stages: Parsed[
        Annotated[tuple[Stage, ...], TextConversion(lambda text: CommaSeparatedTuple(parse_stages(text)), join_list)]
    ] = param(
        "",
        "ramps users or rate in each block; 100:10,500:30 goes to 100 in 10 s, then to 500 in 30 s; 0 s is a jump",
    )
    duration_s: float = param(
        18.0,
        "measured seconds of each workload on each arm, summed over all rounds",
        low=1,
        high=86_400,
        shapes_load=False,
    )
    rounds: int = param(
        12, "number of rounds; each measures every arm once, in alternating order", low=1, high=1000, shapes_load=False
    )

    @property
    def can_be_interleaved(self) -> bool:
        return super().can_be_interleaved and not (self.rate or self.think_s or self.stages)

    def adjust_defaults(self) -> Iterator[DefaultAdjustment]:
        yield from super().adjust_defaults()
        if self.rate:
            yield "vus", 0, "because a rate is set"

    def list_generator_limits(self) -> list[int]:
        return [*super().list_generator_limits(), self.max_in_flight if self.rate else self.vus]

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if self.rate and self.vus:
            problems.append(
                f"rate: {self.rate:g} requests per second and vus: {self.vus} exclude each other; "
                "set vus to 0 for an open workload, or rate to 0 for a closed one"
            )
        if not self.rate and not self.vus:
            problems.append("vus: 0 users and rate: 0 requests per second generate no load; set one of them")
        if self.rate and self.think_s:
            problems.append(f"think_s: {self.think_s:g} s, but a load at a fixed rate has no think time; set it to 0")
        limit, unit = (_MAX_RATE, "requests per second") if self.rate else (MAX_USERS, "users")
        problems += [
            f"stages: stage {i}: {stage.value:,.10g} is out of range, it must be at most {limit:,.0f} {unit}"
            for i, stage in enumerate(self.stages, 1)
            if stage.value > limit
        ]
        divided = {"max_in_flight": self.max_in_flight} if self.rate else {"vus": self.vus}
        problems += find_process_count_problems(self.processes, **divided)
        if self._stages_after_warmup_s > self.block_s:
            problems.append(
                f"stages: the stages take {self._stages_after_warmup_s + self.warmup_s:g} s, but a block ends after "
                f"{self.block_s + self.warmup_s:g} s (warm-up included); "
                f"raise duration_s to {math.ceil(self._stages_after_warmup_s * self.rounds):g}"
            )
        return problems

    @property
    def rate_description(self) -> str:
        if not self.rate:
            return UNLIMITED_RATE_DESCRIPTION
        peak_rate = max([self.rate, *(stage.value for stage in self.stages)])
        return f"{'up to ' if self.stages else ''}{peak_rate:g} requests per second"

    @property
    def min_block_s(self) -> float:
        return max(super().min_block_s, self._stages_after_warmup_s)

    @property
    def _stages_after_warmup_s(self) -> float:
        """How long the load ramp (`stages`) continues after the warm-up has ended, in seconds."""
        return sum(stage.seconds for stage in self.stages) - self.warmup_s


def build_arrival_process(p: OfferedLoadParameters) -> Arrivals:
    """Return the rule for when requests are sent: an open loop if `rate` is set, else a closed loop of `vus` users."""
    if p.rate:
        return OpenLoop(p.rate, p.arrival, p.max_in_flight, p.stages)
    return ClosedLoop(p.vus, p.think_s, p.stages)
