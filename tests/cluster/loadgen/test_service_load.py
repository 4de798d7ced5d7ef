"""The load generator against the real HTTP service, with every response checked."""

from dataclasses import replace
from pathlib import Path

from fixtures.loads import DATA, load_on

from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.service import RunningService
from labkit.loadgen.workloads.get_user import GetUserWorkload
from labkit.loadgen.workloads.search_users import SearchUsersWorkload
from labkit.results.parquet import RunTables


def test_two_generator_processes_get_correct_responses_and_consistent_timings(
    service: RunningService, tmp_path: Path
) -> None:
    spec = load_on(service.url, GetUserWorkload(DATA), tmp_path, users=8, checked_share=1)
    search = replace(
        spec,
        workload=SearchUsersWorkload(DATA, hit_ratio=0.5),
        part=tmp_path / "ops" / "searches.parquet",
        extra_table_file=None,
    )
    with GeneratorPool(processes=2) as generators:
        users = generators.run_sharded_load(spec)
        searches = generators.run_sharded_load(search)
    assert [shard.problems for shard in (*users, *searches)] == [{}] * 4
    timings = RunTables(tmp_path).read_table("timings")
    assert len(timings) == sum(shard.requests for shard in users) >= 8
    parts = timings[["wait_ns", "way_in_ns", "handler_ns", "pool_ns", "query_ns", "way_out_ns"]]
    assert (parts >= 0).all(axis=None)
    assert (parts.sum(axis=1) == timings["latency_ns"]).all()
    assert timings["query_ns"].median() > 10_000  # the round trip to PostgreSQL
