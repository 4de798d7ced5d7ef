"""Failovers that must be refused, invalid parameters, and the audit of tampered rows."""

import contextlib

import pytest
from fixtures.clusters import write_wal
from fixtures.command_line import on_own

from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import fault_injection
from labkit.clusters.cluster import Cluster
from labkit.errors import BadInput, ClusterError
from labkit.experiments.durability_matrix.parameters import DurabilityMatrix
from labkit.experiments.failover.parameters import Failover
from labkit.failover import FailoverSteps, Policy, Refused, readback
from labkit.loadgen.generator import write_load
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.results.checkers import audit

pytestmark = pytest.mark.usefixtures("small_clusters")


def test_second_concurrent_failover_is_refused(cluster: Cluster) -> None:
    old = cluster.node("pg1")
    with (
        contextlib.closing(FailoverSteps(cluster, old)),
        pytest.raises(ClusterError, match="in progress"),
    ):
        FailoverSteps(cluster, old)


def test_unproven_quorum_is_refused_until_data_loss_is_accepted(own_cluster: Cluster) -> None:
    """With ANY 1 of two replicas, the one that died with the primary may have been the only one with a row."""
    cluster, old = own_cluster, own_cluster.node("pg1")
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    fault_injection.stop_wal_receiver(cluster.node("pg2"))
    write_wal(old, 1)
    fault_injection.inject_fault(cluster.node("pg3"), "kill")
    fault_injection.inject_fault(old, "kill")
    done = on_own("failover", "--old", "pg1")
    assert done.exit_code == 2
    assert "quorum cannot" in done.stderr
    assert "--accept-data-loss" in done.stderr
    assert cluster.node("pg2").role() == "replica"

    done = on_own("failover", "--old", "pg1", "--accept-data-loss")
    assert done.exit_code == 0, done.output
    assert cluster.node("pg2").role() == "primary"
    with cluster.node("pg2").session() as connection:  # no inherited setting makes it hang
        connection.execute("CREATE TABLE after ()")


def test_a_paused_replica_is_never_promoted(own_cluster: Cluster) -> None:
    cluster, old = own_cluster, own_cluster.node("pg1")
    for node in cluster.replicas():
        with node.session() as connection:
            connection.execute("SELECT pg_wal_replay_pause()")
    fault_injection.inject_fault(old, "kill")
    with (
        contextlib.closing(FailoverSteps(cluster, old, Policy(accept_data_loss=True))) as failover,
        pytest.raises(Refused, match="replay is paused"),
    ):
        failover.run()


def test_audit_finds_deleted_duplicated_and_unexpected_rows(cluster: Cluster) -> None:
    """The defects are planted with SQL on a real server."""
    import pandas as pd

    write_load.recreate_append_table(cluster, AppendRowsWorkload(), deadline_s=20)
    table = AppendRowsWorkload.table
    with cluster.primary().session() as connection:
        connection.execute(f"INSERT INTO {table} SELECT i, 'x' FROM generate_series(0, 999) AS i")
        connection.execute(f"DELETE FROM {table} WHERE key IN (17, 500)")
        connection.execute(f"INSERT INTO {table} SELECT key, 'again' FROM {table} WHERE key = 3")
        connection.execute(f"INSERT INTO {table} VALUES (-5, 'invented')")
    with pytest.raises(ClusterError, match="still in recovery"):
        readback.read_primary_rows(cluster.replicas()[0])
    keys, _ = readback.read_primary_rows(cluster.primary())
    with cluster.primary().session() as connection:
        connection.execute(f"DROP TABLE {table}")
    writes = pd.DataFrame({"key": range(1000), "rows": 1, "outcome": "ok", "done_ns": 0})
    found = audit.audit_writes(writes, keys)
    assert found.lost.tolist() == [17, 500]
    assert found.duplicated.tolist() == [3]
    assert found.unexpected.tolist() == [-5]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"mode": "ANY 3"}, "ANY 3 .*2 replicas"),
        ({"mode": "SOME 1"}, "not a .*mode"),
        ({"fault": "isolate"}, "isolate .*docker"),
        ({"provider": "attach"}, "attached servers"),
    ],
)
def test_invalid_failover_parameters_are_rejected(values: dict[str, str], message: str) -> None:
    with pytest.raises(BadInput, match=message):
        Failover.build(values)


def test_durability_matrix_rejects_a_mode_that_needs_more_replicas() -> None:
    with pytest.raises(BadInput, match=r"ANY 2 .*1 replica"):
        DurabilityMatrix.build({"replicas": 1, "modes": "async,ANY 2"})
    assert len(DurabilityMatrix().combinations) == 32
    assert SyncReplicationSetting.parse("ANY 2").k == 2
