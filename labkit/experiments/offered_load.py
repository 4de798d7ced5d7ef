"""The parameters that say how much load is offered: virtual users or a rate, and for how long."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Annotated

from labkit.experiments.load_parameters import UNLIMITED_PACE, InProcesses, too_many_processes
from labkit.experiments.paired import Interleaving
from labkit.experiments.parameters import Fit, param
from labkit.experiments.values import Parsed, TextForm, Values, joined
from labkit.loadgen.generator.arrivals import ArrivalKind, Arrivals, Closed, Open, Stage, parse_stages


class OfferedLoad(InProcesses, Interleaving):
    """A closed or an open workload, in rounds and turns."""

    vus: int = param(
        1000, "virtual users, each waiting for its answer before it asks again; 0 with a rate", low=0, high=100_000
    )
    think_s: float = param(0.0, "seconds that a user thinks between an answer and the next request", low=0, high=600)
    rate: float = param(
        0.0, "requests per second, due whether or not earlier ones were answered; 0 with users", low=0, high=1e6
    )
    arrival: ArrivalKind = param("poisson", "how the requests of a rate are spaced")
    max_in_flight: int = param(
        10_000, "requests of a rate under way at once; what would exceed it is counted as dropped", low=1, high=1e6
    )
    stages: Parsed[Annotated[tuple[Stage, ...], TextForm(lambda text: Values(parse_stages(text)), joined)]] = param(
        "", "change of users or rate in every block, as value:seconds,…: 100:10,500:30 ramps to 100 in 10 s; 0 s steps"
    )
    duration_s: float = param(
        18.0, "measured seconds of each workload on each arm, all rounds together", low=1, high=86_400
    )
    rounds: int = param(12, "paired rounds; order alternates A B, B A, …", low=1, high=1000)

    @property
    def suits_turns(self) -> bool:
        return super().suits_turns and not (self.rate or self.think_s or self.stages)

    def fitting(self) -> Iterator[Fit]:
        yield from super().fitting()
        if self.rate:
            yield "vus", 0, "as a rate is asked for"

    def conflicts(self) -> list[str]:
        found = super().conflicts()
        if self.rate and self.vus:
            found.append(
                f"rate: {self.rate:g} requests per second and vus: {self.vus} exclude each other; "
                "set vus to 0 for an open workload, or rate to 0 for a closed one"
            )
        if not self.rate and not self.vus:
            found.append("vus: 0 users and rate: 0 requests per second ask for nothing; set one of them")
        if self.rate and self.think_s:
            found.append(f"think_s: {self.think_s:g} s, but at a rate there are no users who think; set it to 0")
        among = {"max_in_flight": self.max_in_flight} if self.rate else {"vus": self.vus}
        found += too_many_processes(self.processes, **among)
        if self._staged_s > self.block_s:
            found.append(
                f"stages: they take {self._staged_s + self.warmup_s:g} s, but a block ends after "
                f"{self.block_s + self.warmup_s:g} s (warm-up included); "
                f"raise duration_s to {math.ceil(self._staged_s * self.rounds):g}"
            )
        return found

    @property
    def pace(self) -> str:
        most = max([self.rate, *(stage.value for stage in self.stages)])
        return f"{'up to ' * bool(self.stages)}{most:g} requests per second" if self.rate else UNLIMITED_PACE

    @property
    def least_s(self) -> float:
        return max(super().least_s, self._staged_s)

    @property
    def _staged_s(self) -> float:
        """How long the stages take after the warm-up."""
        return sum(stage.seconds for stage in self.stages) - self.warmup_s


def arrivals_of(p: OfferedLoad) -> Arrivals:
    """Return the arrival process: users who wait for their responses, or requests at a rate."""
    if p.rate:
        return Open(p.rate, p.arrival, p.max_in_flight, p.stages)
    return Closed(p.vus, p.think_s, p.stages)
