"""Sessions that read by every policy, in every scenario, in interleaved rounds. A block is judged when it ends."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from labkit._internal import interrupts
from labkit._internal.names import REGISTERS, ReadPolicy, ReadScenario
from labkit._internal.progress import Progress, notice
from labkit._internal.replication import Level, Replication
from labkit._internal.units import count
from labkit.clusters import in_use, stalls, synchronize
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.declared import DECLARED, EMBEDDED
from labkit.clusters.system import binaries
from labkit.errors import BadInput, ClusterError
from labkit.experiments import own_queries
from labkit.experiments.paired import in_round
from labkit.experiments.read_consistency.parameters import CONTROL, ReadConsistency
from labkit.experiments.read_consistency.scenarios import DEADLINE_S, Scenario
from labkit.experiments.room import check_sessions
from labkit.experiments.run_sampling import accounted
from labkit.experiments.run_setup import on_cluster, recorded, replication_restored
from labkit.ha import up_down
from labkit.loadgen.generator.sessions import registers
from labkit.loadgen.generator.sessions.driving import sessions
from labkit.loadgen.generator.sessions.spec import SessionWork
from labkit.loadgen.generator.shards import Generators
from labkit.loadgen.workloads.script.workload import Scripted
from labkit.metrics.positions import PositionRecorder
from labkit.results.checkers import consistency
from labkit.results.schema import ConsistencyBlock
from labkit.results.store import Run

_WAITS_FOR_LSN = 19
"""The first version of PostgreSQL that has WAIT FOR LSN."""
_DELAY = "recovery_min_apply_delay"
_BETWEEN_S = 0.6
"""What a block takes besides its load."""
_OF_THE_LOAD = ("from_ns", "warm_until_ns", "to_ns", "sqlstates", "problems", "generator_cpu_percent")


def read_consistency(parameters: ReadConsistency) -> Run:
    """Drive every block and return the run. Scripts run beside the registers, on the node that the policy names.

    Writes one table of its own, `labkit_registers`, and drops it at the end. With `run_id` nothing is driven: the
    recorded run is returned. Raises LabkitError; the run is then marked failed and keeps what was measured.
    """
    p = parameters
    if p.run_id:
        return recorded(p)
    _check_servers(p)
    plan = [
        (r, scenario, policy) for r in range(p.rounds) for scenario in p.scenarios for policy in in_round(r, p.policies)
    ]
    with on_cluster(p) as (run, cluster), _table(p, cluster), _delayed(p, cluster), Generators() as generators:
        check_sessions(p, cluster)
        scripts = own_queries.for_sessions(p, run, cluster) if p.own else None
        run.update(planned=Counter(f"{policy} {scenario}" for _, scenario, policy in plan))
        doing = f"measuring {count(p.rounds, 'round')} of {count(len(p.policies), 'policy', 'policies')}"
        bar = Progress(doing, len(plan), "blocks", about_s=len(plan) * (p.warmup_s + p.block_s + _BETWEEN_S))
        with accounted(run, cluster, generators.pids), bar:
            for number, (r, scenario, policy) in enumerate(plan):
                run.note_block(_drive(p, run, cluster, generators, scripts, number, r, scenario, policy))
                bar.update(number + 1)
        run.mark("measured")
    return run


def _drive(
    p: ReadConsistency,
    run: Run,
    cluster: Cluster,
    generators: Generators,
    scripts: Scripted | None,
    number: int,
    r: int,
    scenario: ReadScenario,
    policy: ReadPolicy,
) -> ConsistencyBlock:
    """One block: sessions under one policy, and what happens to the servers meanwhile."""
    replication = _replicate(p, cluster, policy)
    registers.prepare(cluster, p.registers + p.sessions, DEADLINE_S)
    primary, replicas = cluster.primary().name, [node.name for node in cluster.replicas()]
    levels: list[Level] = ["remote_apply"] if policy == "remote-apply" else list(p.levels)
    route: ReadPolicy = "sticky-replica" if (policy, p.apply_reads) == ("remote-apply", "own-replica") else policy
    observed = {CONTROL: [primary, primary], "sticky-replica": replicas}.get(route, [primary, *replicas])
    observed = observed if p.observers else []
    # The policies of a round are asked the same.
    asked = replace(SessionWork.of(p, p.seed + r, scripts), levels=tuple(levels))
    started = _started(cluster) if scenario == "steady" else {}
    positions = PositionRecorder(cluster.nodes, run, number) if scenario == "failover" else contextlib.nullcontext()
    with positions, sessions(cluster, run, generators, route, asked, number, observed) as load:
        happens = Scenario(scenario, cluster, run.now_ns, load.follow)
        happens.play(p.warmup_s + p.block_s)
    happens.repair()
    gone = sorted(name for name, _ in started.items() - _started(cluster).items()) if started else []
    result = load.result
    assert result is not None
    since = {primary: 0}
    if happens.promoted is not None and happens.promoted_ns is not None:
        since[happens.promoted.name] = happens.promoted_ns
    measured = result.warm_until_ns, result.to_ns
    judged = consistency.judge(
        run, number, measured_ns=measured, bound_ms=p.bound_ms, primary_since=since, levels=levels
    )
    return ConsistencyBlock(
        block=number,
        policy=policy,
        scenario=scenario,
        workload=scripts.named_apart if scripts else REGISTERS,
        round=r,
        mode=str(replication),
        levels=levels,
        nodes=[primary, *replicas],
        promoted=happens.promoted.name if happens.promoted else None,
        promoted_ns=happens.promoted_ns,
        sessions=p.sessions,
        observers=len(observed),
        registers=p.registers,
        bound_ms=p.bound_ms,
        disturbances=happens.disturbances,
        gone=gone,
        **{name: result[name] for name in _OF_THE_LOAD},
        **judged.as_json(),
    )


def _started(cluster: Cluster) -> dict[str, object]:
    """When each server that answers was started."""
    found: dict[str, object] = {}
    for node in cluster.nodes:
        with contextlib.suppress(ClusterError), node.session() as connection:
            found[node.name] = connection.execute("SELECT pg_postmaster_start_time()").fetchone()
    return found


def _replicate(p: ReadConsistency, cluster: Cluster, policy: ReadPolicy) -> Replication:
    """Have commits wait as the policy needs it; on servers of others, as they do."""
    if not DECLARED[p.provider].owns:
        with cluster.primary().session() as connection:
            return synchronize.current(connection)
    wanted = Replication("FIRST", len(cluster.replicas()), "remote_apply") if policy == "remote-apply" else p.mode
    with cluster.primary().session() as connection:
        is_so = synchronize.current(connection) == wanted
    if not is_so:
        cluster.synchronous(wanted.mode, wanted.k, wanted.level, DEADLINE_S)
    return wanted


@contextlib.contextmanager
def _table(p: ReadConsistency, cluster: Cluster) -> Iterator[None]:
    """The registers go when the run ends, and commits wait for whom they waited before.

    On servers of others they go however it ends.
    """
    if DECLARED[p.provider].owns:
        with replication_restored(cluster):
            yield
            registers.drop(cluster)
        return
    with in_use.using([cluster.primary()], registers.TABLE):
        try:
            yield
        except BaseException:
            with interrupts.shielded(), contextlib.suppress(ClusterError):  # what went wrong first is what is told
                registers.drop(cluster)
            raise
        registers.drop(cluster)


@contextlib.contextmanager
def _delayed(p: ReadConsistency, cluster: Cluster) -> Iterator[None]:
    """Replicas replay each commit `delay_s` after the primary made it, until the run ends, however it does."""
    late = cluster.replicas() if p.delay_s else []
    try:
        for node in late:
            node.configure({_DELAY: f"{max(1, round(p.delay_s * 1000))}ms"})
        yield
    finally:
        with interrupts.shielded():
            for node in late:
                with contextlib.suppress(ClusterError):  # it is gone, and that is what the run says
                    node.configure({_DELAY: None})


def _check_servers(p: ReadConsistency) -> None:
    """Raises BadInput for what these servers cannot do, before there is a run."""
    if DECLARED[p.provider].owns:
        found = up_down.find(p.cluster, provider=p.provider)
        version = found.version if found else binaries.find().version if p.provider == EMBEDDED.name else ""
        problems = _too_old(p, version)
    else:
        theirs = up_down.up(p.cluster, p.replicas, provider=p.provider, seeds=p.seeds)  # which changes nothing there
        problems = _too_old(p, theirs.version)
        registers.check_table(theirs)
        stalls.check_commits(theirs.primary())
        with theirs.primary().session() as connection:
            waits = synchronize.current(connection)
        if "remote-apply" in p.policies and waits.promises < p.replicas:
            problems.append(
                f"policies: remote-apply needs commits that wait for all {p.replicas} replicas; there they wait for "
                f"{waits.promises}; leave it out, or ask the owner of these servers"
            )
    if problems:
        raise BadInput(problems)
    if not DECLARED[p.provider].owns:
        notice(f"writes one table on the attached servers, {registers.TABLE}, and drops it at the end")


def _too_old(p: ReadConsistency, version: str) -> list[str]:
    """`version` is empty where it is not known yet."""
    major = version.split(".")[0]
    if "wait-for-lsn" not in p.policies or not major.isdigit() or int(major) >= _WAITS_FOR_LSN:
        return []
    return [
        f"policies: wait-for-lsn needs PostgreSQL {_WAITS_FOR_LSN}, these servers are {version}; token-wait does the "
        "same by polling"
    ]
