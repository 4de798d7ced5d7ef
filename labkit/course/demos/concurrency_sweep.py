"""Demo: add users until the connection pool is saturated and requests queue."""

from labkit._internal.number_formatting import format_duration, format_percent, format_quantity
from labkit.course.demos.base import DemoView
from labkit.course.demos.connection_pool import QUERY_MS, PoolDemo, PoolMeasurement
from labkit.loadgen.generator.arrivals import ClosedLoop

_MAX_USERS, _MAX_CONNECTIONS = 128, 32


class PoolSaturationDemo(PoolDemo):
    """A closed-loop load on a small pool: each user sends the next request as soon as the response arrives."""

    title = "Fill the pool"
    introduction = f"A server, 4 connections, and a query that takes {QUERY_MS} ms. You choose the number of users."
    initial_load = 2

    def build_arrivals(self) -> ClosedLoop:
        return ClosedLoop(self.load)

    def format_load(self, load: int) -> str:
        return format_quantity(load, "user")

    def current_view(self) -> DemoView:
        users, connections, step = self.load, self.connections, self.measure_current_load()
        buttons = [self.build_change_load_button("Double the users", load=2 * users)] if users < _MAX_USERS else []
        buttons += [self.build_change_load_button("Halve the users", load=users // 2)] if users > 1 else []
        if connections < _MAX_CONNECTIONS:
            buttons.append(self.build_change_load_button("Double the pool", connections=2 * connections))
        setup = f"{self.format_load(users)} on {connections} connections"
        if step is None:
            return DemoView(f"{setup}: counting responses …", "", self.build_latency_chart(), buttons)
        status = f"{setup}: {step.per_s:,.0f} responses a second, latency {format_duration(step.latency_ms)}."
        return DemoView(status, _choose_hint(step), self.build_latency_chart(), buttons)


def _choose_hint(step: PoolMeasurement) -> str:
    if step.load < step.connections:
        return "Every user has a connection. Double the users: does the throughput double too?"
    if step.load == step.connections:
        return "The pool is full: each user has a connection. What throughput will twice as many users get?"
    share = format_percent(step.wait_ms / step.latency_ms)
    return (
        f"The extra users only queue: {share} of a request's time is waiting. A larger pool helps here because this "
        "query only sleeps. If queries saturate the CPU, a larger pool only moves the queue into the database."
    )
