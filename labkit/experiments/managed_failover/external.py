"""Somebody else's failover: labkit writes, says when and judges; the operator, or their command, acts."""

from __future__ import annotations

import random
import time

from labkit._internal.progress import Progress, notice
from labkit.clusters import in_use, stalls, synchronize
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.powers import Signalled
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, WaitTimeout
from labkit.experiments.managed_failover.commanded import CommandedTrial, commands
from labkit.experiments.managed_failover.parameters import BY_COMMAND, EXTERNAL, ManagedFailover
from labkit.experiments.managed_failover.trial import Observed
from labkit.experiments.run_sampling import accounted
from labkit.experiments.run_setup import on_others
from labkit.ha.managers import front
from labkit.ha.managers.declared import DECLARED, DEFAULT
from labkit.ha.managers.external import TABLE, attached, check_room, last_primary, own_table
from labkit.loadgen.generator import limits
from labkit.loadgen.generator.shards import Generators
from labkit.results.schema import FaultKind, ManagedBlock, Watched
from labkit.results.store import Run

_BY_HAND = FaultKind(
    fault="operator-action", does="whatever the operator of the servers, or a tool of theirs, does", serves=False
)
_BY_COMMAND = FaultKind(fault=BY_COMMAND, does="whatever fault_command does; its text is not recorded", serves=False)
_SERVED_AGAIN_S = 30.0


def watch_external(p: ManagedFailover) -> Run:
    """Write to the servers that LABKIT_ATTACH names through `trials` faults. Raises LabkitError.

    labkit itself starts, stops, promotes and configures nothing of them; it runs the user's commands, if there are any.
    """
    problems = [problem for command in commands(p) for problem in command.problems()]
    problems += [f"through: {problem}" for problem in front.problems(p.through)] if p.through else []
    if problems:
        raise BadInput(problems)
    cluster = attached(p.cluster)
    check_room(cluster, p.writers)
    stalls.check_commits(cluster.primary())
    for said in limits.stricter(cluster.nodes, p.timeout_s):
        notice(said)
    with cluster.primary().session() as connection:
        replication = synchronize.current(connection)
    fault = _BY_COMMAND if p.fault_command else _BY_HAND
    for command in commands(p):
        command.show()
    with (
        in_use.using(cluster.nodes, TABLE),
        on_others(p, cluster) as run,
        Generators() as generators,
        Progress("trials", p.trials, "trials")
        if p.fault_command
        else Progress("watching", p.trials * p.watched_s, "s") as bar,
    ):
        declared = DECLARED[EXTERNAL]
        run.update(
            planned={f"{EXTERNAL} {DEFAULT} {fault.fault} {replication}/{replication.level}": p.trials},
            managers=[Watched(manager=EXTERNAL, preset=DEFAULT, title=declared.title, store=declared.store)],
            faults=[fault],
        )
        for number in range(p.trials):
            seed = random.Random(f"{p.seed}:{number}").randrange(2**31)
            seen = Observed(p, run, number, replication, fault.fault, seed)
            with own_table(cluster) as workload, accounted(run, cluster, generators.pids):
                if p.through and not number:
                    front.check_leads_to(p.through, cluster.primary(), TABLE)
                with seen.writing(cluster, generators, workload):
                    (_by_commands if p.fault_command else _by_hand)(seen, cluster, bar)
    return run


def _by_hand(seen: Observed, cluster: Cluster, bar: Progress) -> None:
    """Say when, let the time pass, and note the trial."""
    p, old = seen.p, seen.old
    seen.go_on(p.before_s)
    seen.note_fault(old, Signalled(time.monotonic_ns()))
    notice(
        f"now: do to these servers what you want to test. {old.name} ({old.host}:{old.port}) is primary; labkit "
        f"writes to {TABLE} and watches for {p.watched_s:g} s"
    )
    seen.go_on(p.watched_s, lambda waited_s: bar.update(seen.block * p.watched_s + waited_s))
    notice("over: the writers end, and the rows are read back")
    seen.run.note_block(_judged(seen, cluster))


def _by_commands(seen: Observed, cluster: Cluster, bar: Progress) -> None:
    """Run the commands, and note the trial. Raises ClusterError if no other can follow."""
    trial = CommandedTrial(seen, cluster)
    trial.drive()
    block = _judged(seen, cluster).changed(healed_ns=trial.healed_ns)
    if block.new not in (None, block.old):
        by_itself = None if seen.p.repair_command else trial.back_ns is not None
        block = block.changed(back_ns=trial.back_ns, by_itself=by_itself)
    seen.run.note_block(block)
    outage = "no end of the outage seen" if block.rto_ms is None else f"no writes for {block.rto_ms / 1e3:.2f} s"
    notice(f"trial {seen.block}: {outage}; {block.new or 'no server'} is primary; {block.reason}")
    bar.update(seen.block + 1)
    if trial.trouble:
        raise trial.trouble


def _judged(seen: Observed, cluster: Cluster) -> ManagedBlock:
    """End the writers, and read their rows back."""
    seen.end(seen.load)
    last, why_none = _last_primary(cluster)
    for node in map(cluster.node, seen.claims.now()):
        if node is not last:
            seen.read_second(node)
    return seen.read_back(last, why_none, manager=EXTERNAL, preset=DEFAULT, timings={}, phases=[])


def _last_primary(cluster: Cluster) -> tuple[Node | None, str]:
    """The one that was promoted last, waited for if there is none at the moment; or why there is none."""
    try:
        return wait_until(lambda: last_primary(cluster), _SERVED_AGAIN_S, "a server to be primary", interval_s=0.5), ""
    except WaitTimeout as error:
        said = ", ".join(f"{name} {role or 'does not answer'}" for name, role in cluster.roles().items())
        return None, f"{error.reason} ({said})"
