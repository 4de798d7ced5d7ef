"""Which of its nodes serve a load: all, or those that a file names, which may change while it runs."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from pathlib import Path

from labkit._internal import files
from labkit.loadgen.generator.connections import NodePool
from labkit.loadgen.generator.records import RIGHTLY
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.routing.policies import Pick, lately, policy
from labkit.loadgen.workloads.script.workload import Scripted


class RouteFile:
    """What a generator reads. `pick` gives the index of the node that serves next: a policy's choice among those that
    the file names now."""

    def __init__(self, path: Path, pools: Sequence[NodePool], choose: Callable[[Sequence[NodePool]], Pick]) -> None:
        self._path, self._pools, self._choose = path, pools, choose
        self._seen = (0, 0)
        self.serving: list[int] = []
        self.changed()

    def pick(self) -> int:
        return self.serving[self._pick()]

    def changed(self) -> bool:
        """Look at the file; whether other nodes serve since the last look."""
        found = self._path.stat()
        seen = (found.st_mtime_ns, found.st_ino)
        if seen == self._seen:
            return False
        named = self._path.read_text(encoding="utf-8").splitlines()
        self._seen, before = seen, self.serving
        self.serving = [pool.index for pool in self._pools if pool.name in named]
        self._pick = self._choose([self._pools[index] for index in self.serving])
        return self.serving != before


def point(path: Path, *names: str) -> None:
    """Send the load to the nodes of these names from its next look on, within 10 ms."""
    files.replace(path, "\n".join(names) + "\n", durable=False)


def chooser(spec: LoadSpec) -> Callable[[Sequence[NodePool]], Pick]:
    """How a load's policy picks among some pools; what it leaves to chance is the same for the same seed.

    Scripts that write go to the one node that takes writes, and the policy picks where all others go.
    """
    rng, load = random.Random(spec.seed), spec.workload
    if not isinstance(load, Scripted) or not load.writer:
        return lambda pools: policy(spec.policy, pools, rng)

    def apart(pools: Sequence[NodePool]) -> Pick:
        readers = [i for i, pool in enumerate(pools) if pool.name in load.readers]
        (writer,) = (i for i, pool in enumerate(pools) if pool.name == load.writer)
        pick, written = policy(spec.policy, [pools[i] for i in readers], rng), load.written
        return lambda: writer if rng.random() < written else readers[pick()]

    return apart


def timed(pack: Callable[..., None], pools: Sequence[NodePool]) -> Callable[..., None]:
    """A recorder's `pack` that also notes each node's latency, for a policy that needs it."""

    def pack_and_note(
        buffer: bytearray, at: int, start: int, wait: int, latency: int, rows: int, ended: int, node: int, script: int
    ) -> None:
        pack(buffer, at, start, wait, latency, rows, ended, node, script)
        if ended == RIGHTLY:  # who refuses quickly is not fast
            pools[node].latency_ns = lately(pools[node].latency_ns, latency)

    return pack_and_note
