"""PostgreSQL 19, from a build that has the server and none of its tools: clusters, failover, WAIT FOR LSN, attached."""

import asyncio
import re
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from fixtures.clusters import from_scratch
from fixtures.optional_programs import needs, postgres_19

from labkit._internal.lsn import format_lsn, parse_lsn
from labkit.cli import doctor
from labkit.clusters import fault_injection, sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.replication import wal
from labkit.clusters.system.server_account_files import create_private_node_folder
from labkit.clusters.waiting import wait_until
from labkit.errors import LabkitError
from labkit.experiments.failover import unreplicated_rows
from labkit.experiments.read_consistency import findings
from labkit.experiments.read_consistency.parameters import ReadConsistency
from labkit.experiments.read_consistency.runner import read_consistency
from labkit.experiments.read_consistency.sessions.node_connections import NodeConnections, NodeTracker
from labkit.failover import FailoverSteps, Policy, readback, rejoining, surviving_replicas
from labkit.failover.node_recovery import recover_node
from labkit.kit import up_down
from labkit.loadgen.generator import write_load
from labkit.loadgen.generator.targets import Target
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.results.schema import ConsistencyBlock

pytestmark = needs("postgres-19")
NAME = "nineteen"
BRIEF = {"cluster": NAME, "replicas": 1, "scenarios": "steady", "sessions": 2, "rounds": 1, "block_s": 0.5}
BRIEF |= {"observers": False, "bound_ms": 60_000}


@pytest.fixture(scope="module")
def nineteen(lab_data: Path) -> Iterator[Cluster]:
    """A primary and one replica. Each test leaves one of each, though the roles may swap."""
    del lab_data
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LABKIT_PG_BIN", str(postgres_19()))
        with from_scratch():
            made = EmbeddedProvider().up(ClusterSpec(NAME, 1))
        yield made
        up_down.down(NAME, purge=True)


def lacks(program: str) -> bool:
    return not (postgres_19() / program).exists()


def query_value(node: Node, query: str) -> Any:
    with node.session() as connection:
        ((value,),) = connection.execute(query)
    return value


def test_cluster_runs_and_doctor_reports_missing_programs(nineteen: Cluster) -> None:
    assert nineteen.version.startswith("19.")
    assert [query_value(node, "SHOW data_checksums") for node in nineteen.nodes] == ["on", "on"]
    check = doctor._check_binaries()
    assert (check.status == "warn") == ("lacks pg_basebackup" in repr(check)) == lacks("pg_basebackup")


def test_read_policies_that_wait_for_replay_give_read_your_writes_on_a_lagging_replica(nineteen: Cluster) -> None:
    asked = {"policies": "primary-only,sticky-replica,wait-for-lsn,remote-apply", "apply_reads": "own-replica"}
    asked |= {"levels": "local", "delay_s": "0.05", "wait_s": "30"}
    run = read_consistency(ReadConsistency.build(BRIEF | asked))
    missed = findings.compute_anomaly_rates(run).query("anomaly == 'stale-own-write'").set_index("policy")
    assert missed["chances"].all()
    assert missed.index[missed["count"] > 0].tolist() == ["sticky-replica"]
    for block in run._blocks_of(ConsistencyBlock)[2:]:
        assert not block.on_primary
        assert (block.write_read_p50_ms or 0) >= 45, "either the commit or the read waits for the replay"
    assert query_value(nineteen.replicas()[0], "SHOW recovery_min_apply_delay") == "0"


def test_wait_for_lsn_ends_on_timeout_and_when_the_replica_hangs(nineteen: Cluster, tmp_path: Path) -> None:
    primary, (replica,) = nineteen.primary(), nineteen.replicas()
    (route := tmp_path / "route").write_text(primary.name)
    targets = [Target(node.name, node._own_conninfo("app"), 1) for node in (primary, replica)]
    reached = replica.lsn().replayed
    assert reached
    spec: Any = SimpleNamespace(nodes=targets, timeout_s=10, route=route)

    async def story() -> None:
        known = NodeTracker(spec)
        links = NodeConnections(known)
        assert not await links.wait_for_lsn(1, reached + 2**32, 0.01)
        assert await links.wait_for_lsn(1, reached, 10), "on the same connection"
        known.timeout_s = 0.1
        replica.freeze()
        try:
            assert not await asyncio.wait_for(links.wait_for_lsn(1, reached + 2**32, 0.01), 20)
        finally:
            replica.resume()
        await links.close()

    asyncio.run(story())


