"""Parameters of read-scaling."""

from labkit._internal.names import Policy
from labkit.clusters.capabilities import MIN_CPUS
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.experiments.experiment_declaration import Experiment
from labkit.kit.parameters.base import param
from labkit.kit.parameters.load_parameters import (
    INTERVENTIONS_S,
    POLICY,
    SCRIPT_INSTEAD_OF_WORKLOADS,
    SPARE_CONNECTIONS,
    WORKLOADS,
    ReadArm,
    ReadWorkload,
    WorkloadOrScriptParameters,
    read_configured_max_connections,
)
from labkit.kit.parameters.offered_load import OfferedLoadParameters
from labkit.kit.parameters.parameter_types import OneOrMore, join_list
from labkit.loadgen.routing.arms import PRIMARY_ONLY, PRIMARY_ONLY_MORE, REPLICAS, Arm

_ARMS = (PRIMARY_ONLY, REPLICAS, PRIMARY_ONLY_MORE)
_QUOTA_DURATION_S = 2.0


class ReadScaling(OfferedLoadParameters, WorkloadOrScriptParameters):
    """Read load against the primary only and against the replicas, in interleaved rounds."""

    experiment = "read-scaling"
    listed_together = (
        "repeat_disturbed",
        "policy",
        "interventions_s",
        "workload",
        "define",
        "setup",
        "workloads",
    )

    policy: Policy = POLICY
    interventions_s: float = INTERVENTIONS_S
    workload: str = SCRIPT_INSTEAD_OF_WORKLOADS
    workloads: OneOrMore[ReadWorkload] = WORKLOADS
    arms: OneOrMore[ReadArm] = param(join_list(_ARMS), "which nodes serve the reads", shapes_load=False)
    within_percent: float = param(
        0.0,
        "stop once the CI of the change in requests/s is within ± this many percent; 0: never",
        low=0,
        high=100,
        shapes_load=False,
    )
    time_limit_s: float = param(
        0.0,
        "stop early, after at least 3 rounds, to finish within this many seconds; 0: no limit",
        low=0,
        high=86_400,
        shapes_load=False,
    )
    quota_cpus: float = param(
        0.0,
        "CPU quota per node for an extra comparison of the first workload; 0: no such comparison",
        low=0,
        high=64,
        shapes_load=False,
    )

    @property
    def can_be_interleaved(self) -> bool:
        return super().can_be_interleaved and not (self.within_percent or self.time_limit_s)

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if self.within_percent and self.rate:
            problems.append("within_percent: at a fixed rate all arms have the same throughput; set it to 0")
        if self.within_percent and len(self.measured_arms) < 2:
            problems.append("within_percent: one arm has nothing to be compared with; list two in arms, or set it to 0")
        if 0 < self.quota_cpus < MIN_CPUS:
            problems.append(f"quota_cpus: {self.quota_cpus:g} is too low; use at least {MIN_CPUS}, or 0 for none")
        return problems

    def describe_expected_duration(self) -> str:
        owns_servers = PROVIDER_DECLARATIONS[self.provider].owns_servers
        if self.comparison != "turns" or self.within_percent or self.time_limit_s or not owns_servers:
            return ""
        return f"Next: set up the servers, measure for about {self.total_load_s:.0f} s, write the report."

    @property
    def total_load_s(self) -> float:
        """The planned duration of the load in seconds, including warm-ups."""
        quota_comparison_s = 2 * self.estimate_time_in_turns_s(self.quota_duration_s) if self.quota_cpus else 0
        return len(self.workload_names) * self.load_per_workload_s + quota_comparison_s + self.interventions_s

    @property
    def load_per_workload_s(self) -> float:
        """The seconds of load for one workload, summed over all arms."""
        return len(self.measured_arms) * self.estimate_load_per_arm_s(in_turns=self.interleaves_arms)

    @property
    def quota_duration_s(self) -> float:
        """The measured seconds per arm of the comparison under `quota_cpus`. Its large effect needs little time."""
        return self.turns_s or min(self.duration_s, _QUOTA_DURATION_S)

    def list_adjustment_notices(self) -> list[str]:
        adjustments = super().list_adjustment_notices()
        owns_servers = PROVIDER_DECLARATIONS[self.provider].owns_servers
        if len(self.measured_arms) < len(self.arms) and self.replicas > 1 and owns_servers:
            adjustments.append(
                f"arms: skipping {PRIMARY_ONLY_MORE}, which needs more connections than the servers allow"
            )
        return adjustments

    @property
    def measured_arms(self) -> tuple[Arm, ...]:
        """The `arms` that are actually measured.

        With the default `arms`, the arm that gives the primary more connections is skipped in three cases:
        - There is a single replica, so the skipped arm would be identical to the primary-only arm.
        - The servers are attached, and their applications need the connections.
        - max_connections is too low.
        """
        needed = self.connections * self.replicas + SPARE_CONNECTIONS
        owns_servers = PROVIDER_DECLARATIONS[self.provider].owns_servers
        skip_last_arm = self.replicas == 1 or not owns_servers or needed > read_configured_max_connections()
        return _ARMS[:-1] if self.arms == _ARMS and skip_last_arm else self.arms


EXPERIMENT = Experiment(
    ReadScaling,
    question="Do streaming replicas increase read throughput?",
    notebook="01_read_scaling.ipynb",
    duration="four minutes",
    key_parameters=("users", "vus", "connections", "duration_s", "rounds"),
)
