"""Clusters side by side: each has a thread, a load generator and trials of its own."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from dataclasses import dataclass, field

from labkit._internal import interrupts, names, paths
from labkit.clusters import providers
from labkit.clusters.providers.embedded import state
from labkit.clusters.system import processes
from labkit.errors import ClusterError
from labkit.experiments.managed_failover.parameters import ManagedFailover, TrialKind
from labkit.ha.managers.managed_cluster import ManagedCluster
from labkit.loadgen.generator.shards import Generators

Arm = tuple[names.Manager, str]
"""A manager and its preset: what a cluster is made for."""
Plan = Sequence[tuple[int, TrialKind]]
"""Every trial's number and cell."""


class Queue:
    """The trials that are left, handed out by rounds; within a round all cells of an arm go to one cluster.

    Where there are `lanes` for all arms, each cluster goes on with its own: they share the machine's slow minutes
    anyway, and making a cluster takes CPU from the failovers beside it.
    """

    def __init__(self, plan: Plan, cells: int, lanes: int = 1) -> None:
        self._stays = lanes >= len({cell.arm for _, cell in plan})
        self._lock, self._left = threading.Lock(), dict[tuple[int, Arm], list[tuple[int, TrialKind]]]()
        for number, cell in plan:
            self._left.setdefault((number // cells, cell.arm), []).append((number, cell))
        self.closed = False

    def take(self, arm: Arm | None) -> Plan:
        """The next trials, those of `arm` where the round has some left; empty at the end, or once it is closed."""
        with self._lock:
            if self.closed or not self._left:
                return []
            if self._stays and (own := [key for key in self._left if key[1] == arm]):
                return self._left.pop(own[0])
            first = min(number for number, _ in self._left)
            return self._left.pop((first, arm) if arm and (first, arm) in self._left else next(iter(self._left)))

    def close(self) -> None:
        """No more trials are handed out."""
        self.closed = True


@dataclass
class Lane:
    """One cluster at a time, under this name: its trials leave it whole, or it is recreated."""

    name: str
    generators: Generators
    cluster: ManagedCluster | None = None  # None: the next trial gets a new one
    arm: Arm | None = None
    others: list[Lane] = field(default_factory=list)
    ended: bool = False
    """Another lane has failed, or the run was interrupted: its cluster is gone, and it gets no other."""


class OtherLanes(Sequence[int]):
    """The postmasters of the other lanes' clusters, also of those that are being made, as they are each time they are
    asked for."""

    def __init__(self, lane: Lane) -> None:
        self._lane = lane

    def _pids(self) -> Iterator[int]:
        for other in self._lane.others:
            known = state.read(paths.clusters(), other.name)
            for node in known.nodes if known else ():
                if running := processes.postmaster(node.data):
                    yield running.pid

    def __getitem__(self, index: int) -> int:  # type: ignore[override]
        return list(self._pids())[index]

    def __iter__(self) -> Iterator[int]:
        return self._pids()

    def __len__(self) -> int:
        return len(list(self._pids()))


def cluster_names(p: ManagedFailover) -> list[str]:
    """The names of the clusters that are tried side by side."""
    return [p.cluster, *(f"{p.cluster}-{number}" for number in range(2, p.at_once + 1))]


def drive(lanes: Sequence[Lane], work: Callable[[Lane], None], queue: Queue) -> None:
    """Have every lane do its work at the same time. Raises what the first one raised, when all have ended."""
    if len(lanes) == 1:
        work(lanes[0])
        return
    for lane in lanes:
        lane.others = [other for other in lanes if other is not lane]
    with ThreadPoolExecutor(len(lanes), "labkit-lane") as threads:
        futures = [threads.submit(work, lane) for lane in lanes]
        try:
            for future in wait(futures, return_when=FIRST_EXCEPTION).done:
                future.result()
        except BaseException:
            queue.close()
            with interrupts.shielded():  # whoever still waits for a cluster or a writer learns that there is none
                for lane in lanes:
                    lane.ended = True
                    lane.generators.kill()
                for lane in lanes:
                    with contextlib.suppress(ClusterError):  # it is being made: it is removed at the end of the run
                        providers.provider("embedded").down(lane.name, purge=True)
            raise
