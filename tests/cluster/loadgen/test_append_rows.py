"""Writers on real servers: the write log records the true outcome of every transaction."""

import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.errors import LoadError, WaitTimeout
from labkit.loadgen.generator import write_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import MultiHostClientSpec
from labkit.loadgen.generator.write_load import WriteLoad
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.results import client_write_log
from labkit.results.schema import WRITE_OUTCOMES
from labkit.results.store import Run, RunStore

Begin = Callable[..., WriteLoad]


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return RunStore(tmp_path / "runs").create("failover", {})


@pytest.fixture
def own_generators() -> Iterator[GeneratorPool]:
    """Yield a generator that the test may kill or close."""
    with GeneratorPool() as made:
        yield made


@pytest.fixture
def begin(cluster: Cluster, run: Run, generators: GeneratorPool) -> Iterator[Begin]:
    """`begin(rows_per_tx=…, writers=…)` on the shared cluster."""

    def start(rows_per_tx: int = 1, pool: GeneratorPool = generators, **options: float) -> WriteLoad:
        workload = AppendRowsWorkload(rows_per_tx)
        write_load.recreate_append_table(cluster, workload)
        load = write_load.start_writers(cluster, run, pool, workload, **{"think_s": 0.01} | options)
        loads.callback(load.abandon)
        load.wait_acknowledged(deadline_s=40)
        return load

    with contextlib.ExitStack() as loads:  # The table is dropped below, so no writer may use it any more.
        yield start
    for node in cluster.nodes:
        node.configure({"synchronous_standby_names": None, "synchronous_commit": None})
    with cluster.primary().session() as connection:
        connection.execute(f"DROP TABLE {AppendRowsWorkload.table}")


def _keys(cluster: Cluster) -> list[int]:
    with cluster.primary().session() as connection:
        return [int(row[0]) for row in connection.execute(f"SELECT key FROM {AppendRowsWorkload.table} ORDER BY key")]


def test_client_write_log_keys_match_the_rows_in_the_table(cluster: Cluster, run: Run, begin: Begin) -> None:
    rows_per_tx = 7
    with begin(rows_per_tx, duration_s=0.5, timeout_s=5) as load:
        load.future.result(20)
    writes = run.table("writes")
    assert set(writes["outcome"]) == {"ok"}
    assert (writes["done_ns"] > writes["intent_ns"]).all()
    wanted = [key + i for key in writes["key"].tolist() for i in range(rows_per_tx)]
    assert sorted(wanted) == _keys(cluster)
    assert load.result is not None
    assert load.result.requests == len(writes)


def test_cancelled_sync_rep_wait_is_recorded_as_ok_with_warning(cluster: Cluster, run: Run, begin: Begin) -> None:
    """A cancelled wait for a replica is acknowledged with a warning, and the row exists only on the primary."""
    cluster.synchronous("ANY", 1, "on", deadline_s=15)
    replicas = cluster.replicas()
    load = begin(writers=2, timeout_s=20)
    try:
        for node in replicas:
            node.control.pause()  # type: ignore[attr-defined]
        with cluster.primary().session() as connection:

            def waiting() -> list[int]:
                rows = connection.execute("SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'").fetchall()
                return [int(row[0]) for row in rows] if len(rows) == 2 else []

            pids = wait_until(waiting, 30, "both writers to wait for a replica")
            connection.execute("SELECT pg_cancel_backend(%s)", (pids[0],))
            wait_until(lambda: WRITE_OUTCOMES.index("ok-with-warning") in _outcomes(load), 30, "the warned writer")
    finally:
        for node in replicas:
            node.control.resume()  # type: ignore[attr-defined]
        load.stop()
    writes = run.table("writes")
    warned = writes[writes["outcome"] == "ok-with-warning"]
    assert len(warned) == 1
    assert set(warned["sqlstate"]) == {"LK004"}
    assert "canceling wait for synchronous replication" in load.result.problems["LK004"]  # type: ignore[union-attr]
    assert int(warned["key"].iloc[0]) in _keys(cluster)
    assert run.table("ops")["outcome"].value_counts()["unknown"] >= 1


def _outcomes(load: WriteLoad) -> set[int]:
    assert load.spec.write_log is not None
    return set(client_write_log.read_write_log_columns(load.spec.write_log)[0]["outcome"][0].tolist())


