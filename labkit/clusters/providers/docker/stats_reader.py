"""The choice of the cheapest source for a container's statistics: the kernel's files, a request, or the stream."""

import contextlib
import time
from collections.abc import Callable

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.providers.docker import stats
from labkit.clusters.providers.docker.cgroup_stats import CgroupStats, find_cgroup_stats
from labkit.clusters.providers.docker.engine import Container, Engine
from labkit.errors import ClusterError

TimedReading = tuple[stats.StatsReading, int]
"""A reading, and its time on the monotonic clock."""


class StatsReader:
    """A reader of the container that `find_container` returns, also after it has been restarted or recreated.

    The engine gives the first reading, and any that the kernel's files cannot give. So it alone decides that a
    container is not running, for which the methods raise ClusterError.
    """

    def __init__(self, engine: Engine, find_container: Callable[[], Container]) -> None:
        self._engine, self._find_container = engine, find_container
        self._container: Container | None = None
        self._files: CgroupStats | None = None
        self._stream = stats.StatsStream(
            self._request_reading, lambda: engine.stream_stats(find_container()), is_wanted=self._is_stream_wanted
        )

    def read_files(self) -> TimedReading | None:
        """Return a reading from the kernel's files, which never waits for the engine; None if that is not possible."""
        if (files := self._files) is not None:
            with OptionalReading():
                return files.read(), time.monotonic_ns()
            self._container = self._files = None
        return None

    def read_recent(self) -> TimedReading:
        """Return a reading that may be a second old. Only the first one waits for the engine."""
        return self.read_files() or self._stream.get_newest_reading_with_time()

    def read_fresh(self) -> TimedReading:
        """Return a reading that is taken now, unless that would wait for the engine's next sample."""
        if not self._engine.has_stats_on_demand:
            return self.read_recent()
        return self.read_files() or self._stream.read_now()

    def _is_stream_wanted(self, unused_s: float) -> bool:
        # The engine samples a streamed container every second. Only an old engine is slow to resume the stream.
        max_unused_s = 2.5 if self._engine.has_stats_on_demand else 30.0
        return self._files is None and unused_s <= max_unused_s

    def _request_reading(self) -> stats.StatsReading:
        # Inspecting the container costs the engine nearly as much as a reading, so do it only after a change.
        if (known := self._container) is not None:
            with contextlib.suppress(ClusterError):
                if stats.is_running(reading := self._engine.read_container_stats(known)):
                    return reading
            self._container = self._files = None
        container = self._find_container()
        reading = self._engine.read_container_stats(container)
        if stats.is_running(reading) and container.status in ("running", "paused"):
            self._container, self._files = container, find_cgroup_stats(container, reading)
        return reading
