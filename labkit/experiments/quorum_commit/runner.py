"""The runner of `quorum-commit`: it measures each replication setting, then tries commits with replicas stopped."""

import time
from collections import Counter

from psycopg import pq

from labkit._internal.number_formatting import format_quantity
from labkit._internal.progress import Progress, show_step_in_notebook
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.queries import connection_reuse
from labkit.clusters.waiting import wait_until
from labkit.experiments.quorum_commit.parameters import QuorumCommit
from labkit.experiments.shared.preserved_sync_setting import preserve_sync_replication
from labkit.kit.measuring.metrics_sampling import sample_host_cpu
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.measuring.run_setup import open_run_and_cluster
from labkit.kit.parameters.paired_rounds import reverse_in_odd_rounds
from labkit.loadgen.generator import write_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.results.checkers import outages
from labkit.results.checkers.arm_comparisons import list_comparisons
from labkit.results.schema import QuorumCommitBlock, StoppedReplicaCommit, WriteStats
from labkit.results.store import Run

_DEADLINE_S = 60.0
_BLOCK_OVERHEAD_S = 0.3
"""The estimated time to set up and evaluate one measurement, for the progress bar."""
_INSERT_SQL = f"INSERT INTO {AppendRowsWorkload.table} (key, payload) VALUES ({{key}}, 'lone')"


def quorum_commit(parameters: QuorumCommit) -> Run:
    """Measure commit latency and throughput for each replication mode and synchronous_commit level.

    The settings alternate in rounds. Afterwards, replicas are stopped to show which commits hang.

    With `run_id`, return the recorded run instead. Raises LabkitError.
    """
    p = parameters
    if p.run_id:
        return open_recorded_run(p)
    with (
        open_run_and_cluster(p, controls_replication=True) as (run, cluster),
        preserve_sync_replication(cluster),
        GeneratorPool() as generators,
    ):
        schedule = [
            (round_number, arm)
            for round_number in range(p.rounds)
            for arm in reverse_in_odd_rounds(round_number, p.replication_settings)
        ]
        run.update(planned=Counter(f"{replication}/{replication.level}" for _, replication in schedule))
        settings_text = format_quantity(len(p.replication_settings), "setting")
        activity = f"measuring {format_quantity(p.rounds, 'round')} of {settings_text}"
        about_s = len(schedule) * (p.warmup_s + p.block_s + _BLOCK_OVERHEAD_S)
        bar = Progress(activity, len(schedule), "blocks", about_s=about_s)
        with sample_host_cpu(run, cluster, generators.pids), bar:
            for number, (round_number, replication) in enumerate(schedule):
                run.record_blocks(_measure_block(p, cluster, run, generators, number, round_number, replication))
                bar.update(number + 1)
        with show_step_in_notebook("stopping replicas, to see which commits hang", about_s=4 * p.deadline_s + 5):
            demonstrations = _commit_with_stopped_replicas(p, cluster)
        run.update(comparisons=list_comparisons(run.experiment, run.blocks), demonstrations=demonstrations)
    return run


def _measure_block(
    p: QuorumCommit,
    cluster: Cluster,
    run: Run,
    generators: GeneratorPool,
    number: int,
    round_number: int,
    replication: SyncReplicationSetting,
) -> QuorumCommitBlock:
    workload = AppendRowsWorkload()
    states = cluster.synchronous(replication.mode, replication.k, replication.level, _DEADLINE_S)
    write_load.recreate_append_table(cluster, workload, _DEADLINE_S)
    duration_s = p.warmup_s + p.block_s
    load = write_load.start_writers(
        cluster, run, generators, workload, writers=p.writers, seed=p.seed, block=number, duration_s=duration_s
    )
    with load:
        load.future.result(_DEADLINE_S + duration_s)
    assert load.result is not None
    writes = run.table("writes", block=number)
    warm_until_ns = load.result.from_ns + int(p.warmup_s * 1e9)
    write_stats = outages.compute_outage(writes[writes["intent_ns"] >= warm_until_ns], load.result.to_ns)
    return QuorumCommitBlock(
        block=number,
        round=round_number,
        mode=str(replication),
        level=replication.level,
        sync_states=states,
        from_ns=load.result.from_ns,
        warm_until_ns=warm_until_ns,
        to_ns=load.result.to_ns,
        **write_stats.model_dump(include=set(WriteStats.model_fields)),
    )


