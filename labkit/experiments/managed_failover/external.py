"""Somebody else's failover: labkit writes, says when, watches and judges; the operator does whatever they do."""

from __future__ import annotations

import random
import time

from labkit.errors import WaitTimeout
from labkit.experiments.managed_failover.parameters import EXTERNAL, ManagedFailover
from labkit.experiments.managed_failover.trial import Observed
from labkit.experiments.run_sampling import accounted
from labkit.experiments.run_setup import on_others
from labkit.lab.cluster import in_use, stalls, synchronize
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.cluster.node import Node
from labkit.lab.cluster.powers import Signalled
from labkit.lab.cluster.waiting import wait_until
from labkit.lab.load import limits
from labkit.lab.load.shards import Generators
from labkit.lab.managers.declared import DECLARED, DEFAULT
from labkit.lab.managers.external import TABLE, attached, check_room, last_primary, own_table
from labkit.progress import Progress, notice
from labkit.run.schema import FaultKind, Watched
from labkit.run.store import Run

FAULT = "operator-action"
_SERVED_AGAIN_S = 30.0


def watch_external(p: ManagedFailover) -> Run:
    """Watch the servers that LABKIT_ATTACH names, `trials` times for `watched_s`. Raises LabkitError.

    Nothing of them is started, stopped, promoted or configured.
    """
    cluster = attached(p.cluster)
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
            seed = random.Random(f"{p.seed}:{number}").randrange(2**31)
            seen = Observed(p, run, number, replication, FAULT, seed)
            with own_table(cluster) as workload, accounted(run, cluster, generators.pids):
                with seen.writing(cluster, generators, workload):
                    last, why_none = _watch(seen, cluster, bar)
                run.note_block(seen.read_back(last, why_none, manager=EXTERNAL, preset=DEFAULT, timings={}, phases=[]))
    return run


def _watch(seen: Observed, cluster: Cluster, bar: Progress) -> tuple[Node | None, str]:
    """Say when, let the time pass, and end the writers. Returns as `_last_primary` does."""
    p, old = seen.p, seen.old
    seen.go_on(p.before_s)
    seen.note_fault(old, Signalled(time.monotonic_ns()))
    notice(
        f"now: do to these servers what you want to test. {old.name} ({old.host}:{old.port}) is primary; labkit "
        f"writes to {TABLE} and watches for {p.watched_s:g} s"
    )
    seen.go_on(p.watched_s, lambda waited_s: bar.update(seen.block * p.watched_s + waited_s))
    notice("over: the writers end, and the rows are read back")
    seen.end(seen.load)
    last, why_none = _last_primary(cluster)
    for node in map(cluster.node, seen.claims.now()):
        if node is not last:
            seen.read_second(node)
    return last, why_none


def _last_primary(cluster: Cluster) -> tuple[Node | None, str]:
    """The one that was promoted last, waited for if there is none at the moment; or why there is none."""
    try:
        return wait_until(lambda: last_primary(cluster), _SERVED_AGAIN_S, "a server to be primary", interval_s=0.5), ""
    except WaitTimeout as error:
        said = ", ".join(f"{name} {role or 'does not answer'}" for name, role in cluster.roles().items())
        return None, f"{error.reason} ({said})"
