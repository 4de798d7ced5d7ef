"""A server is frozen under two load tests at once."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from labkit.analysis.answers import digits
from labkit.analysis.charts import Bar, Bars, Beside
from labkit.course.demos.readers import readers_of
from labkit.course.demos.scene import Button, Scene, Sight
from labkit.ha.temporary.making import cluster
from labkit.loadgen.generator.arrivals import Closed, Open
from labkit.loadgen.generator.live import Second
from labkit.loadgen.routing import Serving

_USERS, _RATE = 4, 200
_LOOP, _PACED = f"{_USERS} users who wait", f"{_RATE} requests/s that keep coming"
_SLOW_MS, _WINDOW_S, _TIMEOUT_S = 200, 10, 10.0


class FreezeTheServer(Scene):
    """Both tests ask about as often. Only one of them goes on asking while the server hangs."""

    title = "Freeze the server yourself"
    invitation = "Two load tests watch one server. Freeze it, and see which of them tells you."
    starting = "creating a server (3 s)"

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with cluster(replicas=0) as servers, readers_of(servers, "SELECT 1;", _TIMEOUT_S) as self._readers:
            self._server = servers.primary()
            way = Serving([self._server], _USERS)
            self._readers.ask({_LOOP: (way, Closed(_USERS, _USERS / _RATE)), _PACED: (way, Open(_RATE, "constant"))})
            yield

    def _freeze(self, seconds: float) -> None:
        self._server.freeze()
        try:
            time.sleep(seconds)
        finally:
            self._server.resume()

    def lately(self) -> dict[str, Second]:
        """The answers of each test in the last seconds, together."""
        found = {name: Second() for name in (_LOOP, _PACED)}
        for name, together in found.items():
            for second in list(self._readers.seconds(name).values())[-_WINDOW_S:]:
                together.ok += second.ok
                together.classes.update(second.classes)
        return found

    def look(self) -> Sight:
        verbs = [
            Button("Freeze it for 1 s", lambda: self._freeze(1), "the server is frozen"),
            Button("Freeze it for 3 s", lambda: self._freeze(3), "the server is frozen"),
        ]
        tests = self.lately()
        if not all(test.ok for test in tests.values()):
            return Sight("Both tests have begun.", "Counting their answers …", None, verbs)
        slow = {name: test.slower_than(_SLOW_MS) for name, test in tests.items()}
        p99 = {name: test.percentile_ms(0.99) for name, test in tests.items()}
        counted = [
            Bar(name, slow[name], small=f"of {tests[name].ok:,}", tone="blue" if name == _LOOP else "red")
            for name in tests
        ]
        timed = [Bar(bar.label, p99[bar.label], digits.duration(p99[bar.label]), tone=bar.tone) for bar in counted]
        lately = f"last {_WINDOW_S} s"
        chart = Beside(
            [
                Bars(f"Requests slower than {_SLOW_MS} ms", counted, lately, max(_RATE, *slow.values())),
                Bars("The p99 that the test reports", timed, lately, max(1e3, *p99.values())),
            ]
        )
        if not any(slow.values()):
            return Sight("Both tests agree: the server is fast.", "Now freeze it.", chart, verbs)
        says = f"One test saw {slow[_LOOP]:,} slow requests, the other {slow[_PACED]:,}. It is the same server."
        hint = f"A user who waits sends nothing, so a freeze of any length costs {_USERS} users {_USERS} slow requests."
        return Sight(says, hint, chart, verbs)
