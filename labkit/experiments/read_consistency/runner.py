"""Runs the read-consistency experiment: every read policy in every scenario, in interleaved rounds.

Each block is checked for anomalies as soon as it ends.
"""

import contextlib
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from labkit._internal import interrupts
from labkit._internal.names import REGISTERS, ReadPolicy, ReadScenario
from labkit._internal.notices import print_notice
from labkit._internal.number_formatting import format_quantity
from labkit._internal.progress import Progress
from labkit._internal.sync_replication_setting import SyncCommitLevel, SyncReplicationSetting
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.provider_metadata import EMBEDDED, PROVIDER_DECLARATIONS
from labkit.clusters.queries import table_ownership
from labkit.clusters.replication import stall_diagnosis, sync_replication
from labkit.clusters.system import binaries
from labkit.errors import BadInput, ClusterError
from labkit.experiments.read_consistency import checker
from labkit.experiments.read_consistency.fault_scenarios import DEADLINE_S, FaultScenario
from labkit.experiments.read_consistency.parameters import CONTROL_POLICY, ReadConsistency
from labkit.experiments.read_consistency.sessions import register_table
from labkit.experiments.read_consistency.sessions.background import run_background_sessions
from labkit.experiments.read_consistency.sessions.spec import SessionWorkload
from labkit.experiments.shared.preserved_sync_setting import preserve_sync_replication
from labkit.experiments.shared.wal_positions import WalPositionRecorder
from labkit.kit import up_down
from labkit.kit.measuring import user_scripts
from labkit.kit.measuring.capacity_checks import check_session_connection_limit
from labkit.kit.measuring.metrics_sampling import sample_host_cpu
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.measuring.run_setup import open_run_and_cluster
from labkit.kit.parameters.paired_rounds import reverse_in_odd_rounds
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.workloads.script.workload import ScriptWorkload
from labkit.results.schema import ConsistencyBlock
from labkit.results.store import Run

_MIN_WAIT_FOR_LSN_VERSION = 19
"""The first version of PostgreSQL that has WAIT FOR LSN."""
_APPLY_DELAY_SETTING = "recovery_min_apply_delay"
_BLOCK_OVERHEAD_S = 0.6
"""The estimated time to set up one measurement and check it for anomalies, for the progress bar."""
_LOAD_RESULT_FIELDS = ("from_ns", "warm_until_ns", "to_ns", "sqlstates", "problems", "generator_cpu_percent")


def read_consistency(parameters: ReadConsistency) -> Run:
    """Measure every read policy in every fault scenario, and return the run.

    The sessions write and read the rows of one table, `labkit_registers`, which is dropped at the end. If `workload`
    names scripts, they run with each read, on the node that the policy chooses. With `run_id`, returns that recorded
    run and measures nothing. Raises LabkitError; the run is then marked failed and keeps what was measured.
    """
    p = parameters
    if p.run_id:
        return open_recorded_run(p)
    _check_servers(p)
    schedule = [
        (round_number, scenario, policy)
        for round_number in range(p.rounds)
        for scenario in p.scenarios
        for policy in reverse_in_odd_rounds(round_number, p.policies)
    ]
    with (
        open_run_and_cluster(p, controls_replication=True) as (run, cluster),
        _drop_registers_on_exit(p, cluster),
        _delay_replica_replay(p, cluster),
        GeneratorPool() as generators,
    ):
        check_session_connection_limit(p, cluster)
        scripts = user_scripts.prepare_session_scripts(p, run, cluster) if p.script_mix else None
        run.update(planned=Counter(f"{policy} {scenario}" for _, scenario, policy in schedule))
        policy_count = format_quantity(len(p.policies), "policy", "policies")
        activity = f"measuring {format_quantity(p.rounds, 'round')} of {policy_count}"
        about_s = len(schedule) * (p.warmup_s + p.block_s + _BLOCK_OVERHEAD_S)
        bar = Progress(activity, len(schedule), "blocks", about_s=about_s)
        with sample_host_cpu(run, cluster, generators.pids), bar:
            for number, (round_number, scenario, policy) in enumerate(schedule):
                run.record_blocks(
                    _run_block(p, run, cluster, generators, scripts, number, round_number, scenario, policy)
                )
                bar.update(number + 1)
        run.set_status("measured")
    return run


