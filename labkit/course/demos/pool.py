"""A small pool of connections under a load that the student raises: what two lessons share."""

from __future__ import annotations

import contextlib
from abc import abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass

from labkit.analysis.answers import digits
from labkit.analysis.charts import Bar, Bars, Chart, Part
from labkit.course.demos.readers import readers_of
from labkit.course.demos.scene import Button, Scene
from labkit.ha.temporary.making import cluster
from labkit.loadgen.generator.arrivals import Arrivals
from labkit.loadgen.routing import Serving

QUERY_MS = 20
"""The query only sleeps, so the pool is the limit, on any machine and however busy it is."""
_LAST_S, _SHOWN = 2, 7
_TIMEOUT_S = 10.0


@dataclass(frozen=True)
class PoolStep:
    """What one load got from one pool in its last seconds; the times are means."""

    load: int
    connections: int
    per_s: float
    wait_ms: float
    query_ms: float

    @property
    def latency_ms(self) -> float:
        return self.wait_ms + self.query_ms

    @property
    def most_per_s(self) -> float:
        """What the pool can answer if each connection is always in use."""
        return 1e3 * self.connections / self.query_ms


class PoolScene(Scene):
    """`load` is users or a rate, as `arrivals` takes it. `steps` holds what each load and pool that was tried got."""

    starting = "creating a server (3 s)"
    first_load: int

    @abstractmethod
    def arrivals(self) -> Arrivals:
        """When requests are asked for now."""

    @abstractmethod
    def words(self, load: int) -> str:
        """`8 users`."""

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        self.steps: dict[tuple[int, int], PoolStep] = {}
        statement = f"SELECT pg_sleep({QUERY_MS / 1e3});"
        with cluster(replicas=0) as servers, readers_of(servers, statement, _TIMEOUT_S) as self._readers:
            self._server = servers.primary()
            self._change(self.first_load, 4)
            yield

    def _change(self, load: int, connections: int) -> None:
        self.load, self.connections = load, connections
        self._readers.ask({"pool": (Serving([self._server], connections), self.arrivals())})

    def button(self, words: str, load: int = 0, connections: int = 0) -> Button:
        """One that changes the load, or the pool."""
        return Button(words, lambda: self._change(load or self.load, connections or self.connections))

    def now(self) -> PoolStep | None:
        """None until the load has had a whole second."""
        seconds = list(self._readers.seconds("pool").values())[-_LAST_S:]
        if not (answers := sum(second.ok for second in seconds)):
            return None
        wait_ms = sum(second.wait_ns for second in seconds) / answers / 1e6
        latency_ms = sum(second.latency_ns for second in seconds) / answers / 1e6
        step = PoolStep(self.load, self.connections, answers / len(seconds), wait_ms, latency_ms - wait_ms)
        self.steps.pop((self.load, self.connections), None)
        self.steps[self.load, self.connections] = step
        return step

    def chart(self) -> Chart | None:
        """A bar for each of the last steps."""
        bars = [
            Bar(
                f"{self.words(step.load)}, pool of {step.connections}",
                step.latency_ms,
                digits.duration(step.latency_ms),
                f"{step.per_s:,.0f} answers/s",
                parts=[
                    Part("in the database", step.query_ms, digits.duration(step.query_ms), "blue"),
                    Part("waiting for a connection", step.wait_ms, digits.duration(step.wait_ms), "red"),
                ],
            )
            for step in list(self.steps.values())[-_SHOWN:]
        ]
        most = max([8.0 * QUERY_MS, *(step.latency_ms for step in list(self.steps.values())[-_SHOWN:])])
        return Bars("How long a request takes", bars, "mean", most) if bars else None
