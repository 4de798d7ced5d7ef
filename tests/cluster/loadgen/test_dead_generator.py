"""A load generator that dies raises LoadError at every stage: while it starts, while it is idle, and under load."""

import os
import signal
import time

import pytest

import labkit
from labkit.clusters.waiting import wait_until
from labkit.errors import LoadError
from labkit.kit.measuring.prepared_load import PreparedLoad
from labkit.loadgen.generator import generator_pool, local_worker
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.background_job import BackgroundJob
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.workload import ScriptWorkload

DIED = "a load generator process died"
BRIEF = {"vus": 2, "duration_s": 1, "warmup_s": 0}


def make_fatal_task():
    """Return a task that kills its worker. It is pickled by value, so the worker need not import this module."""
    return lambda *_: signal.raise_signal(signal.SIGKILL)


def kill_idle_worker(generators):
    os.kill(generators.pids[-1], signal.SIGKILL)
    wait_until(lambda: not generators.are_workers_alive(), 30, "the pool to notice its dead worker")


@pytest.fixture(autouse=True)
def no_spare_generators(monkeypatch):
    monkeypatch.setattr(generator_pool, "_spares", [])


@pytest.fixture
def spec(cluster, tmp_path):
    workload = ScriptWorkload("one", (parse_script("SELECT 1", "one", ()),), (1,))
    target = Target("pg1", cluster.primary()._own_conninfo("app"), 1)
    part = tmp_path / "ops.parquet"
    return LoadSpec(workload, (target,), ClosedLoop(1), 1.0, 0.0, 5.0, 0, part, stop_file=tmp_path / "stop")


@pytest.fixture(scope="module")
def broken_pool():
    with GeneratorPool() as generators:
        kill_idle_worker(generators)
        yield generators


@pytest.mark.parametrize(("task", "processes"), [("wait_for_workers_and_get_pid", 1), ("initialise_workload", 2)])
def test_load_test_whose_generator_dies_during_start_up(cluster, monkeypatch, task, processes):
    monkeypatch.setattr(local_worker, task, make_fatal_task())
    with pytest.raises(LoadError, match=DIED):
        labkit.load_test(cluster, "SELECT 1", on="primary", processes=processes, **BRIEF)


def test_background_load_whose_generator_dies_just_before_its_block(cluster, monkeypatch):
    run_block, runs = PreparedLoad.run_block, []

    def kill_and_run_block(load, planned):
        runs.append(load.run)
        kill_idle_worker(load.generators)
        return run_block(load, planned)

    monkeypatch.setattr(PreparedLoad, "run_block", kill_and_run_block)
    with pytest.raises(LoadError, match=DIED), labkit.background_load(cluster, "SELECT 1", on="primary", vus=2):
        pytest.fail("the load has started without a generator")
    assert labkit.open_run(runs[0].path).record.status == "failed"


def test_death_of_the_last_started_worker_is_noticed_while_the_others_wait_for_it(monkeypatch):
    def wait_in_vain():
        time.sleep(30)
        raise TimeoutError("the pool has not noticed its dead worker")

    monkeypatch.setattr(local_worker, "wait_for_workers_and_get_pid", wait_in_vain)
    with GeneratorPool(2, wait=False) as generators:
        *_, last_pid = generators._executor._processes
        os.kill(last_pid, signal.SIGKILL)
        with pytest.raises(LoadError, match=DIED):
            generators.wait_ready()


USES = {
    "preloading": lambda pool, spec: pool.preload([spec.workload]),
    "block": lambda pool, spec: pool.run_sharded_load(spec),
    "turn": lambda pool, spec: pool.run_on_each_worker(print, spec),
    "background job": lambda pool, spec: BackgroundJob(pool, run_load, spec, 5.0),
    "executor of the user": lambda pool, _spec: GeneratorPool(1, pool._executor),
}


@pytest.mark.parametrize("use", USES)
def test_every_use_of_a_pool_whose_idle_worker_has_died(broken_pool, spec, use):
    with pytest.raises(LoadError, match=DIED):
        USES[use](broken_pool, spec)


def test_experiment_that_waits_for_a_background_job_whose_generator_dies(spec):
    with (
        GeneratorPool(wait=False) as generators,
        pytest.raises(LoadError, match="the load generator died"),
        BackgroundJob(generators, make_fatal_task(), spec, 5.0) as job,
    ):
        job.future.result(120)
