"""Arrival processes: closed-loop (users who wait for each response) and open-loop (a fixed request rate).

This module uses no clock and no server. Times are seconds since the start of the load. A schedule is piecewise linear,
like k6's stages: each stage ramps from the previous value to its own in the given time, and a stage of 0 seconds is a
step.
"""

import bisect
import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np

from labkit.errors import BadInput
from labkit.loadgen.generator.targets import compute_even_share

ArrivalKind = Literal["poisson", "constant"]
_MAX_STAGES_S = 87_000  # the longest block with the longest warm-up
GOLDEN_RATIO = (1 + math.sqrt(5)) / 2


class Stage(NamedTuple):
    """A ramp to a target value (users or requests per second) over some seconds, written as 100:10."""

    value: float
    seconds: float

    def __str__(self) -> str:
        return ":".join(repr(float(number)).removesuffix(".0") for number in self)


def parse_stages(text: str) -> tuple[Stage, ...]:
    """Parse `value:seconds,…`. Raises BadInput, listing every invalid stage."""
    stages, problems = [], []
    for i, item in enumerate((item.strip() for item in text.split(",") if item.strip()), 1):
        value, _, seconds = item.partition(":")
        try:
            stage = Stage(_parse_finite_float(value), _parse_finite_float(seconds))
        except ValueError:
            problems.append(f"stage {i}: {item!r} is not of the form value:seconds")
        else:
            stages.append(stage)
            problems += _validate_stage(i, stage)
    if sum(stage.seconds for stage in stages) > _MAX_STAGES_S:
        problems.append("the stages take more than 24 hours, which is the limit of duration_s")
    if problems:
        raise BadInput(problems, subject="stages")
    return tuple(stages)


def _parse_finite_float(text: str) -> float:
    number = float(text.replace("_", ""))
    if not math.isfinite(number):
        raise ValueError(text)
    return number


def _validate_stage(i: int, stage: Stage) -> list[str]:
    problems = [] if stage.value >= 0 else [f"stage {i}: {stage.value:g} is below 0"]
    return problems + ([] if stage.seconds >= 0 else [f"stage {i}: {stage.seconds:g} s is a negative duration"])


class RampSchedule:
    """A piecewise linear function of time: it begins at `start`, follows the stages, then keeps the last value."""

    def __init__(self, start: float, stages: Sequence[Stage] = ()) -> None:
        problems = [problem for i, stage in enumerate(stages, 1) for problem in _validate_stage(i, Stage(*stage))]
        if problems:
            raise BadInput(problems, subject="stages")
        self._times = [0.0, *itertools.accumulate(seconds for _, seconds in stages)]
        self._values = [start, *(value for value, _ in stages)]

    def value_at(self, t: float) -> float:
        """Return the value at time t. At a step, return the value after the step."""
        i = bisect.bisect_right(self._times, t)
        if i == len(self._times):
            return self._values[-1]
        t0, t1, v0, v1 = self._times[i - 1], self._times[i], self._values[i - 1], self._values[i]
        return v0 + (v1 - v0) * (t - t0) / (t1 - t0)

    def mean_between(self, begin: float, end: float) -> float:
        """Return the mean value from `begin` to `end`. The result is exact if the schedule is constant."""
        area = 0.0
        for t0, t1, _, _ in self.segments():
            a, b = max(t0, begin), min(t1, end)
            if a < b:
                area += self.value_at((a + b) / 2) * (b - a)  # a linear segment's mean is its value at the midpoint
        return min(max(area / (end - begin), min(self._values)), max(self._values))

    def segments(self) -> Iterator[tuple[float, float, float, float]]:
        """Yield (start, end, start value, end value) for each stage longer than 0 s, then for the infinite tail."""
        for t0, t1, v0, v1 in zip(self._times, self._times[1:], self._values, self._values[1:], strict=False):
            if t1 > t0:
                yield t0, t1, v0, v1
        yield self._times[-1], float("inf"), self._values[-1], self._values[-1]


