"""Each cause of a slower replica is provoked on real servers. Times vary with the machine, so evidence is asserted."""

import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import labkit
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError
from labkit.experiments.read_scaling import findings
from labkit.experiments.read_scaling.summary import summarize_run
from labkit.kit import explain_statements
from labkit.loadgen.explain import ReplayConflict, time_concurrent_cpu_query
from labkit.loadgen.workloads.script import validation
from labkit.loadgen.workloads.script.parser import parse_script

# On the replica, half of the queries sleep long enough for a conflict to cancel them, even on a busy machine.
SLOW = "SELECT count(*), pg_sleep(CASE WHEN pg_is_in_recovery() AND random() < 0.5 THEN 20 ELSE 0.05 END) FROM towns"


@pytest.fixture(scope="module")
def servers(lab_data: Path) -> Iterator[Cluster]:
    """Yield a cluster whose replica immediately cancels queries that conflict with replay."""
    assert lab_data
    made = EmbeddedProvider().up(ClusterSpec("conflicts", replicas=1))
    made.nodes[1].configure({"hot_standby_feedback": "off", "max_standby_streaming_delay": "0"})
    yield made
    EmbeddedProvider().down(made.name, purge=True)


@pytest.fixture
def towns(servers: Cluster) -> Cluster:
    """Return that cluster with a new table, and with replay running."""
    servers.nodes[1].sql("SELECT pg_wal_replay_resume()")
    with servers.primary().session() as connection:
        connection.execute("DROP TABLE IF EXISTS towns")
        connection.execute("CREATE TABLE towns AS SELECT i AS id FROM generate_series(1, 10) AS i")
        connection.execute("CREATE INDEX ON towns (id)")
    servers.wait_for_catchup(20)
    return servers


def is_sleeping(replica) -> bool:
    with contextlib.suppress(ClusterError):  # replay may cancel this query too
        return len(replica.sql("SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'")) > 0
    return False


@contextlib.contextmanager
def vacuuming(cluster: Cluster) -> Iterator[None]:
    """Repeatedly vacuum away row versions that a sleeping query on the replica still needs."""
    done = threading.Event()

    def clean() -> None:
        with cluster.primary().session() as connection:
            connection.execute("SET synchronous_commit = local")
            while not done.wait(0.05):
                if is_sleeping(cluster.nodes[1]):
                    connection.execute("UPDATE towns SET id = id")
                    connection.execute("VACUUM (TRUNCATE off) towns")

    (thread := threading.Thread(target=clean)).start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@pytest.mark.usefixtures("steady")
def test_replay_conflicts_are_diagnosed_even_when_many_requests_fail(
    towns: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(explain_statements, "EXPLAIN_BUDGET_S", 0.2)
    (script := tmp_path / "slow.sql").write_text(f"{SLOW};", encoding="utf-8")
    asked = {"cluster": towns.name, "replicas": 1, "workload": str(script), "rounds": 1, "duration_s": 2, "vus": 2}
    asked |= {"connections": 2, "warmup_s": 0.1, "interventions_s": 0, "repeat_disturbed": 0}
    with vacuuming(towns):
        run = labkit.read_scaling(labkit.ReadScaling.build(asked))
        with pytest.raises(ReplayConflict, match="3 times"):
            labkit.explain(towns, "SELECT count(*), pg_sleep(20) FROM towns", seconds=0.001)
    assert summarize_run(run).next[0].answer.startswith("Replay conflicts cancelled")
    assert "replay conflicts" in set(findings.tabulate_slowdown_causes(run)["cause"])


def test_own_query_is_repeated_after_a_replay_conflict(towns):
    primary, replica = towns.nodes
    sleeps_until_deleted = "SELECT count(*), pg_sleep(10 * count(*)) FROM public.towns"
    with replica._own_session() as connection, ThreadPoolExecutor() as pool:
        cursor = pool.submit(connection.execute, sleeps_until_deleted)
        wait_until(lambda: is_sleeping(replica), 60, "the query")
        primary.sql("DELETE FROM towns")
        primary.sql("VACUUM (TRUNCATE off) towns")
        assert cursor.result().fetchone()[0] == 0


def test_validation_continues_after_a_replay_conflict_terminates_its_session(towns, monkeypatch):
    validate, terminated = validation._ScriptValidator.validate, []

    def conflict_once(validator, script):
        if validator._replica and not terminated:
            terminated.append(validator._connection)
            validator._connection.execute("BEGIN; TABLE towns")
            towns.primary().sql("TRUNCATE towns")
            towns.wait_for_catchup(20)
        return validate(validator, script)

    monkeypatch.setattr(validation._ScriptValidator, "validate", conflict_once)
    result = validation.validate_scripts([parse_script("TABLE towns;", "read", set())], towns.nodes, {}, 10)
    assert terminated[0].broken
    assert result.script_write_flags == (False,)


def test_lock_timeout_is_a_replay_conflict_only_if_the_primary_is_not_locked(towns: Cluster) -> None:
    primary, replica = towns.nodes
    with primary.session() as connection, replica.session() as watching:
        connection.execute("BEGIN; LOCK towns")
        towns.wait_for_catchup(20)
        with pytest.raises(BadInput, match=r"pg1 rejects .* lock timeout"):
            labkit.explain(towns, "TABLE towns", seconds=0.001)
        watching.execute("SELECT pg_wal_replay_pause()")
        connection.execute("COMMIT")
        with pytest.raises(ReplayConflict, match="a lock"):
            labkit.explain(towns, "TABLE towns", seconds=0.001)


def test_explain_accepts_connection_strings_and_reflects_replica_settings(towns: Cluster) -> None:
    primary, replica = towns.nodes
    replica.configure({"enable_seqscan": "off", "work_mem": "64kB"})
    wait_until(lambda: replica.settings(["work_mem"]) == {"work_mem": "64kB"}, 20, "the settings")
    found = labkit.explain(f"{replica.url} {primary.url}", "SELECT * FROM towns WHERE id > 0", seconds=0.2)
    replica.configure({"enable_seqscan": None, "work_mem": None})
    assert found.measured.primary.plan != found.measured.replica.plan
    with pytest.raises(BadInput, match="primaries: 1, replicas: 0"):
        labkit.explain(str(primary.url), "SELECT 1")
    assert [len(times) for times in time_concurrent_cpu_query(towns.nodes, 2, 0.001, 30)] == [1, 1]
