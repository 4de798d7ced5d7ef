"""Failover end to end: kill the primary under a write load, promote a replica, repoint the rest, audit the rows."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from fixtures.clusters import MakeCluster, insert, rows, write_wal
from fixtures.command_line import invoke
from fixtures.each_provider import temporary_cluster
from fixtures.optional_programs import needs
from psycopg.conninfo import conninfo_to_dict

from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import fault_injection
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import ROLE_NAMES
from labkit.clusters.providers import get_provider
from labkit.clusters.providers.embedded.cluster_template import ClusterTemplate
from labkit.clusters.providers.interface import ClusterSpec
from labkit.errors import BadInput
from labkit.experiments.failover import unreplicated_rows
from labkit.failover import FailoverSteps, Policy, Refused, readback, rejoining
from labkit.failover.offline_state import read_last_lsn
from labkit.loadgen.generator import write_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.managers.failure_detector import FailureDetector
from labkit.results.checkers import audit
from labkit.results.event_types import build_event
from labkit.results.store import Run, RunStore

pytestmark = pytest.mark.usefixtures("small_clusters")


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return RunStore(tmp_path / "runs").create("failover", {})


@pytest.fixture(scope="module")
def processes(lab_data: Path, prepared_small: ClusterTemplate) -> Iterator[Cluster]:
    """An embedded primary and two replicas; each test leaves them healthy, with another primary."""
    prepared_small.create_clone(lab_data / "clusters", "module", replicas=2)
    provider = get_provider("embedded")
    yield provider.up(ClusterSpec("module"))
    provider.down("module", purge=True)


@pytest.fixture(scope="module")
def containers(docker_engine: str, lab_data: Path) -> Iterator[Cluster]:
    """The same in Docker, where a failover is expensive: each test combines several faults."""
    assert docker_engine
    assert lab_data
    yield from temporary_cluster(get_provider("docker"), "failover")


@pytest.mark.before_release
@needs("docker")
@pytest.mark.timeout(400)
def test_a_partitioned_replica_and_a_partitioned_and_fenced_primary_rejoin(containers: Cluster) -> None:
    cluster = containers
    cluster.synchronous("async")
    old, (behind, fresh) = cluster.primary(), cluster.replicas()
    insert(old)
    cluster.wait_for_catchup()
    cluster.partition(behind)
    insert(old)
    cluster.wait_for_catchup()
    assert cluster.partitioned() == {behind.name}
    assert rows(fresh) == 2
    fault_injection.inject_fault(old, "isolate")
    assert cluster.failover(old=old, accept_data_loss=True) is fresh
    cluster.rejoin(behind)
    assert rejoining.rejoin(cluster, old, fresh) == "pg_rewind"  # unlike cluster.rejoin, with no heal before it
    cluster.wait_for_catchup()
    assert [rows(node) for node in cluster.nodes] == [2, 2, 2]


@needs("docker")
@pytest.mark.timeout(400)
def test_failover_of_an_isolated_container_loses_no_acknowledged_row(
    containers: Cluster, run: Run, generators: GeneratorPool
) -> None:
    check_failover_under_load(containers, run, generators, "isolate", think_s=0.02)


@pytest.mark.before_release
@needs("docker")
@pytest.mark.timeout(400)
def test_a_failover_reads_the_files_of_frozen_and_killed_containers(containers: Cluster) -> None:
    """The primary's WAL shows the replicas' lag, and a frozen replica's files show a request to promote.

    This test is the last on the containers: it leaves that replica detached.
    """
    cluster = containers
    cluster.synchronous("async")
    options = ("--name", cluster.name, "--provider", "docker")
    old, (requested, new) = cluster.primary(), cluster.replicas()
    for node in (requested, new):
        fault_injection.stop_wal_receiver(node)
    write_wal(old, 1_000)
    fault_injection.inject_fault(old, "pause")
    refused = invoke("failover", "--max-lag-bytes", "100000", *options)
    assert refused.exit_code == 2
    assert "WAL behind" in refused.stderr
    old.resume()
    cluster.wait_streaming(30)  # a refused failover leaves the replicas following their primary
    cluster.wait_for_catchup(30)

    old.kill()
    fault_injection.inject_fault(requested, "pause")
    assert isinstance(requested.control, SupportsOfflineFileAccess)
    requested.control.write_file("promote", "")
    done = invoke("failover", *options)
    assert done.exit_code == 0, done.output
    assert not requested.control.running()
    assert "promote" not in requested.control.list_files(".")
    requested.start()
    assert (requested.role(), new.role()) == ("replica", "primary")
    assert "(pg_rewind)" in invoke("rejoin", old.name, *options).output


def test_an_embedded_server_cannot_be_isolated(processes: Cluster) -> None:
    with pytest.raises(BadInput, match="isolate needs"):
        fault_injection.inject_fault(processes.primary(), "isolate")


@pytest.mark.parametrize(
    ("fault", "think_s"), [("kill", 0.0), ("postmaster", 0.01), ("pause", 0.01), ("switchover", 0.01)]
)
def test_failover_with_quorum_commit_loses_no_acknowledged_row(
    processes: Cluster, run: Run, generators: GeneratorPool, fault: str, think_s: float
) -> None:
    check_failover_under_load(processes, run, generators, fault, think_s)


def check_failover_under_load(
    cluster: Cluster, run: Run, generators: GeneratorPool, fault: str, think_s: float
) -> None:
    """Fail over under a write load, audit the acknowledged rows, and rejoin the old primary."""
    cluster.synchronous("ANY", 1, "on", deadline_s=15)
    workload = AppendRowsWorkload()
    write_load.recreate_append_table(cluster, workload, deadline_s=20)
    old = cluster.primary()
    load = write_load.start_writers(cluster, run, generators, workload, writers=4, think_s=think_s, timeout_s=10)
    with load:
        load.wait_acknowledged(deadline_s=40)
        with FailureDetector(old) as watch:
            fault_injection.inject_fault(old, fault)
            watch.wait_for_failure(deadline_s=20)
        failover = FailoverSteps(
            cluster,
            old,
            primary_lsn=watch.primary_lsn,
            replication=watch.replication,
            log=lambda kind, **details: run.record_event(build_event(kind, **details)),
        )
        for step in (failover.survey, failover.decide, failover.preflight, failover.fence):
            step()
        new = failover.promote()
        failover.repair()
        failover.route(load.route_to)
        assert failover.decision is not None
        others = [
            readback.ReplicaSnapshot(cluster.node(s.name), s.received, deadline_s=20)
            for s in failover.decision.survivors
            if s.name != new.name
        ]
        failover.repoint()
        failover.close()
        assert cluster.primary() is new
        load.wait_acknowledged(100, deadline_s=30)
    keys, xids = readback.read_primary_rows(new)
    readback.record_rows(run, 0, "promoted", new.name, keys, xids)
    found = audit.audit_writes(run.table("writes"), keys)
    assert found.verdict == "true", found.reason
    assert len(found.unexpected) == 0

    other_keys, _ = others[0].read_rows_and_close()
    assert set(other_keys.tolist()) <= set(keys.tolist())

    own = unreplicated_rows.read_old_primary_rows(old, deadline_s=30)
    unreplicated = unreplicated_rows.find_unreplicated_rows(old, own, keys, failover.decision.chosen.highest_lsn)  # type: ignore[union-attr]
    assert (unreplicated.commit_lsns > 0).all(), "every row that only the dead primary has is in a commit of its WAL"
    how = rejoining.rejoin(cluster, old, new, SyncReplicationSetting("ANY", 1, "on"), deadline_s=60)
    assert how == "pg_rewind"
    cluster.wait_for_catchup(30)
    assert cluster.primary() is new
    assert len(cluster.replicas()) == 2
    logs = "".join(node.control.log_tail(10_000) for node in cluster.nodes)
    assert 'parameter "primary_conninfo" changed' in logs
    for user in ROLE_NAMES:
        assert str(conninfo_to_dict(new.conninfo(user))["password"]) not in logs
    kinds = list(run.events()["kind"])
    assert kinds == [
        "survey", "decide", "preflight", "fence", "promote_called", "promote", "repair", "route", "repoint",
    ]  # fmt: skip


def test_rows_lost_in_an_async_failover_are_listed_with_key_and_commit_time(
    own_cluster: Cluster, run: Run, generators: GeneratorPool
) -> None:
    """Both replicas stop receiving, then the primary dies: the rows it acknowledged meanwhile are lost."""
    cluster = own_cluster
    cluster.synchronous("off", level="local", deadline_s=15)
    write_load.recreate_append_table(cluster, AppendRowsWorkload(3), deadline_s=20)
    old = cluster.primary()
    load = write_load.start_writers(
        cluster, run, generators, AppendRowsWorkload(3), writers=4, think_s=0.01, timeout_s=10
    )
    with load:
        load.wait_acknowledged(deadline_s=40)
        for node in cluster.replicas():
            fault_injection.stop_wal_receiver(node)
        load.wait_acknowledged(100, deadline_s=30)  # rows that no replica receives
        fault_injection.inject_fault(old, "kill")
        with (
            contextlib.closing(FailoverSteps(cluster, old, Policy(max_lag_bytes=0), primary_lsn=2**40)) as refused,
            pytest.raises(Refused, match=r"max_lag_bytes.*accept_data_loss=True"),
        ):
            refused.run()
        failover = FailoverSteps(cluster, old)
        new = failover.run(on_promoted=load.route_to)
        failover.close()
    keys, _ = readback.read_primary_rows(new)
    found = audit.audit_writes(run.table("writes"), keys)
    assert found.verdict == "false"
    assert len(found.lost) > 0
    assert len(found.lost) % 3 == 0, "a transaction is lost as a whole"
    own = unreplicated_rows.read_old_primary_rows(old, deadline_s=30)
    unreplicated = unreplicated_rows.find_unreplicated_rows(old, own, keys, failover.decision.chosen.highest_lsn)  # type: ignore[union-attr]
    assert set(found.lost.tolist()) <= set(unreplicated.keys.tolist())
    assert (unreplicated.commit_lsns > failover.decision.chosen.highest_lsn).all()  # type: ignore[union-attr]
    unreplicated_rows.record_unreplicated_rows(run, 0, unreplicated)
    table = audit.tabulate_lost_rows(run, found)
    assert len(table) == len(found.lost)
    assert table["commit_utc"].notna().all()


def test_read_last_lsn_ignores_a_preallocated_wal_segment(make_cluster: MakeCluster) -> None:
    """PostgreSQL preallocates segments, and tmpfs lists the newest file first."""
    node = make_cluster(replicas=0).node("pg1")
    assert isinstance(node.control, SupportsOfflineFileAccess)
    node.control.stop()
    ends = read_last_lsn(node)
    assert ends
    wal = Path(node.control.data_directory_path) / "pg_wal"
    newest = max(file for file in wal.iterdir() if len(file.name) == 24)
    (wal / f"{int(newest.name, 16) + 1:024X}").write_bytes(bytes(newest.stat().st_size))
    assert read_last_lsn(node) == ends
