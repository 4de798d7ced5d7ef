"""Recorded requests and rows match the counters of pg_stat_statements exactly."""

from dataclasses import replace

from fixtures.clusters import MakeCluster
from fixtures.loads import DATA, drive, targets

from labkit.loadgen import dataset
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.workloads.get_user import GetUserWorkload
from labkit.loadgen.workloads.search_users import SearchUsersWorkload


def test_recorded_requests_and_rows_match_pg_stat_statements(load: LoadSpec, make_cluster: MakeCluster) -> None:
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
            part = load.part.parent.parent.parent / workload.name / "ops" / "part.parquet"
            result, ops = drive(replace(load, workload=workload, targets=targets([primary]), part=part))
            found = connection.execute(by_the_app + " AND query LIKE '%% FROM users WHERE %%'", ["labkit_app"])
            assert found.fetchone() == (result.requests, ops["rows"].sum()), workload.name
            assert result.requests == len(ops) >= 20
            assert set(ops["outcome"]) == {"ok"}
