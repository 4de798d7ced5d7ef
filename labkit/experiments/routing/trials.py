"""Failures: all routes lead to the replicas at the same time, and one of these is in trouble, or the primary is.

Through a failover there are writes too, on the routes that lead to the primary.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from labkit._internal.names import Trouble
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, role_or_none
from labkit.clusters.powers import Killable
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, LoadError
from labkit.experiments.read_load import ReadLoad
from labkit.experiments.routing.conditions import behind
from labkit.experiments.routing.opened import Routes
from labkit.experiments.routing.parameters import Routing
from labkit.experiments.run_sampling import note_host_cpu
from labkit.ha.failover import FailoverSteps
from labkit.ha.failover.rejoining import rejoin
from labkit.ha.managers.managed_cluster import ManagedCluster
from labkit.loadgen.generator import blocks, writing
from labkit.loadgen.generator.arrivals import Open
from labkit.loadgen.generator.background import Background
from labkit.loadgen.generator.blocks import Sends, Serves
from labkit.loadgen.generator.side_by_side import SideBySide, run_side_by_side
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.routing.routes import ReadRoute
from labkit.loadgen.workloads.append_rows import AppendRows
from labkit.loadgen.workloads.base import Workload
from labkit.metrics.positions import PositionRecorder
from labkit.results import layout
from labkit.results.checkers import trouble as checker
from labkit.results.schema import Cell, LoadBlock, Through
from labkit.results.schema.events import TrialBroken
from labkit.results.store import Run

_BEGUN_S = 60.0
_WHOLE_S = 60.0
_ENDING_S = 10.0
_ATTEMPTS = 3
FAILOVERS: Sequence[Trouble] = ("failover", "patroni-failover")
"""These happen to the primary; all others to a replica."""
_READ_ONLY = "25006"
"""The SQLSTATE of a server that cannot write: it is a replica."""


@dataclass
class Happened:
    """What befell a node, in ns since the run's epoch. `wrong_ns`: when no read should have been answered by it."""

    node: str = ""
    from_ns: int = 0
    back_ns: int | None = None
    wrong_ns: tuple[int, int] | None = None


def trial(reads: ReadLoad, routes: Sequence[ReadRoute], ways: Routes, what: Trouble, number: int, p: Routing) -> None:
    """One failure, with a load of `rate` requests a second on every route; the cluster is whole again afterwards.

    Where the loads cannot begin, they are begun again: nothing has happened yet. Raises ClusterError, LoadError.
    """
    for attempt in range(1, _ATTEMPTS + 1):
        try:
            _try(reads, routes, ways, what, number, p)
        except _NotBegun as error:
            if attempt == _ATTEMPTS:
                raise error.why from None
            reads.run.note(TrialBroken(block=len(reads.run.blocks), reason=str(error.why)))
        else:
            return


class _NotBegun(Exception):
    """The loads of a trial could not begin: `why`."""

    def __init__(self, why: LoadError) -> None:
        self.why = why


def _try(reads: ReadLoad, routes: Sequence[ReadRoute], ways: Routes, what: Trouble, number: int, p: Routing) -> None:
    run, first = reads.run, len(reads.run.blocks)
    stop_file = layout.stop(run.path)
    reading = reads.loads[p.asked[0]]
    asked: list[tuple[ReadRoute, Serves, Workload]] = [(route, ways.to(route, p.pool), reading) for route in routes]
    if what in FAILOVERS:
        writing.prepare(ways.cluster, rows := AppendRows())
        asked += [(route, way, rows) for route in routes if (way := ways.to_primary(route, p.pool)) is not None]
    specs = [_load(reads.run, way, load, first + i, what, p) for i, (_, way, load) in enumerate(asked)]
    loads = SideBySide(specs, stop_file.with_suffix(".begun"), stop_file)
    with contextlib.ExitStack() as ends:
        ends.callback(loads.begun.unlink, missing_ok=True)
        future = ends.enter_context(Background(reads.generators, run_side_by_side, loads, _ENDING_S)).future
        wait_until(lambda: loads.begun.exists() or future.done(), _BEGUN_S, "the loads to begin")
        if future.done() and isinstance(why := future.exception(), LoadError):
            for spec in specs:
                for part in (spec.part, layout.partial(spec.part)):
                    part.unlink(missing_ok=True)
            raise _NotBegun(why)
        if what in FAILOVERS:
            ends.enter_context(PositionRecorder(ways.cluster.nodes, run, first))
        began_s = time.monotonic()
        _sleep_until(began_s + p.before_s)
        with _HAPPENS[what](ways.cluster, ways.replicas[-1], run, p) as happened:
            _sleep_until(began_s + p.trial_s(what))
            results = future.result(p.timeout_s + _BEGUN_S)
    facts = {"trouble": what, "node": happened.node, "trouble_ns": happened.from_ns, "back_ns": happened.back_ns}
    made = [
        blocks.told(run, spec, Cell(workload=load.name, arm=str(route), round=number), [result], **facts)
        for (route, _, load), spec, result in zip(asked, specs, results, strict=True)
    ]
    judged = [block.changed(through=_judged(run, block, happened, len(ways.replicas)).as_json()) for block in made]
    run.note_block(*judged)  # at once: each time all blocks of the run are written
    note_host_cpu(run, reads.sampler)
    reads.bar.update(reads.bar.done + p.trial_s(what))