@dataclass(frozen=True)
class ClosedLoop:
    """A closed-loop load: each of `users` virtual users sends a request, awaits the response and sleeps `think_s`.

    By Little's law, the throughput is the number of users divided by the mean duration of that cycle. `stages` change
    the number of users over time. `phase` (0 to 1) shifts the users' first requests by that share of the think time, so
    that parallel generators do not send at the same moments.
    """

    users: int
    think_s: float = 0.0
    stages: tuple[Stage, ...] = ()
    phase: float = 0.0

    def build_ramp_schedule(self) -> RampSchedule:
        return RampSchedule(self.users, self.stages)

    def compute_start_delay_s(self, user: int) -> float:
        """Return how long the user with this number pauses before its first request.

        Users that started together would stay in lockstep. Multiples of the golden ratio spread any number of users
        evenly over the think time, including those that a stage adds later.
        """
        return (user * GOLDEN_RATIO + self.phase) % 1 * self.think_s

    def fills(self, connections: int) -> bool:
        """Return whether the load has at least one user for each of so many connections, from start to end."""
        return not self.stages and self.users >= connections

    def split(self, n: int) -> list[ClosedLoop]:
        """Divide the users evenly among n loads. The target user count of each stage is divided in the same way."""
        return [
            ClosedLoop(
                compute_even_share(self.users, i, n),
                self.think_s,
                tuple(Stage(compute_even_share(round(v), i, n), s) for v, s in self.stages),
                phase=i / n if self.think_s else 0.0,
            )
            for i in range(n)
        ]


@dataclass(frozen=True)
class OpenLoop:
    """An open-loop load: requests arrive at `rate` per second, whether or not earlier ones have completed.

    Latency is measured from the scheduled arrival, so it includes any time spent queueing behind a stalled server. An
    arrival that would exceed `max_in_flight` outstanding requests is dropped and counted. `stages` change the rate over
    time. With evenly spaced arrivals, every request is sent earlier by `phase` (0 to 1) times the spacing, so that
    parallel generators do not send at the same moments.
    """

    rate: float
    kind: ArrivalKind = "poisson"
    max_in_flight: int = 10_000
    stages: tuple[Stage, ...] = ()
    phase: float = 0.0

    def build_ramp_schedule(self) -> RampSchedule:
        return RampSchedule(self.rate, self.stages)

    def split(self, n: int) -> list[OpenLoop]:
        """Split into n loads, each with 1/n of the rate. With evenly spaced arrivals, they send round-robin."""
        return [
            OpenLoop(
                self.rate / n,
                self.kind,
                compute_even_share(self.max_in_flight, i, n),
                tuple(Stage(value / n, seconds) for value, seconds in self.stages),
                (i + self.phase) / n,
            )
            for i in range(n)
        ]

    def generate_arrival_times(self, rng: np.random.Generator) -> Iterator[float]:
        """Yield ascending arrival times in seconds. The sequence ends only if the rate falls to 0 and stays there.

        Arrival k occurs when the integral of the rate reaches k (constant arrivals) or the k-th point of a unit-rate
        Poisson process. By the time-rescaling theorem, the latter gives Poisson arrivals that follow the changing rate.
        """
        unit_arrivals = self._generate_unit_rate_arrivals(rng)
        unit_arrival = next(unit_arrivals)
        integral = 0.0  # the integral of the rate up to the start of the segment
        for t0, t1, v0, v1 in self.build_ramp_schedule().segments():
            is_endless = t1 == float("inf")
            area = (float("inf") if v0 > 0 else 0.0) if is_endless else (v0 + v1) / 2 * (t1 - t0)
            slope = 0.0 if is_endless else (v1 - v0) / (t1 - t0)
            while unit_arrival <= integral + area and area > 0:
                yield t0 + _solve_time_for_area(unit_arrival - integral, v0, slope)
                unit_arrival = next(unit_arrivals)
            integral += area

    def _generate_unit_rate_arrivals(self, rng: np.random.Generator) -> Iterator[float]:
        if self.kind == "constant":
            yield from itertools.count(1.0 - self.phase)
        total = 0.0
        while True:
            for unit_arrival in total + np.cumsum(rng.exponential(size=1024)):
                total = float(unit_arrival)
                yield total


Arrivals = ClosedLoop | OpenLoop


def _solve_time_for_area(area: float, v0: float, slope: float) -> float:
    """Return the time in which `area` arrivals accumulate, if the rate starts at `v0` and rises by `slope` per second.

    This solves v0 t + slope t²/2 = area for t, in a form that is numerically stable for a small slope.
    """
    return float(2 * area / (v0 + max(v0 * v0 + 2 * slope * area, 0.0) ** 0.5))
