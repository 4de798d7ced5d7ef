"""Blocks of the routing experiment: a load on one route, in normal operation or during a fault.

A *route* is a way of spreading reads over the replicas: a client-side policy, libpq, or a load balancer.
"""

from labkit._internal import names
from labkit.results.schema.base import StoredModel
from labkit.results.schema.blocks import LoadBlock

WRITES_SUFFIX = "-writes"
"""The suffix added to a fault's name for a block that measures writes instead of reads."""


class FaultImpact(StoredModel):
    """The impact of a fault on one route's requests; see labkit.experiments.routing.fault_impact. Times are seconds."""

    requests: int  # the requests scheduled between the fault and the end of the trial
    errors: int  # how many of the `requests` failed
    hanging: int  # requests that took longer than a second, whether or not they succeeded
    # How long the disruption lasted. Time is cut into 0.1 s intervals, and an interval counts if a request that was
    # scheduled in it failed or hung.
    bad_s: float
    longest_s: float
    misled: float | None
    """The share of misrouted requests; None if the faulted node was always allowed to serve them.

    A read is misrouted if the faulted node served it while that node should have served none. A write is misrouted if
    it reached a node that could not accept writes.
    """
    even_s: float | None  # how long the recovered node took to get half its fair share of reads; None: it never did


class RouteBlock(LoadBlock):
    """One load on one route. In a trial, all routes are loaded at the same time and experience the same fault.

    Times are ns since the run started.
    """

    trouble: names.RouteFault | None = None  # the trial's fault; None: measured in normal operation
    node: str | None = None  # trials only: the faulted node
    trouble_ns: int | None = None  # trials only: the time just before the fault
    back_ns: int | None = None  # trials only: when the faulted node came back
    through: FaultImpact | None = None  # trials only: the fault's impact on this route

    @property
    def fault_label(self) -> str:
        """The fault's name, with a suffix for writes: failover, failover-writes. Empty in normal operation."""
        return (self.trouble or "") + (WRITES_SUFFIX if self.workload == names.APPEND_ROWS else "")

    @property
    def counts_in_results(self) -> bool:
        """Whether the block counts towards the load results, which cover only normal operation."""
        return self.trouble is None and super().counts_in_results

    @property
    def depends_on_timeouts(self) -> bool:
        """True for fault trials, whose results depend on detection timeouts rather than on CPU speed."""
        return self.trouble is not None

    @property
    def comparison_group_key(self) -> str:
        return self.name if self.trouble is None else f"{self.fault_label}, {self.arm}"