def _run_block(
    p: ReadConsistency,
    run: Run,
    cluster: Cluster,
    generators: GeneratorPool,
    scripts: ScriptWorkload | None,
    number: int,
    round_number: int,
    scenario: ReadScenario,
    policy: ReadPolicy,
) -> ConsistencyBlock:
    """Run the sessions under one read policy during one scenario, and check their operations for anomalies."""
    replication = _set_sync_replication(p, cluster, policy)
    register_table.create_table(cluster, p.registers + p.sessions, DEADLINE_S)
    primary, replicas = cluster.primary().name, [node.name for node in cluster.replicas()]
    levels: list[SyncCommitLevel] = ["remote_apply"] if policy == "remote-apply" else list(p.levels)
    route: ReadPolicy = "sticky-replica" if (policy, p.apply_reads) == ("remote-apply", "own-replica") else policy
    observed_nodes = {CONTROL_POLICY: [primary, primary], "sticky-replica": replicas}.get(route, [primary, *replicas])
    observed_nodes = observed_nodes if p.observers else []
    # All policies of a round use the same seed, and so get the same requests.
    workload = replace(SessionWorkload.from_parameters(p, p.seed + round_number, scripts), levels=tuple(levels))
    start_times = _read_postmaster_start_times(cluster) if scenario == "steady" else {}
    positions = WalPositionRecorder(cluster.nodes, run, number) if scenario == "failover" else contextlib.nullcontext()
    with positions, run_background_sessions(cluster, run, generators, route, workload, number, observed_nodes) as load:
        injector = FaultScenario(scenario, cluster, run.now_ns, load.route_to)
        injector.run(p.warmup_s + p.block_s)
    injector.repair()
    start_times_after = _read_postmaster_start_times(cluster) if start_times else {}
    restarted_or_down = sorted(name for name, _ in start_times.items() - start_times_after.items())
    result = load.result
    assert result is not None
    primary_since = {primary: 0}
    if injector.promoted is not None and injector.promoted_ns is not None:
        primary_since[injector.promoted.name] = injector.promoted_ns
    measured = result.warm_until_ns, result.to_ns
    check_result = checker.check_block_consistency(
        run, number, measured_span_ns=measured, bound_ms=p.bound_ms, primary_since=primary_since, levels=levels
    )
    return ConsistencyBlock(
        block=number,
        policy=policy,
        scenario=scenario,
        workload=scripts.read_write_label if scripts else REGISTERS,
        round=round_number,
        mode=str(replication),
        levels=levels,
        nodes=[primary, *replicas],
        promoted=injector.promoted.name if injector.promoted else None,
        promoted_ns=injector.promoted_ns,
        sessions=p.sessions,
        observers=len(observed_nodes),
        registers=p.registers,
        bound_ms=p.bound_ms,
        disturbances=injector.disturbances,
        gone=restarted_or_down,
        **{name: result[name] for name in _LOAD_RESULT_FIELDS},
        **check_result.as_json(),
    )


def _read_postmaster_start_times(cluster: Cluster) -> dict[str, object]:
    """Return `pg_postmaster_start_time()` of each reachable node, by name."""
    start_times: dict[str, object] = {}
    for node in cluster.nodes:
        with contextlib.suppress(ClusterError), node.session() as connection:
            start_times[node.name] = connection.execute("SELECT pg_postmaster_start_time()").fetchone()
    return start_times


def _set_sync_replication(p: ReadConsistency, cluster: Cluster, policy: ReadPolicy) -> SyncReplicationSetting:
    """Set synchronous replication for the policy, and return the setting. Leave attached servers unchanged."""
    if not PROVIDER_DECLARATIONS[p.provider].owns_servers:
        with cluster.primary().session() as connection:
            return sync_replication.read_sync_setting(connection)
    wanted = (
        SyncReplicationSetting("FIRST", len(cluster.replicas()), "remote_apply") if policy == "remote-apply" else p.mode
    )
    with cluster.primary().session() as connection:
        is_set = sync_replication.read_sync_setting(connection) == wanted
    if not is_set:
        cluster.synchronous(wanted.mode, wanted.k, wanted.level, DEADLINE_S)
    return wanted


