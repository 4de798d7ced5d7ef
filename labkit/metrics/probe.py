"""The interface between the sampler and its probes."""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Iterator, Mapping

import psutil

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.system import machine
from labkit.results.checkers.host_cpu import PROCESS_CPU_SECONDS
from labkit.results.schema.events import ReadingFailed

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


class DescriptiveProbe(Probe):
    """A probe that only describes the machine, a process or a container, and so may fail with any exception.

    `figure` says in words what is missing if `read` fails, and `metrics` names the same in the samples.
    """

    figure: str
    metrics: Collection[str]
    _failures: tuple[ReadingFailed, ...] = ()

    async def read_or_record_failure(self) -> list[Reading] | Exception:
        """Return the readings, which are empty after a failure. Return the error if the subject is not running."""
        with self.tolerate_failure(self.figure, self.metrics):
            try:
                return await self.read()
            except Exception as error:
                if await self.is_subject_gone(error):
                    return error
                raise
        return []

    async def is_subject_gone(self, error: Exception) -> bool:
        """Return whether an error of `read` means that the process or container is not running."""
        return isinstance(error, psutil.NoSuchProcess | ProcessLookupError)

    @contextlib.contextmanager
    def tolerate_failure(self, figure: str, metrics: Collection[str]) -> Iterator[None]:
        """Guard one of the probe's readings, so that its failure costs only `figure`."""
        with OptionalReading() as reading:
            yield
        if reading.failure:
            self.add_failure(figure, metrics, reading.failure)

    def add_failure(self, figure: str, metrics: Collection[str], reason: str) -> None:
        for node in self.list_subjects():
            self._failures += (ReadingFailed(node=node, figure=figure, metrics=tuple(metrics), reason=reason),)

    def report_psutil_cpu(self, cpu_s: float) -> list[Reading]:
        """Return the reading of a CPU time from psutil. Where that is known to be wrong, record a failure instead."""
        if reason := machine.explain_unreadable_process_cpu():
            self.add_failure("CPU use", [PROCESS_CPU_SECONDS], reason)
            return []
        return [(self.node, PROCESS_CPU_SECONDS, cpu_s)]

    def list_subjects(self) -> list[str]:
        """List the names under which the probe's readings appear."""
        return [self.node]

    def pop_failures(self) -> tuple[ReadingFailed, ...]:
        """Return the failures since the last call."""
        failures, self._failures = self._failures, ()
        return failures
