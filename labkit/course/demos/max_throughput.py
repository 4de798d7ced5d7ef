"""The rate is raised to what a pool can answer, and beyond."""

from __future__ import annotations

from labkit.analysis.answers import digits
from labkit.course.demos.pool import QUERY_MS, PoolScene, PoolStep
from labkit.course.demos.scene import Sight
from labkit.loadgen.generator.arrivals import Open

_STEP, _MOST = 40, 300
_NEAR = 0.75


class RaiseTheRate(PoolScene):
    """Requests that arrive at random, whether or not earlier ones were answered."""

    title = "Raise the rate until it breaks"
    invitation = f"A server, 4 connections, and a query that takes {QUERY_MS} ms. How many requests a second is that?"
    first_load = 60

    def arrivals(self) -> Open:
        return Open(self.load)

    def words(self, load: int) -> str:
        return f"{load} requests/s"

    def look(self) -> Sight:
        rate, step = self.load, self.now()
        verbs = [self.button(f"{_STEP} more a second", load=rate + _STEP)] * (rate < _MOST)
        verbs += [self.button(f"{_STEP} fewer", load=rate - _STEP)] * (rate > _STEP)
        if step is None:
            return Sight(f"{rate} requests a second: counting the answers …", "", self.chart(), verbs)
        says = f"{rate} requests a second: each is answered after {digits.duration(step.latency_ms)}."
        return Sight(says, _hint(step), self.chart(), verbs)


def _hint(step: PoolStep) -> str:
    used = step.load / step.most_per_s
    if used > 1:
        return (
            f"The pool can answer {step.most_per_s:,.0f} a second, and more arrive. Watch the bar: the queue grows for "
            "as long as you wait, while the query takes no longer than before."
        )
    busy = f"The connections are busy {digits.percent(used)} of the time."
    if used > _NEAR:
        return f"{busy} Requests come in bunches, so they queue before the pool is used up. One step more?"
    return f"{busy} Raise the rate: when does the red part appear?"
