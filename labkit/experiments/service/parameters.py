"""Parameters of service."""

from __future__ import annotations

import itertools
import math
from typing import Annotated, Literal

from pydantic import Field

from labkit._internal import paths
from labkit._internal.names import GET_USER, SEARCH_USERS, Policy
from labkit.clusters.providers.declared import DECLARED
from labkit.experiments.declared import Experiment
from labkit.experiments.load_parameters import (
    SPARE_CONNECTIONS,
    InProcesses,
    Searching,
    ServedWorkload,
    max_connections,
    too_many_processes,
)
from labkit.experiments.paired import Interleaving, Paired
from labkit.experiments.parameters import like, param
from labkit.experiments.values import Several, joined
from labkit.loadgen.generator import k6_program
from labkit.loadgen.routing.arms import PRIMARY_ONLY, REPLICAS, Arm
from labkit.results.checkers.comparisons import IN_TURN

ARMS = (PRIMARY_ONLY, REPLICAS)
PoolSize = Annotated[int, Field(ge=1)]


class ThroughAService(InProcesses, Searching, Interleaving):
    """Read load through an HTTP service: with and without replicas, with several pool sizes and policies."""

    experiment = "service"

    sample_interval_s: float = like(Paired, "sample_interval_s", 0.5)
    workloads: Several[ServedWorkload] = param(
        joined((GET_USER, SEARCH_USERS)), "which loads to run; the first one also with each pool size and policy"
    )
    vus: int = param(
        1000,
        "virtual users, each with an HTTP connection, waiting for its answer before it asks again",
        low=1,
        high=10_000,
    )
    generator: Literal["labkit", "k6"] = param(
        "labkit", "what sends the requests to the service; k6 must be on PATH, and tells less of each request"
    )
    service_processes: int = param(
        2, "processes of the service that are measured beside a single one; they share its connections", low=1, high=64
    )
    checked_share: float = param(
        0.1,
        "share of the answers that are compared in full, and of which it is noted where their time went",
        low=0,
        high=1,
    )
    duration_s: float = param(
        7.5,
        "measured seconds of each workload on each arm, through the service and again directly",
        low=1,
        high=86_400,
    )
    rounds: int = param(5, "paired rounds; order alternates A B, B A, …", low=1, high=1000)
    pool_sizes: Several[PoolSize] = param(
        "1,2,4,8,16,32,64", "connections of the service to each replica, ascending, that are tried"
    )
    policies: Several[Policy] = param(
        f"{IN_TURN},round-robin-locked,random", "how the service picks a replica; the first one also serves all else"
    )
    step_s: float = param(
        1.0, "measured seconds of one pool size or policy in one round; 0: neither is tried", low=0, high=3600
    )
    step_rounds: int = param(4, "rounds of the pool sizes, and of the policies", low=1, high=1000)

    @property
    def asked(self) -> tuple[str, ...]:
        return self.workloads

    @property
    def measured(self) -> tuple[Arm, ...]:
        return ARMS

    @property
    def suits_turns(self) -> bool:
        return super().suits_turns and self.generator != "k6"

    @property
    def goes_past(self) -> bool:
        """Whether the nodes are asked directly as well: k6 speaks HTTP alone."""
        return self.generator != "k6"

    @property
    def tries_several(self) -> bool:
        """Whether a service of several processes is measured as well."""
        return self.service_processes > 1 and not self._against_several()

    def _against_several(self) -> str:
        """Why a service of several processes cannot be measured; empty if it can."""
        if self.generator == "k6":
            return "k6 asks one address"
        if self.connections < (least := self.service_processes * self.replicas):
            return f"each needs a connection to each replica, {least} connections in all"
        if self.vus < (least := self.service_processes * self.processes):
            return f"each needs a user of each load generator, {least} vus in all"
        if not DECLARED[self.provider].owns:
            return "they would keep more connections open on servers of others"
        if 3 * self.connections + SPARE_CONNECTIONS > max_connections():
            return "they need more connections than the servers take"
        return ""

    def adapted(self) -> list[str]:
        found = super().adapted()
        if self.service_processes > 1 and (why := self._against_several()):
            found.append(f"service_processes: {self.service_processes} are not tried, as {why}")
        return found

    def connections_at_once(self) -> int:
        """The most that a replica, or the primary, has at one time: services wait with open pools for their turn."""
        each = math.ceil(self.connections / max(1, self.replicas))
        waiting = [(2 + self.tries_several) * self.connections]  # of the services, and of the load generator's own
        if self.step_s:
            waiting += [each + sum(self.pool_sizes), each * len(self.policies)]
        return max(waiting)

    def conflicts(self) -> list[str]:
        found = super().conflicts()
        if 0 < self.step_s < 0.5:
            found.append(f"step_s: {self.step_s:g} s are too short to measure; at least 0.5 s, or 0 for none")
        if any(a >= b for a, b in itertools.pairwise(self.pool_sizes)):
            found.append(f"pool_sizes: {joined(self.pool_sizes)!r} must ascend")
        found += too_many_processes(self.processes, vus=self.vus)
        if self.generator == "k6" and not self.run_id:
            if k6_program.found() is None:
                found.append(
                    "generator: there is no k6 on PATH; install it, see https://grafana.com/docs/k6, or use labkit"
                )
            if self.processes > 1:
                found.append(f"processes: {self.processes}, but k6 is one process that uses all cores; set it to 1")
        asked = self.connections_at_once() + SPARE_CONNECTIONS
        if not found and not self.run_id and DECLARED[self.provider].owns and asked > (allowed := max_connections()):
            found.append(
                f"pool_sizes: services that wait for their turn keep their connections, so a server has up to {asked}; "
                f"{paths.configs() / 'postgresql'} sets max_connections to {allowed}, in both primary/ and replica/"
            )
        return found


EXPERIMENT = Experiment(
    ThroughAService,
    question="What do replicas buy behind an HTTP service?",
    notebook="08_through_a_service.ipynb",
    duration="five minutes",
    key_parameters=("users", "vus", "connections", "duration_s", "rounds"),
    drive="through_a_service",
)