def test_wait_for_lsn_succeeds_when_a_commit_ends_at_a_page_boundary(nineteen: Cluster) -> None:
    with nineteen.primary().session() as primary, nineteen.replicas()[0].session() as replica:
        primary.execute("SET synchronous_commit = local")

        def commit(size: int) -> int:
            primary.execute("SELECT pg_logical_emit_message(true, '', repeat('x', %s))", [size])
            ((lsn,),) = primary.execute("SELECT pg_current_wal_insert_lsn()::text")
            return parse_lsn(lsn)

        for _ in range(50):
            before, at = commit(300), commit(300)
            if (size := -at % wal.PAGE_BYTES - (at - before) + 300) >= 300 and (
                token := commit(size)
            ) % wal.PAGE_BYTES == wal.SHORT_HEADER_BYTES:
                break
        else:
            pytest.fail("no commit ended at a page boundary")
        wait = f"WAIT FOR LSN '{format_lsn(wal.find_last_record_end(token))}' WITH (TIMEOUT '10s')"
        assert replica.execute(wait).fetchone() == ("success",)
        assert wal.find_last_record_end(token) == token - wal.SHORT_HEADER_BYTES
        primary.execute("SELECT pg_switch_wal()")
        ((behind_switch,),) = primary.execute("SELECT pg_current_wal_insert_lsn()::text")
        wait = f"WAIT FOR LSN '{format_lsn(wal.find_last_record_end(parse_lsn(behind_switch)))}' WITH (TIMEOUT '10s')"
        assert replica.execute(wait).fetchone() == ("success",)
        assert wal.find_last_record_end(2**24 + wal.LONG_HEADER_BYTES) == 2**24


