"""Parameters of concurrency-sweep."""

import itertools
from collections.abc import Iterator

from labkit._internal.names import Policy
from labkit._internal.number_formatting import format_quantity
from labkit.experiments.experiment_declaration import Experiment
from labkit.kit.parameters.base import DefaultAdjustment, param
from labkit.kit.parameters.load_parameters import (
    INTERVENTIONS_S,
    POLICY,
    PROCESSES,
    REPEAT_DISTURBED,
    ReadArm,
    UserCount,
    WorkloadOrScriptParameters,
)
from labkit.kit.parameters.parameter_types import CommaSeparatedTuple, OneOrMore, join_list
from labkit.loadgen.routing.arms import PRIMARY_ONLY, REPLICAS, Arm


class ConcurrencySweep(WorkloadOrScriptParameters):
    """Throughput and latency from one user to a thousand, on each arm."""

    experiment = "concurrency-sweep"
    listed_together = ("repeat_disturbed", "policy", "interventions_s", "processes", "workload")

    repeat_disturbed: int = REPEAT_DISTURBED
    policy: Policy = POLICY
    interventions_s: float = INTERVENTIONS_S
    processes: int = PROCESSES
    arms: OneOrMore[ReadArm] = param(
        join_list((PRIMARY_ONLY, REPLICAS)), "which nodes serve the reads", shapes_load=False
    )
    levels: OneOrMore[UserCount] = param(
        "1,2,5,10,20,50,100,200,500,1000", "concurrent users at each level, ascending", shapes_load=False
    )
    rounds: int = param(3, "how often every level is measured on every arm", low=1, high=100, shapes_load=False)
    step_s: float = param(1.5, "measured seconds of one level in one round", low=0.5, high=3600, shapes_load=False)
    up_to_nodes: int = param(
        8, "largest number of nodes to which the model is extrapolated", low=2, high=64, shapes_load=False
    )

    def adjust_defaults(self) -> Iterator[DefaultAdjustment]:
        yield from super().adjust_defaults()
        if len(usable_levels := CommaSeparatedTuple(level for level in self.levels if level >= self.processes)) >= 4:
            yield "levels", usable_levels, "because every load generator needs at least one user"

    def list_generator_limits(self) -> list[int]:
        return [*super().list_generator_limits(), min(self.levels)]

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if len(self.levels) < 4 or any(a >= b for a, b in itertools.pairwise(self.levels)):
            problems.append(
                f"levels: {join_list(self.levels)!r} must be at least four ascending numbers, to fit a model"
            )
        elif self.processes > min(self.levels):
            problems.append(
                f"processes: {self.processes} load generators cannot share {format_quantity(min(self.levels), 'user')}"
            )
        return problems

    @property
    def measured_arms(self) -> tuple[Arm, ...]:
        return self.arms


EXPERIMENT = Experiment(
    ConcurrencySweep,
    question="How do throughput and latency change from one user to a thousand?",
    notebook="05_concurrency_sweep.ipynb",
    duration="three minutes",
    key_parameters=("levels", "users", "connections", "rounds"),
)
