"""Blocks of routing: a load on one way to the replicas, in normal operation or through a failure."""

from __future__ import annotations

from labkit._internal import names
from labkit.results.schema.base import Record
from labkit.results.schema.blocks import LoadBlock

WRITES = "-writes"
"""The suffix of a failure's name that marks its effect on writes."""


class Through(Record):
    """What a failure meant for the requests of one route; see labkit.results.checkers.trouble. Times are seconds."""

    requests: int  # asked for from the failure until the end
    errors: int  # of them
    hanging: int  # requests that took longer than a second, answered or not
    bad_s: float  # tenths of a second in which a request was asked for that failed or took longer than that, added up
    longest_s: float
    misled: float | None
    """Share of the answers that came from the node when it should give none; None: it always may. Of writes: the share
    that reached a node which could not take them."""
    even_s: (
        float | None
    )  # from the node's return until it has its share of the reads again; None: it had not by the end


class RouteBlock(LoadBlock):
    """One load on one route. In a trial all routes have theirs at the same time, and go through one failure together.

    Times are ns since the run's epoch.
    """

    trouble: names.Trouble | None = None  # of a trial; None: it was measured in normal operation
    node: str | None = None  # of a trial: whom it befell
    trouble_ns: int | None = None  # of a trial: just before it began
    back_ns: int | None = None  # of a trial: the node serves again
    through: Through | None = None  # of a trial

    @property
    def kind(self) -> str:
        """What happened, and to whose requests: failover, failover-writes. Empty in normal operation."""
        return (self.trouble or "") + WRITES * (self.workload == names.APPEND_ROWS)

    @property
    def counts(self) -> bool:
        """What was measured in normal operation makes the figures of loads."""
        return self.trouble is None and super().counts

    @property
    def waits(self) -> bool:
        """A failure lasts until it is noticed: other programs disturb that only if they leave no CPU."""
        return self.trouble is not None

    @property
    def cell(self) -> str:
        return self.name if self.trouble is None else f"{self.kind}, {self.arm}"