@contextlib.contextmanager
def _drop_registers_on_exit(p: ReadConsistency, cluster: Cluster) -> Iterator[None]:
    """On exit, drop the table `labkit_registers`, and restore the synchronous replication setting.

    On attached servers there is no setting to restore, and the table is dropped even after an error or an interrupt.
    """
    if PROVIDER_DECLARATIONS[p.provider].owns_servers:
        with preserve_sync_replication(cluster):
            yield
            register_table.drop_table(cluster)
        return
    with table_ownership.reserve_table([cluster.primary()], register_table.TABLE):
        try:
            yield
        except BaseException:
            # If the drop fails too, keep the original error.
            with interrupts.defer_sigterm(), contextlib.suppress(ClusterError):
                register_table.drop_table(cluster)
            raise
        register_table.drop_table(cluster)


@contextlib.contextmanager
def _delay_replica_replay(p: ReadConsistency, cluster: Cluster) -> Iterator[None]:
    """Set recovery_min_apply_delay to `delay_s` on every replica, and reset it on exit, even after an error."""
    delayed_replicas = cluster.replicas() if p.delay_s else []
    try:
        for node in delayed_replicas:
            node.configure({_APPLY_DELAY_SETTING: f"{max(1, round(p.delay_s * 1000))}ms"})
        yield
    finally:
        with interrupts.defer_sigterm():
            for node in delayed_replicas:
                with contextlib.suppress(ClusterError):  # Skip a node that is down: the run reports that anyway.
                    node.configure({_APPLY_DELAY_SETTING: None})


def _check_servers(p: ReadConsistency) -> None:
    """Raise BadInput, before a run is created, if the servers cannot support the parameters."""
    if PROVIDER_DECLARATIONS[p.provider].owns_servers:
        existing = up_down.find_cluster(p.cluster, provider=p.provider)
        version = (
            existing.version if existing else binaries.find_binaries().version if p.provider == EMBEDDED.name else ""
        )
        problems = _check_wait_for_lsn_version(p, version)
    else:
        # With attached servers, `up` starts nothing and only connects.
        attached = up_down.up(p.cluster, p.replicas, provider=p.provider, seeds=p.seeds_users_table)
        problems = _check_wait_for_lsn_version(p, attached.version)
        register_table.check_table_replaceable(attached)
        stall_diagnosis.check_enough_sync_replicas(attached.primary())
        with attached.primary().session() as connection:
            replication = sync_replication.read_sync_setting(connection)
        if "remote-apply" in p.policies and replication.guaranteed_replicas < p.replicas:
            problems.append(
                f"policies: remote-apply needs commits that wait for all {p.replicas} replicas; these servers wait for "
                f"{replication.guaranteed_replicas}; omit that policy, or ask the owner of these servers"
            )
    if problems:
        raise BadInput(problems)
    if not PROVIDER_DECLARATIONS[p.provider].owns_servers:
        print_notice(
            f"labkit writes one table on the attached servers, {register_table.TABLE}, and drops it at the end"
        )


def _check_wait_for_lsn_version(p: ReadConsistency, version: str) -> list[str]:
    """Return an error message if the wait-for-lsn policy is requested but PostgreSQL `version` is too old for it.

    An empty `version` means that it is not known yet, and is accepted.
    """
    major = version.split(".")[0]
    if "wait-for-lsn" not in p.policies or not major.isdigit() or int(major) >= _MIN_WAIT_FOR_LSN_VERSION:
        return []
    return [
        f"policies: wait-for-lsn needs PostgreSQL {_MIN_WAIT_FOR_LSN_VERSION}, these servers are {version}; "
        "token-wait does the same by polling"
    ]
