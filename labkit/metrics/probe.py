"""The interface between the sampler and its probes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping

Reading = tuple[str, str, float]
"""One sampled value, as (node name, metric name, value)."""


class TimestampedReadings(list[Reading]):
    """Readings that were taken earlier, at `at_ns` on the monotonic clock."""

    def __init__(self, readings: Iterable[Reading], at_ns: int) -> None:
        super().__init__(readings)
        self.at_ns = at_ns


class Probe(ABC):
    """One source of readings. `node` and `name` identify the probe in a run's events, such as `probe_failed`."""

    node: str
    name: str
    not_measured: Mapping[str, str] = {}
    """The metrics that this probe cannot read, each with the reason. A probe may replace it during the run."""

    @abstractmethod
    async def read(self) -> list[Reading]:
        """Return the current readings.

        Raises ClusterError, psycopg.Error, psutil.Error or OSError while the source is unavailable. A later call tries
        again, and reconnects if necessary.
        """

    def close(self) -> None:  # noqa: B027  most probes have nothing to close
        """Release all resources immediately, even during a read."""
