"""Somebody else's failover: labkit writes, says when, watches and judges; the operator does whatever they do."""

from __future__ import annotations

import random

from labkit.errors import WaitTimeout
from labkit.experiments.managed_failover.observing import Observed
from labkit.experiments.managed_failover.parameters import EXTERNAL, ManagedFailover
from labkit.experiments.run_sampling import accounted
from labkit.experiments.run_setup import on_others
from labkit.lab.cluster import in_use, stalls, synchronize
from labkit.lab.cluster.node import Node
from labkit.lab.cluster.waiting import wait_until
from labkit.lab.load import limits
from labkit.lab.load.shards import Generators
from labkit.lab.managers.declared import DECLARED, DEFAULT
from labkit.lab.managers.external import TABLE, ExternalCluster, ExternalManager, check_room, own_table
from labkit.lab.managers.managed_cluster import ManagedSpec
from labkit.lab.workloads.append_rows import AppendRows
from labkit.progress import Progress, notice
from labkit.replication import Replication
from labkit.run.schema import FaultKind, ManagedBlock, Watched
from labkit.run.schema import trial_events as happened
from labkit.run.store import Run

FAULT = "operator-action"
_SERVED_AGAIN_S = 30.0


def watch_external(p: ManagedFailover) -> Run:
    """Watch the servers that LABKIT_ATTACH names, `trials` times for `watched_s`. Raises LabkitError.

    Nothing of them is started, stopped, promoted or configured.
    """
    cluster = ExternalManager().up(ManagedSpec(p.cluster))
    check_room(cluster, p.writers)
    stalls.check_commits(cluster.primary())
    for said in limits.stricter(cluster.nodes, p.timeout_s):
        notice(said)
    with cluster.primary().session() as connection:
        replication = synchronize.current(connection)
    with (
        in_use.using(cluster.nodes, TABLE),
        on_others(p, cluster) as run,
        Generators() as generators,
        Progress("watching", p.trials * p.watched_s, "s") as bar,
    ):
        declared = DECLARED[EXTERNAL]
        does = "whatever the operator of the servers, or a tool of theirs, does"
        run.update(
            planned={f"{EXTERNAL} {DEFAULT} {FAULT} {replication}/{replication.level}": p.trials},
            managers=[Watched(manager=EXTERNAL, preset=DEFAULT, title=declared.title, store=declared.store)],
            faults=[FaultKind(fault=FAULT, does=does, serves=False)],
        )
        for number in range(p.trials):
            with own_table(cluster) as workload, accounted(run, cluster, generators.pids):
                run.note_block(_watch(p, cluster, run, generators, workload, replication, number, bar))
    return run


def _watch(
    p: ManagedFailover,
    cluster: ExternalCluster,
    run: Run,
    generators: Generators,
    workload: AppendRows,
    replication: Replication,
    number: int,
    bar: Progress,
) -> ManagedBlock:
    seed, old = random.Random(f"{p.seed}:{number}").randrange(2**31), cluster.primary()
    with Observed(cluster, run, generators, p, workload, number, seed) as seen:
        seen.note(happened.Writing, node=old.name, writers=p.writers)
        seen.go_on(p.before_s)
        now_ns = run.now_ns()
        seen.note(happened.Fault, fault=FAULT, node=old.name, at_ns=now_ns)
        notice(
            f"now: do to these servers what you want to test. {old.name} ({old.host}:{old.port}) is primary; labkit "
            f"writes to {workload.table} and watches for {p.watched_s:g} s"
        )
        seen.go_on(p.watched_s, lambda waited_s: bar.update(number * p.watched_s + waited_s))
        notice("over: the writers end, and the rows are read back")
        seen.end(seen.load)
        last, why_none = _last_primary(cluster)
        for node in [cluster.node(name) for name in seen.claims.now()]:
            if node is not last:
                seen.read_second(node)
    return ManagedBlock(
        manager=EXTERNAL,
        preset=DEFAULT,
        timings={},
        mode=str(replication),
        level=replication.level,
        fault=FAULT,
        old=old.name,
        phases=[],
        **seen.all_facts(last, why_none, now_ns),
    )


def _last_primary(cluster: ExternalCluster) -> tuple[Node | None, str]:
    """The one that was promoted last, waited for if there is none at the moment; or why there is none."""
    try:
        return wait_until(cluster.last_primary, _SERVED_AGAIN_S, "a server to be primary", interval_s=0.5), ""
    except WaitTimeout as error:
        said = ", ".join(f"{name} {role or 'does not answer'}" for name, role in cluster.roles().items())
        return None, f"{error.reason} ({said})"
