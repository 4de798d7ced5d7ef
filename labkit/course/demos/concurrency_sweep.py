"""Users are added until the pool is full, and beyond."""

from __future__ import annotations

from labkit._internal.units import count
from labkit.analysis.answers import digits
from labkit.course.demos.pool import QUERY_MS, PoolScene, PoolStep
from labkit.course.demos.scene import Sight
from labkit.loadgen.generator.arrivals import Closed

_MOST_USERS, _MOST_CONNECTIONS = 128, 32


class FillThePool(PoolScene):
    """Users who ask again as soon as they have their answer."""

    title = "Fill the pool"
    invitation = f"A server, 4 connections, and a query that takes {QUERY_MS} ms. You send in the users."
    first_load = 2

    def arrivals(self) -> Closed:
        return Closed(self.load)

    def words(self, load: int) -> str:
        return count(load, "user")

    def look(self) -> Sight:
        users, connections, step = self.load, self.connections, self.now()
        verbs = [self.button("Double the users", load=2 * users)] * (users < _MOST_USERS)
        verbs += [self.button("Halve the users", load=users // 2)] * (users > 1)
        verbs += [self.button("Double the pool", connections=2 * connections)] * (connections < _MOST_CONNECTIONS)
        asking = f"{self.words(users)} on {connections} connections"
        if step is None:
            return Sight(f"{asking}: counting their answers …", "", self.chart(), verbs)
        says = f"{asking}: {step.per_s:,.0f} answers a second, each after {digits.duration(step.latency_ms)}."
        return Sight(says, _hint(step), self.chart(), verbs)


def _hint(step: PoolStep) -> str:
    if step.load < step.connections:
        return "There is a connection for everybody. Double the users: do the answers double too?"
    if step.load == step.connections:
        return "The pool is full: each user has a connection. What will twice as many users get?"
    share = digits.percent(step.wait_ms / step.latency_ms)
    return (
        f"The extra users only queue: {share} of a request's time is waiting. A larger pool helps here because this "
        "query only sleeps. Where queries use up the CPU, it moves the queue into the database."
    )
