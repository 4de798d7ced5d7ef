"""Parameters of max-throughput."""

from collections.abc import Iterator

from labkit.experiments.experiment_declaration import Experiment
from labkit.kit.parameters.base import DefaultAdjustment, param
from labkit.kit.parameters.load_parameters import (
    PROCESSES,
    ReadArm,
    WorkloadOrScriptParameters,
    find_process_count_problems,
)
from labkit.kit.parameters.parameter_types import Parsed
from labkit.loadgen.generator.arrivals import ArrivalKind
from labkit.loadgen.routing.arms import PRIMARY_ONLY, Arm


class MaxThroughput(WorkloadOrScriptParameters):
    """The highest rate that keeps the p99 latency under a limit, found by bisection."""

    experiment = "max-throughput"

    processes: int = PROCESSES
    arm: Parsed[ReadArm] = param(str(PRIMARY_ONLY), "which nodes serve the reads", shapes_load=False)
    p99_limit_ms: float = param(20.0, "highest p99 latency at which a rate passes, in ms", low=0.1, high=60_000)
    rate_low: float = param(500.0, "first rate to try, in requests per second", low=1, high=1e6)
    rate_high: float = param(200_000.0, "highest rate to try, in requests per second", low=1, high=1e6)
    precision: float = param(
        0.05,
        "the search stops when the highest passing and lowest failing rates differ by less than this fraction",
        low=0.005,
        high=0.5,
        shapes_load=False,
    )
    confirm: int = param(
        3, "number of extra trials at the final rate; a majority must pass", low=1, high=100, shapes_load=False
    )
    trial_s: float = param(4.0, "measured seconds of one trial", low=0.5, high=3600, shapes_load=False)
    arrival: ArrivalKind = param("poisson", "distribution of request arrival times")
    max_in_flight: int = param(
        1000, "maximum requests in flight; further ones are dropped, which fails the trial", low=1, high=1e6
    )

    def adjust_defaults(self) -> Iterator[DefaultAdjustment]:
        yield from super().adjust_defaults()
        if self.rate_low >= self.rate_high:
            yield "rate_low", max(1.0, self.rate_high / 4), "because rate_low must be below rate_high"
            yield "rate_high", min(1e6, 4 * self.rate_low), "because rate_high must be above rate_low"

    def list_generator_limits(self) -> list[int]:
        return [*super().list_generator_limits(), self.max_in_flight]

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if self.rate_low >= self.rate_high:
            problems.append(f"rate_low: {self.rate_low:g} must be below rate_high, which is {self.rate_high:g}")
        return problems + find_process_count_problems(self.processes, max_in_flight=self.max_in_flight)

    @property
    def measured_arms(self) -> tuple[Arm, ...]:
        return (self.arm,)


EXPERIMENT = Experiment(
    MaxThroughput,
    question="How many requests per second can a server sustain within a latency limit?",
    notebook="04_max_throughput.ipynb",
    duration="a minute and a half",
    key_parameters=("arm", "p99_limit_ms", "users", "connections"),
)