def _load(run: Run, way: Serves, load: Workload, block: int, what: Trouble, p: Routing) -> LoadSpec:
    paced = Open(p.rate, "constant")
    spec = blocks.block_spec(run, block, load, way.targets, paced, p.trial_s(what), p.timeout_s, p.seed + block)
    return way.sends(spec) if isinstance(way, Sends) else spec


def _sleep_until(moment_s: float) -> None:
    time.sleep(max(0.0, moment_s - time.monotonic()))


def _judged(run: Run, block: LoadBlock, happened: Happened, replicas: int) -> Through:
    columns = ["node", "start_ns", "latency_ns", "outcome", "sqlstate"]
    parts = list(run.batches("ops", columns, block.block))
    reads = checker.RouteRequests(
        np.concatenate([part["start_ns"].to_numpy() for part in parts]),
        np.concatenate([part["latency_ns"].to_numpy() for part in parts]),
        np.concatenate([(part["outcome"] == "ok").to_numpy() for part in parts]),
        np.concatenate([(part["node"] == happened.node).to_numpy() for part in parts]),
    )
    if block.workload != AppendRows.name:
        return checker.through(reads, happened.from_ns, happened.back_ns, block.to_ns, replicas, happened.wrong_ns)
    refused = np.concatenate([(part["sqlstate"] == _READ_ONLY).to_numpy() for part in parts])
    found = checker.through(reads, happened.from_ns, None, block.to_ns, replicas)
    return found.model_copy(update={"misled": float(refused[reads.asked_ns >= happened.from_ns].mean())})


# --- what happens ---------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _gone(cluster: Cluster, node: Node, run: Run, p: Routing, *, paused: bool = False) -> Iterator[Happened]:
    """Its server is killed and started again, or paused: then connections stay open, and nothing answers."""
    control = _killable(node)
    stop, go_on = (control.pause, control.resume) if paused else (control.kill, node.control.start)
    happened = Happened(node.name, run.now_ns())
    stop()
    try:
        time.sleep(p.trouble_s)
    finally:
        go_on()
    if not paused:
        node.wait_ready(_WHOLE_S)
    happened.back_ns = run.now_ns()
    yield happened
    cluster.wait_streaming(_WHOLE_S)


@contextlib.contextmanager
def _behind(cluster: Cluster, node: Node, run: Run, p: Routing) -> Iterator[Happened]:
    """It answers from data that is too old."""
    happened = Happened(node.name, run.now_ns())
    with behind(cluster, node, 2 * p.max_lag_bytes):
        since_ns = run.now_ns()
        time.sleep(p.behind_s)
        happened.wrong_ns = since_ns, run.now_ns()
    happened.back_ns = run.now_ns()
    yield happened


@contextlib.contextmanager
def _failover(cluster: Cluster, node: Node, run: Run, p: Routing) -> Iterator[Happened]:
    """The primary is killed and a replica promoted, by who manages the cluster or by labkit's own steps. It should
    answer no more reads from then on.

    Afterwards the old primary comes back as a replica.
    """
    del node
    old = cluster.primary()
    happened = Happened(from_ns=run.now_ns())
    _killable(old).kill()
    new = _promoted(cluster, old)
    promoted_ns = run.now_ns()
    happened.node = new.name
    happened.wrong_ns = promoted_ns, promoted_ns + int((p.trouble_s + p.after_s) * 1e9)
    yield happened
    if isinstance(cluster, ManagedCluster):
        cluster.wait_whole()
    else:
        rejoin(cluster, old, new)
        cluster.wait_streaming(_WHOLE_S)


def _promoted(cluster: Cluster, old: Node) -> Node:
    """The node that takes the place of the old primary, as soon as it does."""
    if isinstance(cluster, ManagedCluster):

        def leads() -> Node | None:
            return next((node for node in cluster.without(old.name).nodes if role_or_none(node) == "primary"), None)

        new = wait_until(leads, _WHOLE_S, f"{cluster.title} to promote a replica", interval_s=0.05)
        assert new is not None
        return new
    steps = FailoverSteps(cluster, old)
    try:
        return steps.run()
    finally:
        steps.close()


def _killable(node: Node) -> Killable:
    if not isinstance(node.control, Killable):
        raise ClusterError("its provider cannot kill or pause it", node=node.name)
    return node.control


_HAPPENS: dict[Trouble, Callable[[Cluster, Node, Run, Routing], contextlib.AbstractContextManager[Happened]]] = {
    "killed": _gone,
    "paused": functools.partial(_gone, paused=True),
    "behind": _behind,
    "failover": _failover,
    "patroni-failover": _failover,
}
