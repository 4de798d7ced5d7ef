"""Read consistency on real servers: each anomaly appears under the policies that allow it, and only there."""

import contextlib
import re
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from labkit._internal import paths
from labkit._internal.names import Anomaly, ReadPolicy
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import User
from labkit.clusters.providers.attach.provider import AttachProvider
from labkit.clusters.queries import table_ownership
from labkit.clusters.queries.table_ownership import is_created_by_labkit, mark_as_created_by_labkit
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, Declined
from labkit.experiments.read_consistency import fault_scenarios, findings, runner
from labkit.experiments.read_consistency.guarantees import list_ruled_out_anomalies
from labkit.experiments.read_consistency.parameters import ReadConsistency
from labkit.experiments.read_consistency.runner import read_consistency
from labkit.experiments.read_consistency.sessions import register_table
from labkit.experiments.read_consistency.sessions.background import run_background_sessions
from labkit.kit import up_down
from labkit.kit.measuring import user_scripts
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.results.schema import ConsistencyBlock
from labkit.results.store import Run

NAME = "what-users-see"
QUICK = {"cluster": NAME, "sessions": 8, "registers": 4, "rounds": 1, "warmup_s": 0.1, "block_s": 0.5}
QUICK |= {"think_s": 0.01, "bound_ms": 60_000, "timeout_s": 60}  # a busy machine may take seconds to catch up
CONSISTENT_POLICIES: tuple[ReadPolicy, ...] = ("primary-only", "token-skip", "token-wait", "remote-apply")


@contextlib.contextmanager
def sessions_that_progress(cluster: Cluster, run: Run, generators: GeneratorPool, *rest: Any) -> Iterator[Any]:
    """Run sessions, and extend each phase of the scenario until every session has written and read twice more."""
    policy, asked, *_ = rest

    def sleep(seconds: float) -> None:
        with cluster.primary().session() as connection:

            def column(query: str) -> list[int]:
                return [value for (value,) in connection.execute(query.encode())]

            if policy == "remote-apply" and column(
                "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'"
            ) != [2]:
                waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
                wait_until(lambda: len(column(waiting)) == asked.sessions, 60, "every session to wait for its commit")
                time.sleep(seconds)
                return
            time.sleep(seconds)
            versions = f"SELECT version FROM {register_table.TABLE} WHERE key >= {asked.registers} ORDER BY key"
            before = column(versions)

            def have_progressed() -> bool:
                return all(now >= then + 3 for now, then in zip(column(versions), before, strict=True))

            wait_until(have_progressed, 60, "every session to go on", interval_s=0.05)

    clock = SimpleNamespace(sleep=sleep, monotonic=time.monotonic)
    with (
        run_background_sessions(cluster, run, generators, *rest) as load,
        mock.patch.object(fault_scenarios, "time", clock),
    ):
        yield load


@pytest.fixture(scope="module", autouse=True)
def steady_sessions(generators: GeneratorPool) -> Iterator[None]:
    """The runs of this file share a generator, and their blocks outlast a stall of the machine."""
    with mock.patch.multiple(
        runner, GeneratorPool=lambda: contextlib.nullcontext(generators), run_background_sessions=sessions_that_progress
    ):
        yield


@pytest.fixture(scope="module")
def servers(lab_data: Path) -> Iterator[Cluster]:
    """A running cluster for the runs of this file. A failover may have changed its primary."""
    assert paths.clusters_folder().is_relative_to(lab_data)
    yield up_down.up(NAME)
    up_down.down(NAME, purge=True)


@pytest.fixture(scope="module")
def behind(servers: Cluster) -> Run:
    """Run every policy while one replica receives no WAL."""
    del servers
    policies = ",".join((*CONSISTENT_POLICIES, "round-robin", "sticky-replica", "token-any"))
    return read_consistency(ReadConsistency.build(QUICK | {"scenarios": "replica-behind", "policies": policies}))


def seen(run: Run, policy: ReadPolicy) -> set[Anomaly]:
    """The anomalies that sessions saw. Long forks are for observers, and need luck."""
    blocks = [block for block in run._blocks_of(ConsistencyBlock) if block.policy == policy]
    assert blocks
    return {found.anomaly for block in blocks for found in block.found if found.count} - {"long-fork"}


def test_policies_without_a_guarantee_show_stale_reads_from_a_lagging_replica(behind: Run) -> None:
    assert {"stale-own-write", "older-than-before"} <= seen(behind, "round-robin")
    assert "stale-own-write" in seen(behind, "token-any")  # one replica had replayed the write, another had not
    assert seen(behind, "sticky-replica") == {"stale-own-write"}


