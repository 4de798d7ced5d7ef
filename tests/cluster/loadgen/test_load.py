"""The load generator against real servers: no record is lost, nothing hangs, and failures are recorded."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar

import numpy as np
import pandas as pd
import psutil
import pytest
from fixtures.clusters import paused
from fixtures.counted_loads import drive_until, running_load
from fixtures.loads import DATA, drive, in_background, targets, with_connections
from fixtures.run_records import a_load
from psycopg.conninfo import make_conninfo

from labkit.clusters.capabilities import Killable
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.errors import LoadError
from labkit.loadgen import dataset
from labkit.loadgen.generator import records
from labkit.loadgen.generator.arrivals import ClosedLoop, OpenLoop
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.generator_pool import GeneratorPool, LoadInterrupted
from labkit.loadgen.generator.spec import LoadSpec, Target, merge_shard_results
from labkit.loadgen.routing import select_nodes_for_arm
from labkit.loadgen.routing.arms import REPLICAS
from labkit.loadgen.workloads.get_user import GetUserWorkload
from labkit.loadgen.workloads.search_users import SearchUsersWorkload
from labkit.results import layout
from labkit.results.parquet import RunTables
from labkit.results.schema import LoadStats

INT4_OID = 23
SHUTDOWN_SQLSTATES = ("57P01", "57P02", "57P03")
"""The SQLSTATEs of a server that is shutting down, was killed, or is starting."""


@dataclass(frozen=True)
class Ask:
    """Any statement with one int4 parameter that counts from 0."""

    statement: str
    name: ClassVar[str] = "ask"
    writes: bool = False
    types: ClassVar[tuple[int, ...]] = (INT4_OID,)

    def generate_requests(self, rng: np.random.Generator) -> Iterator[list[bytes]]:
        del rng
        for i in range(2**31):
            yield [i.to_bytes(4, "big")]

    def make_result_checker(self) -> Callable[..., bool]:
        return lambda result, _: result.ntuples == 1


@pytest.fixture(scope="module")
def two_generators() -> Iterator[GeneratorPool]:
    with GeneratorPool(processes=2) as generators:
        yield generators


def most_at_once(begins: pd.Series, ends: pd.Series) -> int:
    """Return the largest number of intervals that overlap. One that begins as another ends does not overlap it."""
    begins, ends = np.sort(begins), np.sort(ends)
    return int((np.arange(1, len(begins) + 1) - np.searchsorted(ends, begins, side="right")).max())


def most_users(ops: pd.DataFrame) -> int:
    return most_at_once(ops["start_ns"], ops["start_ns"] + ops["latency_ns"])


def most_connections(ops: pd.DataFrame) -> int:
    return most_at_once(ops["start_ns"] + ops["wait_ns"], ops["start_ns"] + ops["latency_ns"])


def test_timestamps_are_consistent_and_users_queue_for_connections(load: LoadSpec) -> None:
    result, ops = drive(load)
    assert (ops[["start_ns", "wait_ns", "latency_ns"]] >= 0).all(axis=None)
    assert (ops["wait_ns"] <= ops["latency_ns"]).all()
    done = ops["start_ns"] + ops["latency_ns"]
    assert ((done >= result.warm_until_ns) & (done < result.to_ns)).sum() == result.measured
    assert (most_users(ops), most_connections(ops)) == (20, 4)
    assert result.pool_busy_fraction > 0


def test_requests_are_spread_evenly_over_replicas(load: LoadSpec, seeded: Cluster) -> None:
    replicas = select_nodes_for_arm(REPLICAS, seeded)
    _, ops = drive_until(replace(load, targets=targets(replicas)), 200)
    share = ops["node"].value_counts(normalize=True)
    assert set(share.index) == {node.name for node in replicas}
    assert share.min() == pytest.approx(1 / len(replicas), rel=0.02)


@pytest.mark.parametrize("hit_ratio", [0.0, 0.5, 1.0])
def test_searches_return_rows_according_to_the_configured_hit_ratio(load: LoadSpec, hit_ratio: float) -> None:
    result, ops = drive_until(replace(load, workload=SearchUsersWorkload(DATA, hit_ratio)), 500)
    assert not result.sqlstates
    assert (ops["rows"] > 0).mean() == pytest.approx(hit_ratio, abs=0.1)


def test_wrong_response_is_a_failed_request(load: LoadSpec) -> None:
    twice = dataset.DatasetSpec(2 * DATA.users, DATA.locale)  # half of these users were never seeded
    result, ops = drive_until(replace(load, workload=GetUserWorkload(twice)), 500)
    wrong = ops["sqlstate"] == records.SQLSTATE_WRONG_RESPONSE
    assert wrong.mean() == pytest.approx(0.5, abs=0.1)
    assert set(ops[wrong]["outcome"]) == {"fail"}
    assert records.SQLSTATE_WRONG_RESPONSE in result.problems


def test_server_error_is_recorded_and_the_load_continues(load: LoadSpec) -> None:
    result, ops = drive_until(replace(load, workload=Ask("SELECT 1 / ($1::int4 % 2)")), 200)
    refused = ops["sqlstate"] == "22012"
    assert refused.mean() == pytest.approx(0.5, abs=0.02)
    assert result.sqlstates["22012"] == refused.sum()
    assert "division by zero" in result.problems["22012"]


def test_slow_request_hits_its_deadline_while_others_continue(load: LoadSpec) -> None:
    slow_seventh = Ask("SELECT pg_sleep(CASE WHEN $1::int4 % 7 = 3 THEN 300 ELSE 0.001 END)")
    with running_load(replace(load, workload=slow_seventh, arrivals=ClosedLoop(4), timeout_s=0.3)) as running:
        running.wait_for(4, ok=False)
        running.wait_for(10)
    late = running.ops[running.ops["sqlstate"] == records.DEADLINE_EXCEEDED]
    assert len(late) >= 4
    assert (late["latency_ns"] >= 0.3e9).all()
    assert running.result.requests == len(running.ops)


def test_write_without_a_response_has_outcome_unknown(load: LoadSpec) -> None:
    forever = Ask("SELECT pg_sleep(30 + $1::int4 * 0)", writes=True)
    _, ops = drive(replace(load, workload=forever, timeout_s=0.3, arrivals=ClosedLoop(4)))
    assert set(ops["outcome"]) == {"unknown"}


def test_open_loop_measures_from_the_scheduled_time(load: LoadSpec) -> None:
    result, ops = drive(replace(load, arrivals=OpenLoop(500, "constant"), warmup_s=0, duration_s=0.5))
    assert len(ops) == pytest.approx(250, abs=2)
    due = np.sort(ops["start_ns"].to_numpy()) - result.from_ns
    assert np.allclose(np.diff(due), 2e6, atol=10)  # ns


def test_requests_over_max_in_flight_are_dropped_and_counted(load: LoadSpec) -> None:
    slow = Ask("SELECT pg_sleep(0.1 + 0 * $1::int4)")
    with running_load(replace(load, workload=slow, arrivals=OpenLoop(200, "constant", max_in_flight=3))) as running:
        running.wait_for(20, ok=False)
        running.wait_for(6)
    ops = running.ops
    dropped = ops["sqlstate"] == records.SQLSTATE_DROPPED
    assert running.result.dropped == dropped.sum() >= 20
    assert np.allclose(np.diff(np.sort(ops["start_ns"])), 5e6, atol=10), "every arrival has a record"
    assert most_connections(ops[~dropped]) == 3


def test_number_of_users_follows_the_stages(load: LoadSpec) -> None:
    arrivals = ClosedLoop(10, stages=((10, 0.2), (1, 0.0)))
    with running_load(
        replace(load, arrivals=arrivals, workload=Ask("SELECT pg_sleep(0.01 + 0 * $1::int4)"))
    ) as running:
        running.wait_for(1)
        running.wait_for(10, since_ns=running.now_ns() + 200_000_000)
    first = running.ops["start_ns"] <= running.result.from_ns + 0.2e9
    assert (most_users(running.ops[first]), most_users(running.ops[~first])) == (10, 1)


def test_users_wait_the_think_time_between_requests(load: LoadSpec) -> None:
    result, ops = drive_until(replace(load, arrivals=ClosedLoop(10, think_s=0.1)), 30)
    starts, ends = np.sort(ops["start_ns"]), np.sort(ops["start_ns"] + ops["latency_ns"])
    assert (starts[10:] - ends[:-10] == 0.1e9).all(), "each response is followed by a request after think_s"
    assert result.requests == len(ops)


def test_unreachable_node_is_named_before_the_load_starts(load: LoadSpec) -> None:
    with pytest.raises(LoadError, match=r"pg9.*connection 1 of 4"):
        run_load(replace(load, targets=(Target("pg9", "host=127.0.0.1 port=1 dbname=labkit", 4),)))


def test_too_many_connections_error_suggests_a_max_connections_value(load: LoadSpec, seeded: Cluster) -> None:
    allowed = int(seeded.primary().settings(["max_connections"])["max_connections"])
    with pytest.raises(LoadError, match=rf"max_connections.* {allowed + 50 + 20}\b"):
        run_load(replace(load, targets=with_connections(load, allowed + 50)))


def test_stop_file_ends_the_load_and_keeps_its_records(load: LoadSpec, seeded: Cluster, tmp_path: Path) -> None:
    stop = layout.make_stop_file_path(tmp_path)
    spec = replace(load, arrivals=OpenLoop(50), duration_s=60, warmup_s=0, stop_file=stop)
    ended = in_background(spec)
    asked = "SELECT sum(idx_scan) FROM pg_stat_user_indexes WHERE indexrelname = 'users_pkey'"
    with seeded.primary().connect() as connection:
        before = connection.execute(asked).fetchone()[0]
        wait_until(lambda: connection.execute(asked).fetchone()[0] > before, 20, "the first requests", seeded.primary())
    stop.touch()
    result, ops = ended()
    assert result.interrupted
    assert result.measured > 0
    assert result.requests == len(ops)


def test_an_interrupt_reaches_the_generators_and_their_records_are_kept(
    load: LoadSpec, two_generators: GeneratorPool, tmp_path: Path
) -> None:
    def interrupt_soon() -> None:
        if time.monotonic() - began > 0.5:
            raise KeyboardInterrupt

    began = time.monotonic()
    spec = replace(load, arrivals=OpenLoop(100), duration_s=60, stop_file=layout.make_stop_file_path(tmp_path))
    with pytest.raises(LoadInterrupted) as caught:
        two_generators.run_shards([spec], interrupt_soon)
    assert caught.value.results[0].interrupted
    assert len(RunTables(load.part.parent.parent).read_table("ops")) == caught.value.results[0].requests


def test_requests_to_a_paused_node_time_out_and_the_load_recovers(cluster: Cluster, load: LoadSpec) -> None:
    with running_load(replace(load, arrivals=ClosedLoop(20, think_s=0.02), timeout_s=0.5)) as running:
        running.wait_for(20)
        with paused(cluster.primary()):
            running.wait_for(20, ok=False)
        running.wait_for(50)
    assert running.result.sqlstates[records.DEADLINE_EXCEEDED] >= 20


def test_two_generator_processes_share_the_request_rate_and_lose_no_record(
    load: LoadSpec, two_generators: GeneratorPool
) -> None:
    """The rate is shared out, the shards run at the same time, and no record is lost."""
    shards = two_generators.run_sharded_load(
        replace(load, arrivals=OpenLoop(400, "constant"), warmup_s=0.5, duration_s=1)
    )
    ops = RunTables(load.part.parent.parent).read_table("ops")
    assert len(two_generators.pids) == len(shards) == 2
    assert [shard.requests for shard in shards] == pytest.approx([300, 300], abs=1)
    assert sum(shard.requests for shard in shards) == len(ops)
    assert max(shard.from_ns for shard in shards) < min(shard.to_ns for shard in shards)


def test_load_generator_shards_are_merged_only_if_they_ran_concurrently() -> None:
    def result(begins_s: float) -> LoadStats:
        at_ns = int(begins_s * 1e9)
        return a_load(from_ns=at_ns, warm_until_ns=at_ns, to_ns=at_ns + 5 * 10**9)

    whole = merge_shard_results([result(0).with_changes(requests=3), result(0.1).with_changes(requests=4)])
    assert (whole.warm_until_ns, whole.to_ns, whole.requests) == (0.1e9, 5e9, 7)
    with pytest.raises(LoadError, match=r"began 2\.0 s after"):
        merge_shard_results([result(0), result(2)])


def test_pure_python_libpq_wrapper_triggers_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("psycopg.pq.__impl__", "python")
    with ThreadPoolExecutor(1) as here, pytest.warns(UserWarning, match=r"psycopg\[binary\]"):
        GeneratorPool(1, here)


@pytest.mark.long
def test_thousand_users_survive_a_node_that_is_killed_paused_and_restarted(cluster: Cluster, load: LoadSpec) -> None:
    """On two replicas: no hang, no record lost, no socket left open."""
    slow = Ask("SELECT pg_sleep(0.01 + 0 * $1::int4)")  # by itself the load would take all of the machine
    other, victim = replicas = select_nodes_for_arm(REPLICAS, cluster)
    assert isinstance(victim.control, Killable)
    spec = replace(load, workload=slow, targets=targets(replicas, 16), arrivals=ClosedLoop(1000), timeout_s=30)
    before = psutil.Process().num_fds()
    with running_load(spec) as running:
        running.wait_for(50, node=victim.name)
        killed_ns = running.now_ns()
        for end in (lambda: victim.control.kill("tree"), victim.control.stop):
            end()
            try:
                running.wait_for(50, ok=False, node=victim.name)
                running.wait_for(50, node=other.name)
            finally:
                victim.control.start()
                victim._wait_ready(30)
            running.wait_for(50, node=victim.name)
        back_ns = running.now_ns()
        with paused(victim):
            time.sleep(0.2)  # the length of the fault
        running.wait_for(50, node=victim.name, since_ns=back_ns + 10**9)  # a refused user pauses for up to a second
    cluster.wait_streaming(20)
    result, ops = running.result, running.ops

    assert result.requests == len(ops)
    assert psutil.Process().num_fds() <= before
    at = ops["start_ns"] + ops["latency_ns"]
    failed = ops[ops["outcome"] != "ok"]
    assert set(failed["node"]) == {victim.name}
    assert at[failed.index].between(killed_ns, back_ns).all()
    expected = {records.CONNECTION_LOST, records.CANNOT_CONNECT, *SHUTDOWN_SQLSTATES}
    assert set(failed["sqlstate"]) <= expected, result.problems
    assert most_users(ops[at > back_ns]) == 1000


def test_load_generator_shard_that_cannot_start_does_not_block_the_others(
    load: LoadSpec, two_generators: GeneratorPool
) -> None:
    """The failing shard's error is raised at once, and the generators remain usable."""
    load, target = replace(load, arrivals=OpenLoop(100)), load.targets[0]
    nowhere = replace(load, targets=(replace(target, conninfo=make_conninfo(target.conninfo, port=1)),))
    began = time.monotonic()
    with pytest.raises(LoadError, match="connection 1 of"):
        two_generators.run_shards([nowhere if i == 1 else spec for i, spec in enumerate(load.split(2))])
    assert time.monotonic() - began < 30
    again = replace(load, part=load.part.with_name("again.parquet"))
    assert len(two_generators.run_sharded_load(again)) == 2
