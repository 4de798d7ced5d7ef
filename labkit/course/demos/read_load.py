"""The read load of a demo: several small concurrent loads with live per-second statistics."""

import contextlib
import itertools
from collections.abc import Iterator, Mapping
from pathlib import Path

from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.course.demos.base import MAX_DURATION_S
from labkit.experiments.shared.threaded_loads import start_concurrent_loads
from labkit.loadgen.generator.arrivals import Arrivals
from labkit.loadgen.generator.background_job import BackgroundJob
from labkit.loadgen.generator.block_runner import RoutingStrategy, TargetProvider
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.live_stats import LiveStatsReader, PerSecondStats
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.workload import ScriptWorkload
from labkit.results.schema import LoadStats


class DemoReadLoads:
    """Runs a demo's read loads, which all send the same SQL statement.

    The loads write their statistics to `folder`, which is deleted with the cluster.
    """

    def __init__(self, generators: GeneratorPool, folder: Path, statement: str, timeout_s: float) -> None:
        self.folder = folder
        self._generators, self._timeout_s = generators, timeout_s
        self._workload = ScriptWorkload("scene", (parse_script(statement, "scene", ()),), (1,))
        self._file_numbers = itertools.count()
        self._stats_readers: dict[str, LiveStatsReader] = {}
        self._loads: BackgroundJob[list[LoadStats]] | None = None

    def start_loads(self, loads: Mapping[str, tuple[TargetProvider, Arrivals]]) -> None:
        """Replace the running loads with `loads`, and wait until they have started. Raises LoadError."""
        self.stop()
        specs: list[LoadSpec] = []
        for name, (route, arrivals) in loads.items():
            part, live_file = (self.folder / f"{next(self._file_numbers)}.{kind}" for kind in ("parquet", "live"))
            spec_arguments = arrivals, MAX_DURATION_S, 0.0, self._timeout_s, len(specs), part
            spec = LoadSpec(self._workload, route.targets, *spec_arguments, live_file=live_file)
            specs.append(route.apply_routing(spec) if isinstance(route, RoutingStrategy) else spec)
            self._stats_readers[name] = LiveStatsReader([live_file])
        self._loads = start_concurrent_loads(self._generators, specs, self.folder)

    def stats_by_second(self, name: str) -> dict[int, PerSecondStats]:
        """Return a load's statistics for each full second of the monotonic clock. Raises LoadError if a load failed."""
        if self._loads is not None:
            self._loads.raise_if_failed()
        seconds = list(self._stats_readers[name].read_stats_by_second().items())
        return dict(seconds[1:])  # the first second is incomplete

    def stop(self) -> None:
        if self._loads is not None:
            self._loads.abandon()
            self._loads = None


@contextlib.contextmanager
def open_demo_read_loads(cluster: Cluster, statement: str, timeout_s: float) -> Iterator[DemoReadLoads]:
    """Yield a `DemoReadLoads` for the cluster. Its loads start with `start_loads`, and are stopped on exit."""
    folder = paths.clusters_folder() / cluster.name / "readers"
    folder.mkdir()
    with GeneratorPool() as generators:
        readers = DemoReadLoads(generators, folder, statement, timeout_s)
        try:
            yield readers
        finally:
            readers.stop()
