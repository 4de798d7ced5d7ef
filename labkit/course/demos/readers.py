"""The read load of a demo: several small concurrent loads with live per-second statistics."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Mapping
from pathlib import Path

from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.course.demos.scene import LONGEST_S
from labkit.loadgen.generator.arrivals import Arrivals
from labkit.loadgen.generator.background import Background
from labkit.loadgen.generator.blocks import Sends, Serves
from labkit.loadgen.generator.live import LiveReader, Second
from labkit.loadgen.generator.shards import Generators
from labkit.loadgen.generator.side_by_side import SideBySide, run_side_by_side
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.workloads.script.reading import read
from labkit.loadgen.workloads.script.workload import Scripted
from labkit.results.schema import LoadFigures

_START_TIMEOUT_S, _STOP_TIMEOUT_S = 30.0, 10.0


class SceneReaders:
    """Named loads that all send the same statement. Their files are in `folder`, and are deleted with the cluster."""

    def __init__(self, generators: Generators, folder: Path, statement: str, timeout_s: float) -> None:
        self.folder = folder
        self._generators, self._timeout_s = generators, timeout_s
        self._workload = Scripted("scene", (read(statement, "scene", ()),), (1,))
        self._numbers = itertools.count()
        self._live: dict[str, LiveReader] = {}
        self._loads: Background[list[LoadFigures]] | None = None

    def ask(self, loads: Mapping[str, tuple[Serves, Arrivals]]) -> None:
        """Replace the running loads with `loads`, and wait until they have started. Raises LoadError."""
        self.stop()
        stop, begun = self.folder / "stop", self.folder / "begun"
        specs: list[LoadSpec] = []
        for name, (route, arrivals) in loads.items():
            part, live = (self.folder / f"{next(self._numbers)}.{kind}" for kind in ("parquet", "live"))
            terms = arrivals, LONGEST_S, 0.0, self._timeout_s, len(specs), part
            spec = LoadSpec(self._workload, route.targets, *terms, stop_file=stop, live_file=live)
            specs.append(route.sends(spec) if isinstance(route, Sends) else spec)
            self._live[name] = LiveReader([live])
        begun.unlink(missing_ok=True)
        self._loads = Background(self._generators, run_side_by_side, SideBySide(specs, begun, stop), _STOP_TIMEOUT_S)
        self._loads.wait_until(begun.exists, _START_TIMEOUT_S, "the readers to begin")

    def seconds(self, name: str) -> dict[int, Second]:
        """Return a load's statistics for each full second of the monotonic clock. Raises LoadError if a load failed."""
        if self._loads is not None and self._loads.future.done():
            self._loads.stop()
        return dict(list(self._live[name].seconds().items())[1:])  # the first second is incomplete

    def stop(self) -> None:
        if self._loads is not None:
            self._loads.abandon()
            self._loads = None


@contextlib.contextmanager
def readers_of(cluster: Cluster, statement: str, timeout_s: float) -> Iterator[SceneReaders]:
    """Yield the readers for a temporary cluster. They are idle until `start_loads`, and stop on exit."""
    folder = paths.clusters() / cluster.name / "readers"
    folder.mkdir()
    with Generators() as generators:
        readers = SceneReaders(generators, folder, statement, timeout_s)
        try:
            yield readers
        finally:
            readers.stop()
