"""Demo: raise the request rate up to and beyond a connection pool's capacity."""

from labkit._internal.number_formatting import format_duration, format_percent
from labkit.course.demos.base import DemoView
from labkit.course.demos.connection_pool import QUERY_MS, PoolDemo, PoolMeasurement
from labkit.loadgen.generator.arrivals import OpenLoop

_RATE_STEP, _MAX_RATE = 40, 300
_HIGH_UTILIZATION = 0.75


class RisingRateDemo(PoolDemo):
    """An open-loop load on a small pool: requests arrive at random, whether or not earlier ones have finished."""

    title = "Raise the rate until it breaks"
    introduction = f"A server, 4 connections, and a query that takes {QUERY_MS} ms. How many requests/s can it serve?"
    initial_load = 60

    def build_arrivals(self) -> OpenLoop:
        return OpenLoop(self.load)

    def format_load(self, load: int) -> str:
        return f"{load} requests/s"

    def current_view(self) -> DemoView:
        rate, step = self.load, self.measure_current_load()
        buttons = []
        if rate < _MAX_RATE:
            buttons.append(self.build_change_load_button(f"{_RATE_STEP} more a second", load=rate + _RATE_STEP))
        if rate > _RATE_STEP:
            buttons.append(self.build_change_load_button(f"{_RATE_STEP} fewer", load=rate - _RATE_STEP))
        if step is None:
            return DemoView(f"{rate} requests a second: counting responses …", "", self.build_latency_chart(), buttons)
        status = f"{rate} requests a second: each takes {format_duration(step.latency_ms)}."
        return DemoView(status, _choose_hint(step), self.build_latency_chart(), buttons)


def _choose_hint(step: PoolMeasurement) -> str:
    utilization = step.load / step.capacity_per_s
    if utilization > 1:
        return (
            f"The pool can serve {step.capacity_per_s:,.0f} requests a second, and more arrive. Watch the bar: the "
            "queue keeps growing, while the query takes no longer than before."
        )
    busy = f"The connections are busy {format_percent(utilization)} of the time."
    if utilization > _HIGH_UTILIZATION:
        return f"{busy} Requests arrive in bursts, so they queue before the pool is saturated. Try a higher rate."
    return f"{busy} Raise the rate: when do requests start to queue (red)?"
