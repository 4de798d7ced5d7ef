"""The probe of a Compose project's container that is not a node, such as the backend."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

from labkit.clusters.capabilities import ResourceUsage, SupportsUsageMetrics
from labkit.metrics.server_probe import ResourceUsageProbe


class ContainerProbe(ResourceUsageProbe):
    """A probe of a container's CPU, memory, disk and network use. It fails while the container is not running.

    Each probe has a thread: the first reading after a restart can take a second, and must delay no other probe.
    """

    name = "container"

    def __init__(self, name: str, control: SupportsUsageMetrics) -> None:
        super().__init__(name, control)
        self.control = control
        self._thread = ThreadPoolExecutor(1, "labkit-container-probe")

    async def _read_usage(self) -> ResourceUsage:
        return await asyncio.wrap_future(self._thread.submit(self.control.read_resource_usage))

    def close(self) -> None:
        self._thread.shutdown(wait=False)
