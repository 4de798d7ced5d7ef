"""The parameters of the service experiment."""

import itertools
import math
from typing import Annotated, Literal

from pydantic import Field

from labkit._internal import paths
from labkit._internal.names import GET_USER, SEARCH_USERS, Policy
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.experiments.experiment_declaration import Experiment
from labkit.experiments.service import k6_executable
from labkit.kit.parameters.base import param, param_with_new_default
from labkit.kit.parameters.load_parameters import (
    PROCESSES,
    SPARE_CONNECTIONS,
    HttpServiceWorkload,
    find_process_count_problems,
    read_configured_max_connections,
)
from labkit.kit.parameters.paired_rounds import InterleavingParameters
from labkit.kit.parameters.parameter_types import OneOrMore, join_list
from labkit.loadgen.routing.arms import PRIMARY_ONLY, REPLICAS, Arm
from labkit.results.checkers.arm_comparisons import ROUND_ROBIN

ARMS = (PRIMARY_ONLY, REPLICAS)
PoolSize = Annotated[int, Field(ge=1)]


class ThroughAService(InterleavingParameters):
    """Read load through an HTTP service: with and without replicas, with several pool sizes and policies."""

    experiment = "service"

    sample_interval_s: float = param_with_new_default(InterleavingParameters, "sample_interval_s", 0.5)
    processes: int = PROCESSES
    workloads: OneOrMore[HttpServiceWorkload] = param(
        join_list((GET_USER, SEARCH_USERS)),
        "workloads to run; the first is also run with each pool size and policy",
        shapes_load=False,
    )
    vus: int = param(
        1000, "number of virtual users, each with its own HTTP connection and one request in flight", low=1, high=10_000
    )
    generator: Literal["labkit", "k6"] = param(
        "labkit", "load generator that sends the HTTP requests; k6 must be on PATH, and records less about each request"
    )
    service_processes: int = param(
        2, "number of service processes to compare with one process, at the same total connections", low=1, high=64
    )
    checked_share: float = param(
        0.1, "share of the responses that are checked in full and whose latency breakdown is recorded", low=0, high=1
    )
    duration_s: float = param(
        7.5,
        "measured seconds of each workload on each arm, through the service and again directly",
        low=1,
        high=86_400,
        shapes_load=False,
    )
    rounds: int = param(
        5, "number of rounds; each measures every arm once, in alternating order", low=1, high=1000, shapes_load=False
    )
    pool_sizes: OneOrMore[PoolSize] = param(
        "1,2,4,8,16,32,64", "pool sizes to try, in connections per replica, ascending", shapes_load=False
    )
    policies: OneOrMore[Policy] = param(
        f"{ROUND_ROBIN},round-robin-locked,random",
        "load-balancing policies to compare; the first is also used for all other measurements",
        shapes_load=False,
    )
    step_s: float = param(
        1.0,
        "measured seconds of one pool size or policy in one round; 0: skip both sweeps",
        low=0,
        high=3600,
        shapes_load=False,
    )
    step_rounds: int = param(
        4, "number of rounds for each pool size and each policy", low=1, high=1000, shapes_load=False
    )

    @property
    def workload_names(self) -> tuple[str, ...]:
        return self.workloads

    @property
    def measured_arms(self) -> tuple[Arm, ...]:
        return ARMS

    @property
    def can_be_interleaved(self) -> bool:
        return super().can_be_interleaved and self.generator != "k6"

    @property
    def includes_direct_reads(self) -> bool:
        """Whether the run also reads directly from the nodes, for comparison. k6 cannot, as it speaks only HTTP."""
        return self.generator != "k6"

    @property
    def includes_multi_process_arms(self) -> bool:
        """Whether the run also measures the HTTP service with several processes (`service_processes`)."""
        return self.service_processes > 1 and not self._explain_multi_process_unavailable()

    def _explain_multi_process_unavailable(self) -> str:
        """Return why a multi-process service cannot be measured, or "" if it can."""
        if self.generator == "k6":
            return "k6 sends requests to a single address"
        if self.connections < (minimum := self.service_processes * self.replicas):
            return f"each process needs a connection to each replica, {minimum} connections in all"
        if self.vus < (minimum := self.service_processes * self.processes):
            return f"each process needs a user from each load generator, {minimum} vus in all"
        if not PROVIDER_DECLARATIONS[self.provider].owns_servers:
            return "the extra processes would keep more connections open on attached servers"
        if 3 * self.connections + SPARE_CONNECTIONS > read_configured_max_connections():
            return "the extra processes need more connections than the servers allow"
        return ""

    def list_adjustment_notices(self) -> list[str]:
        notes = super().list_adjustment_notices()
        if self.service_processes > 1 and (reason := self._explain_multi_process_unavailable()):
            notes.append(f"service_processes: skipping the multi-process service, because {reason}")
        return notes

    def count_peak_connections(self) -> int:
        """Return the peak number of connections to any one node. Idle services keep their pools open."""
        per_replica = math.ceil(self.connections / max(1, self.replicas))
        # On the primary, the single-process service, the direct reads and the multi-process service (if any) each keep
        # `self.connections` connections open.
        peaks = [(2 + self.includes_multi_process_arms) * self.connections]
        if self.step_s:
            peaks += [per_replica + sum(self.pool_sizes), per_replica * len(self.policies)]
        return max(peaks)

    def list_generator_limits(self) -> list[int]:
        return [1] if self.generator == "k6" else [*super().list_generator_limits(), self.vus // self.service_processes]

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if 0 < self.step_s < 0.5:
            problems.append(f"step_s: {self.step_s:g} s is too short to measure; use at least 0.5 s, or 0 for none")
        if any(a >= b for a, b in itertools.pairwise(self.pool_sizes)):
            problems.append(f"pool_sizes: {join_list(self.pool_sizes)!r} must ascend")
        problems += find_process_count_problems(self.processes, vus=self.vus)
        if self.generator == "k6" and not self.run_id:
            if k6_executable.find_k6_executable() is None:
                problems.append(
                    "generator: there is no k6 on PATH; install it, see https://grafana.com/docs/k6, or use labkit"
                )
            if self.processes > 1:
                problems.append(f"processes: {self.processes}, but k6 is one process that uses all cores; set it to 1")
        needed = self.count_peak_connections() + SPARE_CONNECTIONS
        if (
            not problems
            and not self.run_id
            and PROVIDER_DECLARATIONS[self.provider].owns_servers
            and needed > (allowed := read_configured_max_connections())
        ):
            problems.append(
                f"pool_sizes: idle services keep their connections, so a server needs up to {needed}; "
                f"{paths.configs_folder() / 'postgresql'} sets max_connections "
                f"to {allowed}, in both primary/ and replica/"
            )
        return problems


EXPERIMENT = Experiment(
    ThroughAService,
    question="Do replicas increase the throughput of an HTTP service?",
    notebook="08_through_a_service.ipynb",
    duration="five minutes",
    key_parameters=("users", "vus", "connections", "duration_s", "rounds"),
    entry_point="through_a_service",
)
