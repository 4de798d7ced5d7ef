"""A replica is killed or frozen under the readers of three routes."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Literal

from labkit._internal import names
from labkit.analysis.charts import Axis, Beside, Mark, Plot, Series
from labkit.course.demos.readers import readers_of
from labkit.course.demos.scene import Button, Scene, Sight
from labkit.ha.temporary.making import cluster
from labkit.loadgen.generator.arrivals import Open
from labkit.loadgen.generator.blocks import Serves
from labkit.loadgen.generator.live import Second
from labkit.loadgen.routing import Serving
from labkit.loadgen.routing.watch import watching
from labkit.loadgen.routing.ways import WatchedNodes, by_libpq

IN_TURN, WATCHED, LIBPQ = "round-robin", names.watched("least-in-flight"), names.LIBPQ
_HOW = {IN_TURN: "each in turn", WATCHED: "with a health check", LIBPQ: "once a connection"}
_RATE, _CONNECTIONS, _TIMEOUT_S, _SHOWN_S = 50, 8, 1.0, 30
_State = Literal["up", "killed", "frozen", "back"]
_HINTS: dict[_State, str] = {
    "up": "Each route sends 50 reads a second. On which will reads fail when pg3 dies?",
    "killed": "Round-robin does not look whether a replica lives. Start pg3 again: which routes will use it?",
    "frozen": "A frozen server refuses nothing, it just never answers. Reads that go there fail after a second.",
    "back": "libpq chooses only when it opens a connection: those that moved to pg2 stay there.",
}


class StopAReplica(Scene):
    """The same reads on each route, to the replicas pg2 and pg3."""

    title = "Stop a replica under its readers"
    invitation = "Readers reach two replicas on three routes. Kill one replica, or freeze it, and watch each route."

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with cluster(replicas=2) as servers, readers_of(servers, "SELECT 1;", _TIMEOUT_S) as self._readers:
            replicas, fit = servers.replicas(), self._readers.folder / "fit"
            self._replica = replicas[-1]
            self._state: _State = "up"
            self._began_s = self._changed_s = time.monotonic()
            ways: dict[str, Serves] = {
                IN_TURN: Serving(replicas, _CONNECTIONS),
                WATCHED: WatchedNodes(replicas, _CONNECTIONS, "least-in-flight", fit),
                LIBPQ: by_libpq(replicas, _CONNECTIONS),
            }
            with watching(servers.nodes, replicas, fit, None):
                try:
                    self._readers.ask({name: (way, Open(_RATE, "constant")) for name, way in ways.items()})
                    yield
                finally:
                    if self._replica.is_frozen():
                        self._replica.resume()
                    self._readers.stop()  # they read the watch's file

    def _make(self, state: _State) -> None:
        node, changed_s = self._replica, time.monotonic()
        last = list(self._readers.seconds(LIBPQ).values())[-1:]
        self._spared = self._state == "back" and not any(second.nodes[1] for second in last)
        back = node.resume if self._state == "frozen" else node.start
        {"killed": node.kill, "frozen": node.freeze, "back": back}[state]()
        self._state, self._changed_s = state, changed_s

    def failed(self) -> dict[str, int]:
        """Route -> reads that have failed since the last button."""
        return {
            route: sum(second.errors for at, second in self._readers.seconds(route).items() if at > self._changed_s)
            for route in _HOW
        }

    def look(self) -> Sight:
        state, chart = self._state, Beside([self._plot(route) for route in _HOW])
        if state in ("killed", "frozen"):
            failed = ", ".join(f"{route} {reads:,}" for route, reads in self.failed().items())
            says = f"pg3 is {'dead' if state == 'killed' else 'frozen'}. Failed reads: {failed}."
            words = "Start pg3 again" if state == "killed" else "Let pg3 go on"
            hint = _HINTS[state] + " libpq has no connection to pg3 any more, so it is spared." * self._spared
            return Sight(says, hint, chart, [Button(words, lambda: self._make("back"), "waiting for pg3")])
        verbs = [Button("Kill pg3", lambda: self._make("killed")), Button("Freeze pg3", lambda: self._make("frozen"))]
        return Sight("pg3 is back." if state == "back" else "Both replicas are up.", _HINTS[state], chart, verbs)

    def _plot(self, route: str) -> Plot:
        end = max(time.monotonic() - self._began_s, _SHOWN_S)
        seconds = {at - self._began_s - 0.5: second for at, second in self._readers.seconds(route).items()}
        shown: dict[float, Second] = {at: second for at, second in seconds.items() if at > end - _SHOWN_S + 0.5}
        x = list(shown)
        # Later columns cover earlier ones, so each is as high as all that stands below it too.
        series = [
            Series("failed", x, [second.ok + second.errors for second in shown.values()], "red", "columns"),
            Series("from pg3", x, [second.ok for second in shown.values()], "green", "columns"),
            Series("from pg2", x, [second.nodes[0] for second in shown.values()], "sky", "columns"),
        ]
        changed = self._changed_s - self._began_s
        marks = [Mark(self._state, x=changed)] if self._state != "up" and changed > end - _SHOWN_S else []
        time_axis = Axis(unit="s", low=end - _SHOWN_S, high=end)
        return Plot(route, series, time_axis, Axis(unit="reads/s", high=1.5 * _RATE), marks, _HOW[route], height=8)
