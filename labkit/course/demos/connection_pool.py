"""The base class of the two demos in which the student raises the load on a small connection pool."""

import contextlib
from abc import abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass

from labkit._internal.number_formatting import format_duration
from labkit.analysis.html_charts import Bar, BarChart, Chart, Segment
from labkit.course.demos.base import Demo, DemoButton
from labkit.course.demos.read_load import open_demo_read_loads
from labkit.kit.temporary.factory import cluster
from labkit.loadgen.generator.arrivals import Arrivals
from labkit.loadgen.routing import ServingNodes

QUERY_MS = 20
"""The duration of the demo's query. It only sleeps, so the pool is the bottleneck on any machine, however busy."""
_WINDOW_S, _MAX_BARS = 2, 7
_TIMEOUT_S = 10.0


@dataclass(frozen=True)
class PoolMeasurement:
    """The recent throughput, mean wait for a connection and mean query time at one load and pool size."""

    load: int
    connections: int
    per_s: float
    wait_ms: float
    query_ms: float

    @property
    def latency_ms(self) -> float:
        return self.wait_ms + self.query_ms

    @property
    def capacity_per_s(self) -> float:
        """The pool's throughput if every connection is always busy."""
        return 1e3 * self.connections / self.query_ms


class PoolDemo(Demo):
    """The base class of demos that put a connection pool under load.

    `load` is the number of users in a closed-loop demo, and the requests per second in an open-loop one.
    `measurements` maps each (load, pool size) that the student has tried to its measurement.
    """

    startup_status = "creating a server (3 s)"
    initial_load: int

    @abstractmethod
    def build_arrivals(self) -> Arrivals:
        """Return the arrival process for the current load."""

    @abstractmethod
    def format_load(self, load: int) -> str:
        """Format a load for display, such as `8 users`."""

    @contextlib.contextmanager
    def run_servers_and_load(self) -> Iterator[None]:
        self.measurements: dict[tuple[int, int], PoolMeasurement] = {}
        statement = f"SELECT pg_sleep({QUERY_MS / 1e3});"
        with cluster(replicas=0) as servers, open_demo_read_loads(servers, statement, _TIMEOUT_S) as self._readers:
            self._server = servers.primary()
            self._set_load(self.initial_load, 4)
            yield

    def _set_load(self, load: int, connections: int) -> None:
        self.load, self.connections = load, connections
        self._readers.start_loads({"pool": (ServingNodes([self._server], connections), self.build_arrivals())})

    def build_change_load_button(self, label: str, load: int = 0, connections: int = 0) -> DemoButton:
        """Return a button that changes the load or the pool size."""
        return DemoButton(label, lambda: self._set_load(load or self.load, connections or self.connections))

    def measure_current_load(self) -> PoolMeasurement | None:
        """Measure and store the performance at the current load and pool size. Return None in the first second."""
        seconds = list(self._readers.stats_by_second("pool").values())[-_WINDOW_S:]
        if not (responses := sum(second.ok for second in seconds)):
            return None
        wait_ms = sum(second.wait_ns for second in seconds) / responses / 1e6
        latency_ms = sum(second.latency_ns for second in seconds) / responses / 1e6
        step = PoolMeasurement(self.load, self.connections, responses / len(seconds), wait_ms, latency_ms - wait_ms)
        self.measurements.pop((self.load, self.connections), None)
        self.measurements[self.load, self.connections] = step
        return step

    def build_latency_chart(self) -> Chart | None:
        """Return a chart with one latency bar for each recent combination of load and pool size."""
        recent = list(self.measurements.values())[-_MAX_BARS:]
        bars = [
            Bar(
                f"{self.format_load(step.load)}, pool of {step.connections}",
                step.latency_ms,
                format_duration(step.latency_ms),
                f"{step.per_s:,.0f} responses/s",
                parts=[
                    Segment("in the database", step.query_ms, format_duration(step.query_ms), "blue"),
                    Segment("waiting for a connection", step.wait_ms, format_duration(step.wait_ms), "red"),
                ],
            )
            for step in recent
        ]
        axis_max = max([8.0 * QUERY_MS, *(step.latency_ms for step in recent)])
        return BarChart("How long a request takes", bars, "mean", axis_max) if bars else None
