"""Statements that a load abandons also end on the server, including commits that wait for an absent replica."""

import contextlib
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest
from fixtures.counted_loads import running_load
from fixtures.loads import in_background, targets

from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.experiments.read_consistency.sessions import register_table
from labkit.experiments.read_consistency.sessions.background import run_background_sessions
from labkit.experiments.read_consistency.sessions.spec import SessionWorkload
from labkit.loadgen.generator import records
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.workload import ScriptWorkload
from labkit.managers.external_cluster import SCRATCH_TABLE, create_scratch_table
from labkit.results.store import RunStore

WRITERS = 3
INSERT = "INSERT INTO appended VALUES (1, '');"


@contextlib.contextmanager
def blocked_commits(primary: Node) -> Iterator[None]:
    primary.configure({"synchronous_standby_names": "nobody", "synchronous_commit": "on"})
    try:
        wait_until(lambda: commit_blocks(primary), 20, "commits to wait")
        yield
    finally:
        primary.configure({"synchronous_standby_names": None, "synchronous_commit": None})


def commit_blocks(primary: Node) -> bool:
    with contextlib.closing(primary.connect()) as connection:
        connection.pgconn.send_query(b"SELECT pg_logical_emit_message(true, 'a', 'commit')")
        state = "SELECT wait_event FROM pg_stat_activity WHERE pid = %s AND wait_event IN ('SyncRep', 'ClientRead')"
        with primary.session() as other:
            pid = [connection.info.backend_pid]
            found = wait_until(lambda: other.execute(state, pid).fetchone(), 20, "the commit")
            other.execute("SELECT pg_terminate_backend(%s, 5000)", pid)
    return bool(found == ("SyncRep",))


def backends(node: Node, where: str = "true") -> list[int]:
    with node.session() as connection:
        asked = f"SELECT pid FROM pg_stat_activity WHERE usename = 'labkit_app' AND {where}"
        return [pid for (pid,) in connection.execute(asked.encode())]


def waiting(node: Node) -> list[int]:
    return backends(node, "wait_event = 'SyncRep'")


@pytest.fixture
def primary(cluster: Cluster) -> Iterator[Node]:
    node = cluster.primary()
    with node.session() as connection:
        for statement in AppendRowsWorkload().create_table_statements:
            connection.execute(statement)
    yield node
    with node.session() as connection:
        connection.execute("DROP TABLE appended")


@pytest.fixture
def writes(primary: Node, tmp_path: Path) -> LoadSpec:
    part, stop = tmp_path / "run" / "ops" / "part.parquet", tmp_path / "stop"
    return LoadSpec(
        AppendRowsWorkload(), targets([primary], WRITERS), ClosedLoop(WRITERS), 50, 0, 0.3, 1, part, stop_file=stop
    )


@pytest.mark.parametrize(
    "script",
    ["", f"BEGIN;\n{INSERT}\nEND;", f"\\startpipeline\n{INSERT}\n\\syncpipeline\n{INSERT}\n\\endpipeline"],
    ids=["rows", "script", "pipeline"],
)
def test_blocked_commits_do_not_accumulate_and_are_never_acknowledged(
    primary: Node, writes: LoadSpec, script: str
) -> None:
    if script:
        writes = replace(
            writes,
            workload=ScriptWorkload("mine", (parse_script(script, "a.sql", {}),), (1,), (), script_write_flags=(True,)),
        )
    seen: set[int] = set()

    def abandoned_three_times() -> bool:
        seen.update(now := waiting(primary))
        assert len(now) <= 2 * WRITERS
        return len(seen) > 3 * WRITERS

    with blocked_commits(primary):
        ended = in_background(writes)
        try:
            wait_until(abandoned_three_times, 30, "commits to be abandoned", interval_s=0.1)
        finally:
            assert writes.stop_file
            writes.stop_file.touch()
            _, ops = ended()
        wait_until(lambda: not backends(primary), 30, "all backends to exit")
    assert "unknown" in set(ops["outcome"])
    assert "ok" not in set(ops["outcome"])


def test_connections_are_capped_when_cancel_requests_have_no_effect(primary: Node, writes: LoadSpec) -> None:
    """Stopped backends imitate a hung disk."""
    stuck: set[int] = set()

    def both_stuck() -> bool:
        for pid in set(waiting(primary)) - stuck:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
                stuck.add(pid)
        return len(stuck & set(waiting(primary))) >= 2

    with blocked_commits(primary):
        try:
            with running_load(replace(writes, targets=targets([primary], 1), timeout_s=0.7)) as load:
                wait_until(both_stuck, 30, "two backends that do not end")
                load.wait_for_errors(1, records.CANNOT_CONNECT)
            assert len(backends(primary)) == 2
        finally:
            for pid in stuck:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)
    assert "is still running statements" in load.result.problems[records.CANNOT_CONNECT]


def test_sessions_leave_no_blocked_commit_and_record_a_cancelled_wait_as_unknown(
    cluster: Cluster, tmp_path: Path
) -> None:
    primary, run = cluster.primary(), RunStore(tmp_path).create("read-consistency", {})
    asked = SessionWorkload(2, 0, 2, 1, ("on",), after_write_s=0, wait_s=0, warmup_s=0, timeout_s=60, seed=1)
    register_table.create_table(cluster, 4)
    with ThreadPoolExecutor(1) as here, blocked_commits(primary), primary.session() as operator:
        generators = GeneratorPool(1, here)
        with run_background_sessions(cluster, run, generators, "primary-only", asked, 0, []) as load:
            first, *_ = wait_until(lambda: waiting(primary), 20, "a commit to wait")
            operator.execute("SELECT pg_cancel_backend(%s)", [first])
            done = f"SELECT sum(version) FROM {register_table.TABLE}"
            wait_until(lambda: operator.execute(done).fetchone() == (1,) and first in waiting(primary), 20, "the next")
        wait_until(lambda: not backends(primary), 30, "all backends to exit")
    register_table.drop_table(cluster)
    assert load.result is not None
    assert load.result.sqlstates == {records.COMMIT_WARNING: 1}
    assert set(run.table("sessions").query("op == 'write'")["outcome"]) == {"unknown"}


def test_scratch_table_is_dropped_despite_locks_of_a_killed_generator(cluster: Cluster) -> None:
    primary = cluster.primary()
    with contextlib.ExitStack() as afterwards, primary.session() as connection:
        with create_scratch_table(cluster):
            afterwards.enter_context(blocked_commits(primary))
            with contextlib.closing(psycopg.connect(primary._own_conninfo())) as killed:
                killed.pgconn.send_query(f"INSERT INTO {SCRATCH_TABLE} VALUES (1, '')".encode())
                left = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
                wait_until(lambda: connection.execute(left).fetchone() == (1,), 20, "the commit to wait")
        assert connection.execute(left).fetchone() == (0,)
        assert connection.execute("SELECT to_regclass(%s)", [SCRATCH_TABLE]).fetchone() == (None,)
