"""Parameters of cpu-budget."""

import sys
from collections.abc import Iterator, Mapping
from typing import Annotated, ClassVar, Literal

from labkit._internal.names import GET_USER
from labkit.clusters.capabilities import CpuLimitable
from labkit.clusters.providers.provider_metadata import EMBEDDED
from labkit.experiments.experiment_declaration import Experiment
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.kit.parameters.base import DefaultAdjustment, param, param_with_new_default
from labkit.kit.parameters.load_parameters import ReadWorkload
from labkit.kit.parameters.parameter_types import OneOrMore, build_choice_conversion, join_list
from labkit.loadgen.routing.arms import ALL_NODES, PRIMARY_ONLY, REPLICAS, Arm, make_first_replicas_arm

MAX_REPLICAS = 8
BudgetArm = Annotated[
    Arm,
    build_choice_conversion(PRIMARY_ONLY, *map(make_first_replicas_arm, range(1, MAX_REPLICAS)), REPLICAS, ALL_NODES),
]
Budget = Literal["shared", "limited"]


class CpuBudget(ReadScaling):
    """Read load on one or more nodes, with the machine's CPU shared between them and with a CPU quota per node."""

    experiment = "cpu-budget"

    users: int = param_with_new_default(ReadScaling, "users", 100_000)
    workloads: OneOrMore[ReadWorkload] = param_with_new_default(ReadScaling, "workloads", GET_USER)
    arms: OneOrMore[BudgetArm] = param(
        join_list((PRIMARY_ONLY, make_first_replicas_arm(1), REPLICAS, ALL_NODES)),
        f"which nodes serve the reads; {make_first_replicas_arm(1)} is one replica alone",
        shapes_load=False,
    )
    connections: int = param_with_new_default(ReadScaling, "connections", 30)
    budgets: OneOrMore[Budget] = param(
        "shared,limited", "shared: all nodes share the machine's CPU; limited: each node has a quota", shapes_load=False
    )
    node_cpus: float = param(
        0.25, "CPU quota of each node, in cores, when budgets includes limited", low=0.01, high=64, shapes_load=False
    )
    # Disable these inherited parameters by making them class variables: cpu-budget always measures all rounds.
    within_percent: ClassVar[float] = 0.0  # type: ignore[misc]
    time_limit_s: ClassVar[float] = 0.0  # type: ignore[misc]
    quota_cpus: ClassVar[float] = 0.0  # type: ignore[misc]

    def adjust_defaults(self) -> Iterator[DefaultAdjustment]:
        yield from super().adjust_defaults()
        if self.provider == EMBEDDED.name and "limited" in self.budgets and sys.platform != "linux":
            yield "provider", "docker", "because embedded servers can be throttled only on Linux"

    @property
    def measured_arms(self) -> tuple[Arm, ...]:
        """The requested arms, plus primary-only as their baseline."""
        return self.arms if PRIMARY_ONLY in self.arms else (PRIMARY_ONLY, *self.arms)

    @property
    def load_per_workload_s(self) -> float:
        return len(self.budgets) * super().load_per_workload_s

    def list_adjustment_notices(self) -> list[str]:
        adjustments = super().list_adjustment_notices()
        if PRIMARY_ONLY not in self.arms:
            adjustments.append(f"arms: adding {PRIMARY_ONLY}, because it is the baseline for the other arms")
        return adjustments

    def required_capabilities(self) -> Mapping[type, str]:
        return {CpuLimitable: "budgets: limited"} if "limited" in self.budgets else {}


EXPERIMENT = Experiment(
    CpuBudget,
    question="Where do replicas help: when they add servers, or when they add CPU?",
    notebook="02_where_replicas_help.ipynb",
    duration="five minutes",
    key_parameters=("replicas", "node_cpus", "vus", "connections", "duration_s", "rounds"),
)
