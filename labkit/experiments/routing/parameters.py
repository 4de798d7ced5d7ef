"""The parameters of the routing experiment."""

from typing import Annotated

from labkit._internal.names import GET_USER, SEARCH_USERS, ReplicaCondition, RouteFault
from labkit.experiments.experiment_declaration import Experiment
from labkit.experiments.routing.routes import DEFAULT_BALANCER_ROUTES, ROUTES, ReadRoutingMethod
from labkit.kit.parameters.base import param, param_with_new_default
from labkit.kit.parameters.load_parameters import (
    REPEAT_DISTURBED,
    SCRIPT_INSTEAD_OF_WORKLOADS,
    ReadWorkload,
    WorkloadOrScriptParameters,
)
from labkit.kit.parameters.parameter_types import OneOrMore, build_choice_conversion, join_list
from labkit.loadgen.routing.arms import REPLICAS, Arm
from labkit.results.checkers.arm_comparisons import ROUND_ROBIN
from labkit.results.schema import RouteBlock

AnyRoute = Annotated[ReadRoutingMethod, build_choice_conversion(*ROUTES.values())]


class Routing(WorkloadOrScriptParameters):
    """Compare client-side routing and load balancers for reads from replicas, in normal operation and in failures."""

    experiment = "routing"
    listed_together = ("repeat_disturbed", "workload", "define", "setup", "workloads")

    replicas: int = param_with_new_default(WorkloadOrScriptParameters, "replicas", 2, low=2)
    users: int = param_with_new_default(WorkloadOrScriptParameters, "users", 100_000)
    timeout_s: float = param_with_new_default(WorkloadOrScriptParameters, "timeout_s", 3.0)
    warmup_s: float = param_with_new_default(WorkloadOrScriptParameters, "warmup_s", 0.2)
    sample_interval_s: float = param_with_new_default(WorkloadOrScriptParameters, "sample_interval_s", 0.5)
    repeat_disturbed: int = REPEAT_DISTURBED
    workload: str = SCRIPT_INSTEAD_OF_WORKLOADS
    routes: OneOrMore[AnyRoute] = param(
        f"{ROUND_ROBIN},least-in-flight,two-random-choices,latency-weighted,least-in-flight-watched,"
        f"libpq,{join_list(DEFAULT_BALANCER_ROUTES)}",
        f"read routing methods to test; each is compared with {ROUND_ROBIN}",
        shapes_load=False,
    )
    workloads: OneOrMore[ReadWorkload] = param(
        join_list((GET_USER, SEARCH_USERS)), "which workloads to run in normal operation", shapes_load=False
    )
    conditions: OneOrMore[ReplicaCondition] = param(
        "alike,slowed,behind",
        "replica states to test: alike (equal), slowed (one is paused half of the time), behind (one lags)",
        shapes_load=False,
    )
    vus: int = param(200, "virtual users, each waiting for a response before its next request", low=1, high=100_000)
    block_s: float = param(
        0.6, "seconds to measure each workload on each route in each round", low=0.3, high=3600, shapes_load=False
    )
    rounds: int = param(3, "maximum number of rounds for each workload", low=1, high=1000, shapes_load=False)
    precision: float = param(
        0.05,
        "after 10 rounds, stop measuring a route once the CI of its change in requests/s is within ± this fraction",
        low=0,
        high=1,
        shapes_load=False,
    )
    max_lag_bytes: int = param(
        1_000_000, "maximum replica lag in bytes of WAL, on routes that check lag", low=1000, high=1e12
    )

    troubles: OneOrMore[RouteFault] = param(
        "killed,paused,behind,failover,patroni-failover",
        "faults to inject while all routes send reads at the same time",
        shapes_load=False,
    )
    trials: int = param(2, "number of trials of each failure; 0: none", low=0, high=10_000, shapes_load=False)
    rate: float = param(100.0, "requests per second on each route in a failure trial", low=10, high=10_000)
    pool: int = param(8, "number of connections per route in a failure trial", low=2, high=100)
    before_s: float = param(1.0, "seconds of reading before the failure", low=0.5, high=600, shapes_load=False)
    trouble_s: float = param(2.0, "seconds for which a replica stays down or paused", low=0.5, high=600)
    behind_s: float = param(10.0, "seconds by which a replica falls behind", low=0.5, high=600)
    after_s: float = param(3.0, "seconds of reading after the failure", low=1, high=600, shapes_load=False)

    @property
    def measured_arms(self) -> tuple[Arm, ...]:
        return (REPLICAS,)

    def trial_duration_s(self, what: RouteFault) -> float:
        """Return the duration of one trial of this failure, in seconds."""
        return self.before_s + (self.behind_s if what == "behind" else self.trouble_s) + self.after_s

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if self.provider != "embedded":
            problems.append(f"provider: balancers need embedded servers; provider is {self.provider}")
        if ROUTES[ROUND_ROBIN] not in self.routes:
            problems.append(f"routes: {ROUND_ROBIN} is missing; add it as the baseline for the other routes")
        return problems


EXPERIMENT = Experiment(
    Routing,
    question="Should the client or a load balancer route reads to replicas?",
    notebook="09_who_chooses_the_replica.ipynb",
    duration="nine minutes",
    key_parameters=("routes", "conditions", "rounds"),
    blocks=RouteBlock,
)
