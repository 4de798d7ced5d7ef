"""Failovers that must not happen, and failovers that are cut off."""

from __future__ import annotations

import contextlib

import pytest
from fix_cli import on_own
from fix_cluster import write_wal

from labkit._internal.replication import Replication
from labkit.clusters.cluster import Cluster
from labkit.errors import BadInput, ClusterError
from labkit.experiments.durability_matrix.parameters import DurabilityMatrix
from labkit.experiments.failover.parameters import Failover
from labkit.ha.failover import FailoverSteps, Policy, Refused, faults, readback
from labkit.loadgen.generator import write_load
from labkit.loadgen.workloads.append_rows import AppendRows
from labkit.results.checkers import audit


def test_one_failover_at_a_time(own_cluster: Cluster) -> None:
    cluster, old = own_cluster, own_cluster.node("pg1")
    with (
        contextlib.closing(FailoverSteps(cluster, old)),
        pytest.raises(ClusterError, match="under way"),
    ):
        FailoverSteps(cluster, old)


def test_what_cannot_be_proven_is_refused_and_nothing_is_promoted_until_it_is_overridden(own_cluster: Cluster) -> None:
    """ANY 1 of two: with one of them gone with the primary, the only copy of a row may be gone."""
    cluster, old = own_cluster, own_cluster.node("pg1")
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    faults.stop_receiving(cluster.node("pg2"))
    write_wal(old, 1)
    faults.inject(cluster.node("pg3"), "kill")
    faults.inject(old, "kill")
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
    faults.inject(old, "kill")
    with (
        contextlib.closing(FailoverSteps(cluster, old, Policy(accept_data_loss=True))) as failover,
        pytest.raises(Refused, match="replay is paused"),
    ):
        failover.run()


def test_rows_that_are_tampered_with_are_all_found(cluster: Cluster) -> None:
    """On a real server: deletions, duplicates and inventions, planted by hand."""
    import pandas as pd

    write_load.create_table(cluster, AppendRows(), deadline_s=20)
    table = AppendRows.table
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
    ("values", "said"),
    [
        ({"mode": "ANY 3"}, "ANY 3 .*2 replicas"),
        ({"mode": "SOME 1"}, "not a .*mode"),
        ({"fault": "isolate"}, "isolate .*docker"),
        ({"provider": "attach"}, "attached servers"),
    ],
)
def test_what_cannot_be_is_refused_before_anything_starts(values: dict[str, str], said: str) -> None:
    with pytest.raises(BadInput, match=said):
        Failover.build(values)


def test_a_matrix_of_impossible_modes_is_refused_at_once() -> None:
    with pytest.raises(BadInput, match=r"ANY 2 .*1 replica"):
        DurabilityMatrix.build({"replicas": 1, "modes": "async,ANY 2"})
    assert len(DurabilityMatrix().cells) == 32
    assert Replication.parse("ANY 2").k == 2
