"""Sessions on real servers: every operation is recorded."""

from pathlib import Path

import pandas as pd
import pytest

from labkit import ReadConsistency
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.experiments.read_consistency.sessions import register_table
from labkit.experiments.read_consistency.sessions.background import run_background_sessions
from labkit.experiments.read_consistency.sessions.spec import SessionWorkload
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.results.store import Run, RunStore

WORKLOAD = SessionWorkload.from_parameters(
    ReadConsistency(sessions=6, registers=3, levels="on,off", warmup_s=0), seed=1, scripts=None
)


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return RunStore(tmp_path).create("read-consistency", {})


def run_sessions(cluster: Cluster, run: Run, generators: GeneratorPool) -> pd.DataFrame:
    """Run sessions until 100 writes are committed, and return their operations in the order in which they began."""
    register_table.create_table(cluster, WORKLOAD.registers + WORKLOAD.sessions)
    with (
        run_background_sessions(
            cluster, run, generators, "round-robin", WORKLOAD, 0, [node.name for node in cluster.nodes]
        ) as load,
        cluster.primary().session() as connection,
    ):
        enough = f"SELECT FROM {register_table.TABLE} HAVING sum(version) >= 100"
        wait_until(lambda: connection.execute(enough).rowcount, 60, "100 writes")
    assert load.result is not None
    assert load.result.sqlstates == {}
    return run.table("sessions", block=0).sort_values("start_ns")


def test_row_versions_increase_with_each_write_and_every_session_operation_is_recorded(
    cluster: Cluster, run: Run, generators: GeneratorPool
) -> None:
    done = run_sessions(cluster, run, generators)
    assert (done["end_ns"] > done["start_ns"]).all()
    assert set(done["node"]) == {"pg1", "pg2", "pg3"}
    writes = done[done["op"] == "write"]
    assert set(writes["node"]) == {cluster.primary().name}
    for _, versions in writes.groupby("key")["version"]:
        assert list(versions) == list(range(1, len(versions) + 1))
    with cluster.primary().session() as connection:
        rows = dict(connection.execute(f"SELECT key, version FROM {register_table.TABLE}").fetchall())
    assert {key: rows[key] for key in writes["key"]} == writes.groupby("key")["version"].max().to_dict()
    snapshots = run.table("snapshots", block=0)
    assert {len(versions) for versions in snapshots["versions"]} == {WORKLOAD.registers}
    register_table.drop_table(cluster)
