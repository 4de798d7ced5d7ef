"""Reads through an HTTP service and past it, on the primary alone and on replicas; then pool sizes and policies."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
from collections import Counter
from collections.abc import Iterator, Mapping
from concurrent.futures import Executor

from labkit._internal.names import Policy, direct, pool_of, several
from labkit._internal.progress import notice
from labkit.experiments.paired import in_round
from labkit.experiments.read_load import reading
from labkit.experiments.rounds import measure
from labkit.experiments.run_sampling import AlsoSampled
from labkit.experiments.run_setup import on_cluster, recorded
from labkit.experiments.service.parameters import ARMS, ThroughAService
from labkit.experiments.turns import compare_arms
from labkit.loadgen.generator import k6
from labkit.loadgen.generator.arrivals import Closed
from labkit.loadgen.generator.blocks import Planned
from labkit.loadgen.generator.targets import Target, share
from labkit.loadgen.routing import Serving, ThroughService
from labkit.loadgen.routing.arms import REPLICAS
from labkit.loadgen.routing.pick_cost import pick_costs
from labkit.loadgen.service import ServedNode, ServiceSpec, running
from labkit.loadgen.service.spec import OPEN_TO_ALL
from labkit.loadgen.workloads.base import Workload
from labkit.metrics.service import ServiceProbe
from labkit.results import layout
from labkit.results.checkers.host_cpu import SERVICE
from labkit.results.schema import Cell
from labkit.results.store import Run

_DOING = "asking through the service and past it, in turns"
_STEP_WARMUP_S = 0.5
"""The longest warm-up of a pool size or a policy: they are compared only with each other."""


def through_a_service(parameters: ThroughAService, executor: Executor | None = None) -> Run:
    """Measure read loads through an HTTP service, and the same loads sent to its nodes directly.

    Each configuration of the service has a process of its own, which waits with open pools while others have their
    turn: started again for every block, it would be measured cold. What they use while they wait is seen in the blocks
    that go past them. Raises LabkitError; the run is then marked failed and keeps what was measured.
    """
    p = parameters
    if p.run_id:
        return recorded(p)
    with on_cluster(p) as (run, cluster):
        notice(OPEN_TO_ALL)
        services = _Services(run, p)
        made = k6.generators if p.generator == "k6" else None
        with reading(p, run, cluster, _seconds(p), executor, services.beside, made, doing=_DOING) as reads:
            run.update(planned=_planned(p))
            with contextlib.ExitStack() as ends:
                served = {
                    str(arm): ends.enter_context(services.over(reads.serving[arm], p.policies[0])) for arm in ARMS
                }
                for arm in ARMS if p.tries_several else ():
                    wider = services.over(reads.serving[arm], p.policies[0], p.service_processes)
                    served[several(str(arm))] = ends.enter_context(wider)
                asked = served | {direct(str(arm)): reads.serving[arm] for arm in ARMS if p.goes_past}
                plans = [[*services.plan(load, asked, p.rounds, p.block_s)] for load in reads.loads.values()]
                measure(reads, list(itertools.chain(*plans)), p.repeat_disturbed)
                compare_arms(reads, [planned for plan in plans for planned in plan if planned.cell.arm in ARMS], p)
            short = dataclasses.replace(reads, warmup_s=min(p.warmup_s, _STEP_WARMUP_S))
            for phase, arms in _steps(p, reads.serving[REPLICAS]).items() if p.step_s else ():
                with contextlib.ExitStack() as ends:
                    asked = {arm: ends.enter_context(services.over(*how)) for arm, how in arms.items()}
                    plan = services.plan(reads.loads[p.workloads[0]], asked, p.step_rounds, p.step_s, phase)
                    measure(short, list(plan), p.repeat_disturbed)
        for cost in pick_costs():
            run.note(cost)
    return run


def _steps(p: ThroughAService, spread: Serving) -> dict[str, dict[str, tuple[Serving, Policy]]]:
    """After the arms: phase -> arm -> the connections of a service to the replicas, and how it picks one."""
    pools = {size: dataclasses.replace(spread, connections=size * len(spread.nodes)) for size in p.pool_sizes}
    return {
        "pool size": {pool_of(size): (pool, p.policies[0]) for size, pool in pools.items()},
        "policy": {policy: (spread, policy) for policy in p.policies},
    }


def _planned(p: ThroughAService) -> Counter[str]:
    """How many blocks of each cell there will be."""
    arms = [name for arm in ARMS for name in (str(arm), *[direct(str(arm))] * p.goes_past)]
    arms += [several(str(arm)) for arm in ARMS if p.tries_several]
    rounds = {(load, arm): p.rounds for load in p.workloads for arm in arms}
    if p.step_s:
        rounds |= {(p.workloads[0], arm): p.step_rounds for arm in (*map(pool_of, p.pool_sizes), *p.policies)}
    return Counter({Cell(workload=load, arm=arm, round=0).name: n for (load, arm), n in rounds.items()})


def _seconds(p: ThroughAService) -> float:
    """What all blocks take, warm-ups included."""
    arms = len(p.workloads) * (1 + p.goes_past + p.tries_several) * len(ARMS) * (p.warmup_s * p.rounds + p.duration_s)
    steps = (len(p.pool_sizes) + len(p.policies)) * p.step_rounds * (min(p.warmup_s, _STEP_WARMUP_S) + p.step_s)
    turns = len(p.workloads) * len(ARMS) * p.seconds_in_turns * p.interleaves
    return arms + turns + (steps if p.step_s else 0)


@dataclasses.dataclass(frozen=True)
class _Service:
    """A service that runs: its processes, their connections to each node together, and how they pick one."""

    processes: tuple[ThroughService, ...]
    pools: Mapping[str, int]
    policy: Policy

    @property
    def targets(self) -> tuple[Target, ...]:
        return tuple(target for process in self.processes for target in process.targets)

    @property
    def sampled(self) -> str:
        """Where its pools are read; nowhere with several processes, of which each knows only its own."""
        return self.processes[0].url if len(self.processes) == 1 else ""


class _Services:
    """The services of a run. One at a time is asked, and sampled; the others wait for their turn."""

    def __init__(self, run: Run, p: ThroughAService) -> None:
        self._run, self._p = run, p
        self._asked = ""
        self._numbers = itertools.count(1)
        self._pids: list[int] = []
        self.beside = AlsoSampled(pids={SERVICE: self._pids}, probes=[ServiceProbe(lambda: self._asked)])

    @contextlib.contextmanager
    def over(self, nodes: Serving, policy: Policy, processes: int = 1) -> Iterator[_Service]:
        """A service that has these connections to these nodes; its processes share them, and are asked in turn.

        Raises ClusterError if it does not start.
        """
        pools, started = {node.name: connections for node, connections in nodes.by_node}, []
        with contextlib.ExitStack() as ends:
            for i in range(processes):
                mine = (ServedNode(n.name, nodes.conninfo(n), share(count, i, processes)) for n, count in nodes.by_node)
                url = ends.enter_context(self._process(tuple(mine), policy))
                name = SERVICE if processes == 1 else f"{SERVICE} {i + 1}"
                started.append(ThroughService(url, share(self._p.vus, i, processes), name, tuple(pools)))
            yield _Service(tuple(started), pools, policy)

    @contextlib.contextmanager
    def _process(self, nodes: tuple[ServedNode, ...], policy: Policy) -> Iterator[str]:
        """One process of a service; gives its address."""
        p = self._p
        spec = ServiceSpec(
            nodes=nodes,
            policy=policy,
            acquire_timeout_s=p.timeout_s,
            query_timeout_s=p.timeout_s,
            max_waiting=p.vus,  # every user may wait: how long is what is measured
            max_clients=2 * p.vus,  # those of the block before may still be closing
        )
        log = layout.log(self._run.path, f"{SERVICE}-{next(self._numbers)}")
        log.parent.mkdir(exist_ok=True)
        with running(spec, log) as service:
            self._pids.append(service.pid)
            try:
                yield service.url
            finally:
                self._asked = ""
                self._pids.remove(service.pid)

    def plan(
        self, load: Workload, asked: Mapping[str, _Service | Serving], rounds: int, block_s: float, phase: str = ""
    ) -> Iterator[Planned[_Service | Serving]]:
        """Rounds of a load on all of these, by the names of their arms; reversed in every other round."""
        for r in range(rounds):
            for arm, who in in_round(r, asked.items()):
                cell = Cell(workload=load.name, arm=arm, round=r, phase=phase)
                if isinstance(who, _Service):
                    cell = cell.changed(pools=dict(who.pools), policy=who.policy)
                before = functools.partial(self._turn_to, who.sampled if isinstance(who, _Service) else "")
                yield Planned(cell, load, who, Closed(self._p.vus), block_s, before, self._p.checked_share)

    def _turn_to(self, url: str) -> None:
        self._asked = url
