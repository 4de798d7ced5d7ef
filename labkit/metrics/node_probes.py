"""Probes of one server's CPU, memory, I/O and disk usage, as its provider measures them."""

from __future__ import annotations

import asyncio

from labkit.clusters.capabilities import Measurable, MeasurableOnDemand
from labkit.clusters.node import Node
from labkit.metrics.probe import Probe, Reading, TimestampedReadings

USAGE_METRICS = {
    "cpu_s": "cpu_seconds_total",
    "memory_bytes": "memory_bytes",
    "cached_bytes": "cached_bytes",
    "read_bytes": "read_bytes_total",
    "written_bytes": "written_bytes_total",
    "received_bytes": "received_bytes_total",
    "sent_bytes": "sent_bytes_total",
    "throttled_s": "throttled_seconds_total",
    "cpu_limit": "cpu_limit_cores",
}
DISK_METRICS = ("data_directory_bytes", "pg_wal_bytes")
LAG_METRICS = ("lag_bytes", "lag_s")


class UsageProbe(Probe):
    """A probe of a node's CPU, memory, storage and network use. Unmeasurable metrics are absent, never zero."""

    name = "usage"

    def __init__(self, node: str, control: Measurable, *, fresh: bool = False) -> None:
        self.node, self._control = node, control
        self._on_demand = control if fresh and isinstance(control, MeasurableOnDemand) else None
        self.not_measured = {USAGE_METRICS.get(name, name): reason for name, reason in control.not_measured.items()}

    async def read(self) -> list[Reading]:
        if self._on_demand is not None:
            usage = await asyncio.to_thread(self._on_demand.usage_now)  # do not block other probes on Docker
        else:
            usage = self._control.usage()
        values = ((metric, getattr(usage, name)) for name, metric in USAGE_METRICS.items())
        readings: list[Reading] = [(self.node, metric, float(value)) for metric, value in values if value is not None]
        return readings if usage.read_at_ns is None else TimestampedReadings(readings, usage.read_at_ns)


class DiskProbe(Probe):
    """A probe of the size of a node's data directory and of its pg_wal."""

    name = "disk"

    def __init__(self, node: str, control: Measurable) -> None:
        self.node, self._control = node, control

    async def read(self) -> list[Reading]:
        # For a container this starts a process inside it, which must not block the other probes.
        sizes = await asyncio.to_thread(self._control.disk_usage)
        return [(self.node, metric, float(value)) for metric, value in sizes.items()]


def unmeasurable_metrics(node: Node) -> dict[str, str]:
    """Return metric name -> the reason why it is missing, for a node whose provider measures nothing."""
    reason = "labkit did not start this server: it can run SQL there, but cannot see its processes and files"
    reasons = dict.fromkeys((*USAGE_METRICS.values(), *DISK_METRICS), reason)
    if node.application_name is None:
        unnamed = "several replicas have one application_name, so the primary does not tell them apart"
        reasons |= dict.fromkeys(LAG_METRICS, unnamed)
    return reasons