@pytest.mark.before_release
def test_report_percentiles_match_the_per_request_data(behind: Run) -> None:
    right = behind.requests().query("outcome == 'ok'")
    p99_ms = right.groupby(["workload", "arm"], observed=True)["latency_ms"].quantile(0.99)
    for row in behind.table().itertuples():
        assert (p99_ms[row.workload, row.arm], p99_ms["commit", row.arm]) == pytest.approx(
            (row.p99_ms, row.commit_p99_ms)
        )
    assert set(behind.per_second()["arm"]) == set(behind.table()["arm"])


@pytest.mark.parametrize("policy", CONSISTENT_POLICIES)
def test_read_policy_shows_no_anomaly_that_it_guarantees_to_prevent(behind: Run, policy: ReadPolicy) -> None:
    (block,) = (block for block in behind._blocks_of(ConsistencyBlock) if block.policy == policy)
    assert "stale-own-write" in list_ruled_out_anomalies(block)
    assert not seen(behind, policy) & list_ruled_out_anomalies(block)
    assert block.reads
    assert block.commits
    assert [(first.level, first.missed) for first in block.first_reads] == [(block.levels[0], 0)]
    assert policy != "primary-only" or block.on_primary == 1


def test_remote_apply_commits_stall_while_a_replica_lags(behind: Run) -> None:
    (block,) = (block for block in behind._blocks_of(ConsistencyBlock) if block.policy == "remote-apply")
    (disturbance,) = block.disturbances
    writes = behind.table("sessions", block=block.block)
    writes = writes[(writes["op"] == "write") & (writes["outcome"] == "ok")]
    ended = writes["end_ns"].sort_values()
    pause = ended.diff()
    assert pause[ended > disturbance.from_ns].max() > 300_000_000  # the time in which the replica receives nothing


@pytest.mark.before_release
def test_lsn_token_prevents_anomalies_in_replay_pause_replica_crash_and_failover(servers: Cluster) -> None:
    del servers
    kinds = ("replay-held", "replica-dies", "failover")
    values = {"scenarios": ",".join(kinds), "policies": "primary-only,token-skip", "sessions": 4, "registers": 2}
    run = read_consistency(ReadConsistency.build(QUICK | values))
    assert seen(run, "token-skip") == seen(run, "primary-only") == set()
    blocks = run._blocks_of(ConsistencyBlock)
    assert [block.scenario for block in blocks] == [scenario for scenario in kinds for _ in range(2)]
    for block in blocks:
        assert len(block.disturbances) == 1
        assert (block.promoted is not None) == (block.scenario == "failover")
        writes = run.table("sessions", block=block.block)
        acknowledged = writes[(writes["op"] == "write") & (writes["outcome"] == "ok")].sort_values("end_ns")
        assert acknowledged["node"].iloc[-1] == (block.promoted or block.primary)
        assert acknowledged["end_ns"].iloc[-1] > block.disturbances[0].from_ns
    assert up_down.find_cluster(NAME) is not None


@pytest.mark.before_release
def test_policies_are_measured_with_user_scripts(servers: Cluster, tmp_path: Path) -> None:
    (tmp_path / "tables.sql").write_text("DROP TABLE IF EXISTS notes; CREATE TABLE notes (session int);")
    (tmp_path / "look.sql").write_text("SELECT count(*) FROM notes;\n-- expect rows=1\n\\sleep 20 ms\n")
    (tmp_path / "note.sql").write_text("INSERT INTO notes VALUES (:client_id);\n")
    scripts = {"workload": f"{tmp_path}/look.sql@3,{tmp_path}/note.sql", "setup": f"{tmp_path}/tables.sql"}
    values = QUICK | scripts | {"scenarios": "steady", "policies": "primary-only,token-wait"}
    values["wait_s"] = 10  # a busy machine may take seconds to catch up
    run = read_consistency(ReadConsistency.build(values))
    alone, waiting = run._blocks_of(ConsistencyBlock)
    for block in (alone, waiting):
        assert block.workload == "look.sql,note.sql"
        assert block.sqlstates == {}
        assert block.read_p50_ms is not None
        assert block.read_p50_ms >= 20  # every read also ran the script, which sleeps
    assert waiting.on_primary is not None
    assert waiting.on_primary < 0.5
    shown = user_scripts.dry_run(ReadConsistency.build(values | {"setup": ""}))
    assert "note.sql writes:" in shown
    assert "up to 18 " in shown
    assert f"{servers.primary().name}, {register_table.TABLE}" in shown
    with servers.primary().session() as connection:
        found = connection.execute("SELECT session, count(*) FROM notes GROUP BY session").fetchall()
    acknowledged = run.table("sessions")
    acknowledged = acknowledged[(acknowledged["op"] == "write") & (acknowledged["outcome"] == "ok")]
    assert dict(found) == pytest.approx(
        acknowledged["session"].value_counts().to_dict(), abs=2
    )  # one interrupted per block


