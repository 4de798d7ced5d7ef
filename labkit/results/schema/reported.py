"""Summaries from load generators that keep no record of each request."""

from __future__ import annotations

from labkit.results.schema.base import Record


class Reported(Record):
    """A generator's own summary of the requests of a measured part. Latencies are those of right answers, in ms."""

    measured_s: float
    requests: int  # that came to an end, rightly or not
    errors: int  # those of them that it counts as failed
    mean_ms: float | None  # None: there was no right answer, or it does not say
    percentiles_ms: dict[str, float]  # percent -> latency; 0 is the fastest answer, 100 the slowest
    turn_ms: float | None = None  # mean time from one request of a user to the next

    @property
    def right(self) -> int:
        return self.requests - self.errors
