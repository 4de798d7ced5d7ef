"""Demo: kill or freeze a replica while readers use it through three routing methods."""

import contextlib
import time
from collections.abc import Iterator
from typing import Literal

from labkit._internal import names
from labkit.analysis.html_charts import Annotation, Axis, Plot, Series, SideBySideCharts
from labkit.course.demos.base import Demo, DemoButton, DemoView
from labkit.course.demos.read_load import open_demo_read_loads
from labkit.experiments.routing.load_targets import HealthCheckedNodes, route_to_replicas_via_libpq
from labkit.experiments.routing.replica_watcher import watch_replicas
from labkit.kit.temporary.factory import cluster
from labkit.loadgen.generator.arrivals import OpenLoop
from labkit.loadgen.generator.block_runner import TargetProvider
from labkit.loadgen.routing import ServingNodes

ROUND_ROBIN, HEALTH_CHECKED, LIBPQ = "round-robin", names.health_checked_route_name("least-in-flight"), names.LIBPQ
_ROUTE_CAPTIONS = {
    ROUND_ROBIN: "no health check",
    HEALTH_CHECKED: "with a health check",
    LIBPQ: "chosen per connection",
}
_RATE, _CONNECTIONS, _TIMEOUT_S, _SHOWN_S = 50, 8, 1.0, 30
_ReplicaState = Literal["up", "killed", "frozen", "back"]
_HINTS: dict[_ReplicaState, str] = {
    "up": "Each route sends 50 reads a second. On which will reads fail when pg3 dies?",
    "killed": "Round-robin does not check whether a replica is up. Start pg3 again: which routes will use it?",
    "frozen": "A frozen server accepts connections but never responds. Reads sent to it time out after a second.",
    "back": "libpq chooses a host only when it connects, so connections that moved to pg2 stay there.",
}


class ReplicaFailureDemo(Demo):
    """A demo that sends the same read load to the replicas pg2 and pg3 through each of three routing methods."""

    title = "Stop a replica under its readers"
    introduction = "Readers reach two replicas on three routes. Kill one replica, or freeze it, and watch each route."

    @contextlib.contextmanager
    def run_servers_and_load(self) -> Iterator[None]:
        with cluster(replicas=2) as servers, open_demo_read_loads(servers, "SELECT 1;", _TIMEOUT_S) as self._readers:
            replicas, health_file = servers.replicas(), self._readers.folder / "fit"
            self._replica = replicas[-1]
            self._state: _ReplicaState = "up"
            self._began_s = self._changed_s = time.monotonic()
            routes: dict[str, TargetProvider] = {
                ROUND_ROBIN: ServingNodes(replicas, _CONNECTIONS),
                HEALTH_CHECKED: HealthCheckedNodes(replicas, _CONNECTIONS, "least-in-flight", health_file),
                LIBPQ: route_to_replicas_via_libpq(replicas, _CONNECTIONS),
            }
            with watch_replicas(servers.nodes, replicas, health_file, None):
                try:
                    self._readers.start_loads(
                        {name: (route, OpenLoop(_RATE, "constant")) for name, route in routes.items()}
                    )
                    yield
                finally:
                    if self._replica.is_frozen():
                        self._replica.resume()
                    # Stop the readers first: they take their list of healthy replicas from a file that the health check
                    # maintains.
                    self._readers.stop()

    def _set_replica_state(self, state: _ReplicaState) -> None:
        node, changed_s = self._replica, time.monotonic()
        last_second = list(self._readers.stats_by_second(LIBPQ).values())[-1:]
        self._libpq_unaffected = self._state == "back" and not any(second.nodes[1] for second in last_second)
        restore = node.resume if self._state == "frozen" else node.start
        {"killed": node.kill, "frozen": node.freeze, "back": restore}[state]()
        self._state, self._changed_s = state, changed_s

    def count_failed_reads(self) -> dict[str, int]:
        """Return the number of failed reads on each route since the last button press."""
        return {
            route: sum(
                second.errors for at_s, second in self._readers.stats_by_second(route).items() if at_s > self._changed_s
            )
            for route in _ROUTE_CAPTIONS
        }

    def current_view(self) -> DemoView:
        state, chart = self._state, SideBySideCharts([self._plot_route_reads(route) for route in _ROUTE_CAPTIONS])
        if state in ("killed", "frozen"):
            failed = ", ".join(f"{route} {reads:,}" for route, reads in self.count_failed_reads().items())
            status = f"pg3 is {'dead' if state == 'killed' else 'frozen'}. Failed reads: {failed}."
            label = "Start pg3 again" if state == "killed" else "Resume pg3"
            libpq_note = (
                " libpq has no connection to pg3 any more, so it is unaffected." if self._libpq_unaffected else ""
            )
            restore = DemoButton(label, lambda: self._set_replica_state("back"), "waiting for pg3")
            return DemoView(status, _HINTS[state] + libpq_note, chart, [restore])
        buttons = [
            DemoButton("Kill pg3", lambda: self._set_replica_state("killed")),
            DemoButton("Freeze pg3", lambda: self._set_replica_state("frozen")),
        ]
        return DemoView("pg3 is back." if state == "back" else "Both replicas are up.", _HINTS[state], chart, buttons)

    def _plot_route_reads(self, route: str) -> Plot:
        end = max(time.monotonic() - self._began_s, _SHOWN_S)
        seconds = {at_s - self._began_s - 0.5: second for at_s, second in self._readers.stats_by_second(route).items()}
        shown = {at_s: second for at_s, second in seconds.items() if at_s > end - _SHOWN_S + 0.5}
        x = list(shown)
        # Stack the columns by overdrawing: the first series has the height of all reads, and each later, shorter series
        # is drawn on top of it.
        series = [
            Series("failed", x, [second.ok + second.errors for second in shown.values()], "red", "columns"),
            Series("from pg3", x, [second.ok for second in shown.values()], "green", "columns"),
            Series("from pg2", x, [second.nodes[0] for second in shown.values()], "sky", "columns"),
        ]
        changed = self._changed_s - self._began_s
        marks = [Annotation(self._state, x=changed)] if self._state != "up" and changed > end - _SHOWN_S else []
        time_axis = Axis(unit="s", low=end - _SHOWN_S, high=end)
        rate_axis = Axis(unit="reads/s", high=1.5 * _RATE)
        return Plot(route, series, time_axis, rate_axis, marks, _ROUTE_CAPTIONS[route], height=8)
