"""Parameters of read-scaling."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Annotated

from labkit.experiments.declared import Experiment
from labkit.experiments.load_parameters import (
    SPARE_CONNECTIONS,
    InProcesses,
    InRounds,
    ReadArm,
    SeveralWorkloads,
    max_connections,
    too_many_processes,
)
from labkit.experiments.paired import Interleaving
from labkit.experiments.parameters import Fit, param
from labkit.experiments.values import Parsed, Several, TextForm, Values, joined
from labkit.lab.cluster.powers import MIN_CPUS
from labkit.lab.load.arrivals import ArrivalKind, Stage, parse_stages
from labkit.lab.providers.declared import DECLARED
from labkit.lab.routing.arms import PRIMARY_ONLY, PRIMARY_ONLY_MORE, REPLICAS, Arm

_ARMS = (PRIMARY_ONLY, REPLICAS, PRIMARY_ONLY_MORE)


class ReadScaling(InProcesses, SeveralWorkloads, InRounds, Interleaving):
    """Read load against the primary only and against the replicas, in interleaved rounds."""

    experiment = "read-scaling"

    arms: Several[ReadArm] = param(joined(_ARMS), "where reads go")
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
    within_percent: float = param(
        0.0, "end the rounds once the change of requests/s is known to ± so many percent; 0: never", low=0, high=100
    )
    time_limit_s: float = param(
        0.0, "end the rounds, after 3 or more, so that the run takes so many seconds; 0: never", low=0, high=86_400
    )
    quota_cpus: float = param(
        0.0, "also compare the first workload with this CPU quota on each node; 0: do not", low=0, high=64
    )

    @property
    def suits_turns(self) -> bool:
        ends_early = self.within_percent or self.time_limit_s
        return super().suits_turns and not (self.rate or self.think_s or self.stages or ends_early)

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
        if self.within_percent and self.rate:
            found.append("within_percent: at a rate all arms answer as many requests as were asked for; set it to 0")
        if self.within_percent and len(self.measured) < 2:
            found.append("within_percent: one arm shows no change; name two in arms, or set it to 0")
        if 0 < self.quota_cpus < MIN_CPUS:
            found.append(f"quota_cpus: {self.quota_cpus:g} is too little; use at least {MIN_CPUS}, or 0 for none")
        among = {"max_in_flight": self.max_in_flight} if self.rate else {"vus": self.vus}
        found += too_many_processes(self.processes, **among)
        if self._staged_s > self.block_s:
            found.append(
                f"stages: they take {self._staged_s + self.warmup_s:g} s, but a block ends after "
                f"{self.block_s + self.warmup_s:g} s (warm-up included); "
                f"raise duration_s to {math.ceil(self._staged_s * self.rounds):g}"
            )
        return found

    def outlook(self) -> str:
        if self.comparison != "turns" or self.within_percent or self.time_limit_s or not DECLARED[self.provider].owns:
            return ""
        return f"Next: set up the servers, measure for about {self.load_s:.0f} s, write the report."

    @property
    def load_s(self) -> float:
        """The seconds of load that are planned, warm-ups included."""
        return (
            len(self.asked) * self.workload_s + 2 * self.seconds_in_turns * bool(self.quota_cpus) + self.interventions_s
        )

    @property
    def workload_s(self) -> float:
        """The seconds of load that one workload puts on all arms together."""
        in_turns_s = (self.warmup_s + self.seconds_in_turns) * self.interleaves
        return len(self.measured) * (self.rounds * (self.warmup_s + self.block_s) + in_turns_s)

    def adapted(self) -> list[str]:
        found = super().adapted()
        if len(self.measured) < len(self.arms) and self.replicas > 1 and DECLARED[self.provider].owns:
            found.append(f"arms: without {PRIMARY_ONLY_MORE}, which needs more connections than the servers take")
        return found

    @property
    def pace(self) -> str:
        most = max([self.rate, *(stage.value for stage in self.stages)])
        return f"{'up to ' * bool(self.stages)}{most:g} requests per second" if self.rate else super().pace

    @property
    def measured(self) -> tuple[Arm, ...]:
        """The arms that are measured.

        By default the arm with more connections is left out in three cases: with a single replica, where it would have
        no more than the primary alone; on servers of others, which need theirs; and where max_connections is too low.
        """
        most = self.connections * self.replicas + SPARE_CONNECTIONS
        spared = self.replicas == 1 or not DECLARED[self.provider].owns or most > max_connections()
        return _ARMS[:-1] if self.arms == _ARMS and spared else self.arms

    @property
    def least_s(self) -> float:
        return max(super().least_s, self._staged_s)

    @property
    def _staged_s(self) -> float:
        """How long the stages take after the warm-up."""
        return sum(stage.seconds for stage in self.stages) - self.warmup_s


EXPERIMENT = Experiment(
    ReadScaling,
    question="What do streaming replicas buy for reads?",
    notebook="01_read_scaling.ipynb",
    key_parameters=("users", "vus", "connections", "duration_s", "rounds"),
)