def test_client_write_log_keeps_every_attempt_and_marks_in_flight_writes_after_sigkill(
    cluster: Cluster, own_generators: GeneratorPool, begin: Begin
) -> None:
    load = begin(pool=own_generators, writers=4, timeout_s=5, think_s=0)
    assert load.spec.write_log is not None
    path = load.spec.write_log
    wait_until(lambda: len(client_write_log.read_write_log_columns(path)[0]["key"]) > 200, 30, "200 transactions")
    for pid in own_generators.pids:
        os.kill(pid, signal.SIGKILL)
    with pytest.raises(LoadError, match="write log is kept"):
        load.stop()
    with cluster.primary().session() as connection:
        wait_until(lambda: _no_writer(connection), 30, "the last transaction to end")
    columns, open_ended = client_write_log.read_write_log_columns(path)
    assert set(_keys(cluster)) <= set(columns["key"].tolist()), "a row without an intent"
    assert 0 <= open_ended <= 4
    words = [columns["sqlstate"][1][code] for code in columns["sqlstate"][0]]
    assert words.count(client_write_log.SQLSTATE_LABKIT_KILLED) == open_ended


def _no_writer(connection: sql.Connection) -> bool:
    query = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'labkit_app' AND state = 'active'"
    row = connection.execute(query).fetchone()
    return row is not None and row[0] == 0


def test_writers_switch_to_the_node_that_they_are_routed_to(cluster: Cluster, run: Run, begin: Begin) -> None:
    """A replica refuses writes: every refusal there is a plain `fail`, and back on the primary they succeed."""
    load = begin(writers=3, timeout_s=5)
    load.route_to(cluster.replicas()[0])
    wait_until(lambda: WRITE_OUTCOMES.index("fail") in _outcomes(load), 30, "a refusal by the replica")
    with pytest.raises(WaitTimeout, match=r"acknowledged .*pg2"):
        load.wait_acknowledged(deadline_s=0.3)
    load.route_to(cluster.primary())
    load.wait_acknowledged(deadline_s=30)
    load.stop()
    writes = run.table("writes")
    assert set(writes.loc[writes["outcome"] == "fail", "sqlstate"]) == {"25006"}
    assert set(writes.loc[writes["outcome"] == "ok", "node"]) == {"pg1"}


def test_closing_the_generator_pool_interrupts_a_running_load(begin: Begin, own_generators: GeneratorPool) -> None:
    load = begin(pool=own_generators, writers=2, timeout_s=5)
    own_generators.close()
    assert load.future.result(timeout=10).interrupted


_AT_COMMIT = """
CREATE FUNCTION at_commit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  IF NEW.key % 4 = 1 THEN RAISE check_violation; END IF;
  IF NEW.key % 4 = 2 THEN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60); END IF;
  IF NEW.key % 4 = 3 THEN SET LOCAL synchronous_commit = on; END IF;
  RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON appended INITIALLY DEFERRED
  FOR EACH ROW EXECUTE FUNCTION at_commit()"""


def test_an_insert_whose_commit_does_not_succeed_is_not_acknowledged(
    make_cluster: Callable[..., Cluster], generators: GeneratorPool, tmp_path: Path
) -> None:
    """The server sends `INSERT 0 1` before it commits.

    For every kind of writer, successive commits fail, lose their connection, are terminated while they wait for a
    replica, and succeed.
    """
    cluster, workload = make_cluster(replicas=0), AppendRowsWorkload()
    primary = cluster.primary()
    write_load.recreate_append_table(cluster, workload)
    # Wait for the backend to exit, or the next poll could find the same commit again.
    end = "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    with primary.session() as connection:
        connection.execute(_AT_COMMIT)
        primary.configure({"synchronous_commit": "local", "synchronous_standby_names": "absent"})
        found = []
        for writers in (1, MultiHostClientSpec(1), MultiHostClientSpec(1, balancer_conninfo=primary.conninfo("app"))):
            run = RunStore(tmp_path).create("managed-failover", {})
            with write_load.start_writers(cluster, run, generators, workload, writers=writers, think_s=0.01):
                wait_until(lambda: connection.execute(end).fetchall(), 60, "a commit that waits")
                wait_until(lambda: connection.execute(end).fetchall(), 60, "another")
            found.append(list(run.table("writes").sort_values("key")["outcome"][:4]))
    # Behind a pooler an error may be the pooler's own.
    assert found == [[first, "unknown", "unknown", "ok"] for first in ("fail", "fail", "unknown")]
