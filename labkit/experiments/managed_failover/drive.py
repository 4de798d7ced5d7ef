"""Managed clusters under write load and faults: every manager, preset, fault and mode, in rounds."""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from functools import partial

from labkit._internal.names import Manager
from labkit._internal.progress import Progress, notice
from labkit._internal.units import count
from labkit.errors import BadInput, ClusterError, LoadError, ProviderUnavailable
from labkit.experiments.managed_failover import lanes
from labkit.experiments.managed_failover.external import watch_external
from labkit.experiments.managed_failover.lanes import Lane, OtherLanes, Plan, Queue
from labkit.experiments.managed_failover.parameters import EXTERNAL, ManagedFailover, TrialKind
from labkit.experiments.managed_failover.trial import ManagedTrial
from labkit.experiments.run_sampling import accounted
from labkit.experiments.run_setup import cut_off, keep_logs, made_clusters, recorded
from labkit.ha import managers
from labkit.ha.managers.declared import DECLARED
from labkit.ha.managers.managed_cluster import ManagedCluster, ManagedSpec
from labkit.loadgen.generator.shards import Generators
from labkit.results.places import place
from labkit.results.schema import FaultKind, LeftOut, Watched, events
from labkit.results.store import Run

_ATTEMPTS = 3
_ACCOUNT_S = 1.0
_TRIAL_S, _OWN_TRIAL_S = 50.0, 10.0
"""About what a trial takes, with a manager at its fastest and with labkit's own steps."""
Recreate = Callable[[TrialKind, str], ManagedCluster]


def managed_failover(parameters: ManagedFailover) -> Run:
    """Try every cell `trials` times, each on a whole cluster of its manager; in rounds over all cells.

    What is not installed is left out by name. Interrupted, it keeps every finished trial, and `resume` continues after
    the last. Raises LabkitError.
    """
    p = parameters
    if p.run_id:
        return recorded(p)
    resumed = cut_off(p.resume, p.experiment) if p.resume else None
    if resumed is not None:
        if resumed.parameters.get("manager") == EXTERNAL:
            raise BadInput(f"resume: {resumed.id} watched servers of others, and what was done to them is over")
        p = ManagedFailover.build(resumed.parameters)
    elif EXTERNAL in p.manager:
        return watch_external(p)
    versions, missing = _installed(p)
    plan = [(number, cell) for number, cell in enumerate(p.cells * p.trials) if cell.manager in versions]
    names = lanes.cluster_names(p)
    doing = f"{count(len(plan), 'trial')}: a fault, then waiting for the manager"
    about_s = sum(_OWN_TRIAL_S if cell.manager == "labkit" else _TRIAL_S for _, cell in plan) / len(names)
    with (
        made_clusters(p, partial(_up, p), resumed, names[1:]) as (run, recreate),
        contextlib.ExitStack() as workers,
        Progress(doing, len(plan), "trials", about_s=about_s) as bar,
    ):
        run.drop_unfinished()
        _note_plan(run, p, plan, versions, missing)
        done = {block.block for block in run.blocks}
        bar.update(len(done))
        queue = Queue([(number, cell) for number, cell in plan if number not in done], len(p.cells), len(names))

        def work(lane: Lane) -> None:
            while trials := queue.take(lane.arm):
                for number, cell in trials:
                    if queue.closed:
                        return
                    _try(p, number, cell, run, lane, recreate)
                    bar.update(len(run.blocks))

        lanes.drive([Lane(name, workers.enter_context(Generators())) for name in names], work, queue)
    return run


def _up(p: ManagedFailover, name: str, cell: TrialKind) -> ManagedCluster:
    """A whole cluster, which the cell's manager runs with the cell's preset."""
    links = any(each.fault.kind.links for each in p.cells if each.manager == cell.manager)
    stores = p.stores if cell.manager == "patroni" else 1
    return managers.manager(cell.manager).up(ManagedSpec(name, p.replicas, cell.preset, stores=stores, links=links))


def _try(p: ManagedFailover, number: int, cell: TrialKind, run: Run, lane: Lane, recreate: Recreate) -> None:
    """Drive a trial and note it. One that breaks before its fault is begun again on a new cluster, as is one whose
    cluster did not come up."""
    for attempt in range(1, _ATTEMPTS + 1):
        began = time.monotonic()
        taking: ManagedTrial | None = None
        try:
            if lane.cluster is None or lane.arm != cell.arm:
                lane.cluster, lane.arm = recreate(cell, lane.name), cell.arm
            cluster = lane.cluster
            with accounted(
                run, cluster, lane.generators.pids, interval_s=_ACCOUNT_S, beside=OtherLanes(lane), block=number
            ) as sampler:
                taking = ManagedTrial(p, run, number, cell, cluster)
                block = taking.drive(lane.generators, sampler)
                run.note_block(block.changed(took_s=time.monotonic() - began))
        except (ClusterError, LoadError) as error:
            if lane.ended or attempt == _ATTEMPTS or (taking is not None and taking.done):
                raise
            run.note(events.TrialBroken(block=number, reason=str(error)))
            run.drop_unfinished(number)
            lane.cluster = None
            continue
        if block.split_brain or not taking.whole or (block.verdict == "false" and cell.replication.promises):
            keep_logs(run, cluster, f"trial-{number}-")
        if not taking.whole:
            lane.cluster = None
        return


def _installed(p: ManagedFailover) -> tuple[dict[Manager, str], list[LeftOut]]:
    """The managers that are there, with versions, and those that are not. Raises ProviderUnavailable if none is."""
    there: dict[Manager, str] = {}
    missing: dict[Manager, ProviderUnavailable] = {}
    for name in p.manager:
        try:
            there[name] = managers.manager(name).check()
        except ProviderUnavailable as error:
            missing[name] = error
    if not there:
        raise next(iter(missing.values()))
    return there, [LeftOut(what=DECLARED[name].title, reason=error.reason) for name, error in missing.items()]


def _note_plan(
    run: Run, p: ManagedFailover, plan: Plan, versions: Mapping[Manager, str], missing: Sequence[LeftOut]
) -> None:
    """What is to be tried, and what cannot be: the latter also where the command was typed."""
    left_out = [*missing, *p.left_out]
    for each in left_out:
        notice(f"not tried: {each.what} ({each.reason})")
    run.update(
        planned=Counter(str(cell) for _, cell in plan),
        managers=[_watched(*arm, versions[arm[0]]) for arm in dict.fromkeys(cell.arm for _, cell in plan)],
        faults=[FaultKind(fault=str(f), does=f.kind.does, serves=f.kind.serves) for f in p.faults],
        left_out=left_out,
    )


def _watched(manager: Manager, preset: str, version: str) -> Watched:
    declared = DECLARED[manager]
    known = asdict(declared.presets[preset])
    return Watched(
        manager=manager, preset=preset, title=declared.title, store=declared.store, version=place(version), **known
    )
