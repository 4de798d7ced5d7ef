"""Demo of coordinated omission: freeze a server under a closed-loop and an open-loop load test."""

import contextlib
import time
from collections.abc import Iterator

from labkit._internal.number_formatting import format_duration
from labkit.analysis.html_charts import Bar, BarChart, SideBySideCharts
from labkit.course.demos.base import Demo, DemoButton, DemoView
from labkit.course.demos.read_load import open_demo_read_loads
from labkit.kit.temporary.factory import cluster
from labkit.loadgen.generator.arrivals import ClosedLoop, OpenLoop
from labkit.loadgen.generator.live_stats import PerSecondStats
from labkit.loadgen.routing import ServingNodes

_USERS, _RATE = 4, 200
_CLOSED_LOOP, _OPEN_LOOP = f"{_USERS} users who wait", f"{_RATE} requests/s that keep coming"
_SLOW_MS, _WINDOW_S, _TIMEOUT_S = 200, 10, 10.0


class ServerStallDemo(Demo):
    """Two load tests at about the same rate. Only the open-loop test keeps sending while the server is frozen."""

    title = "Freeze the server yourself"
    introduction = "Two load tests run against one server. Freeze the server, and see which test reports the stall."
    startup_status = "creating a server (3 s)"

    @contextlib.contextmanager
    def run_servers_and_load(self) -> Iterator[None]:
        with cluster(replicas=0) as servers, open_demo_read_loads(servers, "SELECT 1;", _TIMEOUT_S) as self._readers:
            self._server = servers.primary()
            route = ServingNodes([self._server], _USERS)
            closed_loop, open_loop = ClosedLoop(_USERS, _USERS / _RATE), OpenLoop(_RATE, "constant")
            self._readers.start_loads({_CLOSED_LOOP: (route, closed_loop), _OPEN_LOOP: (route, open_loop)})
            yield

    def _freeze_server(self, seconds: float) -> None:
        self._server.freeze()
        try:
            time.sleep(seconds)
        finally:
            self._server.resume()

    def sum_recent_responses(self) -> dict[str, PerSecondStats]:
        """Return the response counts of the closed-loop and the open-loop test over the last `_WINDOW_S` seconds."""
        totals = {name: PerSecondStats() for name in (_CLOSED_LOOP, _OPEN_LOOP)}
        for name, total in totals.items():
            for second in list(self._readers.stats_by_second(name).values())[-_WINDOW_S:]:
                total.ok += second.ok
                total.classes.update(second.classes)
        return totals

    def current_view(self) -> DemoView:
        buttons = [
            DemoButton("Freeze it for 1 s", lambda: self._freeze_server(1), "the server is frozen"),
            DemoButton("Freeze it for 3 s", lambda: self._freeze_server(3), "the server is frozen"),
        ]
        tests = self.sum_recent_responses()
        if not all(test.ok for test in tests.values()):
            return DemoView("Both tests have started.", "Counting responses …", None, buttons)
        slow = {name: test.count_slower_than(_SLOW_MS) for name, test in tests.items()}
        p99 = {name: test.percentile_ms(0.99) for name, test in tests.items()}
        slow_bars = [
            Bar(name, slow[name], small=f"of {tests[name].ok:,}", tone="blue" if name == _CLOSED_LOOP else "red")
            for name in tests
        ]
        p99_bars = [Bar(bar.label, p99[bar.label], format_duration(p99[bar.label]), tone=bar.tone) for bar in slow_bars]
        window = f"last {_WINDOW_S} s"
        slow_chart = BarChart(f"Requests slower than {_SLOW_MS} ms", slow_bars, window, max(_RATE, *slow.values()))
        p99_chart = BarChart("The p99 that the test reports", p99_bars, window, max(1e3, *p99.values()))
        chart = SideBySideCharts([slow_chart, p99_chart])
        if not any(slow.values()):
            return DemoView("Both tests agree: the server is fast.", "Now freeze it.", chart, buttons)
        status = (
            f"One test saw {slow[_CLOSED_LOOP]:,} slow requests, the other {slow[_OPEN_LOOP]:,}, on the same server."
        )
        hint = f"A waiting user sends nothing, so with {_USERS} users any freeze causes only {_USERS} slow requests."
        return DemoView(status, hint, chart, buttons)
