"""Shards in any executor: a Dask scheduler with two workers. test_distributed_hosts.py gives each a process."""

import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fixtures.loads import DATA, with_connections
from subprocesses.steady_generator import merge_despite_delay

import labkit
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.errors import LoadError
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.experiments.read_scaling.runner import read_scaling
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.clock_offsets import ClockOffset, read_host_id
from labkit.loadgen.generator.generator_pool import _REMOTE_START_DELAY_NS, GeneratorPool, run_remote_shard
from labkit.loadgen.generator.spec import LoadSpec
from labkit.results.parquet import RunTables


@pytest.fixture
def dask_executor(tmp_path: Path) -> Iterator[Executor]:
    """An executor of a Dask client. Tasks and results are serialized, and travel over loopback."""
    distributed = pytest.importorskip("distributed")
    network = {"protocol": "tcp://", "host": "127.0.0.1", "dashboard_address": "127.0.0.1:0"}
    workers = {"processes": False, "threads_per_worker": 1, "memory_limit": None, "local_directory": str(tmp_path)}
    with (
        distributed.LocalCluster(n_workers=2, scheduler_kwargs={"dashboard": False}, **network, **workers) as local,
        distributed.Client(local, timeout=60, set_as_default=False) as client,
    ):
        yield client.get_executor()


@pytest.mark.long
def test_shards_on_two_dask_workers_merge_into_one_run(
    dask_executor: Executor, load: LoadSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every request is recorded, and every virtual user takes part."""
    monkeypatch.setattr("labkit.loadgen.generator.block_runner.merge_shard_results", merge_despite_delay)
    uneven = replace(load, arrivals=ClosedLoop(7, think_s=0.1), targets=with_connections(load, 5))
    with GeneratorPool(2, dask_executor) as generators:
        submitted_ns = time.monotonic_ns() - load.epoch_ns
        shards = generators.run_sharded_load(uneven)
    assert all(shard.from_ns >= submitted_ns + _REMOTE_START_DELAY_NS for shard in shards), (
        "each waits for the common start"
    )
    ops = RunTables(load.part.parent.parent).read_table("ops")
    merged = merge_despite_delay(shards)
    assert len(shards) == 2
    assert all(shard.host and shard.requests > 0 for shard in shards)
    assert merged.requests == len(ops)
    first_starts_ns = [
        shard.from_ns + int(arrivals.compute_start_delay_s(user) * 1e9)
        for shard, arrivals in zip(shards, uneven.arrivals.split(2), strict=True)
        for user in range(arrivals.users)
    ]
    assert ops["start_ns"].isin(first_starts_ns).sum() == 7, "the first request of each user"

    p = ReadScaling.build(
        {"cluster": "shared", "users": DATA.users, "locale": DATA.locale, "vus": 8, "connections": 4, "processes": 2}
        | {
            "duration_s": 1,
            "think_s": 0.1,
            "rounds": 1,
            "warmup_s": 0.3,
            "workloads": "get-user",
            "keep_cluster": True,
        }
        | {"repeat_disturbed": 0, "interventions_s": 0, "arms": "primary-only,replicas-round-robin"}
    )
    run = read_scaling(p, dask_executor)
    assert [len(block.shards) for block in run.blocks] == [2, 2]
    assert [sum(block.connections.values()) for block in run.blocks] == [4, 4]
    assert len(run.table("ops")) == sum(block.requests for block in run.blocks)


@pytest.mark.before_release
@pytest.mark.long
def test_load_of_a_dead_dask_worker_is_not_sent_again(own_cluster: Cluster, tmp_path: Path) -> None:
    distributed = pytest.importorskip("distributed")
    primary = own_cluster.primary()
    primary.sql("CREATE TABLE sent (backend int)")
    network = {"host": "127.0.0.1", "dashboard_address": "127.0.0.1:0", "scheduler_kwargs": {"dashboard": False}}
    workers = {"threads_per_worker": 1, "memory_limit": None, "local_directory": str(tmp_path)}
    with (
        # By default, the cluster gives up a worker that takes more than 15 s to restart.
        pytest.importorskip("dask.config").set({"distributed.deploy.lost-worker-timeout": "300s"}),
        distributed.LocalCluster(n_workers=1, **network, **workers) as local,
        distributed.Client(local, timeout=60, set_as_default=False) as client,
        ThreadPoolExecutor(1) as background,
    ):
        (pid,) = client.run(os.getpid).values()

        def kill_worker() -> None:
            wait_until(lambda: len(primary.sql("TABLE sent")), 120, "the first request", interval_s=0.05)
            os.kill(pid, signal.SIGKILL)  # Dask starts another worker, and gives it the task

        killed = background.submit(kill_worker)
        script, executor = "INSERT INTO sent VALUES (pg_backend_pid());", client.get_executor(retries=2)
        with pytest.raises(LoadError, match="Dask worker died"):
            labkit.load_test(own_cluster, script, vus=1, think_s=0.05, duration_s=30, warmup_s=0, executor=executor)
        killed.result()
    assert len(primary.sql("SELECT DISTINCT backend FROM sent")) == 1


class RepeatingExecutor(ThreadPoolExecutor):
    """An executor that loses the first result of each task, and runs the task again."""

    def submit(self, fn, /, *args):
        return super().submit(lambda: [fn(*args), fn(*args)][1])


@pytest.mark.long
def test_job_that_any_other_executor_repeats_runs_once(load: LoadSpec) -> None:
    started: list[LoadSpec] = []
    with (
        RepeatingExecutor(1) as executor,
        GeneratorPool(1, executor) as generators,
        pytest.raises(LoadError, match="twice"),
    ):
        generators.submit_job(started.append, load).result()
    assert started == [load]


def test_shard_that_no_worker_takes_is_cancelled(load: LoadSpec, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("labkit.loadgen.generator.generator_pool._REMOTE_RESULT_GRACE_S", -1e6)
    pending: Future[None] = Future()
    with ThreadPoolExecutor(1) as executor, GeneratorPool(1, executor) as generators:
        monkeypatch.setattr(executor, "submit", lambda *_: pending)
        with pytest.raises(LoadError, match="no result"):
            generators.run_shards([load])
    assert pending.cancelled()


def test_remote_shard_timestamps_are_corrected_for_clock_offset(load: LoadSpec) -> None:
    """A worker with a clock offset of one hour runs on its own clock and reports times in the coordinator's."""
    hour_ns = 3_600_000_000_000
    ahead = replace(load, epoch_ns=load.epoch_ns + hour_ns, start_ns=time.monotonic_ns() + hour_ns + 1_000_000_000)
    with ThreadPoolExecutor(1) as executor:
        result, part = executor.submit(run_remote_shard, ahead, {read_host_id(): ClockOffset(-hour_ns, 1234)}).result(
            timeout=30
        )
    load.part.parent.mkdir(parents=True)
    load.part.write_bytes(part)
    ops = RunTables(load.part.parent.parent).read_table("ops")
    assert (result.clock_offset_ns, result.clock_bound_ns) == (-hour_ns, 1234)
    assert 0 <= result.from_ns - (ahead.start_ns - ahead.epoch_ns) < 60e9  # not an hour
    assert ops["start_ns"].min() >= result.from_ns
    assert np.all(ops["start_ns"] + ops["latency_ns"] < result.to_ns + load.timeout_s * 1e9)
    assert len(ops) == result.requests