@pytest.mark.before_release
def test_script_errors_are_reported_with_their_line_number(servers: Cluster, tmp_path: Path) -> None:
    (tmp_path / "none.sql").write_text("SELECT 1 WHERE :client_id = 0;\n-- expect rows=1\n")
    values = QUICK | {"scenarios": "steady", "policies": "primary-only", "workload": str(tmp_path / "none.sql")}
    run = read_consistency(ReadConsistency.build(values))
    (block,) = run._blocks_of(ConsistencyBlock)
    (wrong,) = block.problems.values()
    assert re.fullmatch(rf"{servers.primary().name}: none\.sql:1: expected rows = 1, .* 0", wrong)
    assert block.reads, "the one session with correct responses has reads"
    (warning,) = findings.find_validity_problems(run)
    assert "round 1" in warning
    assert warning.endswith(wrong)
    (tmp_path / "note.sql").write_text("CREATE TABLE notes ();\n")
    with pytest.raises(BadInput, match=r"note\.sql:1: cannot execute CREATE TABLE"):
        read_consistency(ReadConsistency.build(values | {"workload": str(tmp_path / "note.sql")}))


def test_wait_for_lsn_is_rejected_before_postgres_19_without_creating_a_run(servers: Cluster) -> None:
    del servers
    before = list(paths.runs_folder().glob("*/*"))
    with pytest.raises(BadInput, match=r"wait-for-lsn.*PostgreSQL 19"):
        read_consistency(ReadConsistency.build(QUICK | {"policies": "primary-only,wait-for-lsn"}))
    assert list(paths.runs_folder().glob("*/*")) == before


def write_attach_file(cluster: Cluster, folder: Path, user: User = "admin") -> Path:
    """Write the cluster's connection strings to a file for LABKIT_ATTACH, and return its path."""
    names = folder / "servers.yaml"
    names.write_text("".join(f"{node.name}: {node.conninfo(user)}\n" for node in cluster.nodes), encoding="utf-8")
    return names


@pytest.mark.before_release
def test_attached_servers_are_measured_and_left_unchanged(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("LABKIT_ATTACH", str(write_attach_file(cluster, tmp_path)))
    theirs = {"provider": "attach", "scenarios": "steady", "policies": "primary-only,token-wait"}
    run = read_consistency(ReadConsistency.build(QUICK | theirs))
    assert register_table.TABLE in capsys.readouterr().out
    assert [block.reads > 0 for block in run._blocks_of(ConsistencyBlock)] == [True, True]
    with (
        table_ownership.reserve_table([cluster.primary()], register_table.TABLE),
        pytest.raises(Declined, match="another job"),
    ):
        read_consistency(ReadConsistency.build(QUICK | theirs))
    with cluster.primary().session() as connection:
        assert is_created_by_labkit(connection, register_table.TABLE) is None
        connection.execute(f"CREATE TABLE {register_table.TABLE} ()")
        before = list(paths.runs_folder().glob("*/*"))
        theirs["policies"] = "primary-only,remote-apply"
        try:
            with pytest.raises(BadInput, match="did not create"):
                read_consistency(ReadConsistency.build(QUICK | theirs))
        finally:
            connection.execute(f"DROP TABLE {register_table.TABLE}")
        with pytest.raises(BadInput, match=r"all 2 replicas.* 0"):
            read_consistency(ReadConsistency.build(QUICK | theirs))
        assert list(paths.runs_folder().glob("*/*")) == before


def test_consistency_check_table_owned_by_another_user_is_not_replaced(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LABKIT_ATTACH", str(write_attach_file(cluster, tmp_path, "app")))
    theirs = AttachProvider().find("theirs")
    assert theirs is not None
    with cluster.primary().session() as connection:
        connection.execute(f"CREATE TABLE {register_table.TABLE} ()")
        mark_as_created_by_labkit(connection, register_table.TABLE, "registers of somebody else")
        try:
            with pytest.raises(BadInput, match="another user"):
                register_table.check_table_replaceable(theirs)
        finally:
            connection.execute(f"DROP TABLE {register_table.TABLE}")
