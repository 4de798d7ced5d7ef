"""Each replica's table scans during lab 4's loads after the move, which show a replica that the backend leaves out.

The scans of `check_reads` cannot show that: its single client may stay on one replica of a balancer.
"""

from collections.abc import Mapping

from labkit._internal.number_formatting import join_with_and
from labkit._internal.optional_readings import OptionalReading
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.metrics.read_activity import READ_ACTIVITY_QUERY, ReadActivity

FACT = "replica_scans"
"""The key of a load's facts that has the result of `ReplicaScanCounter.count`."""
_MAX_IDLE_SHARE = 0.01  # of the busiest replica's scans; a health check or a sampled query may scan a table too


class ReplicaScanCounter:
    """A counter of each replica's sequential and index scans, from the moment of its creation."""

    def __init__(self, stack: Cluster) -> None:
        self._stack = stack
        self._at_start = self._read_totals()

    def count(self) -> dict[str, int]:
        """Return each replica's scans so far. Omit one that could not be read, or whose statistics were reset."""
        totals = self._read_totals()
        increases = {name: totals[name] - first for name, first in self._at_start.items() if name in totals}
        return {name: scans for name, scans in increases.items() if scans >= 0}

    def _read_totals(self) -> dict[str, int]:
        totals = {}
        for replica in self._stack.replicas():
            with OptionalReading(), replica.session() as connection:
                totals[replica.name] = ReadActivity(*sql.fetch_row(connection, READ_ACTIVITY_QUERY)).table_scans
        return totals


def describe_idle_replicas(scans: Mapping[str, int]) -> str:
    """Name the replicas with no scans, or hardly any, while another had some; empty if there are none."""
    most = max(scans.values(), default=0)
    idle = {name: count for name, count in scans.items() if count < _MAX_IDLE_SHARE * most}
    if not idle:
        return ""
    if any(idle.values()):
        return f"{join_with_and(idle)} served almost no reads, with under 1 % of the busiest replica's table scans."
    return f"{join_with_and(idle)} served no reads."
