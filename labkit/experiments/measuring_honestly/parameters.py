"""Parameters of measuring-honestly."""

from collections.abc import Iterator, Mapping

from labkit.clusters.capabilities import Killable
from labkit.experiments.experiment_declaration import Experiment
from labkit.kit.parameters.base import DefaultAdjustment, param, param_with_new_default
from labkit.kit.parameters.load_parameters import UserCount, WorkloadOrScriptParameters
from labkit.kit.parameters.parameter_types import OneOrMore


class MeasuringHonestly(WorkloadOrScriptParameters):
    """Show how a load test misleads: coordinated omission in a closed loop, and false positives from noise."""

    experiment = "measuring-honestly"

    users: int = param_with_new_default(WorkloadOrScriptParameters, "users", 100_000)
    vus: int = param(
        16,
        "users of the closed loop; their think time is set to give about `rate` requests per second",
        low=1,
        high=100_000,
    )
    rate: float = param(1500.0, "requests per second of the open workload", low=1, high=1e6)
    block_s: float = param(
        5.0, "measured seconds of the blocks in which the server stalls", low=2, high=600, shapes_load=False
    )
    stall_s: float = param(0.5, "how long the server stalls in the middle of a block", low=0.05, high=60)
    little_levels: OneOrMore[UserCount] = param(
        "1,4,16,64", "numbers of users for which Little's law is checked", shapes_load=False
    )
    comparisons: int = param(
        40, "how many times the server is compared with itself", low=2, high=1000, shapes_load=False
    )
    pairs: int = param(5, "number of paired rounds in each comparison", low=3, high=100, shapes_load=False)
    pair_block_s: float = param(
        0.25, "measured seconds of each arm in a paired round", low=0.1, high=60, shapes_load=False
    )

    def adjust_defaults(self) -> Iterator[DefaultAdjustment]:
        yield from super().adjust_defaults()
        if self.timeout_s <= self.stall_s:
            yield "stall_s", max(0.05, self.timeout_s / 2), "because timeout_s must exceed stall_s"
            yield "timeout_s", 2 * self.stall_s, "because timeout_s must exceed stall_s"
        if self.stall_s > self.block_s / 2:
            yield "block_s", 2 * self.stall_s, "because block_s must be at least twice stall_s"

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if self.stall_s > self.block_s / 2:
            problems.append(f"stall_s: {self.stall_s:g} s is more than half of a block; raise block_s or lower stall_s")
        if self.timeout_s <= self.stall_s:
            problems.append(
                f"timeout_s: {self.timeout_s:g} s would cancel the requests that stall for {self.stall_s:g} s"
            )
        return problems

    def required_capabilities(self) -> Mapping[type, str]:
        return {Killable: "stall_s: a stall"}


EXPERIMENT = Experiment(
    MeasuringHonestly,
    question="When are the results of a load test misleading?",
    notebook="03_measuring_honestly.ipynb",
    duration="six minutes",
    key_parameters=("vus", "rate", "stall_s", "comparisons"),
)