@pytest.mark.before_release
def test_password_expiry_warning_is_not_mistaken_for_a_commit_warning(
    nineteen: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """PostgreSQL 19 warns at login if the password expires soon. This does not indicate an unreplicated commit."""
    with nineteen.primary().session() as connection:
        ((soon,),) = connection.execute("SELECT (now() + '2 days')::text")
        connection.execute(f"ALTER ROLE CURRENT_USER VALID UNTIL '{soon}'")
    nineteen.wait_for_catchup(30)
    lines = [f"{node.name}: {node.conninfo()}\n" for node in nineteen.nodes]
    (named := tmp_path / "servers.yaml").write_text("".join(lines), encoding="utf-8")
    monkeypatch.setenv("LABKIT_ATTACH", str(named))
    run = read_consistency(
        ReadConsistency.build(BRIEF | {"provider": "attach", "policies": "primary-only,wait-for-lsn"})
    )
    assert [(block.commits > 0, block.sqlstates) for block in run._blocks_of(ConsistencyBlock)] == [(True, {})] * 2
    assert not findings.compute_anomaly_rates(run)["count"].any()


def test_replica_rebuilt_during_writes_has_every_row(nineteen: Cluster) -> None:
    primary, (replica,) = nineteen.primary(), nineteen.replicas()
    copied = threading.Event()

    def write() -> None:
        with primary.session() as connection:
            connection.execute("SET synchronous_commit = local")
            for _ in range(5000):
                connection.execute("INSERT INTO busy SELECT random() FROM generate_series(1, 20)")
                connection.execute("CREATE TABLE passing AS SELECT 1; DROP TABLE passing")
                if copied.wait(0.01):
                    return

    with primary.session() as connection:
        connection.execute("CREATE TABLE busy (value float PRIMARY KEY)")
    (writer := threading.Thread(target=write)).start()
    try:
        EmbeddedProvider().rebuild_replica(NAME, replica.name)
    finally:
        copied.set()
        writer.join()
    nineteen.wait_for_catchup(30)
    query = "SELECT (count(*), sum(value ORDER BY value))::text FROM busy"
    assert query_value(replica, query) == query_value(primary, query) != "(0,)"


def test_base_backup_with_a_tablespace_is_refused_before_data_is_deleted(nineteen: Cluster) -> None:
    primary, (replica,) = nineteen.primary(), nineteen.replicas()
    server = get_embedded_server(primary)
    create_private_node_folder(folder := server.state.folder / "space", server.account)
    with primary.session() as connection:
        connection.execute("SET synchronous_commit = local")
        psycopg.Cursor(connection).execute(f"CREATE TABLESPACE space LOCATION '{folder}'")  # as a direct client
        try:
            with pytest.raises(LabkitError, match=r"tablespaces \(space\)"):
                EmbeddedProvider().rebuild_replica(NAME, replica.name)
            assert replica.role() == "replica"
            with pytest.raises(LabkitError, match="tablespaces"):
                EmbeddedProvider().up(ClusterSpec(NAME, 2))
            if lacks("pg_rewind"):
                with pytest.raises(LabkitError, match="tablespaces"):
                    rejoining.rejoin(nineteen, replica, primary)
                replica.start()
            nineteen.wait_for_catchup(30)
        finally:
            connection.execute("DROP TABLESPACE space")
    nineteen.wait_for_catchup(30)


def test_a_restarted_replica_is_not_rebuilt_for_wal_that_it_has_yet_to_replay(nineteen: Cluster) -> None:
    primary, (replica,) = nineteen.primary(), nineteen.replicas()
    replica.configure({surviving_replicas.APPLY_DELAY_SETTING: "1h"})
    primary.configure({"wal_keep_size": "0"})
    try:
        with primary.session() as connection:
            connection.execute("SET synchronous_commit = local")
            connection.execute("CREATE TABLE late ()")
            held = connection.execute("SELECT pg_switch_wal()::text").fetchall()[0][0]

            def is_gone() -> bool:
                connection.execute("SELECT pg_switch_wal(); CHECKPOINT")
                return sql.read_oldest_wal_lsn(connection) > parse_lsn(held)

            wait_until(is_gone, 30, "the primary to drop WAL that the replica has received", interval_s=0.2)
        replica.control.stop("fast")
        replica.start()
        assert recover_node(nineteen, replica, primary) == ""
    finally:
        replica.configure({surviving_replicas.APPLY_DELAY_SETTING: None})
        primary.configure({"wal_keep_size": None})
    nineteen.wait_for_catchup(30)


def test_failover_keeps_replicated_rows_and_the_old_primary_rejoins(nineteen: Cluster) -> None:
    old, (new,) = nineteen.primary(), nineteen.replicas()
    write_load.recreate_append_table(nineteen, AppendRowsWorkload())
    with old.session() as connection:
        connection.execute("SET synchronous_commit = local")
        connection.execute("INSERT INTO appended VALUES (1, 'kept')")
        sql.flush_wal(connection)
        nineteen.wait_for_catchup(30)
        fault_injection.stop_wal_receiver(new)
        connection.execute("INSERT INTO appended VALUES (2, 'lost')")
        mapped = Path(f"/proc/{connection.info.backend_pid}/maps").read_text(encoding="utf-8")
    has = new.lsn().replayed or 0
    fault_injection.inject_fault(old, "kill")
    if lacks("pg_waldump"):
        with (
            pytest.raises(LabkitError, match="WAL cannot"),
            closing(FailoverSteps(nineteen)) as steps,
        ):
            steps.run()
    with closing(FailoverSteps(nineteen, policy=Policy(accept_data_loss=True))) as steps:
        assert steps.run().name == new.name
    assert unreplicated_rows.find_unreplicated_rows(
        old, unreplicated_rows.read_old_primary_rows(old), readback.read_primary_rows(new)[0], has
    ).keys.tolist() == [2]
    assert rejoining.rejoin(nineteen, old, new) == ("a copy" if lacks("pg_rewind") else "pg_rewind")
    nineteen.wait_for_catchup(30)
    assert (old.role(), query_value(old, "SELECT array_agg(key) FROM appended")) == ("replica", [1])
    shared = set(re.findall(r"/dev/shm/PostgreSQL\.\d+", mapped))
    assert shared
    assert [file for file in shared if Path(file).exists()] == [], "of the server that was killed"
