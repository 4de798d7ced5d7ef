"""Recorded requests and rows match the counters of pg_stat_statements exactly."""

from pathlib import Path

from fixtures.clusters import MakeCluster
from fixtures.counted_loads import drive_until
from fixtures.loads import DATA, a_spec, targets

from labkit.loadgen import dataset
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.workloads.get_user import GetUserWorkload
from labkit.loadgen.workloads.search_users import SearchUsersWorkload


def test_recorded_requests_and_rows_match_pg_stat_statements(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(replicas=0)
    primary = cluster.primary()
    primary.configure({"shared_preload_libraries": "pg_stat_statements"})
    primary.control.stop()
    primary.control.start()
    primary._wait_ready(20)
    dataset.seed(cluster, DATA)
    by_the_app = "SELECT sum(calls)::bigint, sum(rows)::bigint FROM pg_stat_statements WHERE userid = %s::regrole"
    with primary.connect() as connection:
        connection.execute("CREATE EXTENSION pg_stat_statements")
        for workload in (GetUserWorkload(DATA), SearchUsersWorkload(DATA, hit_ratio=0.5)):
            connection.execute("SELECT pg_stat_statements_reset()")
            spec = a_spec(workload, targets([primary]), ClosedLoop(20), tmp_path / workload.name, timeout_s=60)
            result, ops = drive_until(spec, 500)
            found = connection.execute(by_the_app + " AND query LIKE '%% FROM users WHERE %%'", ["labkit_app"])
            assert found.fetchone() == (result.requests, ops["rows"].sum()), workload.name
            assert result.requests == len(ops) >= 500
            assert set(ops["outcome"]) == {"ok"}