@connection_reuse.reuse_connections()
def _commit_with_stopped_replicas(p: QuorumCommit, cluster: Cluster) -> list[StoppedReplicaCommit]:
    """Try a commit in each synchronous mode with zero, one and all replicas stopped, and return what happened.

    Under `ANY 1` with all replicas stopped, also cancel the blocked commit and record the server's response.
    """
    primary = cluster.primary()
    replicas = cluster.replicas()
    write_load.recreate_append_table(cluster, AppendRowsWorkload(), _DEADLINE_S)
    results: list[StoppedReplicaCommit] = []
    key = 0
    for replication in (
        SyncReplicationSetting("FIRST", 1),
        SyncReplicationSetting("ANY", 1),
        SyncReplicationSetting("ANY", 2),
    ):
        for stopped in (replicas[:0], replicas[:1], replicas):
            cluster.synchronous(replication.mode, replication.k, replication.level, _DEADLINE_S)
            try:
                _stop_replicas(stopped, primary)
                key += 1
                commit = _PendingCommit(primary, key)
                waited_ms = commit.wait(p.deadline_s)
                result = StoppedReplicaCommit(
                    mode=str(replication),
                    stopped=[node.name for node in stopped],
                    states=_read_sync_states(primary),
                    commit_ms=waited_ms,
                    key=key,
                )
                if (
                    waited_ms is None
                    and len(stopped) == len(replicas)
                    and replication == SyncReplicationSetting("ANY", 1)
                ):
                    result = result.with_changes(
                        cancelled=commit.cancel(_DEADLINE_S), on_primary=_has_row(primary, key)
                    )
                commit.close()
                results.append(result)
            finally:
                _start_replicas(stopped, cluster)
    return [
        result.with_changes(later_on_replicas=[node.name for node in replicas if _has_row(node, result.key)])
        for result in results
    ]


class _PendingCommit:
    """One INSERT in flight on its own connection."""

    def __init__(self, node: Node, key: int) -> None:
        self._connection = node.connect("app")
        self._notices: list[str] = []
        self._connection.add_notice_handler(
            lambda notice: self._notices.append(f"{notice.severity}:  {notice.message_primary}")
        )
        self._began = time.monotonic()
        self._connection.pgconn.send_query(_INSERT_SQL.format(key=key).encode())

    def wait(self, deadline_s: float) -> float | None:
        """Return the milliseconds until the server responded, or None if it did not within the deadline."""
        responded = sql.wait_for_response(self._connection, deadline_s)
        return (time.monotonic() - self._began) * 1e3 if responded else None

    def cancel(self, deadline_s: float) -> str:
        """Cancel the statement, and return the server's notices followed by the command tag or `ERROR`."""
        self._connection.pgconn.get_cancel().cancel()
        self.wait(deadline_s)
        result = self._connection.pgconn.get_result()
        status = result.status if result is not None else None
        command_tag = result.command_status if result is not None and status == pq.ExecStatus.COMMAND_OK else None
        return "\n".join([*self._notices, command_tag.decode() if command_tag else "ERROR"])

    def close(self) -> None:
        self._connection.close()


def _stop_replicas(nodes: list[Node], primary: Node) -> None:
    for node in nodes:
        node.control.stop("fast")
    names = {node.name for node in nodes}
    wait_until(lambda: not names & _read_sync_states(primary).keys(), _DEADLINE_S, "the primary to notice", primary)


def _start_replicas(nodes: list[Node], cluster: Cluster) -> None:
    for node in nodes:
        node.control.start()
    for node in nodes:
        node._wait_ready(_DEADLINE_S)
    cluster.wait_streaming(_DEADLINE_S)
    cluster.wait_for_catchup(_DEADLINE_S)


def _read_sync_states(primary: Node) -> dict[str, str]:
    with primary.session() as connection:
        return {row["application_name"]: row["sync_state"] for row in sql.read_pg_stat_replication(connection)}


def _has_row(node: Node, key: int) -> bool:
    with node.session() as connection:
        row = connection.execute(f"SELECT count(*) FROM {AppendRowsWorkload.table} WHERE key = %s", (key,)).fetchone()
        return row is not None and row[0] > 0
