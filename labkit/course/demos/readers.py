"""The readers of a scene: small loads side by side, of which each second can be looked at."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Mapping
from pathlib import Path

from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.course.demos.playing import LONGEST_S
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

_BEGUN_S, _ENDING_S = 30.0, 10.0


class SceneReaders:
    """Loads by name that all send one statement. Their files lie in `folder`, and go with the cluster."""

    def __init__(self, generators: Generators, folder: Path, statement: str, timeout_s: float) -> None:
        self.folder = folder
        self._generators, self._timeout_s = generators, timeout_s
        self._workload = Scripted("scene", (read(statement, "scene", ()),), (1,))
        self._numbers = itertools.count()
        self._live: dict[str, LiveReader] = {}
        self._loads: Background[list[LoadFigures]] | None = None

    def ask(self, loads: Mapping[str, tuple[Serves, Arrivals]]) -> None:
        """These loads take the place of those that ran; returns when they have begun. Raises LoadError."""
        self.stop()
        stop, begun = self.folder / "stop", self.folder / "begun"
        specs: list[LoadSpec] = []
        for name, (way, when) in loads.items():
            part, live = (self.folder / f"{next(self._numbers)}.{kind}" for kind in ("parquet", "live"))
            terms = when, LONGEST_S, 0.0, self._timeout_s, len(specs), part
            spec = LoadSpec(self._workload, way.targets, *terms, stop_file=stop, live_file=live)
            specs.append(way.sends(spec) if isinstance(way, Sends) else spec)
            self._live[name] = LiveReader([live])
        begun.unlink(missing_ok=True)
        self._loads = Background(self._generators, run_side_by_side, SideBySide(specs, begun, stop), _ENDING_S)
        self._loads.wait_until(begun.exists, _BEGUN_S, "the readers to begin")

    def seconds(self, name: str) -> dict[int, Second]:
        """The whole seconds of a load, by the monotonic clock. Raises LoadError if the loads have failed."""
        if self._loads is not None and self._loads.future.done():
            self._loads.stop()
        return dict(list(self._live[name].seconds().items())[1:])  # the load began within the first

    def stop(self) -> None:
        if self._loads is not None:
            self._loads.abandon()
            self._loads = None


@contextlib.contextmanager
def readers_of(cluster: Cluster, statement: str, timeout_s: float) -> Iterator[SceneReaders]:
    """For a temporary cluster. They ask nothing until `ask`, and end with the with-block."""
    folder = paths.clusters() / cluster.name / "readers"
    folder.mkdir()
    with Generators() as generators:
        readers = SceneReaders(generators, folder, statement, timeout_s)
        try:
            yield readers
        finally:
            readers.stop()
