"""The probe of a Compose project's container that is not a node, such as the backend."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

from labkit.clusters.capabilities import ResourceUsage, SupportsOnDemandUsageMetrics, SupportsUsageMetrics
from labkit.metrics.server_probe import ResourceUsageProbe


class ContainerProbe(ResourceUsageProbe):
    """A probe of a container's CPU, memory, disk and network use. It fails while the container is not running.

    Each probe has a thread: the first reading after a restart can take a second, and must delay no other probe.
    """

    name = "container"

    def __init__(self, name: str, control: SupportsUsageMetrics) -> None:
        super().__init__(name, control)
        self.control, self._read = control, control.read_resource_usage
        self._thread = ThreadPoolExecutor(1, "labkit-container-probe")

    def use_fresh_readings(self) -> None:
        """Stop using readings that may be a second old, which in short turns would belong to another arm."""
        if isinstance(self.control, SupportsOnDemandUsageMetrics):
            self._read = self.control.read_fresh_resource_usage

    async def _read_usage(self) -> ResourceUsage:
        return await asyncio.wrap_future(self._thread.submit(self._read))

    def close(self) -> None:
        self._thread.shutdown(wait=False)
